//! Lets a Prometheus in the cluster scrape the components that run inside Isopod, although they have no pods.
//!
//! While a Service in `kube-system` selects a [`BuiltIn`] component by the labels that its pods have upstream, each node
//! that runs the component opens its [`MetricsPort`] and says so in a label of its Node. The endpoints controllers make
//! those nodes the Service's endpoints. Without such a Service, no port is open.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use futures::future::select_all;
use k8s_openapi::api::core::v1::{Service, ServicePort};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use parking_lot::Mutex;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use transport::accept::Listener;

/// The only namespace whose Services can select a built-in component.
pub const NAMESPACE: &str = "kube-system";
/// The name by which a Service can target a component's port, in place of its number.
pub const PORT_NAME: &str = "metrics";

const BIND_AGAIN_AFTER: Duration = Duration::from_secs(5);

/// A component that runs as a pod upstream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum BuiltIn {
    Scheduler,
    ControllerManager,
    Store,
    Proxy,
    Dns,
}

impl BuiltIn {
    pub const ALL: [BuiltIn; 5] =
        [BuiltIn::Scheduler, BuiltIn::ControllerManager, BuiltIn::Store, BuiltIn::Proxy, BuiltIn::Dns];

    /// The value of the label that names its pods upstream.
    pub fn name(self) -> &'static str {
        match self {
            BuiltIn::Scheduler => "kube-scheduler",
            BuiltIn::ControllerManager => "kube-controller-manager",
            BuiltIn::Store => "etcd",
            BuiltIn::Proxy => "kube-proxy",
            BuiltIn::Dns => "kube-dns",
        }
    }

    /// Upstream's port for its metrics.
    pub fn port(self) -> u16 {
        match self {
            BuiltIn::Scheduler => 10259,
            BuiltIn::ControllerManager => 10257,
            BuiltIn::Store => 2381,
            BuiltIn::Proxy => 10249,
            BuiltIn::Dns => 9153,
        }
    }

    pub fn runs_only_on_servers(self) -> bool {
        matches!(self, BuiltIn::Scheduler | BuiltIn::ControllerManager | BuiltIn::Store)
    }

    /// The label of the Nodes that serve its metrics to the cluster.
    pub fn node_label(self) -> &'static str {
        match self {
            BuiltIn::Scheduler => "metrics.isopod.io/kube-scheduler",
            BuiltIn::ControllerManager => "metrics.isopod.io/kube-controller-manager",
            BuiltIn::Store => "metrics.isopod.io/etcd",
            BuiltIn::Proxy => "metrics.isopod.io/kube-proxy",
            BuiltIn::Dns => "metrics.isopod.io/kube-dns",
        }
    }

    /// The components whose metrics `service` leads to. That must be all that it does, and only within the cluster.
    pub fn selected_by(service: &Service) -> impl Iterator<Item = BuiltIn> {
        BuiltIn::ALL.into_iter().filter(|component| component.is_selected_by(service))
    }

    fn is_selected_by(self, service: &Service) -> bool {
        let Some(spec) = &service.spec else { return false };
        let (Some(selector), Some(ports)) = (&spec.selector, &spec.ports) else { return false };
        let is_internal = spec.type_.as_deref().is_none_or(|kind| kind == "ClusterIP")
            && spec.external_ips.as_ref().is_none_or(Vec::is_empty);

        service.metadata.namespace.as_deref() == Some(NAMESPACE)
            && is_internal
            && !selector.is_empty()
            && selector.iter().all(|(key, value)| self.pod_label(key) == Some(value))
            && !ports.is_empty()
            && ports.iter().all(|port| self.is_target_of(port))
    }

    fn pod_label(self, key: &str) -> Option<&'static str> {
        match (key, self.runs_only_on_servers()) {
            ("component", true) | ("k8s-app", false) => Some(self.name()),
            ("tier", true) => Some("control-plane"),
            _ => None,
        }
    }

    fn is_target_of(self, port: &ServicePort) -> bool {
        let is_target = match &port.target_port {
            Some(IntOrString::Int(0)) | None => port.port == i32::from(self.port()),
            Some(IntOrString::Int(number)) => *number == i32::from(self.port()),
            Some(IntOrString::String(name)) => name == PORT_NAME,
        };
        is_target && port.protocol.as_deref().is_none_or(|protocol| protocol == "TCP")
    }
}

