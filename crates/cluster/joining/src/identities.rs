//! The users and groups that a joining machine and a node's components act as.

/// The group of bootstrap tokens with which machines join.
pub const JOINERS: &str = "system:bootstrappers:kubeadm:default-node-token";
/// The group of all kubelets.
pub const NODES: &str = "system:nodes";

/// The identities of a node's components. An agent reads for all of them as [`NETWORK_POLICY`], and writes as the node.
pub const KUBE_PROXY: &str = "system:kube-proxy";
pub const FLANNEL: &str = "system:flannel";
pub const CLUSTER_DNS: &str = "system:cluster-dns";
pub const NETWORK_POLICY: &str = "system:network-policy";
