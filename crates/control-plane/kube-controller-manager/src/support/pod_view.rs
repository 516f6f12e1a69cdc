//! What controllers read of all pods of a workload or Service at every sync. The informer decodes it once for each
//! revision of a pod.

use std::sync::Arc;
use std::time::Duration;

use apimachinery::object::Encoded;
use client::RawInformer;
use component::scraping::{self, BuiltIn};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{NodeSelector, ObjectReference, ServicePort};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use serde::de::IgnoredAny;
use serde::{Deserialize, Deserializer};

use crate::support::pods;

/// The name, protocol, number and application protocol of each port of an endpoint.
pub(crate) type Ports = Vec<(String, String, i32, Option<String>)>;

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct PodView {
    pub(crate) metadata: Meta,
    pub(crate) spec: Spec,
    pub(crate) status: Status,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Meta {
    pub(crate) name: String,
    pub(crate) namespace: String,
    pub(crate) uid: String,
    pub(crate) creation_timestamp: Option<Timestamp>,
    #[serde(deserialize_with = "present")]
    deletion_timestamp: bool,
    labels: Labels,
    annotations: Annotations,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
struct Labels {
    #[serde(rename = "controller-revision-hash")]
    revision: Option<Box<str>>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
struct Annotations {
    #[serde(rename = "controller.kubernetes.io/pod-deletion-cost")]
    deletion_cost: Option<Box<str>>,
    #[serde(rename = "isopod.io/spare-for")]
    spare_for: Option<Box<str>>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Spec {
    pub(crate) node_name: String,
    hostname: Box<str>,
    subdomain: Box<str>,
    containers: Box<[Container]>,
    init_containers: Box<[Container]>,
    /// The node that the pod's affinity names.
    #[serde(rename = "affinity", deserialize_with = "named_node")]
    pinned_to: Option<Box<str>>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Container {
    name: Box<str>,
    restart_policy: Box<str>,
    ports: Box<[Port]>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Port {
    name: Box<str>,
    container_port: i32,
    protocol: Box<str>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Status {
    pub(crate) phase: String,
    #[serde(rename = "podIP")]
    pod_ip: Box<str>,
    #[serde(rename = "podIPs")]
    pub(crate) pod_ips: Vec<Ip>,
    #[serde(rename = "conditions", deserialize_with = "ready")]
    ready: Readiness,
    container_statuses: Box<[ContainerStatus]>,
    init_container_statuses: Box<[ContainerStatus]>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct Ip {
    pub(crate) ip: String,
}

#[derive(Clone, Copy, Debug, Default, PartialEq)]
enum Readiness {
    #[default]
    Unreported,
    Unready,
    Unconfirmed,
    Stranded {
        /// Whether its containers were ready when its kubelet last reported.
        was_working: bool,
    },
    Ready {
        since: Option<Timestamp>,
    },
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ContainerStatus {
    name: Box<str>,
    restart_count: i32,
}

fn present<'de, D: Deserializer<'de>>(deserializer: D) -> Result<bool, D::Error> {
    Ok(Option::<IgnoredAny>::deserialize(deserializer)?.is_some())
}

fn ready<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Readiness, D::Error> {
    #[derive(Default, Deserialize)]
    #[serde(default, rename_all = "camelCase")]
    struct Condition {
        r#type: String,
        status: String,
        reason: Option<String>,
        last_transition_time: Option<Timestamp>,
    }
    let conditions = Option::<Vec<Condition>>::deserialize(deserializer)?.unwrap_or_default();
    let was_working = conditions.iter().any(|c| c.r#type == "ContainersReady" && c.status == "True");
    let ready = conditions.into_iter().find(|c| c.r#type == "Ready");
    Ok(match ready {
        Some(ready) if ready.status == "True" => Readiness::Ready { since: ready.last_transition_time },
        Some(ready) if ready.reason.as_deref() == Some(pods::UNCONFIRMED) => Readiness::Unconfirmed,
        Some(ready) if ready.reason.as_deref() == Some(pods::STRANDED) => Readiness::Stranded { was_working },
        Some(_) => Readiness::Unready,
        None => Readiness::Unreported,
    })
}

fn named_node<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Box<str>>, D::Error> {
    #[derive(Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct Affinity {
        node_affinity: Option<NodeAffinity>,
    }
    #[derive(Deserialize)]
    struct NodeAffinity {
        #[serde(rename = "requiredDuringSchedulingIgnoredDuringExecution")]
        required: Option<NodeSelector>,
    }
    let required = Option::<Affinity>::deserialize(deserializer)?.and_then(|a| a.node_affinity?.required);
    let terms = required.into_iter().flat_map(|required| required.node_selector_terms);
    let mut fields = terms.flat_map(|term| term.match_fields.unwrap_or_default());
    let named = fields.find(|field| field.key == "metadata.name" && field.operator == "In");
    Ok(named.and_then(|field| field.values?.into_iter().next()).map(Into::into))
}

/// The views of some of an informer's pods.
pub(crate) fn views(informer: &RawInformer, pods: &[Arc<Encoded>]) -> Vec<Arc<PodView>> {
    pods.iter().filter_map(|pod| informer.view(pod)).collect()
}

impl PodView {
    /// Stands in for a component that runs inside Isopod on `node`. It has no name, because no such pod exists.
    pub(crate) fn of_built_in<'a>(
        component: BuiltIn,
        node: &str,
        addresses: impl Iterator<Item = &'a str>,
        is_ready: bool,
    ) -> PodView {
        let port = Port {
            name: scraping::PORT_NAME.into(),
            container_port: component.port().into(),
            ..Port::default()
        };
        let container = Container { ports: [port].into(), ..Container::default() };

        // Like a pod, it has one address of each IP family.
        let addresses: Vec<&str> = addresses.collect();
        let first = |is_ipv6| addresses.iter().find(|address| address.contains(':') == is_ipv6);
        let pod_ips =
            [false, true].into_iter().filter_map(first).map(|ip| Ip { ip: (*ip).to_owned() }).collect();

        let ready = if is_ready { Readiness::Ready { since: None } } else { Readiness::Unready };
        PodView {
            metadata: Meta::default(),
            spec: Spec { node_name: node.to_owned(), containers: [container].into(), ..Spec::default() },
            status: Status { pod_ips, ready, ..Status::default() },
        }
    }

    pub(crate) fn is_deleting(&self) -> bool {
        self.metadata.deletion_timestamp
    }

    pub(crate) fn is_terminal(&self) -> bool {
        matches!(self.status.phase.as_str(), "Succeeded" | "Failed")
    }

    /// Neither finished nor terminating.
    pub(crate) fn is_active(&self) -> bool {
        !self.is_terminal() && !self.is_deleting()
    }

    pub(crate) fn is_scheduled(&self) -> bool {
        !self.spec.node_name.is_empty()
    }

    /// The node that the pod is bound to, or that alone can take it.
    pub(crate) fn target_node(&self) -> Option<&str> {
        if self.is_scheduled() { Some(&self.spec.node_name) } else { self.spec.pinned_to.as_deref() }
    }

    pub(crate) fn is_ready(&self) -> bool {
        matches!(self.status.ready, Readiness::Ready { .. })
    }

    /// Whether the pod may get the traffic that no ready pod can take.
    pub(crate) fn is_serving(&self) -> bool {
        let may_work =
            matches!(self.status.ready, Readiness::Unconfirmed | Readiness::Stranded { was_working: true });
        self.is_ready() || (may_work && !self.is_deleting())
    }

    pub(crate) fn ready_since(&self) -> Option<Timestamp> {
        let Readiness::Ready { since } = self.status.ready else { return None };
        since
    }

    /// Whether the pod is on a silent node, and may have a spare.
    pub(crate) fn is_stranded(&self) -> bool {
        matches!(self.status.ready, Readiness::Stranded { .. })
    }

    /// The name of the pod for which this one was created as a spare. That pod may be long gone.
    pub(crate) fn spare_for(&self) -> Option<&str> {
        self.metadata.annotations.spare_for.as_deref()
    }

    /// As [`pods::available_in`].
    pub(crate) fn available_in(&self, min_ready_seconds: i32, now: Timestamp) -> Option<Duration> {
        let Readiness::Ready { since } = self.status.ready else { return None };
        pods::min_ready_left(since, min_ready_seconds, now)
    }

    pub(crate) fn is_available(&self, min_ready_seconds: i32, now: Timestamp) -> bool {
        self.available_in(min_ready_seconds, now).is_some_and(|left| left.is_zero())
    }

    /// The hash of the ControllerRevision that the pod was made from.
    pub(crate) fn revision(&self) -> Option<&str> {
        self.metadata.labels.revision.as_deref()
    }

    pub(crate) fn deletion_cost(&self) -> i32 {
        self.metadata.annotations.deletion_cost.as_ref().and_then(|cost| cost.parse().ok()).unwrap_or(0)
    }

    fn sidecars(&self) -> impl Iterator<Item = &Container> {
        self.spec.init_containers.iter().filter(|container| &*container.restart_policy == "Always")
    }

    /// The most restarts of any container, and of any sidecar.
    pub(crate) fn restarts(&self) -> (i32, i32) {
        let containers = self.status.container_statuses.iter();
        let sidecars =
            self.status.init_container_statuses.iter().filter(|s| self.sidecars().any(|c| c.name == s.name));
        let count = |status: &ContainerStatus| status.restart_count;
        (containers.map(count).max().unwrap_or(0), sidecars.map(count).max().unwrap_or(0))
    }

    /// Whether the pod is an endpoint at all.
    pub(crate) fn is_endpoint(&self, even_terminating: bool) -> bool {
        !self.is_terminal() && self.addresses().next().is_some() && (even_terminating || !self.is_deleting())
    }

    /// Whether two revisions of a pod give the same endpoint, or both none.
    pub(crate) fn is_same_endpoint(&self, other: &PodView) -> bool {
        let state =
            |pod: &PodView| (pod.is_endpoint(true), pod.is_ready(), pod.is_serving(), pod.is_deleting());
        (!self.is_endpoint(true) && !other.is_endpoint(true))
            || (state(self) == state(other)
                && self.spec == other.spec
                && self.addresses().eq(other.addresses()))
    }

    pub(crate) fn addresses(&self) -> impl Iterator<Item = &str> {
        let first = Some(&*self.status.pod_ip).filter(|ip| !ip.is_empty() && self.status.pod_ips.is_empty());
        self.status.pod_ips.iter().map(|i| i.ip.as_str()).chain(first)
    }

    pub(crate) fn hostname_for(&self, service: &str) -> Option<&str> {
        let spec = &self.spec;
        (!spec.hostname.is_empty() && &*spec.subdomain == service).then_some(&*spec.hostname)
    }

    /// How an endpoint names this pod. `None` for the stand-in of a built-in component.
    pub(crate) fn reference(&self) -> Option<ObjectReference> {
        (!self.metadata.name.is_empty()).then(|| ObjectReference {
            kind: Some("Pod".to_owned()),
            namespace: Some(self.metadata.namespace.clone()),
            name: Some(self.metadata.name.clone()),
            uid: Some(self.metadata.uid.clone()),
            ..ObjectReference::default()
        })
    }

    /// Those of a Service's ports that this pod has, sorted.
    pub(crate) fn ports(&self, service_ports: &[ServicePort]) -> Ports {
        let mut ports: Ports = service_ports
            .iter()
            .filter_map(|p| {
                let protocol = p.protocol.clone().unwrap_or_else(|| "TCP".to_owned());
                Some((p.name.clone().unwrap_or_default(), protocol, self.port(p)?, p.app_protocol.clone()))
            })
            .collect();
        ports.sort();
        ports
    }

    /// Resolves a service port's target port on this pod.
    pub(crate) fn port(&self, port: &ServicePort) -> Option<i32> {
        match &port.target_port {
            Some(IntOrString::Int(0)) | None => Some(port.port),
            Some(IntOrString::Int(number)) => Some(*number),
            Some(IntOrString::String(name)) => {
                let protocol = port.protocol.as_deref().unwrap_or("TCP");
                let mut ports =
                    self.spec.containers.iter().chain(self.sidecars()).flat_map(|c| c.ports.iter());
                let same = |p: &&Port| {
                    *p.name == **name
                        && (&*p.protocol == protocol || (p.protocol.is_empty() && protocol == "TCP"))
                };
                ports.find(same).map(|p| p.container_port)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::support::fake_api::encoded;

    fn view(pod: &Value) -> PodView {
        encoded(pod).decode().unwrap()
    }

    #[test]
    fn only_changes_that_an_endpoint_shows_make_it_another() {
        let pod = json!({"metadata": {"name": "p", "labels": null}, "spec": {"nodeName": "n"},
            "status": {"phase": "Running", "podIP": "10.0.0.1", "conditions": null}});
        for (part, field, value, same) in [
            ("status", "containerStatuses", json!([{"name": "c", "restartCount": 1}]), true),
            ("status", "conditions", json!([{"type": "Ready", "status": "False"}]), true),
            ("status", "conditions", json!([{"type": "Ready", "status": "True"}]), false),
            ("status", "conditions", json!([{"type": "Ready", "reason": pods::UNCONFIRMED}]), false),
            ("status", "phase", json!("Failed"), false),
            ("status", "podIP", json!("10.0.0.2"), false),
            ("status", "podIP", json!(""), false),
            ("metadata", "deletionTimestamp", json!("2026-01-01T00:00:00Z"), false),
        ] {
            let mut changed = pod.clone();
            changed[part][field] = value;
            assert_eq!(view(&pod).is_same_endpoint(&view(&changed)), same, "{changed}");
        }
    }

    #[test]
    fn a_pod_with_a_spare_is_a_last_resort_only_if_it_worked() {
        for (containers_ready, serves) in [("True", true), ("False", false)] {
            let pod = view(&json!({"metadata": {"name": "p"}, "spec": {}, "status": {"conditions": [
                {"type": "Ready", "status": "False", "reason": pods::STRANDED},
                {"type": "ContainersReady", "status": containers_ready}]}}));

            assert!(pod.is_stranded() && !pod.is_ready());
            assert_eq!(pod.is_serving(), serves);
        }
    }

    #[test]
    fn restarts_of_sidecars_count_and_those_of_other_init_containers_do_not() {
        let restarted = |name: &str, count: i32| json!({"name": name, "restartCount": count});
        let pod = json!({"metadata": {},
            "spec": {"initContainers": [{"name": "setup"}, {"name": "proxy", "restartPolicy": "Always"}]},
            "status": {"containerStatuses": [restarted("a", 1), restarted("b", 2)],
                "initContainerStatuses": [restarted("setup", 9), restarted("proxy", 4)]}});
        assert_eq!(view(&pod).restarts(), (2, 4));
    }
}
