//! Who may open a tunnel and for how long, and how the kubelet at its end is verified.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use apimachinery::clock::Clock;
use apimachinery::user::UserInfo;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use fixtures::{Answer, Certificate, Draft, Service};
use jiff::Timestamp;
use kube_apiserver::Body;
use kube_apiserver::authentication::node_holder::{self, Holder};
use serde_json::json;
use tokio_util::task::AbortOnDropHandle;

use crate::common::raw::NODE;
use crate::common::{Cluster, WAIT, client, cluster_on, engine};

/// A server that accepts tunnels, and a kubelet whose certificate is for the name `a` and for 127.0.0.1.
struct Fixture {
    cluster: Cluster,
    ca: Certificate,
    kubelet: Service,
    /// Moves the server's clock past the end of all client certificates.
    has_expired: Arc<AtomicBool>,
    _data: tempfile::TempDir,
}

impl Fixture {
    async fn start() -> Fixture {
        let ca = Certificate::ca("ca");
        let kubelet = Service::https_for(&["a", "127.0.0.1"], |_| Answer::json(&json!("the log")));

        let has_expired = Arc::new(AtomicBool::new(false));
        let is_late = has_expired.clone();
        let data = tempfile::tempdir().unwrap();
        let cluster = cluster_on(engine(&data), |config| {
            config.security.client_ca = Some(ca.pem.clone().into_bytes());
            config.security.enable_admission_plugins.push("NodeRestriction".to_owned());
            config.kubelet.ca = Some(kubelet.authority.clone().into_bytes());
            config.clock = Clock::from_fn(move || match is_late.load(Ordering::SeqCst) {
                true => "2101-01-01T00:00:00Z".parse().unwrap(),
                false => Timestamp::now(),
            });
        })
        .await;
        cluster.handle.accept_tunnels();

        let binding = json!({"metadata": {"name": "nodes"}, "subjects": [{"kind": "Group", "name": "system:nodes"}],
            "roleRef": {"kind": "ClusterRole", "name": "cluster-admin"}});
        cluster.add("/apis/rbac.authorization.k8s.io/v1/clusterrolebindings", binding).await;
        Fixture { cluster, ca, kubelet, has_expired, _data: data }
    }

    fn client(&self, user: &str, group: &str) -> kube::Client {
        let certificate = Draft::for_user(user, group).valid_until(2100).signed_by(&self.ca);

        let mut config =
            kube::Config::new(format!("https://{}", self.cluster.handle.address()).parse().unwrap());
        config.accept_invalid_certs = true;
        config.auth_info.client_certificate_data = Some(BASE64_STANDARD.encode(certificate.pem));
        config.auth_info.client_key_data = Some(BASE64_STANDARD.encode(certificate.key_pem).into());
        kube::Client::try_from(config).unwrap()
    }

    fn kubelet_address(&self) -> SocketAddr {
        self.kubelet.url.trim_start_matches("https://").parse().unwrap()
    }

    /// Adds a node, and a pod of the same name on it.
    async fn add_node(&self, name: &str, address: &str) {
        let status = json!({"addresses": [{"type": "InternalIP", "address": address}],
            "daemonEndpoints": {"kubeletEndpoint": {"Port": self.kubelet_address().port()}}});
        self.cluster.add("/api/v1/nodes", json!({"metadata": {"name": name}, "status": status})).await;
        self.cluster.add_pod(name, name).await;
    }

    fn start_agent(&self, node: &str) -> AbortOnDropHandle<anyhow::Result<()>> {
        let client = self.client(&format!("system:node:{node}"), "system:nodes");
        let servers = tokio::sync::watch::Sender::new(vec![("server".to_owned(), client)]);
        let config = tunnel::Config { kubelet: self.kubelet_address() };
        let running = async move { tunnel::run(config, servers.subscribe(), Default::default()).await };
        AbortOnDropHandle::new(tokio::spawn(running))
    }

    /// Waits until the answer to a request for a pod's log contains `text`.
    async fn expect_log(&self, pod: &str, text: &str) {
        // In process, because a client would retry the failures for minutes.
        let has_text = async || {
            let request = http::Request::get(format!("/api/v1/namespaces/default/pods/{pod}/log"));
            let admin =
                UserInfo { name: "root".into(), groups: vec!["system:masters".into()], ..Default::default() };
            let response = self.cluster.handle.call(request.body(Body::Empty).unwrap(), admin).await;
            String::from_utf8_lossy(&response.into_body().collect(4096).await.unwrap()).contains(text)
        };
        WAIT.until(text, has_text).await;
    }
}

