//! The keys of the labels and annotations that a kubelet puts on its sandboxes and containers.

/// Labels that identify the kubelet's containers; the names match upstream's.
pub const POD_NAME_LABEL: &str = "io.kubernetes.pod.name";
pub const POD_NAMESPACE_LABEL: &str = "io.kubernetes.pod.namespace";
pub const POD_UID_LABEL: &str = "io.kubernetes.pod.uid";
pub const CONTAINER_NAME_LABEL: &str = "io.kubernetes.container.name";

pub const RESTART_COUNT_ANNOTATION: &str = "io.kubernetes.container.restartCount";
pub const HASH_ANNOTATION: &str = "io.kubernetes.container.hash";
pub const MESSAGE_PATH_ANNOTATION: &str = "io.kubernetes.container.terminationMessagePath";
pub const MESSAGE_POLICY_ANNOTATION: &str = "io.kubernetes.container.terminationMessagePolicy";
pub const PRE_STOP_ANNOTATION: &str = "io.kubernetes.container.preStopHandler";
pub const PORTS_ANNOTATION: &str = "io.kubernetes.container.ports";
pub const GRACE_ANNOTATION: &str = "io.kubernetes.pod.terminationGracePeriod";
/// With the three above, these let a pod be stopped without its spec: a sidecar's position, and `true` in critical pods.
pub const SIDECAR_ANNOTATION: &str = "isopod.io/sidecar";
pub const CRITICAL_ANNOTATION: &str = "isopod.io/critical";
/// The pod's priority, for the order in which pods are stopped without their specs.
pub const PRIORITY_ANNOTATION: &str = "isopod.io/priority";
/// For the fields `reset` and `first_resources` of an observed instance, as JSON.
pub const RESET_ANNOTATION: &str = "isopod.io/reset";
pub const RESOURCES_ANNOTATION: &str = "isopod.io/resources";
/// On the sandbox of a pod with `shareProcessNamespace`, which its OCI spec does not show otherwise. Isopod's shim leaves such
/// a sandbox to the OCI runtime.
pub const SHARED_PROCESSES_ANNOTATION: &str = "isopod.io/shared-process-namespace";
