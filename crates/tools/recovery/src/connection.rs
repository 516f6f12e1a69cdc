//! The connection to a cluster's API server, and through it to the kubelets.

use std::net::{SocketAddr, TcpStream};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use client::JsonApi;
use http::header;
use hyper_util::rt::TokioIo;
use kube::api::AttachParams;
use tokio::io::AsyncReadExt as _;

use crate::local_volumes::LocalVolumes;
use crate::typed::{Namespace, Node, Pod};
use crate::wait::{Wait, within};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(90);
const LISTING_TIMEOUT: Duration = Duration::from_secs(20);
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
const RELAY_BUFFER_BYTES: usize = 256 << 10;
const EXEC_ERROR_BYTES_MAX: u64 = 500;

/// A connection to a cluster. It dereferences to the API client for objects. Its own methods block, and most of them
/// reach nodes through the API server.
#[derive(Clone)]
pub struct Connection {
    api: journal::Api,
}

impl std::ops::Deref for Connection {
    type Target = journal::Api;

    fn deref(&self) -> &journal::Api {
        &self.api
    }
}

fn proxy(node: &str, route: &str) -> Result<String> {
    Ok(format!("/api/v1/nodes/{}/proxy/{route}", client::path::segment(node)?))
}

impl Connection {
    pub fn new(config: kube::Config) -> Result<Connection> {
        Ok(Connection { api: journal::Api::new(config, crate::stamp::client)? })
    }

    pub fn node(&self, name: &str) -> Result<Option<Node>> {
        Ok(self.api.find_object(None, name).wait()?)
    }

    /// Gets the node `name`, and fails unless it exists and is Ready.
    pub fn ready_node(&self, name: &str) -> Result<Node> {
        let node =
            self.node(name)?.with_context(|| format!("there is no node {name}. Name another with --to"))?;
        ensure!(node.is_ready(), "node {name} is not Ready");
        Ok(node)
    }

    pub fn local_volumes(&self, node: &str) -> Result<LocalVolumes> {
        Ok(LocalVolumes::read(&self.api.with_timeout(LISTING_TIMEOUT), node).wait()?)
    }

    /// Whether a kubelet with a certificate of this cluster is at the node's address. A kubelet that has lost its
    /// server counts too: it refuses the request, or stays silent while it tries to ask that server. Any other program
    /// fails the handshake at once.
    pub fn kubelet_answers(&self, node: &Node) -> Result<bool> {
        let request = http::Request::get(proxy(node.name(), "healthz")?).body(Vec::new().into())?;
        let Ok(response) = within(PROBE_TIMEOUT, self.api.kube().send(request)) else {
            return Ok(kubelet_listens(node));
        };
        Ok(matches!(response?.status().as_u16(), 200 | 401 | 403 | 500))
    }

    /// The cluster's ID: the UID of the namespace `kube-system`, which a restore of the whole cluster keeps.
    pub fn cluster_id(&self) -> Result<String> {
        Ok(self.api.get_object::<Namespace>(None, "kube-system").wait()?.uid().to_owned())
    }

    /// Opens a stream to the node's kubelet, through the API server, for one request of `volume_copy::client`.
    pub fn connect(&self, node: &str) -> Result<UnixStream> {
        let connecting = async {
            let request = http::Request::post(proxy(node, "volumeCopies")?)
                .header(header::CONNECTION, "Upgrade")
                .header(header::UPGRADE, volume_copy::PROTOCOL)
                .body(Vec::new().into())?;
            let uploads = JsonApi::new(client::connect_for_uploads(self.config.clone())?);
            let response = match uploads.send(request).await {
                Err(error)
                    if error.code() == Some(404)
                        && self.api.find_object::<Node>(None, node).await?.is_some() =>
                {
                    bail!("its kubelet cannot copy volumes; upgrade Isopod there")
                }
                answer => answer?,
            };

            let mut remote = TokioIo::new(hyper::upgrade::on(response).await?);
            let (ours, relayed) = UnixStream::pair()?;
            relayed.set_nonblocking(true)?;
            let mut relayed = tokio::net::UnixStream::from_std(relayed)?;
            erased::spawn(async move {
                tokio::io::copy_bidirectional_with_sizes(
                    &mut remote,
                    &mut relayed,
                    RELAY_BUFFER_BYTES,
                    RELAY_BUFFER_BYTES,
                )
                .await
            });
            Ok(ours)
        };

        within(REQUEST_TIMEOUT, connecting).flatten().with_context(|| format!("cannot use node {node}"))
    }

    /// Runs a command in a container, and fails unless the command succeeds within `limit`. Its standard output is
    /// discarded.
    pub fn exec(&self, pod: &Pod, container: &str, command: Vec<String>, limit: Duration) -> Result<()> {
        let running = async {
            let pods = kube::Api::<k8s_openapi::api::core::v1::Pod>::namespaced(
                self.api.kube().clone(),
                pod.namespace(),
            );
            let options = AttachParams::default().container(container).stdout(false);
            let mut process = pods.exec(pod.name(), command, &options).await?;
            let status = process.take_status().context("the command has no status")?;

            let mut printed = Vec::new();
            if let Some(mut errors) = process.stderr() {
                (&mut errors).take(EXEC_ERROR_BYTES_MAX).read_to_end(&mut printed).await?;
                tokio::io::copy(&mut errors, &mut tokio::io::sink()).await?;
            }

            let status = status.await.context("the connection to the container broke")?;
            let why = format!("{} {}", status.message.unwrap_or_default(), String::from_utf8_lossy(&printed));
            ensure!(
                status.status.as_deref() == Some("Success"),
                "{}",
                why.trim().replace(char::is_control, " ")
            );
            anyhow::Ok(())
        };
        within(limit, running)?
    }
}

/// Whether the kubelet's port accepts a TCP connection at one of the node's internal addresses.
fn kubelet_listens(node: &Node) -> bool {
    let endpoint =
        node.status.as_ref().and_then(|status| status.daemon_endpoints.as_ref()?.kubelet_endpoint.as_ref());
    let port = endpoint.map_or(0, |endpoint| endpoint.port as u16);
    node.internal_addresses()
        .filter_map(|address| address.parse().ok())
        .any(|address| TcpStream::connect_timeout(&SocketAddr::new(address, port), PROBE_TIMEOUT).is_ok())
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use serde_json::json;

    use super::*;
    use crate::testing::typed;

    #[test]
    fn a_kubelet_that_accepts_connections_and_stays_silent_is_not_lost() {
        let kubelet = TcpListener::bind("127.0.0.1:0").unwrap();
        let node = json!({"status": {"addresses": [{"type": "InternalIP", "address": "127.0.0.1"}],
            "daemonEndpoints": {"kubeletEndpoint": {"Port": kubelet.local_addr().unwrap().port()}}}});

        assert!(kubelet_listens(&typed(node)));
        assert!(!kubelet_listens(&Node::default()));
    }
}
