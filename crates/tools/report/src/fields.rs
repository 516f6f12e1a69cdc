//! The allow-list for the fields of API objects and of the answer of `isopod why`.

use std::collections::HashSet;
use std::sync::LazyLock;

use serde_json::Value;

use crate::scrub::{self, Secrets};

/// Fields that are kept with everything in them. They hold names, labels, addresses and quantities.
const WHOLE: &str = "
    addresses affinity allocatable allocatedResources capacity egress envFrom imagePullSecrets ingress
    involvedObject labels loadBalancer nodeAffinity nodeInfo nodeSelector ownerReferences podSelector ports
    resources selector strategy taints tolerations topologySpreadConstraints updateStrategy valueFrom
    affected object";

/// Fields that are kept if their parent is kept. Numbers and booleans need no entry.
const ALLOWED: &str = "
    apiVersion kind metadata name namespace uid resourceVersion creationTimestamp deletionTimestamp finalizers
    spec status conditions type reason message phase lastTransitionTime lastHeartbeatTime lastUpdateTime

    containers initContainers ephemeralContainers image imageID imagePullPolicy env volumeMounts mountPath
    livenessProbe readinessProbe startupProbe lifecycle postStart preStop exec httpGet tcpSocket grpc port
    securityContext capabilities add drop seccompProfile restartPolicy dnsPolicy serviceAccountName nodeName
    nominatedNodeName schedulerName schedulingGates priorityClassName runtimeClassName resourceClaims
    containerStatuses initContainerStatuses containerID state lastState waiting running terminated startedAt
    finishedAt startTime hostIP podIPs ip qosClass

    template jobTemplate schedule timeZone concurrencyPolicy lastScheduleTime completionTime serviceName
    currentRevision updateRevision podManagementPolicy volumeClaimTemplates

    volumes configMap secret secretName projected emptyDir hostPath local nfs csi driver persistentVolumeClaim
    claimName claimRef accessModes storageClassName volumeName volumeMode persistentVolumeReclaimPolicy
    provisioner reclaimPolicy volumeBindingMode

    podCIDRs clusterIPs externalIPs externalTrafficPolicy internalTrafficPolicy sessionAffinity addressType
    endpoints targetRef ingressClassName rules host hosts tls http paths pathType backend defaultBackend
    service policyTypes

    source component reportingComponent firstTimestamp lastTimestamp eventTime series lastObservedTime

    verdict problems cause text unread";

/// Omitted fields that often hold credentials, and that messages may quote.
const PRIVATE: [&str; 8] =
    ["value", "args", "command", "httpHeaders", "message", "volumeAttributes", "parameters", "mountOptions"];

static WHOLE_SET: LazyLock<HashSet<&str>> = LazyLock::new(|| WHOLE.split_whitespace().collect());
static ALLOWED_SET: LazyLock<HashSet<&str>> = LazyLock::new(|| ALLOWED.split_whitespace().collect());

/// Removes all fields that are not allowed, and adds their values to `secrets`.
pub fn keep_allowed(object: &mut Value, secrets: &mut Secrets) {
    for name in ["name", "namespace"].into_iter().filter_map(|field| object["metadata"][field].as_str()) {
        secrets.add_public(name);
    }

    // Helm's errors may quote the chart's values.
    if object["involvedObject"]["kind"] == "HelmChart" {
        object["message"] = scrub::REMOVED.into();
    }
    reduce(object, "", secrets);
}

fn reduce(value: &mut Value, parent: &str, secrets: &mut Secrets) {
    if let (Some(name), Some(text)) = (value["name"].as_str(), value["value"].as_str())
        && scrub::names_credential(name)
    {
        secrets.add(text);
    }

    // A termination message is the container's own output, unless the container never started.
    let has_output = parent == "terminated" && value["reason"] != "StartError";
    match value {
        Value::Array(items) => items.iter_mut().for_each(|item| reduce(item, parent, secrets)),
        Value::Object(fields) => fields.retain(|name, value| {
            let name = name.as_str();
            if value.is_number() || value.is_boolean() || WHOLE_SET.contains(name) {
                return true;
            }

            let is_allowed = ALLOWED_SET.contains(name) && !(has_output && name == "message");
            if is_allowed {
                reduce(value, name, secrets);
            } else if PRIVATE.contains(&name) {
                scrub::for_each_string(value, &mut |text| secrets.add_possible(text));
            }
            is_allowed
        }),
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_error_of_a_container_that_never_started_is_kept() {
        let mut state = json!({"terminated": {"reason": "StartError", "message": "mount failed"}});
        keep_allowed(&mut state, &mut Secrets::default());
        assert_eq!(state["terminated"]["message"], "mount failed");
    }

    #[test]
    fn the_events_of_helm_charts_lose_their_messages() {
        let mut event = json!({"involvedObject": {"kind": "HelmChart"}, "message": "invalid value PLANTED"});
        keep_allowed(&mut event, &mut Secrets::default());
        assert_eq!(event["message"], scrub::REMOVED);
    }

    #[test]
    fn a_pod_keeps_its_state_and_loses_what_may_be_secret() {
        let mut pod = json!({
            "metadata": {"name": "web-shop", "labels": {"app": "web"}, "annotations": {"name": "PLANTED"}},
            "spec": {
                "futureField": "PLANTED",
                "volumes": [{"csi": {"volumeAttributes": {"name": "PLANTED"}}}],
                "containers": [{
                    "image": "nginx:1",
                    "command": ["sh", "-c", "login 'PLANTED-1'"],
                    "args": ["--login=PLANTED-2", "web-shop"],
                    "env": [{"name": "DB_PASSWORD", "value": "planted"}, {"name": "A", "value": "PLANTED-3"}],
                    "livenessProbe": {"httpGet": {"path": "/PLANTED", "httpHeaders": [{"value": "PLANTED-4"}]}},
                    "lifecycle": {"preStop": {"exec": {"command": ["PLANTED"]}}},
                }],
            },
            "status": {
                "message": "web-shop quotes planted PLANTED-1 PLANTED-2 PLANTED-3 PLANTED-4",
                "containerStatuses": [{"state": {"terminated": {"exitCode": 137, "message": "PLANTED"}}}],
            },
        });

        let mut secrets = Secrets::default();
        keep_allowed(&mut pod, &mut secrets);
        secrets.into_scrubber().unwrap().json(&mut pod);

        let text = pod.to_string();
        assert!(!text.to_uppercase().contains("PLANTED"), "{text}");
        for kept in ["web-shop quotes", "nginx:1", "DB_PASSWORD", "137", r#""app":"web""#] {
            assert!(text.contains(kept), "{kept}: {text}");
        }
    }
}
