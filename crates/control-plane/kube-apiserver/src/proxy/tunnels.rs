//! Accepts the tunnels that agents open, and sends requests to kubelets through them.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use apimachinery::status::Status;
use http::{HeaderValue, Response, StatusCode, header};
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio_rustls::TlsConnector;
use tokio_util::task::TaskTracker;
use tunnel::Tunnels;

use crate::authorization::node::node_name;
use crate::http::call::Call;
use crate::http::{Body, request_info};
use crate::registry::Registry;
use crate::security::failure;

/// On a slow uplink, the handshake waits behind the data of the tunnel's other streams.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(30);

/// Makes the connection of an authorized request the tunnel of the node whose certificate it has.
pub fn accept(
    registry: &Registry,
    tunnels: Arc<Tunnels>,
    tasks: &TaskTracker,
    call: &mut Call,
) -> Result<Response<Body>, Status> {
    let has_protocol = request_info::upgrade(&call.headers).is_some_and(|name| name == tunnel::PROTOCOL);
    let Some(upgrade) = call.upgrade.take().filter(|_| has_protocol) else {
        return Err(Status::bad_request(format!("an upgrade to {} is required", tunnel::PROTOCOL)));
    };

    let node = node_name(&call.user).filter(|_| call.impersonator.is_empty()).map(str::to_owned);
    let credentials = call.session_credentials.take().filter(|credentials| credentials.has_certificate());
    let (Some(node), Some(credentials)) = (node, credentials) else {
        return Err(failure::access_denied(&call.user, &call.info, "this takes the certificate of a node"));
    };

    let clock = registry.clock.clone();
    let peer = call.peer;
    tasks.spawn(registry.ending.clone().run_until_cancelled_owned(async move {
        let Ok(connection) = upgrade.await else { return };
        tracing::info!(node, ?peer, "a node opened a tunnel");

        tokio::select! {
            outcome = tunnels.serve(&node, TokioIo::new(connection)) => match outcome {
                Ok(()) => tracing::info!(node, "a node's tunnel ended"),
                Err(error) => tracing::info!(node, "{error}"),
            },
            () = credentials.expired_or_revoked(&clock) => {
                tracing::info!(node, "closed a node's tunnel because its certificate expired or was revoked");
            }
        }
    }));

    let mut response = Response::new(Body::Empty);
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
    response.headers_mut().insert(header::UPGRADE, HeaderValue::from_static(tunnel::PROTOCOL));
    Ok(response)
}

/// Starts TLS and HTTP on a stream of `node`'s tunnel, for one request. The kubelet is verified by the node's name,
/// because machines behind different routers may have the same `address`.
pub(super) async fn handshake(
    stream: tunnel::Stream,
    tls: ClientConfig,
    node: &str,
    address: &str,
) -> anyhow::Result<SendRequest<Body>> {
    let name = match ServerName::try_from(node.to_owned()) {
        Ok(name @ ServerName::DnsName(_)) => name,
        // A node's name may end in a number, which a name in TLS may not.
        _ => ServerName::try_from(address.to_owned())?,
    };
    let connecting = TlsConnector::from(Arc::new(tls)).connect(name, stream);
    let stream = tokio::time::timeout(HANDSHAKE_TIMEOUT, connecting).await.context("TLS handshake")??;

    let (sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
    // The task ends with the response.
    erased::spawn(async move {
        if let Err(error) = connection.with_upgrades().await {
            tracing::debug!(%error, "a connection through a tunnel failed");
        }
    });
    Ok(sender)
}
