//! NodeDeclaredFeatures: features of kubelets that a pod may depend on.

/// The features that a pod requires, or that a node declares.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Features {
    pub restart_all_containers: bool,
    pub user_namespace_with_host_network: bool,
}

impl Features {
    /// From a node's `status.declaredFeatures`.
    pub fn declared(names: &[String]) -> Features {
        let has = |feature: &str| names.iter().any(|name| name == feature);
        Features {
            restart_all_containers: has("RestartAllContainersOnContainerExits"),
            user_namespace_with_host_network: has("UserNamespacesHostNetworkSupport"),
        }
    }

    pub fn include(self, required: Features) -> bool {
        (self.restart_all_containers || !required.restart_all_containers)
            && (self.user_namespace_with_host_network || !required.user_namespace_with_host_network)
    }

    pub fn is_empty(self) -> bool {
        self == Features::default()
    }
}
