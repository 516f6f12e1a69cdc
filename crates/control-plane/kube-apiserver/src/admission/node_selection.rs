//! PodNodeSelector, which confines a namespace's pods to some nodes, and LimitPodHardAntiAffinityTopology.

use std::collections::BTreeMap;

use anyhow::{Context as _, ensure};
use api::value::Read;
use apimachinery::status::Status;
use apimachinery::validation::{label_value, qualified_name};
use serde::Deserialize;

use super::configuration_file::decode;
use super::{Context, creates, namespaces, object, refuse, writes};
use crate::interfaces::AdmissionRequest;

const ANNOTATION: &str = "scheduler.alpha.kubernetes.io/node-selector";
const CLUSTER_DEFAULT: &str = "clusterDefaultNodeSelector";

type Labels = BTreeMap<String, String>;

/// By namespace, the labels that its pods may select; under [`CLUSTER_DEFAULT`], the selector of namespaces without one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Settings(BTreeMap<String, Labels>);

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct File {
    pod_node_selector_plugin_config: BTreeMap<String, Option<String>>,
}

impl Settings {
    pub(super) fn parse(text: &[u8]) -> anyhow::Result<Settings> {
        let file: File = decode(text, &[])?;
        let entries = file.pod_node_selector_plugin_config.into_iter().map(|(name, selector)| {
            let labels = labels(&selector.unwrap_or_default()).with_context(|| name.clone())?;
            Ok((name, labels))
        });
        entries.collect::<anyhow::Result<_>>().map(Settings)
    }
}

/// Parses `key=value,key=value`.
fn labels(selector: &str) -> anyhow::Result<Labels> {
    let pairs = selector.split(',').filter(|_| !selector.is_empty()).map(|pair| {
        let (key, value) = pair.split_once('=').unwrap_or_default();
        let (key, value) = (key.trim(), value.trim());
        ensure!(
            qualified_name(key).is_empty() && label_value(value).is_empty(),
            "invalid selector: [{pair}]"
        );
        Ok((key.to_owned(), value.to_owned()))
    });
    pairs.collect()
}

/// The namespace's selector, unless the pod contradicts it.
fn required(context: &Context, request: &AdmissionRequest<'_>) -> Result<Labels, Status> {
    let required = match namespaces::annotation(context, request, ANNOTATION)? {
        Some(selector) => labels(&selector).map_err(|why| Status::unknown(why.to_string()))?,
        None => context.plugins.node_selectors.0.get(CLUSTER_DEFAULT).cloned().unwrap_or_default(),
    };
    let mut given = request.object.entries("spec.nodeSelector");
    if given.any(|(key, value)| required.get(key).is_some_and(|required| value != required)) {
        return Err(refuse(
            request,
            "pod node label selector conflicts with its namespace node label selector",
        ));
    }
    Ok(required)
}

pub(super) fn admit(context: &Context, request: &mut AdmissionRequest<'_>) -> Result<(), Status> {
    if creates(request, "", "pods") && request.object["spec"].is_object() {
        for (key, value) in required(context, request)? {
            object(&mut request.object["spec"], "nodeSelector").insert(key, value.into());
        }
    }
    validate(context, request)
}

pub(super) fn validate(context: &Context, request: &mut AdmissionRequest<'_>) -> Result<(), Status> {
    if !creates(request, "", "pods") {
        return Ok(());
    }
    required(context, request)?;
    let allowed =
        context.plugins.node_selectors.0.get(request.namespace).filter(|allowed| !allowed.is_empty());
    let Some(allowed) = allowed else { return Ok(()) };
    let mut given = request.object.entries("spec.nodeSelector");
    if !given.all(|(key, value)| allowed.get(key).is_some_and(|allowed| value == allowed)) {
        return Err(refuse(request, "pod node label selector labels conflict with its namespace whitelist"));
    }
    Ok(())
}

/// A pod that repels others from a whole zone can keep them out of the cluster.
pub(super) fn limit_anti_affinity(_: &Context, request: &mut AdmissionRequest<'_>) -> Result<(), Status> {
    const HOST: &str = "kubernetes.io/hostname";
    if !writes(request, "", "pods") {
        return Ok(());
    }
    let terms =
        request.object.list("spec.affinity.podAntiAffinity.requiredDuringSchedulingIgnoredDuringExecution");
    match terms.iter().map(|term| term.text("topologyKey")).find(|key| *key != HOST) {
        Some(key) => Err(refuse(
            request,
            format!(
                "affinity.PodAntiAffinity.RequiredDuringScheduling has TopologyKey {key} but only key {HOST} is allowed"
            ),
        )),
        None => Ok(()),
    }
}
