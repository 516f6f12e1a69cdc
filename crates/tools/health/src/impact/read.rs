//! Reads the facts from the API, all at once and within one time limit.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::time::Duration;

use api::value::Read as _;
use application::Gateway;
use backup::status::{CONFIG_MAP, Status};
use client::{ApiError, JsonApi, unless_absent};
use futures::future::join_all;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, Pod, Service};
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointSlice};
use kube::ResourceExt as _;
use membership::members::{self, Server};
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::time::Instant;

use super::facts::{Facts, Route, key, key_beside};

const NODES: &str = "/api/v1/nodes";
const SERVICES: &str = "/api/v1/services";
const SLICES: &str = "/apis/discovery.k8s.io/v1/endpointslices";
const GATEWAY_API: &str = "/apis/gateway.networking.k8s.io";
const GATEWAY_RESOURCES: [&str; 6] =
    ["gateways", "httproutes", "grpcroutes", "tlsroutes", "tcproutes", "udproutes"];

/// The credentials that a machine has.
pub enum Reader {
    /// `servers` are read only if the caller lacks them, because a dead one delays that list by seconds.
    Administrator { client: kube::Client, servers: Option<Vec<Server>> },
    /// The facts are then good only for this node.
    Agent { node: String, kubelet: kube::Client, kube_proxy: kube::Client },
}

/// The API's answers.
#[derive(Default)]
pub(super) struct Answers {
    pub servers: Option<Vec<Server>>,
    pub agent: Option<String>,
    /// By kind.
    objects: BTreeMap<String, Vec<Value>>,
    /// By the reason, the subjects that could not be read.
    failures: BTreeMap<String, BTreeSet<&'static str>>,
}

impl Facts {
    /// Never fails: what has not arrived in time is unknown.
    pub async fn read(reader: &Reader, within: Duration) -> Facts {
        let deadline = Instant::now() + within;
        let api = |client: &kube::Client| JsonApi::new(client.clone()).with_deadline(deadline);

        let answers = match reader {
            Reader::Administrator { client, servers } => {
                Box::pin(read_all(&api(client), servers.clone())).await
            }
            Reader::Agent { node, kubelet, kube_proxy } => {
                Box::pin(read_on_agent(node, &api(kubelet), &api(kube_proxy))).await
            }
        };
        tracing::debug!(failures = ?answers.failures, "read what depends on the cluster's machines");
        answers.into_facts()
    }
}

async fn read_all(api: &JsonApi, known_servers: Option<Vec<Server>>) -> Answers {
    let backups =
        format!("/api/v1/namespaces/kube-system/configmaps?fieldSelector=metadata.name%3D{CONFIG_MAP}");
    let lists = [
        ("pods", NODES),
        ("pods", "/api/v1/pods"),
        ("sites", SERVICES),
        ("sites", SLICES),
        ("sites", "/apis/networking.k8s.io/v1/ingresses"),
        ("volumes", "/api/v1/persistentvolumes"),
        ("volumes", "/api/v1/persistentvolumeclaims"),
        ("volumes", "/api/v1/namespaces"),
        ("volumes", backups.as_str()),
    ];
    // The servers answer without a quorum too.
    let servers = async {
        match known_servers {
            Some(servers) => Ok(servers),
            None => api.get_as::<Vec<Server>>(members::PATH).await,
        }
    };
    let (servers, listed, gateways) =
        tokio::join!(servers, join_all(lists.map(|(_, path)| api.list(path))), list_gateway_objects(api));

    let mut answers = Answers::default();
    match servers {
        Ok(servers) => answers.servers = Some(servers),
        Err(error) => answers.fail("the quorum", error),
    }
    for ((subject, _), list) in lists.into_iter().zip(listed) {
        answers.add(subject, list);
    }
    answers.add("sites", gateways);
    answers
}

async fn read_on_agent(node: &str, kubelet: &JsonApi, kube_proxy: &JsonApi) -> Answers {
    let own_pods = format!("/api/v1/pods?fieldSelector=spec.nodeName%3D{node}");
    let (pods, listed) = tokio::join!(
        kubelet.list(&own_pods),
        join_all([NODES, SERVICES, SLICES].map(|path| kube_proxy.list(path)))
    );

    let mut answers = Answers { agent: Some(node.to_owned()), ..Answers::default() };
    answers.add("pods", pods);
    for list in listed {
        answers.add("Services", list);
    }
    for subject in ["Ingresses", "routes", "volumes"] {
        answers.fail(subject, "an agent may not read them; run isopod status on a server");
    }
    answers
}

/// The Gateway API is optional, and its resources have different versions.
async fn list_gateway_objects(api: &JsonApi) -> Result<Vec<Value>, ApiError> {
    let group = api.find(GATEWAY_API).await?.unwrap_or_default();
    let mut objects = Vec::new();
    for resource in GATEWAY_RESOURCES {
        for version in group.list("versions") {
            let path = format!("{GATEWAY_API}/{}/{resource}", version.text("version"));
            if let Some(list) = unless_absent(api.list(&path).await)? {
                objects.extend(list);
                break;
            }
        }
    }
    Ok(objects)
}