/// Whether a client with this address belongs to the cluster.
pub type IsInside = Arc<dyn Fn(IpAddr) -> bool + Send + Sync>;

/// Which ports of a node are open, and to whom.
#[derive(Clone)]
pub struct Opening {
    pub components: BTreeSet<BuiltIn>,
    /// The node's addresses.
    pub addresses: Vec<IpAddr>,
    pub is_inside: IsInside,
}

/// The metrics ports of one machine's components. Clones share them.
#[derive(Clone, Default)]
pub struct MetricsPorts {
    offered: Arc<Mutex<BTreeSet<BuiltIn>>>,
    opening: watch::Sender<Option<Opening>>,
}

impl std::fmt::Debug for MetricsPorts {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_set().entries(self.offered()).finish()
    }
}

impl MetricsPorts {
    /// The port of a component that this machine is about to run.
    pub fn offer(&self, component: BuiltIn) -> MetricsPort {
        self.offered.lock().insert(component);
        MetricsPort { component, number: component.port(), ports: self.clone() }
    }

    pub fn offered(&self) -> BTreeSet<BuiltIn> {
        self.offered.lock().clone()
    }

    /// Opens these ports, and closes the others.
    pub fn open(&self, opening: Option<Opening>) {
        self.opening.send_replace(opening);
    }
}

/// The port at which the cluster scrapes one component.
#[derive(Clone, Debug)]
pub struct MetricsPort {
    component: BuiltIn,
    number: u16,
    ports: MetricsPorts,
}

impl MetricsPort {
    /// A listener that has sockets only while the port is open. It leaves out what the component's `own` address
    /// covers, at which the user has let it listen.
    pub fn listener(&self, own: Option<SocketAddr>) -> ClusterListener {
        let sockets =
            Sockets { opening: self.ports.opening.subscribe(), bound: Vec::new(), has_warned: false };
        ClusterListener { port: self.clone(), own, sockets: sockets.into() }
    }
}

/// Accepts the connections of pods and nodes, and closes all others at once.
pub struct ClusterListener {
    port: MetricsPort,
    own: Option<SocketAddr>,
    sockets: tokio::sync::Mutex<Sockets>,
}

struct Sockets {
    opening: watch::Receiver<Option<Opening>>,
    bound: Vec<TcpListener>,
    has_warned: bool,
}

impl ClusterListener {
    fn wanted(&self, opening: Option<&Opening>) -> Vec<SocketAddr> {
        let is_covered = |address: &SocketAddr| {
            self.own.is_some_and(|own| {
                own == *address || (own.ip().is_unspecified() && own.port() == address.port())
            })
        };

        let opening = opening.filter(|opening| opening.components.contains(&self.port.component));
        let addresses = opening.iter().flat_map(|opening| &opening.addresses);
        addresses
            .map(|ip| SocketAddr::new(*ip, self.port.number))
            .filter(|address| !is_covered(address))
            .collect()
    }
}

impl Sockets {
    /// Returns whether all of the `wanted` addresses are bound.
    fn bind(&mut self, wanted: &[SocketAddr], component: BuiltIn) -> bool {
        self.bound.retain(|listener| listener.local_addr().is_ok_and(|address| wanted.contains(&address)));

        for &address in wanted {
            if self.bound.iter().any(|listener| listener.local_addr().ok() == Some(address)) {
                continue;
            }
            match transport::socket::listen(address).and_then(TcpListener::from_std) {
                Ok(listener) => self.bound.push(listener),
                Err(error) if !std::mem::replace(&mut self.has_warned, true) => {
                    let component = component.name();
                    tracing::warn!(%address, %error, "failed to open the metrics port of {component}; will retry");
                }
                Err(_) => {}
            }
        }
        self.bound.len() == wanted.len()
    }
}

async fn accept_any(listeners: &[TcpListener]) -> io::Result<(TcpStream, SocketAddr)> {
    if listeners.is_empty() {
        return std::future::pending().await;
    }
    select_all(listeners.iter().map(|listener| Box::pin(listener.accept()))).await.0
}

impl Listener for ClusterListener {
    type Stream = TcpStream;

