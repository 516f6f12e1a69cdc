//! PodTolerationRestriction, which gives a namespace's pods tolerations and limits theirs, and ExtendedResourceToleration.

use std::collections::BTreeSet;

use api::core_v1::pod::{qos_class, scheduling};
use api::path::Path;
use api::value::{Read, Write};
use apimachinery::status::Status;
use k8s_openapi::api::core::v1::Toleration;
use serde::Deserialize;
use serde_json::{Value, json};

use super::configuration_file::decode;
use super::{Context, array, namespaces, writes};
use crate::config_file;
use crate::interfaces::{AdmissionRequest, Operation};

const DEFAULTS: &str = "scheduler.alpha.kubernetes.io/defaultTolerations";
const ALLOWED: &str = "scheduler.alpha.kubernetes.io/tolerationsWhitelist";

/// The tolerations for namespaces without annotations.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Settings {
    defaults: Vec<Value>,
    allowed: Vec<Value>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct File {
    default: Vec<Toleration>,
    whitelist: Vec<Toleration>,
}

fn values(tolerations: &[Toleration]) -> Vec<Value> {
    tolerations.iter().map(|toleration| json!(toleration)).collect()
}

impl Settings {
    pub(super) fn parse(text: &[u8]) -> anyhow::Result<Settings> {
        let file: File =
            decode(text, &[("podtolerationrestriction.admission.k8s.io/v1alpha1", "Configuration")])?;
        let settings = Settings { defaults: values(&file.default), allowed: values(&file.whitelist) };
        let mut errors = Vec::new();
        scheduling::tolerations(&mut errors, &settings.defaults, &Path::new("default"));
        scheduling::tolerations(&mut errors, &settings.allowed, &Path::new("whitelist"));
        config_file::aggregate(&errors)?;
        Ok(settings)
    }
}

fn of_namespace(
    context: &Context,
    request: &AdmissionRequest<'_>,
    key: &str,
) -> Result<Option<Vec<Value>>, Status> {
    let Some(text) = namespaces::annotation(context, request, key)? else { return Ok(None) };
    let tolerations: Vec<Toleration> = match text.as_str() {
        "" => Vec::new(),
        text => serde_json::from_str(text)
            .map_err(|why| Status::unknown(format!("namespace annotation {key}: {why}")))?,
    };
    Ok(Some(values(&tolerations)))
}

/// Whether `wide` tolerates every taint that `narrow` does, for at least as long.
fn covers(wide: &Value, narrow: &Value) -> bool {
    let same = |field: &str| wide.text(field) == narrow.text(field);
    let is_equality = |toleration: &Value| matches!(toleration.text("operator"), "" | "Equal");
    let any_value = wide.text("operator") == "Exists";
    let lasts = match wide.maybe_int("tolerationSeconds") {
        Some(max) if wide.text("effect") == "NoExecute" => {
            narrow.maybe_int("tolerationSeconds").is_some_and(|seconds| seconds <= max)
        }
        _ => true,
    };
    (same("key") || any_value && wide.text("key").is_empty())
        && (same("effect") || wide.text("effect").is_empty())
        && (any_value || is_equality(wide) && is_equality(narrow) && same("value"))
        && lasts
}

/// Adds tolerations to a pod, except those that it has in effect.
pub(super) fn add(pod: &mut Value, tolerations: &[Value]) {
    let Some(spec) = pod.find_mut("spec").filter(|spec| spec.is_object()) else { return };
    for toleration in tolerations {
        if !spec.list("tolerations").iter().any(|own| covers(own, toleration)) {
            array(spec, "tolerations").push(toleration.clone());
        }
    }
}

fn tolerating(key: &str) -> Value {
    json!({"key": key, "operator": "Exists", "effect": "NoSchedule"})
}

pub(super) fn admit(context: &Context, request: &mut AdmissionRequest<'_>) -> Result<(), Status> {
    if !writes(request, "", "pods") {
        return Ok(());
    }
    if request.operation == Operation::Create {
        let defaults = of_namespace(context, request, DEFAULTS)?;
        add(request.object, defaults.as_ref().unwrap_or(&context.plugins.tolerations.defaults));
    }
    if qos_class(request.object) != "BestEffort" {
        add(request.object, &[tolerating("node.kubernetes.io/memory-pressure")]);
    }
    validate(context, request)
}

pub(super) fn validate(context: &Context, request: &mut AdmissionRequest<'_>) -> Result<(), Status> {
    if !writes(request, "", "pods") {
        return Ok(());
    }
    let tolerations = request.object.list("spec.tolerations");
    if tolerations.is_empty() {
        return Ok(());
    }
    let of_namespace = of_namespace(context, request, ALLOWED)?;
    let (allowed, scope) = match &of_namespace {
        Some(allowed) => (allowed, "namespace"),
        None => (&context.plugins.tolerations.allowed, "cluster"),
    };
    if allowed.is_empty() || tolerations.iter().all(|own| allowed.iter().any(|allowed| covers(allowed, own)))
    {
        return Ok(());
    }
    Err(Status::unknown(format!(
        "pod tolerations (possibly merged with namespace default tolerations) conflict with its {scope} whitelist"
    )))
}

/// ExtendedResourceToleration: nodes with special hardware can be tainted with the name of its resource.
pub(super) fn for_extended_resources(_: &Context, request: &mut AdmissionRequest<'_>) -> Result<(), Status> {
    if !writes(request, "", "pods") {
        return Ok(());
    }
    let containers = api::core_v1::pod::container::all(request.object.at("spec"));
    let requested =
        containers.flat_map(|container| container.entries("resources.requests")).map(|(name, _)| name);
    let is_extended = |name: &&String| name.contains('/') && !name.contains("kubernetes.io/");
    let names: BTreeSet<&String> = requested.filter(is_extended).collect();
    let tolerations: Vec<Value> = names.into_iter().map(|name| tolerating(name)).collect();
    add(request.object, &tolerations);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_toleration_covers_only_narrower_ones() {
        let exists = |key: &str| json!({"key": key, "operator": "Exists"});
        let equal = |value: &str| json!({"key": "a", "value": value});
        let waits = |seconds: Option<i64>| json!({"operator": "Exists", "effect": "NoExecute", "tolerationSeconds": seconds});
        for (wide, narrow) in [
            (exists(""), exists("a")),
            (exists("a"), equal("1")),
            (exists("a"), tolerating("a")),
            (waits(Some(60)), waits(Some(59))),
            (waits(None), waits(Some(60))),
        ] {
            assert!(covers(&wide, &narrow) && !covers(&narrow, &wide), "{wide} {narrow}");
        }
        assert!(covers(&equal("1"), &equal("1")) && !covers(&equal("1"), &equal("2")));
        assert!(!covers(&exists("a"), &exists("b")));
    }
}
