//! The conditions that the controller keeps in a Service's status, which the Service's owner cannot write. Pure.

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};

/// Lists the nodes' ports that the Service holds. It outlasts the addresses, which are gone while no node is ready,
/// and it keeps the Service on the nodes' addresses when a pool is added.
pub const HOLDS_PORTS: &str = "isopod.io/HoldsNodePorts";
/// False while the Service lacks something that it asks for, which the message names. Every Service that got a pool
/// address from 0.7.0 or later has it.
pub const AS_REQUESTED: &str = "isopod.io/AddressAsRequested";

/// The content of the controller's conditions. `None` stands for an absent condition.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Conditions {
    /// The message of [`HOLDS_PORTS`], such as `53/TCP, 53/UDP, IPv4`.
    pub ports: Option<String>,
    /// [`AS_REQUESTED`], with the message as the error.
    pub request: Option<Result<(), String>>,
}

impl Conditions {
    pub fn of(service: &Service) -> Conditions {
        let find = |kind: &str| listed(service).find(|condition| condition.type_ == kind);
        Conditions {
            ports: find(HOLDS_PORTS).map(|condition| condition.message.clone()),
            request: find(AS_REQUESTED).map(|condition| match condition.status.as_str() {
                "True" => Ok(()),
                _ => Err(condition.message.clone()),
            }),
        }
    }

    /// The Service's conditions, with these in place of the controller's earlier ones.
    pub fn merged(&self, service: &Service, now: &Time) -> Vec<Condition> {
        let ports = self.ports.as_deref().map(|ports| (HOLDS_PORTS, "True", "Granted", ports));
        let request = self.request.as_ref().map(|request| match request {
            Ok(()) => (AS_REQUESTED, "True", "Granted", ""),
            Err(why) => (AS_REQUESTED, "False", "NotGranted", why.as_str()),
        });
        let own = ports.into_iter().chain(request).map(|(kind, status, reason, message)| {
            let earlier = listed(service).find(|earlier| earlier.type_ == kind && earlier.status == status);
            Condition {
                type_: kind.to_owned(),
                status: status.to_owned(),
                reason: reason.to_owned(),
                message: message.to_owned(),
                last_transition_time: earlier.map_or(now, |earlier| &earlier.last_transition_time).clone(),
                observed_generation: None,
            }
        });

        let others = listed(service).filter(|other| ![HOLDS_PORTS, AS_REQUESTED].contains(&&*other.type_));
        others.cloned().chain(own).collect()
    }
}

fn listed(service: &Service) -> impl Iterator<Item = &Condition> {
    service.status.iter().flat_map(|status| status.conditions.iter().flatten())
}
