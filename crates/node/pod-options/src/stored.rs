//! The names that objects and nodes hold from `isopod compose`, which was the first to use these features.
//!
//! No other part of a component spells them. They stay because a new name in a pod's template would restart the pod,
//! and because administrators' policies may know only these.

/// The other spelling of [`ANNOTATION`](crate::ANNOTATION).
pub const EARLIER_ANNOTATION: &str = "compose.isopod.io/extras";
/// On a group's namespace and all its objects: the namespace's name.
pub const GROUP_LABEL: &str = "compose.isopod.io/project";
/// On a member's pods: the name of its workload and of its Service.
pub const MEMBER_LABEL: &str = "compose.isopod.io/service";
/// On a member's Service: its [`Networks`](crate::Networks) as JSON.
pub const NETWORKS: &str = "compose.isopod.io/networks";
/// On a member's pods: a digest of their template, their Secrets and their image, by which `compose up` sees whether a
/// pod is out of date. A pod gets no files of another revision.
pub const REVISION: &str = "compose.isopod.io/revision";
/// The label of the objects that `compose run` creates. Its value is the name of the workload whose service was copied.
pub const ONE_OFF: &str = "compose.isopod.io/one-off";
/// On a group's namespace, before the name of a member: its [`FilesRecord`](crate::FilesRecord) as JSON.
pub const FILES_PREFIX: &str = "files.compose.isopod.io/";

/// A `hostPath` that the kubelet provides itself. Only a pod with this volume may ask for more of its machine, so every
/// admission policy on host paths covers those requests too. Other kubelets miss the path, and do not start the pod.
pub const HOST_ACCESS: &str = "/run/isopod-compose/host-access";
/// Followed by `NAMESPACE/CLAIM`, a `hostPath` that stands for that claim's `local-path` volume.
pub const CLAIMS: &str = "/run/isopod-compose/claims/";

/// In a container's OCI spec: the sandbox whose network namespace it has joined.
pub const JOINED_SANDBOX: &str = "compose.isopod.io/joined-sandbox";
/// The file in a pod's directory that records the translation of its fixed addresses.
pub const ADDRESSES_FILE: &str = "compose-addresses.json";
/// The image of members' init containers, which every node makes itself.
pub const INIT_IMAGE_REPOSITORY: &str = "isopod.local/compose-init";
