//! Tells the owners of Ingresses, by events, what is not served as they wrote it.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use client::{EventRecorder, reference};
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::networking::v1::{Ingress, IngressClass};

use crate::table::{Warning, key};

/// Events expire after an hour.
const REPEAT: Duration = Duration::from_secs(30 * 60);

pub struct Reporter {
    events: EventRecorder,
    /// With the UID of the Ingress, which may be made again.
    reported: BTreeMap<(Option<String>, Warning), Instant>,
}

impl Reporter {
    pub fn new(events: EventRecorder) -> Reporter {
        Reporter { events, reported: BTreeMap::new() }
    }

    pub fn is_due(&self) -> bool {
        self.reported.values().any(|at| at.elapsed() >= REPEAT)
    }

    /// Reports the `warnings` that are new or due again.
    pub fn report(&mut self, ingresses: &[Ingress], warnings: &BTreeSet<Warning>) {
        let ingresses: HashMap<String, &Ingress> = ingresses.iter().map(|i| (key(i), i)).collect();
        let mut before = std::mem::take(&mut self.reported);
        for warning in warnings {
            let Some(ingress) = ingresses.get(&warning.ingress) else { continue };
            let id = (ingress.metadata.uid.clone(), warning.clone());
            let at = before.remove(&id).filter(|at| at.elapsed() < REPEAT).unwrap_or_else(|| {
                self.events.warning(&reference(*ingress), warning.reason, &warning.message);
                Instant::now()
            });
            self.reported.insert(id, at);
        }
    }
}

pub fn missing_class(ingress: &Ingress, classes: &[IngressClass]) -> Option<Warning> {
    let name = ingress.spec.as_ref()?.ingress_class_name.as_ref()?;
    let exists = classes.iter().any(|class| class.metadata.name.as_ref() == Some(name));
    let message = format!("IngressClass {name} does not exist");
    (!exists).then(|| Warning { ingress: key(ingress), reason: "InvalidClass", message })
}

/// Says which of the proxy's `ports` at the node's `addresses` kube-proxy gives to a service.
pub fn ports_taken_by(service: &Service, addresses: &[IpAddr], ports: [u16; 2]) -> Option<String> {
    let spec = service.spec.as_ref()?;
    let balancer = service.status.as_ref().and_then(|status| status.load_balancer.as_ref());
    let given = balancer.iter().flat_map(|b| b.ingress.iter().flatten()).filter_map(|i| i.ip.as_ref());
    let mut all = given.chain(spec.external_ips.iter().flatten());
    let address = all.find(|ip| ip.parse::<IpAddr>().is_ok_and(|ip| addresses.contains(&ip)))?;
    let tcp = spec.ports.iter().flatten().filter(|p| p.protocol.as_deref().unwrap_or("TCP") == "TCP");
    let taken: Vec<String> =
        tcp.filter(|p| ports.map(i32::from).contains(&p.port)).map(|p| p.port.to_string()).collect();
    let (namespace, name) = (service.metadata.namespace.as_ref()?, service.metadata.name.as_ref()?);
    let ports = taken.join(" and ");
    (!taken.is_empty())
        .then(|| format!("Requests to port {ports} of {address} go to service {namespace}/{name} instead"))
}
