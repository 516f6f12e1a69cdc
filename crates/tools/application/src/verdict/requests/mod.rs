//! Examines a port, because a ready pod may still refuse every connection, or answer every request with an error.
//!
//! A page is requested over two transports. The first leads to the pod, through the API server's port forwarding: it
//! works from any machine, and sees past a login in the proxy. The second leads to the published address, as a
//! visitor's browser does.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::time::Duration;

use client::path::query_value;
use client::{ApiError, JsonApi, Resource};
use k8s_openapi::api::core::v1::Pod;
use pod_report::{Query, Report};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::pages::{self, Head, PAGE_TIMEOUT, Page, Transport, browse};
use super::ports::{Port, Reply};
use super::protocols::{self, Protocol};
use super::sites::Sites;
use crate::browser::Url;
use crate::object_ref::ObjectRef;

const API_TIMEOUT: Duration = Duration::from_secs(15);
/// The timeout for a request whose silence is no health problem, because the port may speak another protocol, or this
/// machine may be unable to reach the address.
const OPTIONAL_TIMEOUT: Duration = Duration::from_secs(5);

/// Examines the ports of one application. It has the context that all their requests share.
#[derive(Clone, Copy)]
pub(super) struct Examiner<'a> {
    pub api: &'a JsonApi,
    pub sites: &'a Sites,
    pub application: &'a ObjectRef,
    /// Whether pages may also be requested at their published address, and not only through the API server.
    pub asks_address: bool,
}

impl Examiner<'_> {
    /// Asks the node whether the pod listens on the port, requests the port's web page if it has one, and records the
    /// replies in `port`. `had_page` says whether an earlier observation has shown that the port speaks HTTP.
    pub async fn examine(self, port: &mut Port, had_page: bool) {
        let mut socket = Reply::Unknown;
        if let Some(listeners) = find_listeners(self.api, port).await {
            let is_open = listeners.iter().any(|own| own.port() == port.number && !own.ip().is_loopback());
            socket = if is_open { Reply::Open } else { Reply::Closed };
            port.listeners = listeners;
        }

        match port.url.as_deref().and_then(Url::parse).filter(|_| socket != Reply::Closed) {
            Some(url) => self.request_page(port, &url, socket, had_page).await,
            None => port.reply = socket,
        }
        tracing::debug!(pod = port.pod, port = port.number, url = port.url, reply = ?port.reply, "examined a port");
    }

    /// Requests `url` from the pod and then at the published address, and records the replies in `port`. With this
    /// order, a port that speaks another protocol gets only one request. `socket` says whether the node sees the port
    /// open.
    async fn request_page(self, port: &mut Port, url: &Url, socket: Reply, had_page: bool) {
        if port.is_routed || had_page {
            protocols::set(port, Protocol::Http);
        }

        let mut of_pod = Page::from(socket);
        if let Some(limit) = first_timeout(port).filter(|_| !port.speaks_tls()) {
            let through_pod = ThroughPod { examiner: self, port, front_page: url };
            of_pod = remember_protocol(port, browse(&through_pod, url, limit).await);
        }
        if of_pod.reply == Reply::Open {
            of_pod.reply = socket;
        }
        // The pod's reply is recorded at once, because the caller may give up waiting for the address.
        (port.reply, port.redirected_to) = (of_pod.reply, of_pod.redirected_to.clone());

        // If not even the node reports on the pod, the pod's published address may belong to another machine by now.
        let entrance = port.entrance.filter(|_| socket != Reply::Unknown && self.asks_address);
        let of_address = match (entrance, first_timeout(port)) {
            _ if port.lacks_proxy => Page::from(Reply::Closed),
            (None, _) => return,
            (Some(entrance), None) => Page::from(test_connection(port, entrance).await),
            (Some(_), Some(_)) if of_pod.reply == Reply::Silent => return,
            (Some(entrance), Some(_)) => {
                let at_address = AtAddress { examiner: self, port, front_page: url, entrance };
                let page = browse(&at_address, url, PAGE_TIMEOUT).await;
                // A firewall may be the cause of silence, which then says nothing about the protocol.
                if page.reply == Reply::Silent { page } else { remember_protocol(port, page) }
            }
        };

        port.reply_of_address = of_address.reply;
        if address_decides(of_pod.reply, &of_address, port.has_prefix()) {
            (port.reply, port.redirected_to) = (of_address.reply, of_address.redirected_to);
        }
    }
}

/// Returns how long the port's first response may take. `None` if the port is known not to speak HTTP, and so must get
/// no request.
fn first_timeout(port: &Port) -> Option<Duration> {
    match protocols::lookup(port) {
        Some(Protocol::Http) => Some(PAGE_TIMEOUT),
        Some(Protocol::Other { .. }) => None,
        None => Some(OPTIONAL_TIMEOUT),
    }
}

/// Remembers for this process whether `page`, the outcome of a request, shows that the port speaks HTTP, and returns
/// `page` unchanged.
fn remember_protocol(port: &Port, page: Page) -> Page {
    match page.redirected_to {
        Some(_) => protocols::set(port, Protocol::Http),
        None => protocols::learn(port, page.reply),
    }
    page
}

