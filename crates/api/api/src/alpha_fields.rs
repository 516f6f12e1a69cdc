//! The fields of alpha features that Isopod lacks. They are dropped on write, and the client is warned.
//!
//! A path leads through lists as if they were their items.

use apimachinery::field_name::field;
use serde_json::Value;

use crate::strategy::Rules;
use crate::value::{Read, Write, first};

/// The path of some objects, and the paths of their fields.
type Fields = (&'static str, &'static [&'static str]);

const OF_CONTAINERS: &[&str] = &[
    "lifecycle.postStart.httpGet.protocol",
    "lifecycle.preStop.httpGet.protocol",
    "livenessProbe.grpc.mode",
    "livenessProbe.httpGet.protocol",
    "readinessProbe.grpc.mode",
    "readinessProbe.httpGet.protocol",
    "startupProbe.grpc.mode",
    "startupProbe.httpGet.protocol",
    "volumeMounts.bindMountOptions",
];

const OF_VOLUMES: &[&str] = &[
    "configMap.defaultUser",
    "configMap.items.user",
    "downwardAPI.defaultUser",
    "downwardAPI.items.user",
    "emptyDir.mode",
    "projected.defaultUser",
    "projected.sources.clusterTrustBundle.user",
    "projected.sources.configMap.items.user",
    "projected.sources.downwardAPI.items.user",
    "projected.sources.podCertificate.user",
    "projected.sources.secret.items.user",
    "projected.sources.serviceAccountToken.user",
    "secret.defaultUser",
    "secret.items.user",
];

const OF_REQUESTS: &[&str] = &["exactly.derivedAttributes", "firstAvailable.derivedAttributes"];

const OF_PODS: &[Fields] = &[
    ("spec", &["evictionResponders"]),
    ("spec.containers", OF_CONTAINERS),
    ("spec.ephemeralContainers", OF_CONTAINERS),
    ("spec.initContainers", OF_CONTAINERS),
    ("spec.volumes", OF_VOLUMES),
    ("status", &["volumeHealth"]),
    ("status.nodeAllocatableResourceClaimStatuses", &["mapping", "overhead"]),
];

/// The fields of a built-in resource, besides those of its pod template.
fn of_resource(resource: &str) -> &'static [Fields] {
    match resource {
        "cronjobs" => &[("spec.jobTemplate.spec", &["scheduling"])],
        "csinodes" => &[("status", &["storageHealth"])],
        "jobs" => &[("spec", &["scheduling"])],
        "nodes" => &[("spec", &["podPreemptionPolicy"])],
        "persistentvolumeclaims" => &[("status", &["healthStatus"])],
        "pods" => OF_PODS,
        "resourceclaims" => &[
            ("spec.devices.requests", OF_REQUESTS),
            ("status.allocation.devices.results", &["skipNodeOperations"]),
        ],
        "resourceclaimtemplates" => &[("spec.spec.devices.requests", OF_REQUESTS)],
        "resourcepoolstatusrequests" => &[
            ("spec", &["defaultPartitionTypeAttribute"]),
            ("status.pools", &["partitionSummary", "shareableSummary"]),
        ],
        "resourceslices" => &[
            ("spec", &["partitionTypeAttribute", "skipNodeOperations"]),
            ("spec.devices", &["consumesCounters.compatibilityGroups", "nodeAllocatableResources"]),
        ],
        "statefulsets" => &[("spec.volumeClaimTemplates.status", &["healthStatus"])],
        _ => &[],
    }
}

impl Rules {
    /// Drops the alpha fields, and returns a warning for each. A field that the stored object has is kept: an adopted
    /// object with an immutable spec could otherwise never be updated.
    pub fn drop_alpha_fields(&self, subresource: &str, new: &mut Value, old: &Value) -> Vec<String> {
        let only_status = subresource == "status";
        let fields = of_resource(self.resource).iter();
        let fields = fields.filter(|(holder, _)| !only_status || holder.starts_with("status"));
        let mut dropped = drop_fields(fields, new, old);

        if !only_status
            && !self.template.is_empty()
            && let Some(template) = new.find_mut(self.template)
        {
            let of_template = drop_fields(OF_PODS.iter(), template, old.at(self.template));
            dropped.extend(of_template.iter().map(|path| format!("{}.{path}", self.template)));
        }

        let warning =
            |path: &String| format!("{path} was dropped, because its alpha feature is not supported");
        dropped.iter().map(warning).collect()
    }
}

/// Returns the paths of the fields that it has removed.
fn drop_fields(all: impl Iterator<Item = &'static Fields>, new: &mut Value, old: &Value) -> Vec<String> {
    let mut dropped = Vec::new();
    for (holder, fields) in all {
        // Hardly any object has such a field, so the holders are looked up only once for all of them.
        if !is_set_in(new, holder, fields) {
            continue;
        }

        for field in *fields {
            if is_set_in(new, holder, &[field]) && !is_set_in(old, holder, &[field]) {
                remove(new, &holder.split('.').chain(field.split('.')).collect::<Vec<_>>());
                dropped.push(format!("{holder}.{field}"));
            }
        }
    }
    dropped
}

/// Whether one of the objects at the path `holder` has one of the fields.
fn is_set_in(object: &Value, holder: &str, fields: &[&str]) -> bool {
    let has_field = |holder: &Value| fields.iter().any(|field| any_at(holder, Some(field), &|_| true));
    any_at(object, Some(holder), &has_field)
}

/// Whether `holds` is true of a value at the path. Null is no value.
fn any_at(value: &Value, path: Option<&str>, holds: &dyn Fn(&Value) -> bool) -> bool {
    match (value, path.map(first)) {
        (Value::Null, _) => false,
        (Value::Array(items), _) => items.iter().any(|item| any_at(item, path, holds)),
        (_, Some((name, below))) => field(value, name).is_some_and(|member| any_at(member, below, holds)),
        (_, None) => holds(value),
    }
}

fn remove(value: &mut Value, steps: &[&str]) {
    match (value, steps) {
        (Value::Array(items), _) => items.iter_mut().for_each(|item| remove(item, steps)),
        (holder, [name]) => drop(holder.remove(name)),
        (holder, [name, rest @ ..]) => {
            holder.find_mut(name).into_iter().for_each(|inner| remove(inner, rest))
        }
        (_, []) => {}
    }
}

#[cfg(test)]
mod tests {
    use apimachinery::{resources, schema};
    use serde_json::json;

    use super::*;

    #[test]
    fn every_path_is_a_field_of_its_kind() {
        for info in resources::all().iter().filter(|info| info.version == info.storage_version()) {
            for (holder, fields) in of_resource(info.resource) {
                let kind = schema::for_kind(info.group, info.version, info.kind).unwrap();
                for field in *fields {
                    let mut steps = holder.split('.').chain(field.split('.'));
                    let found = steps.try_fold(kind, |at, name| at.items().unwrap_or(at).member(name));
                    assert!(found.is_some(), "{} has no {holder}.{field}", info.kind);
                }
            }
        }
    }

    #[test]
    fn alpha_fields_are_dropped_with_a_warning_unless_stored() {
        let job = |mount: Value| {
            let containers = json!([{"name": "a"}, {"name": "b", "volumeMounts": [mount]}]);
            json!({"spec": {"template": {"spec": {"containers": containers}}}})
        };
        let with_field = job(json!({"name": "v", "bindMountOptions": ["noexec"]}));
        let rules = crate::strategy("batch", "jobs");

        let mut new = with_field.clone();
        assert!(rules.drop_alpha_fields("", &mut new, &with_field).is_empty());
        assert_eq!(new, with_field);

        let warnings = rules.drop_alpha_fields("", &mut new, &Value::Null);
        assert!(warnings[0].starts_with("spec.template.spec.containers.volumeMounts.bindMountOptions was"));
        assert_eq!(new, job(json!({"name": "v"})));
    }
}