impl Answers {
    fn fail(&mut self, subject: &'static str, why: impl Display) {
        self.failures.entry(why.to_string()).or_default().insert(subject);
    }

    pub fn add(&mut self, subject: &'static str, list: Result<Vec<Value>, ApiError>) {
        match list {
            Ok(objects) => {
                for object in objects {
                    self.objects.entry(object.text("kind").to_owned()).or_default().push(object);
                }
            }
            Err(error) => self.fail(subject, error),
        }
    }

    fn decode<T: DeserializeOwned>(&mut self, subject: &'static str, kind: &str) -> Vec<T> {
        let objects = self.objects.get(kind).into_iter().flatten();
        let decoded: Result<Vec<T>, serde_json::Error> = objects.map(apimachinery::object::typed).collect();
        decoded.unwrap_or_else(|error| {
            self.fail(subject, format!("an object of the kind {kind} cannot be read: {error}"));
            Vec::new()
        })
    }

    pub fn into_facts(mut self) -> Facts {
        let mut facts = Facts { servers: self.servers.take(), agent: self.agent.take(), ..Facts::default() };
        self.arrange_pods(&mut facts);
        self.arrange_sites(&mut facts);
        self.arrange_volumes(&mut facts);

        for (reason, subjects) in &self.failures {
            facts.unknown.push(format!("{} ({reason})", why::words::list(subjects)));
        }
        facts
    }

    fn arrange_pods(&mut self, facts: &mut Facts) {
        for node in self.decode::<Node>("pods", "Node") {
            let addresses = node.status.iter().flat_map(|status| status.addresses.iter().flatten());
            facts.node_addresses.extend(addresses.map(|entry| (entry.address.clone(), node.name_any())));
            facts.nodes.insert(node.name_any(), node);
        }

        for pod in self.decode::<Pod>("pods", "Pod") {
            let phase = pod.status.as_ref().and_then(|status| status.phase.as_deref());
            let has_ended =
                matches!(phase, Some("Succeeded" | "Failed")) || pod.metadata.deletion_timestamp.is_some();
            if let Some(node) =
                pod.spec.as_ref().and_then(|spec| spec.node_name.clone()).filter(|_| !has_ended)
            {
                facts.pods.entry(node).or_default().push(pod);
            }
        }
    }

    fn arrange_sites(&mut self, facts: &mut Facts) {
        for service in self.decode::<Service>("sites", "Service") {
            facts.services.insert(key(&service.metadata), service);
        }
        for slice in self.decode::<EndpointSlice>("sites", "EndpointSlice") {
            let Some(service) = slice.labels().get("kubernetes.io/service-name") else { continue };
            let endpoints = facts.endpoints.entry(key_beside(&slice.metadata, service)).or_default();
            endpoints.extend(slice.endpoints.into_iter().flatten().filter(is_serving));
        }

        facts.routes.extend(self.decode("sites", "Ingress").into_iter().map(Route::from_ingress));
        let gateways: Vec<Gateway> = self.decode("sites", "Gateway");
        for kind in ["HTTPRoute", "GRPCRoute", "TLSRoute", "TCPRoute", "UDPRoute"] {
            let routes = self.decode("sites", kind).into_iter();
            facts.routes.extend(routes.map(|route| Route::from_gateway_route(route, &gateways)));
        }
    }

    fn arrange_volumes(&mut self, facts: &mut Facts) {
        let volumes = self.decode::<PersistentVolume>("volumes", "PersistentVolume");
        facts.bound_volumes.extend(volumes.into_iter().filter_map(|volume| {
            let spec = volume.spec?;
            let claim = spec.claim_ref.as_ref()?;
            let claim = format!("{}/{}", claim.namespace.as_ref()?, claim.name.as_ref()?);
            (volume.status?.phase? == "Bound").then_some((claim, spec))
        }));

        let objects = backup::Objects {
            nodes: self.decode("volumes", "Node"),
            namespaces: self.decode("volumes", "Namespace"),
            volumes: self.decode("volumes", "PersistentVolume"),
            claims: self.decode("volumes", "PersistentVolumeClaim"),
            pods: self.decode("volumes", "Pod"),
            ..backup::Objects::default()
        };

        // With a part missing, a volume that has a backup could appear to have none.
        if self.failures.values().any(|subjects| subjects.contains("volumes")) {
            return;
        }

        let status =
            self.objects.get("ConfigMap").and_then(|found| found.first()).map(Status::of).unwrap_or_default();
        facts.node_volumes = backup::node_volumes(&objects, &status);
    }
}

/// `ready` alone would be true for all pods of a Service that publishes unready addresses.
fn is_serving(endpoint: &Endpoint) -> bool {
    endpoint.conditions.as_ref().is_none_or(|conditions| {
        conditions.serving.or(conditions.ready) != Some(false) && conditions.terminating != Some(true)
    })
}