#[tokio::test]
async fn a_tunnel_ends_with_its_certificate_and_is_opened_again_with_a_valid_one() {
    let fixture = Fixture::start().await;
    fixture.add_node("a", "127.0.0.2").await;
    fixture.expect_log("a", "has no tunnel").await;

    let _agent = fixture.start_agent("a");
    fixture.expect_log("a", "the log").await;

    fixture.has_expired.store(true, Ordering::SeqCst);
    fixture.expect_log("a", "has no tunnel").await;
    fixture.has_expired.store(false, Ordering::SeqCst);
    fixture.expect_log("a", "the log").await;
}

#[tokio::test]
async fn the_kubelet_of_another_node_with_the_same_address_gets_no_request() {
    let fixture = Fixture::start().await;
    fixture.add_node("a", "127.0.0.1").await;
    fixture.add_node("b", "127.0.0.1").await;
    fixture.expect_log("a", "the log").await;
    fixture.expect_log("b", "tls: invalid peer certificate").await;

    let _agent = fixture.start_agent("b");
    fixture.expect_log("b", "tunnel: invalid peer certificate").await;
}

#[tokio::test]
async fn only_the_certificate_of_a_node_opens_a_tunnel() {
    let fixture = Fixture::start().await;
    let open = async |client: kube::Client, headers: &[(&str, &str)]| {
        let mut request = http::Request::get(tunnel::PATH);
        for (name, value) in [("connection", "Upgrade"), ("upgrade", tunnel::PROTOCOL)].iter().chain(headers)
        {
            request = request.header(*name, *value);
        }
        client.send(request.body(kube::client::Body::empty()).unwrap()).await.unwrap().status()
    };
    WAIT.until("the tunnel", async || {
        open(fixture.client("system:node:a", "system:nodes"), &[]).await == 101
    })
    .await;

    let as_node = [("impersonate-user", "system:node:a"), ("impersonate-group", "system:nodes")];
    assert_eq!(open(fixture.client("root", "system:masters"), &as_node).await, 403);
    assert_eq!(open(fixture.client("system:node:a", "system:masters"), &[]).await, 403);
    assert_eq!(open(client(&fixture.cluster.handle, Some(NODE)), &[]).await, 403);
}

#[tokio::test]
async fn a_replaced_machine_loses_its_tunnel_and_is_told_why() {
    let fixture = Fixture::start().await;
    fixture.add_node("a", "127.0.0.2").await;
    let _agent = fixture.start_agent("a");
    fixture.expect_log("a", "the log").await;

    let holder = Holder::since(Timestamp::now()).with_key(b"of the new machine");
    let record = json!({"metadata": {"name": node_holder::record_name("a")}, "data": holder.to_data()});
    fixture.cluster.add("/api/v1/namespaces/kube-system/configmaps", record).await;
    fixture.expect_log("a", "has no tunnel").await;

    let answer = fixture.client("system:node:a", "system:nodes").apiserver_version().await;
    std::assert_matches!(answer, Err(kube::Error::Api(status)) if status.reason == node_holder::REPLACED);
    fixture.client("system:node:b", "system:nodes").apiserver_version().await.unwrap();
}

#[tokio::test]
async fn a_node_cannot_announce_the_wireguard_key_of_a_running_node() {
    let fixture = Fixture::start().await;
    let announcing =
        |key: &str| json!({"flannel.alpha.coreos.com/backend-data": json!({"PublicKey": key}).to_string()});
    for (name, ready) in [("a", "True"), ("running", "True"), ("silent", "Unknown")] {
        let node = json!({"metadata": {"name": name, "annotations": announcing(name)},
            "status": {"conditions": [{"type": "Ready", "status": ready}]}});
        fixture.cluster.add("/api/v1/nodes", node).await;
    }

    let client = fixture.client("system:node:a", "system:nodes");
    for path in ["/api/v1/nodes/a", "/api/v1/nodes/a/status"] {
        for (key, code) in [("running", 403), (" running", 403), ("new", 200), ("silent", 200)] {
            let patch = json!({"metadata": {"annotations": announcing(key)}}).to_string().into_bytes();
            let request = http::Request::patch(path).header("content-type", "application/merge-patch+json");
            let response = client.send(request.body(patch.into()).unwrap()).await.unwrap();
            assert_eq!(response.status(), code, "{path} {key}");
        }
    }
}
