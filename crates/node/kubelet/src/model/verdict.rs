//! How other parts end a pod.

/// An external reason to terminate a pod, such as eviction or the active deadline.
#[derive(Clone, Debug, PartialEq)]
pub struct Verdict {
    pub reason: String,
    pub message: String,
    /// Also reported as the condition `DisruptionTarget`.
    pub disruption: bool,
}
