//! Upstream's feature gates that change what the API server does.

/// The features that are on.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Features {
    /// `TopologyAwareWorkloadScheduling`: all pods of a group go to one domain, such as a rack.
    pub topology: bool,
    /// `WorkloadAwarePreemption`: groups evict others, and are evicted, as a whole.
    pub preemption: bool,
    /// `DRAWorkloadResourceClaims`: the pods of a group share devices.
    pub devices: bool,
    /// `HPAScaleToZero`: autoscalers may scale to zero replicas.
    pub scale_to_zero: bool,
    /// ClusterTrustBundles are served. This follows from `--runtime-config`, not from a gate.
    pub trust_bundles: bool,
    /// PodCertificateRequests are served. This follows from `--runtime-config`, not from a gate.
    pub pod_certificates: bool,
    /// `HPAGeneration`: autoscalers have a generation.
    pub autoscaler_generation: bool,
    /// `VolumeLimitScaling`: a CSIDriver can keep pods off the nodes that lack it.
    pub required_drivers: bool,
    /// `PodLevelResourcesFixDefaulting`: pod-level resources get their defaults after admission.
    pub late_pod_defaults: bool,
    /// `ManifestBasedAdmissionControlConfig`: webhooks and policies can come from files.
    pub admission_manifests: bool,
    /// `AllowUnsafeMalformedObjectDeletion`: unreadable objects can be deleted.
    pub unsafe_deletion: bool,
    /// `ExcludeAdmissionWebhookVirtualResources`: webhooks are not called for token and access reviews.
    pub webhooks_skip_reviews: bool,
    /// `WatchListCompression`: a watch that begins with a list can be compressed.
    pub watch_list_compression: bool,
    /// `MaxUnavailableStatefulSet`: a StatefulSet can replace several pods at once.
    pub stateful_max_unavailable: bool,
}

impl Features {
    /// By the names of upstream's feature gates.
    pub fn from_gates(is_on: impl Fn(&str) -> bool) -> Features {
        Features {
            topology: is_on("TopologyAwareWorkloadScheduling"),
            preemption: is_on("WorkloadAwarePreemption"),
            devices: is_on("DRAWorkloadResourceClaims"),
            scale_to_zero: is_on("HPAScaleToZero"),
            autoscaler_generation: is_on("HPAGeneration"),
            required_drivers: is_on("VolumeLimitScaling"),
            late_pod_defaults: is_on("PodLevelResourcesFixDefaulting"),
            admission_manifests: is_on("ManifestBasedAdmissionControlConfig"),
            unsafe_deletion: is_on("AllowUnsafeMalformedObjectDeletion"),
            webhooks_skip_reviews: is_on("ExcludeAdmissionWebhookVirtualResources"),
            watch_list_compression: is_on("WatchListCompression"),
            stateful_max_unavailable: is_on("MaxUnavailableStatefulSet"),
            ..Features::default()
        }
    }
}
