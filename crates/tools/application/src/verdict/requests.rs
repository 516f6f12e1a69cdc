//! Examines a port, because a ready pod may still refuse every connection, or answer every request with an error.
//!
//! A page is requested twice. One request goes to the pod, through the API server's port forwarding: it works from any
//! machine, and sees past a login in the proxy. The other goes to the address, as a visitor's does.

use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;

use client::path::query_value;
use client::{ApiError, JsonApi, Resource};
use k8s_openapi::api::core::v1::Pod;
use outbound::{Addresses, Body, Reuse, Trust};
use pod_report::{Query, Report};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::time::timeout;

use super::ports::{Port, Reply};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
/// Where silence is no fault: the port may speak another protocol, or this machine may not reach the address.
const OPTIONAL_TIMEOUT: Duration = Duration::from_secs(5);
/// The beginning of an answer, up to the end of its status code.
const STATUS_LINE: &str = "HTTP/1.1 200";
const USER_AGENT: &str = "isopod-check";

/// Fills in the port's reply. `had_page` says whether it is known to speak HTTP from an earlier observation.
pub(super) async fn examine(api: &JsonApi, port: &mut Port, had_page: bool) {
    let limit = if port.is_routed || had_page { REQUEST_TIMEOUT } else { OPTIONAL_TIMEOUT };
    let socket = find_socket(api, port).await;

    port.reply = match port.url.as_deref() {
        None => socket,
        Some(url) => {
            let of_pod = async {
                if socket == Reply::Closed { socket } else { ask_pod(api, port, url, socket, limit).await }
            };
            // Where not even the node reports on the pod, its address may belong to another machine by now.
            let of_address =
                async { if socket == Reply::Unknown { socket } else { visit(port, url, limit).await } };
            let (of_pod, of_address) = tokio::join!(of_pod, of_address);
            port.reply_of_address = of_address;

            let has_prefix = url.parse::<http::Uri>().is_ok_and(|url| url.path() != "/");
            combine(of_pod, of_address, has_prefix)
        }
    };
    tracing::debug!(pod = port.pod, port = port.number, url = port.url, reply = ?port.reply, "examined a port");
}

/// An error counts on either way. Any other answer at the address may be a login's or a cache's, and hide a failing pod.
/// But the proxy may remove the prefix of a path, so that the pod was asked for the wrong page.
fn combine(of_pod: Reply, of_address: Reply, has_prefix: bool) -> Reply {
    match (of_pod, of_address) {
        (Reply::Status(_), page @ Reply::Status(..300)) if has_prefix || !of_pod.is_server_error() => page,
        (Reply::Closed | Reply::Silent, _) => of_pod,
        (Reply::Status(_), other) if !other.is_server_error() => of_pod,
        (_, Reply::Status(_)) => of_address,
        _ => of_pod,
    }
}

/// What a node sees of a container. `None` if the kubelet or the API server cannot make such a report.
pub async fn pod_report(
    api: &JsonApi,
    (namespace, pod): (&str, &str),
    container: &str,
    query: &Query,
) -> Result<Option<Box<Report>>, ApiError> {
    // An older API server sends the log instead. With the limit, no container can pass that off as a report.
    let path = format!(
        "{}/log?container={}&limitBytes=1&{}={}",
        Resource::of::<Pod>().object_path(Some(namespace), pod)?,
        query_value(container),
        pod_report::PARAMETER,
        query_value(&query.to_string())
    );
    match api.text(&path).await {
        Err(ApiError::Refused { code: 404, message }) if message.contains("page not found") => Ok(None),
        text => Ok(serde_json::from_str(&text?).ok()),
    }
}

/// Asks the node, because a database logs each connection that does not log in.
async fn find_socket(api: &JsonApi, port: &Port) -> Reply {
    let api = api.with_timeout(REQUEST_TIMEOUT);
    let report =
        pod_report(&api, (&port.workload.namespace, &port.pod), &port.container, &Query::Sockets).await;
    let Some(sockets) = report.ok().and_then(|report| report?.sockets) else { return Reply::Unknown };

    let is_open = sockets.tcp.iter().any(|socket| socket.port() == port.number && !socket.ip().is_loopback());
    if is_open { Reply::Open } else { Reply::Closed }
}

