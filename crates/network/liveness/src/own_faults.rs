//! The faults that a node finds in itself. Each is a condition of its Node, which exists only while the fault lasts.

use k8s_openapi::api::core::v1::{Node, NodeCondition};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OwnFault {
    Ingress,
    Dns,
    Resolvers,
    /// An agent has started without some of its configuration. A server reports that as a failed task.
    Configuration,
    /// The last attempt (`component::Attempts`) to apply this state has failed. While a release on trial has yet to
    /// make its first attempt, the condition's status is `Unknown`.
    NotApplied(NodeState),
}

/// What a node's components put into effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeState {
    ServiceRules,
    PodNetwork,
    Policies,
    Dns,
    Ingress,
}

impl NodeState {
    /// Its name within a sentence.
    pub fn describe(self) -> &'static str {
        match self {
            NodeState::ServiceRules => "the rules for Services",
            NodeState::PodNetwork => "the pod network",
            NodeState::Policies => "the network policies",
            NodeState::Dns => "cluster DNS",
            NodeState::Ingress => "the Ingress proxy",
        }
    }
}

impl OwnFault {
    pub const ALL: [OwnFault; 9] = [
        OwnFault::Ingress,
        OwnFault::Dns,
        OwnFault::Resolvers,
        OwnFault::Configuration,
        OwnFault::NotApplied(NodeState::ServiceRules),
        OwnFault::NotApplied(NodeState::PodNetwork),
        OwnFault::NotApplied(NodeState::Policies),
        OwnFault::NotApplied(NodeState::Dns),
        OwnFault::NotApplied(NodeState::Ingress),
    ];

    /// The condition's type, which other releases read.
    pub fn condition(self) -> &'static str {
        self.condition_and_cause().0
    }

    /// The cause in the list of problems.
    pub fn cause(self) -> &'static str {
        self.condition_and_cause().1
    }

    fn condition_and_cause(self) -> (&'static str, &'static str) {
        match self {
            OwnFault::Ingress => ("IngressUnresponsive", "ingress-unresponsive"),
            OwnFault::Dns => ("ClusterDNSUnresponsive", "dns-unresponsive"),
            OwnFault::Resolvers => ("ResolversUnresponsive", "resolvers-unresponsive"),
            OwnFault::Configuration => ("ConfigurationIgnored", "configuration"),
            OwnFault::NotApplied(NodeState::ServiceRules) => ("ServiceRulesFailed", "service-rules-failed"),
            OwnFault::NotApplied(NodeState::PodNetwork) => ("PodNetworkFailed", "pod-network-failed"),
            OwnFault::NotApplied(NodeState::Policies) => ("NetworkPoliciesFailed", "policies-failed"),
            OwnFault::NotApplied(NodeState::Dns) => ("ClusterDNSFailed", "dns-failed"),
            OwnFault::NotApplied(NodeState::Ingress) => ("IngressFailed", "ingress-failed"),
        }
    }

    pub fn describe(self, node: &str) -> String {
        match self {
            OwnFault::Ingress => format!("The Ingress proxy of Node {node} does not answer."),
            OwnFault::Dns => format!("Cluster DNS on Node {node} does not answer."),
            OwnFault::Resolvers => {
                format!(
                    "No resolver answers Node {node}, so its pods cannot look up names outside the cluster."
                )
            }
            OwnFault::Configuration => format!("Agent {node} failed to apply all of its configuration."),
            OwnFault::NotApplied(state) => format!("Node {node} has failed to set up {}.", state.describe()),
        }
    }

    /// This fault's condition on `node`, whatever its status.
    pub fn find(self, node: &Node) -> Option<&NodeCondition> {
        node.status.as_ref()?.conditions.as_ref()?.iter().find(|found| found.type_ == self.condition())
    }

    pub fn is_reported_by(self, node: &Node) -> bool {
        self.find(node).is_some_and(|found| found.status == "True")
    }
}