    async fn next(&self) -> io::Result<TcpStream> {
        let sockets = &mut *self.sockets.lock().await;
        loop {
            let opening = sockets.opening.borrow_and_update().clone();
            let is_complete = sockets.bind(&self.wanted(opening.as_ref()), self.port.component);

            tokio::select! {
                // The sender lives in `self`.
                _ = sockets.opening.changed() => {}
                () = tokio::time::sleep(BIND_AGAIN_AFTER), if !is_complete => {}
                accepted = accept_any(&sockets.bound) => {
                    let (stream, client) = accepted?;
                    if opening.is_some_and(|opening| (opening.is_inside)(client.ip().to_canonical())) {
                        return Ok(stream);
                    }
                    tracing::debug!(%client, "refused a scrape from outside the cluster");
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use fixtures::Wait;
    use serde_json::{Value, json};
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::BuiltIn::*;
    use super::*;

    #[test]
    fn only_an_internal_service_of_kube_system_for_a_metrics_port_selects_a_component() {
        let selected = |namespace: &str, spec: &Value| {
            let service = json!({"metadata": {"namespace": namespace}, "spec": spec});
            BuiltIn::selected_by(&serde_json::from_value(service).unwrap()).collect::<Vec<_>>()
        };
        let (etcd, dns, port) =
            (json!({"component": "etcd"}), json!({"k8s-app": "kube-dns"}), json!({"port": 2381}));

        for (spec, want) in [
            (json!({"selector": etcd, "ports": [port]}), &[Store][..]),
            (json!({"selector": etcd, "ports": [{"port": 80, "targetPort": 2381}]}), &[Store]),
            (json!({"selector": {"tier": "control-plane"}, "ports": [{"port": 10259}]}), &[Scheduler]),
            (json!({"selector": dns, "ports": [{"port": 80, "targetPort": "metrics"}]}), &[Dns]),
            (json!({"selector": {"k8s-app": "kube-proxy"}, "ports": [{"port": 10249}]}), &[Proxy]),
            (json!({"selector": etcd, "ports": [{"port": 2379}]}), &[]),
            (json!({"selector": dns, "ports": [{"port": 53}, {"port": 9153}]}), &[]),
            (json!({"selector": etcd, "ports": [{"port": 2381, "protocol": "UDP"}]}), &[]),
            (json!({"selector": {"component": "etcd", "app": "mine"}, "ports": [port]}), &[]),
            (json!({"selector": {}, "ports": [port]}), &[]),
            (json!({"selector": etcd}), &[]),
            (json!({"selector": etcd, "ports": [port], "type": "NodePort"}), &[]),
            (json!({"selector": etcd, "ports": [port], "externalIPs": ["192.0.2.1"]}), &[]),
        ] {
            assert_eq!(selected(NAMESPACE, &spec), want, "{spec}");
            assert_eq!(selected("tenant", &spec), [], "{spec}");
        }
    }

    fn opening(component: BuiltIn, admits: bool) -> Option<Opening> {
        let addresses = vec![Ipv4Addr::LOCALHOST.into()];
        Some(Opening { components: [component].into(), addresses, is_inside: Arc::new(move |_| admits) })
    }

    #[tokio::test]
    async fn a_port_is_open_only_while_it_is_wanted_and_answers_only_the_cluster() {
        let address = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        let ports = MetricsPorts::default();
        let listener = MetricsPort { number: address.port(), ..ports.offer(Store) }.listener(None);
        let server = tokio::spawn(async move {
            loop {
                let _ = listener.next().await.unwrap().write_all(b"served").await;
            }
        });
        let visit = async || {
            let mut answer = String::new();
            TcpStream::connect(address).await.ok()?.read_to_string(&mut answer).await.ok()?;
            Some(answer)
        };
        assert_eq!(visit().await, None);

        for (opening, want) in [
            (opening(Store, true), Some("served")),
            (opening(Store, false), Some("")),
            (opening(Dns, true), None),
            (opening(Store, true), Some("served")),
            (None, None),
        ] {
            ports.open(opening);
            Wait::seconds(60).until("the port's new state", async || visit().await.as_deref() == want).await;
        }
        server.abort();
    }

    #[test]
    fn an_address_at_which_the_component_listens_by_itself_is_left_to_it() {
        let port = MetricsPorts::default().offer(Proxy);
        for (own, is_left) in [
            ("0.0.0.0:10249", true),
            ("127.0.0.1:10249", true),
            ("127.0.0.2:10249", false),
            ("0.0.0.0:1", false),
        ] {
            let wanted = port.listener(own.parse().ok()).wanted(opening(Proxy, true).as_ref());
            assert_eq!(wanted.is_empty(), is_left, "{own}");
        }
    }
}