/// Whether `of_address`, the reply at the published address, counts as the port's reply, instead of `of_pod`, the pod's
/// own reply. `has_prefix` says whether the requested URL has a path other than `/`.
///
/// A server error counts wherever it was seen, because a good page at the address may come from a login or a cache. The
/// exception is a URL with a path prefix: the proxy may remove the prefix, so that the pod was asked for the wrong
/// page.
fn address_decides(of_pod: Reply, of_address: &Page, has_prefix: bool) -> bool {
    match (of_pod, of_address.reply) {
        (Reply::Closed | Reply::Silent, _) => false,
        (_, Reply::Status(..300)) if has_prefix && of_address.redirected_to.is_none() => true,
        _ if of_pod.is_server_error() => false,
        // The proxy asks for a login, and the pod shows the page behind the login.
        (Reply::Status(..300 | 400..), Reply::Status(300..=399 | 401 | 403 | 407 | 429)) => false,
        (_, reply) => reply.is_http(),
    }
}

/// The transport that sends requests directly to a pod, through the API server's port forwarding.
struct ThroughPod<'a> {
    examiner: Examiner<'a>,
    port: &'a Port,
    front_page: &'a Url,
}

impl Transport for ThroughPod<'_> {
    fn leads_to(&self, url: &Url) -> bool {
        self.examiner.sites.stays_on_pod(self.examiner.application, self.front_page, url)
    }

    async fn get(&self, url: &Url, cookie: &str, limit: Duration) -> Result<Head, Reply> {
        let Port { workload, pod, number, .. } = self.port;
        let port = PodPort { api: self.examiner.api, namespace: &workload.namespace, pod, number: *number };
        port.get(url, cookie, limit).await
    }
}

/// A port of a pod, which the API server's port forwarding reaches.
pub(super) struct PodPort<'a> {
    pub api: &'a JsonApi,
    pub namespace: &'a str,
    pub pod: &'a str,
    pub number: u16,
}

impl PodPort<'_> {
    /// Sends one request, as [`Transport::get`] does.
    pub async fn get(&self, url: &Url, cookie: &str, limit: Duration) -> Result<Head, Reply> {
        let PodPort { api, namespace, pod, number } = self;
        let pods = kube::Api::<Pod>::namespaced(api.kube().clone(), namespace);
        let Ok(Ok(forwarder)) = timeout(API_TIMEOUT, pods.portforward(pod, &[*number])).await else {
            return Err(Reply::Unknown);
        };
        let mut tunnel = Tunnel(forwarder);
        let stream = tunnel.0.take_stream(*number).ok_or(Reply::Unknown)?;

        let answer = timeout(limit, pages::exchange(stream, url, cookie)).await;
        answer.map_err(|_| Reply::Silent)?.ok_or(Reply::Open)
    }
}

/// The transport that sends requests as a visitor does, to the proxy or to a node's port.
struct AtAddress<'a> {
    examiner: Examiner<'a>,
    port: &'a Port,
    front_page: &'a Url,
    entrance: SocketAddr,
}

impl Transport for AtAddress<'_> {
    fn leads_to(&self, url: &Url) -> bool {
        self.examiner.sites.entrance(self.examiner.application, url).is_some()
    }

    async fn get(&self, url: &Url, cookie: &str, limit: Duration) -> Result<Head, Reply> {
        let entrance = self.examiner.sites.entrance(self.examiner.application, url).unwrap_or(self.entrance);
        let head = timeout(limit, pages::fetch(entrance, url, cookie)).await.map_err(|_| Reply::Silent)??;
        if !head.headers.contains_key("proxy-status") {
            return Ok(head);
        }

        // The proxy has answered by itself. Its login says nothing about the application behind it, and with 404 it has
        // no rule for the site. But if the rule is a regular expression, the requested prefix need not match it.
        match head.status {
            404 if url == self.front_page && !self.port.has_prefix() => Err(Reply::Closed),
            400..500 => Err(Reply::Unknown),
            _ => Ok(head),
        }
    }
}

/// Tests whether the published address of a port without HTTP refuses TCP connections, and sends no data. Returns
/// `Closed` if it does, and otherwise `Unknown`. After a connection that was not refused, the test is skipped while the
/// same pod is behind the port.
async fn test_connection(port: &Port, entrance: SocketAddr) -> Reply {
    let connected = Protocol::Other { connected_pod: Some(port.pod.clone()) };
    if protocols::lookup(port).as_ref() == Some(&connected) {
        return Reply::Unknown;
    }

    match timeout(OPTIONAL_TIMEOUT, TcpStream::connect(entrance)).await {
        Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused => Reply::Closed,
        _ => {
            protocols::set(port, connected);
            Reply::Unknown
        }
    }
}

/// Asks a pod's kubelet for a report on one container, such as its listening sockets. `None` if the kubelet or the API
/// server cannot make such a report.
pub async fn pod_report(
    api: &JsonApi,
    (namespace, pod): (&str, &str),
    container: &str,
    query: &Query,
) -> Result<Option<Box<Report>>, ApiError> {
    // Upstream's kubelet has no such reports, and sends the container's log instead. With `limitBytes=1`, no
    // container can pass its log off as a report.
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

/// Returns the TCP socket addresses on which the port's pod listens, or `None` if the node does not report them. It
/// asks the node instead of connecting, because a database logs each connection that does not log in.
async fn find_listeners(api: &JsonApi, port: &Port) -> Option<Vec<SocketAddr>> {
    let api = api.with_timeout(API_TIMEOUT);
    let report =
        pod_report(&api, (&port.workload.namespace, &port.pod), &port.container, &Query::Sockets).await;
    Some(report.ok()??.sockets?.tcp)
}

/// A port forwarding that is aborted on drop, so that it ends when its request ends or is given up.
struct Tunnel(kube::api::Portforwarder);

impl Drop for Tunnel {
    fn drop(&mut self) {
        self.0.abort();
    }
}

#[cfg(test)]
mod tests;
