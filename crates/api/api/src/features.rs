//! Upstream's feature gates that are disabled by default and affect validation.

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
}

impl Features {
    /// By the names of upstream's feature gates.
    pub fn from_gates(is_on: impl Fn(&str) -> bool) -> Features {
        Features {
            topology: is_on("TopologyAwareWorkloadScheduling"),
            preemption: is_on("WorkloadAwarePreemption"),
            devices: is_on("DRAWorkloadResourceClaims"),
            scale_to_zero: is_on("HPAScaleToZero"),
            ..Features::default()
        }
    }
}