/// Returns `socket` if the port gives no answer in plain HTTP.
async fn ask_pod(api: &JsonApi, port: &Port, url: &str, socket: Reply, limit: Duration) -> Reply {
    if port.speaks_tls() {
        return socket;
    }

    let pods = kube::Api::<Pod>::namespaced(api.kube().clone(), &port.workload.namespace);
    let Ok(Ok(forwarder)) = timeout(REQUEST_TIMEOUT, pods.portforward(&port.pod, &[port.number])).await
    else {
        return Reply::Unknown;
    };
    let mut tunnel = Tunnel(forwarder);
    let Some(stream) = tunnel.0.take_stream(port.number) else { return Reply::Unknown };

    match timeout(limit, status_of(stream, url)).await {
        Ok(status) => status.map_or(socket, Reply::Status),
        Err(_) => Reply::Silent,
    }
}

async fn status_of(mut stream: impl AsyncRead + AsyncWrite + Unpin, url: &str) -> Option<u16> {
    let url: http::Uri = url.parse().ok()?;
    // Without the scheme, many programs redirect to HTTPS before they touch their database.
    let request = format!(
        "GET {} HTTP/1.1\r\nHost: {}\r\nX-Forwarded-Proto: {}\r\nUser-Agent: {USER_AGENT}\r\nConnection: close\r\n\r\n",
        url.path(),
        url.authority()?,
        url.scheme()?
    );
    stream.write_all(request.as_bytes()).await.ok()?;

    let mut beginning = [0; STATUS_LINE.len()];
    stream.read_exact(&mut beginning).await.ok()?;
    str::from_utf8(&beginning).ok()?.strip_prefix("HTTP/")?.split(' ').nth(1)?.parse().ok()
}

/// The request has no credentials, so any certificate will do.
async fn visit(port: &Port, url: &str, limit: Duration) -> Reply {
    let Some(entrance) = port.entrance else { return Reply::Unknown };
    let request = http::Request::get(url)
        .header(http::header::USER_AGENT, USER_AGENT)
        .extension(Addresses::Known(vec![entrance]))
        .body(Body::empty());
    let (Ok(request), Ok(tls)) = (request, Trust::Anybody.tls_config()) else { return Reply::Unknown };

    let tls = Some(Arc::new(tls));
    let client = outbound::Client::new(outbound::Config { tls, reuse: Reuse::Never, ..Default::default() });
    let limit = if port.speaks_tls() { limit } else { OPTIONAL_TIMEOUT };
    let response = match timeout(limit, client.send(request)).await {
        Ok(Ok(response)) => response,
        Ok(Err(outbound::Error::Dial { error, .. })) if error.kind() == ErrorKind::ConnectionRefused => {
            return Reply::Closed;
        }
        _ => return Reply::Silent,
    };

    // The proxy's own login says nothing about the application behind it.
    let reply = Reply::Status(response.status().as_u16());
    let is_login = !reply.is_server_error() && response.headers().contains_key("proxy-status");
    if is_login { Reply::Unknown } else { reply }
}

/// Ends the forwarding when the request ends or is given up.
struct Tunnel(kube::api::Portforwarder);

impl Drop for Tunnel {
    fn drop(&mut self) {
        self.0.abort();
    }
}

#[cfg(test)]
mod tests {
    use super::Reply::*;
    use super::*;

    #[test]
    fn a_login_hides_no_failing_pod_and_a_sound_pod_no_failing_proxy() {
        for (case, of_pod, of_address, expected) in [
            ("an error behind a login", Status(500), Status(401), Status(500)),
            ("a closed port behind a redirect", Closed, Status(302), Closed),
            ("a rule that serves nothing", Status(200), Status(503), Status(503)),
            ("an error behind a cache", Status(500), Status(200), Status(500)),
            ("a pod that speaks TLS", Open, Status(302), Status(302)),
            ("a laptop in another network", Status(200), Silent, Status(200)),
            ("a firewall that refuses this machine", Open, Closed, Open),
        ] {
            assert_eq!(combine(of_pod, of_address, false), expected, "{case}");
        }
        assert_eq!(combine(Status(500), Status(200), true), Status(200), "a path that the proxy rewrites");
    }
}
