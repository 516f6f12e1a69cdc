//! Examines a port, because a ready pod may still refuse every connection, or answer every request with an error.
//!
//! A page is requested on two ways. The first leads to the pod, through the API server's port forwarding: it works from
//! any machine, and sees past a login in the proxy. The second leads to the address, as a visitor's does.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::time::Duration;

use client::path::query_value;
use client::{ApiError, JsonApi, Resource};
use k8s_openapi::api::core::v1::Pod;
use pod_report::{Query, Report};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::pages::{self, Head, PAGE_TIMEOUT, Page, Way, browse};
use super::ports::{Port, Reply};
use super::protocols::{self, Protocol};
use super::sites::Sites;
use crate::browser::Url;
use crate::object_ref::ObjectRef;

const API_TIMEOUT: Duration = Duration::from_secs(15);
/// The limit where silence is no fault: the port may speak another protocol, or this machine may not reach the address.
const OPTIONAL_TIMEOUT: Duration = Duration::from_secs(5);

/// What the requests to the ports of one application have in common.
#[derive(Clone, Copy)]
pub(super) struct Examiner<'a> {
    pub api: &'a JsonApi,
    pub sites: &'a Sites,
    pub application: &'a ObjectRef,
    /// Whether the second way, to the address, may be taken.
    pub asks_address: bool,
}

impl Examiner<'_> {
    /// Fills in the port's replies. `had_page` says whether it is known to speak HTTP from an earlier observation.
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

    /// The address gets its request after the pod, so that a port with another protocol gets only one.
    async fn request_page(self, port: &mut Port, url: &Url, socket: Reply, had_page: bool) {
        if port.is_routed || had_page {
            protocols::set(port, Protocol::Http);
        }

        let mut of_pod = Page::from(socket);
        if let Some(limit) = first_limit(port).filter(|_| !port.speaks_tls()) {
            let through_pod = ThroughPod { examiner: self, port, front_page: url };
            of_pod = learn(port, browse(&through_pod, url, limit).await);
        }
        if of_pod.reply == Reply::Open {
            of_pod.reply = socket;
        }
        // The caller may give up waiting for the address.
        (port.reply, port.redirected_to) = (of_pod.reply, of_pod.redirected_to.clone());

        // Where not even the node reports on the pod, its address may belong to another machine by now.
        let entrance = port.entrance.filter(|_| socket != Reply::Unknown && self.asks_address);
        let of_address = match (entrance, first_limit(port)) {
            _ if port.lacks_proxy => Page::from(Reply::Closed),
            (None, _) => return,
            (Some(entrance), None) => Page::from(connect(port, entrance).await),
            (Some(_), Some(_)) if of_pod.reply == Reply::Silent => return,
            (Some(entrance), Some(_)) => {
                let at_address = AtAddress { examiner: self, port, front_page: url, entrance };
                let page = browse(&at_address, url, PAGE_TIMEOUT).await;
                // Silence may be that of a firewall, and then says nothing about the protocol.
                if page.reply == Reply::Silent { page } else { learn(port, page) }
            }
        };

        port.reply_of_address = of_address.reply;
        if address_decides(of_pod.reply, &of_address, port.has_prefix()) {
            (port.reply, port.redirected_to) = (of_address.reply, of_address.redirected_to);
        }
    }
}

/// How long the port's first response may take. `None` if the port must get no request.
fn first_limit(port: &Port) -> Option<Duration> {
    match protocols::of(port) {
        Some(Protocol::Http) => Some(PAGE_TIMEOUT),
        Some(Protocol::Other { .. }) => None,
        None => Some(OPTIONAL_TIMEOUT),
    }
}

/// Remembers whether the port has answered in HTTP, and passes the page on.
fn learn(port: &Port, page: Page) -> Page {
    match page.redirected_to {
        Some(_) => protocols::set(port, Protocol::Http),
        None => protocols::learn(port, page.reply),
    }
    page
}

/// Whether the reply at the address counts instead of the pod's. An error counts on either way, because a page at the
/// address may be a login's or a cache's. But the proxy may remove the prefix of a path, so that the pod was asked for
/// the wrong page.
fn address_decides(of_pod: Reply, of_address: &Page, has_prefix: bool) -> bool {
    match (of_pod, of_address.reply) {
        (Reply::Closed | Reply::Silent, _) => false,
        (_, Reply::Status(..300)) if has_prefix && of_address.redirected_to.is_none() => true,
        _ if of_pod.is_server_error() => false,
        // The proxy asks for a login, and the pod shows what is behind that.
        (Reply::Status(..300 | 400..), Reply::Status(300..=399 | 401 | 403 | 407 | 429)) => false,
        (_, reply) => reply.is_http(),
    }
}

/// The way to a pod, through a forwarded port.
struct ThroughPod<'a> {
    examiner: Examiner<'a>,
    port: &'a Port,
    front_page: &'a Url,
}

impl Way for ThroughPod<'_> {
    fn leads_to(&self, url: &Url) -> bool {
        self.examiner.sites.stays_on_pod(self.examiner.application, self.front_page, url)
    }

    async fn get(&self, url: &Url, cookie: &str, limit: Duration) -> Result<Head, Reply> {
        let Port { workload, pod, number, .. } = self.port;
        let pods = kube::Api::<Pod>::namespaced(self.examiner.api.kube().clone(), &workload.namespace);
        let Ok(Ok(forwarder)) = timeout(API_TIMEOUT, pods.portforward(pod, &[*number])).await else {
            return Err(Reply::Unknown);
        };
        let mut tunnel = Tunnel(forwarder);
        let stream = tunnel.0.take_stream(*number).ok_or(Reply::Unknown)?;

        let answer = timeout(limit, pages::exchange(stream, url, cookie)).await;
        answer.map_err(|_| Reply::Silent)?.ok_or(Reply::Open)
    }
}

/// The way of a visitor, through the proxy or a node's port.
struct AtAddress<'a> {
    examiner: Examiner<'a>,
    port: &'a Port,
    front_page: &'a Url,
    entrance: SocketAddr,
}

impl Way for AtAddress<'_> {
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
        // no rule for the site. But the prefix of a pattern need not match that pattern.
        match head.status {
            404 if url == self.front_page && !self.port.has_prefix() => Err(Reply::Closed),
            400..500 => Err(Reply::Unknown),
            _ => Ok(head),
        }
    }
}

/// Finds out whether the address of a port without HTTP refuses connections, and sends nothing.
async fn connect(port: &Port, entrance: SocketAddr) -> Reply {
    let connected = Protocol::Other { connected_pod: Some(port.pod.clone()) };
    if protocols::of(port).as_ref() == Some(&connected) {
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

/// The addresses on which the port's pod listens. It asks the node, because a database logs each connection that does
/// not log in.
async fn find_listeners(api: &JsonApi, port: &Port) -> Option<Vec<SocketAddr>> {
    let api = api.with_timeout(API_TIMEOUT);
    let report =
        pod_report(&api, (&port.workload.namespace, &port.pod), &port.container, &Query::Sockets).await;
    Some(report.ok()??.sockets?.tcp)
}

/// Ends the forwarding when the request ends or is given up.
struct Tunnel(kube::api::Portforwarder);

impl Drop for Tunnel {
    fn drop(&mut self) {
        self.0.abort();
    }
}

#[cfg(test)]
mod tests;
