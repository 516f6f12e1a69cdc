//! Formatting of durations and references for event messages.

use jiff::SignedDuration;
use k8s_openapi::api::core::v1::{ObjectReference, Pod};

use super::spec;

/// A duration as Go prints it: `10s`, `1m20s`, `5m0s`, `350ms`, `1.5s`.
pub fn go_duration(d: SignedDuration) -> String {
    apimachinery::duration::format(d.unsigned_abs())
}

pub fn pod_reference(pod: &Pod) -> ObjectReference {
    ObjectReference {
        api_version: Some("v1".into()),
        kind: Some("Pod".into()),
        namespace: Some(spec::namespace(pod).into()),
        name: Some(spec::name(pod).into()),
        uid: Some(spec::uid(pod).into()),
        resource_version: pod.metadata.resource_version.clone(),
        field_path: None,
    }
}

pub fn container_reference(pod: &Pod, kind: spec::Kind, container: &str) -> ObjectReference {
    let list = match kind {
        spec::Kind::Init => "initContainers",
        spec::Kind::Main => "containers",
        spec::Kind::Ephemeral => "ephemeralContainers",
    };
    ObjectReference { field_path: Some(format!("spec.{list}{{{container}}}")), ..pod_reference(pod) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_formatted_as_in_go() {
        for (ms, want) in [
            (10_000, "10s"),
            (80_000, "1m20s"),
            (300_000, "5m0s"),
            (1500, "1.5s"),
            (6972, "6.972s"),
            (350, "350ms"),
            (0, "0s"),
        ] {
            assert_eq!(go_duration(SignedDuration::from_millis(ms)), want);
        }
    }
}
