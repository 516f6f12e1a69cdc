//! Sends a request to an endpoint, and makes the client's response of the endpoint's.

use std::os::fd::RawFd;
use std::time::Duration;

use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use http::uri::{Authority, Scheme};
use http::{Method, Request, Response, StatusCode, Uri, Version};
use http_body::Body as _;
use http_body_util::{Either, Full};
use hyper::body::Incoming;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use transport::relay::relay_wrapped_tcp;

use super::Proxy;
use super::answers::Problem;
use crate::config::backend::{Backend, Choice};
use crate::config::backend_tls::BackendTls;
use crate::config::buffering::Buffering;
use crate::config::entry::Entry;
use crate::config::external::Unreachable;
use crate::config::failures::{Cause, Failures, Visit};
use crate::config::headers::{
    FORWARDED_FOR, FORWARDED_HOST, FORWARDED_PORT, FORWARDED_PROTO, Host, REAL_IP, has_other_coding, is_grpc,
    remove_forged, remove_hop_by_hop, upgrade_wanted,
};
use crate::config::options::Options;
use crate::config::rates::Slot;
use crate::confined::connecting::{Turns, is_unfinished};
use crate::confined::download::Body;
use crate::confined::limits::CONNECT_WITHIN;
use crate::confined::pool::{Failure, Outgoing, Pool, Way};
use crate::confined::upload::Upload;

/// RFC 8586. An external name may lead back here, by way of a router.
const CDN_LOOP: HeaderName = HeaderName::from_static("cdn-loop");
const ROUNDS_MAX: usize = 4;

/// The client's side of a protocol upgrade.
pub struct Tunnel {
    client: OnUpgrade,
    socket: Option<RawFd>,
    pub slot: Option<Slot>,
}

#[derive(Clone, Copy)]
pub struct Sending<'a> {
    pub backend: &'a Backend,
    pub http2: bool,
    pub tls: Option<&'a BackendTls>,
    pub connect_within: Duration,
    pub choice: Choice,
    /// Once more if the connection broke before any response, and the request is safe to repeat.
    pub repeat: bool,
    pub buffering: Buffering,
}

impl<'a> Sending<'a> {
    pub fn to(backend: &'a Backend, request: &HeaderMap) -> Sending<'a> {
        let tls = backend.tls.as_ref();
        let may_offer_http2 = tls.is_none_or(|tls| tls.required_protocol.is_none());
        let http2 = backend.http2 || may_offer_http2 && is_grpc(request);
        Sending {
            backend,
            http2,
            tls,
            connect_within: CONNECT_WITHIN,
            choice: Choice::InTurn,
            repeat: true,
            buffering: Buffering::default(),
        }
    }

    /// Applies the annotations of an Ingress.
    pub fn with_options(self, options: &'a Options) -> Sending<'a> {
        Sending {
            http2: self.http2 || options.http2,
            tls: options.tls.as_ref().or(self.tls),
            connect_within: options.connect_within.unwrap_or(self.connect_within),
            buffering: options.buffering,
            ..self
        }
    }
}

impl Proxy {
    /// Sends a request to a reachable endpoint.
    ///
    /// The request is boxed because each future on its way would otherwise hold two copies of it.
    pub(super) async fn send(
        &self,
        request: Box<Request<Outgoing>>,
        tunnel: Option<Tunnel>,
        sending: Sending<'_>,
    ) -> Result<Response<Body>, Problem> {
        let is_chunked = !sending.http2 && request.body().size_hint().exact().is_none();
        if is_chunked
            && tunnel.is_none()
            && !sending.backend.is_empty()
            && sending.buffering.applies_to(request.method(), request.headers())
        {
            return Box::pin(self.send_buffered(request, sending)).await;
        }
        self.send_as_is(request, tunnel, sending).await
    }

    pub(super) async fn send_as_is(
        &self,
        mut request: Box<Request<Outgoing>>,
        tunnel: Option<Tunnel>,
        sending: Sending<'_>,
    ) -> Result<Response<Body>, Problem> {
        let Sending { backend, http2, mut tls, connect_within, choice, repeat, .. } = sending;
        let (resolved, named);
        let addresses = match &backend.external {
            None => &backend.endpoints,
            Some(external) => {
                count_round(request.headers_mut())?;
                named = tls.map(|tls| Box::new(tls.or_named(&external.host)));
                tls = named.as_deref();
                resolved =
                    Box::pin(external.addresses(&self.tables.settings.load_full())).await.map_err(|why| {
                        match why {
                            Unreachable::Unknown => Problem::NoResponse(Cause::UnknownName),
                            Unreachable::Forbidden { is_node } => Problem::Forbidden { is_node },
                        }
                    })?;
                &resolved
            }
        };
        if http2 {
            make_http2(&mut request, tls.is_some());
        }
        let mut again = if repeat && is_harmless(&request) { copy(&request).map(Box::new) } else { None };
        let mut problem = None;

        let is_sticky = choice != Choice::InTurn;
        let order = self.pool.health.order(addresses, backend.first(addresses, choice), is_sticky);
        let mut turns = Turns::new(order, addresses.len(), is_sticky);
        'endpoints: while let Some((address, is_hurried)) = turns.advance() {
            loop {
                match self.pool.send(&Way { address, http2, tls, connect_within, is_hurried }, request).await
                {
                    Ok(response) => {
                        return incoming(
                            response.map(|body| Body::from_endpoint(body, address)),
                            tunnel,
                            &self.pool,
                        );
                    }
                    Err(Failure::Unsent(intact, error)) => {
                        problem =
                            Some((Problem::of_connecting(&error, tls.is_some()), address, error.to_string()));
                        request = intact;
                        if is_unfinished(&error) {
                            turns.postpone(address);
                        }
                        break;
                    }
                    Err(Failure::Broken(error)) if error.is_user() && again.is_none() => {
                        return Err(Problem::BrokenBody);
                    }
                    Err(Failure::Broken(error)) => {
                        let cause = if error.is_parse() { Cause::NotHttp } else { Cause::Closed };
                        problem = Some((Problem::NoResponse(cause), address, error.to_string()));
                        match again.take() {
                            Some(copy) => request = copy,
                            None => break 'endpoints,
                        }
                        if self.pool.health.is_dead(address) {
                            turns.postpone(address);
                            break;
                        }
                    }
                }
            }
        }
        let Some((problem, endpoint, error)) = problem else { return Err(Problem::NoEndpoints) };
        tracing::debug!(backend = backend.name, %endpoint, error, "no response");
        Err(problem)
    }
}

/// Notes in a route's `failures` how a request to `backend` went. Returns the cause that it has noted, if any.
pub fn note_outcome(
    failures: &Failures,
    backend: &Backend,
    visit: Visit<'_>,
    outcome: &Result<Response<Body>, Problem>,
) -> Option<Cause> {
    let (cause, endpoint) = match outcome {
        Ok(response) => match response.status().as_u16() {
            500 | 502..=504 => (Cause::ServerError, response.body().endpoint),
            413 => (Cause::TooLarge, response.body().endpoint),
            _ if visit.is_recheck => {
                failures.front_page_answered(&backend.name);
                return None;
            }
            _ => {
                failures.succeeded(&backend.name);
                return None;
            }
        },
        // No endpoint gave a response, so the first stands for all.
        Err(problem) => (problem.cause()?, backend.endpoints.first().copied()),
    };

    let endpoint = endpoint.filter(|_| backend.external.is_none());
    failures.failed(cause, &backend.name, endpoint);
    if matches!(outcome, Err(Problem::TimedOut)) {
        failures.failed(Cause::TooSlow, &backend.name, endpoint);
    }
    if !cause.is_limit() {
        failures.suspect(&backend.name, visit);
    }
    Some(cause)
}

fn count_round(request: &mut HeaderMap) -> Result<(), Problem> {
    let hops = request.get_all(CDN_LOOP).into_iter().flat_map(|all| all.as_bytes().split(|b| *b == b','));
    if hops.filter(|hop| hop.trim_ascii() == b"isopod").count() >= ROUNDS_MAX {
        return Err(Problem::Loop);
    }
    request.append(CDN_LOOP, HeaderValue::from_static("isopod"));
    Ok(())
}

/// Builds the HTTP/1.1 request for the endpoint, and the client's side of a protocol upgrade.
pub fn outgoing(
    mut request: Request<Incoming>,
    host: Option<&Host>,
    entry: &Entry,
) -> (Request<Outgoing>, Option<Tunnel>) {
    let upgrade = upgrade_wanted(&request);
    let tunnel = upgrade.is_some().then(|| Tunnel {
        client: hyper::upgrade::on(&mut request),
        socket: entry.socket,
        slot: None,
    });
    let (mut parts, body) = request.into_parts();
    let headers = &mut parts.headers;
    remove_hop_by_hop(headers);
    // `Expect` was already handled on the client's connection.
    headers.remove(header::EXPECT);
    // HTTP/2 may split cookies across several headers.
    let cookies = || headers.get_all(header::COOKIE).into_iter().map(HeaderValue::as_bytes);
    if cookies().nth(1).is_some()
        && let Ok(whole) = HeaderValue::try_from(cookies().collect::<Vec<_>>().join(&b"; "[..]))
    {
        headers.insert(header::COOKIE, whole);
    }
    let scheme = HeaderValue::from_static(entry.scheme());
    headers.reserve(6);
    remove_forged(headers);
    headers.insert(FORWARDED_FOR, entry.client.clone());
    headers.insert(REAL_IP, entry.client.clone());
    headers.insert(FORWARDED_PROTO, scheme);
    headers.insert(FORWARDED_PORT, entry.forwarded_port(host));
    if let Some(host) = host {
        headers.insert(FORWARDED_HOST, host.written.clone());
        headers.insert(header::HOST, host.written.clone());
    }
    if let Some(protocol) = upgrade {
        headers.insert(header::CONNECTION, HeaderValue::from_static("upgrade"));
        headers.insert(header::UPGRADE, protocol);
    }
    if parts.uri.authority().is_some() {
        parts.uri = parts.uri.path_and_query().cloned().map(Uri::from).unwrap_or_default();
    }
    parts.version = Version::HTTP_11;
    // The other extension is the spelling of the headers' names, on which some devices depend.
    parts.extensions.remove::<OnUpgrade>();
    let body = if body.is_end_stream() {
        Either::Left(Full::default())
    } else {
        // hyper would leave out a body of unknown length for GET.
        if body.size_hint().exact().is_none() {
            parts.headers.insert(header::TRANSFER_ENCODING, HeaderValue::from_static("chunked"));
        }
        Either::Right(Upload::new(body, is_grpc(&parts.headers)))
    };
    (Request::from_parts(parts, body), tunnel)
}

/// HTTP/2 has the host in the URI.
fn make_http2(request: &mut Request<Outgoing>, secure: bool) {
    request.headers_mut().remove(header::TRANSFER_ENCODING);
    let host = request.headers_mut().remove(header::HOST);
    let authority = host.and_then(|host| host.to_str().ok()?.parse().ok());
    let mut uri = std::mem::take(request.uri_mut()).into_parts();
    uri.scheme = Some(if secure { Scheme::HTTPS } else { Scheme::HTTP });
    uri.authority = Some(authority.unwrap_or(Authority::from_static("localhost")));
    *request.uri_mut() = Uri::from_parts(uri).unwrap_or_default();
    *request.version_mut() = Version::HTTP_2;
}

fn is_harmless(request: &Request<Outgoing>) -> bool {
    matches!(*request.method(), Method::GET | Method::HEAD | Method::OPTIONS)
}

/// Copies a request if its body is buffered and it is not an upgrade.
pub fn copy(request: &Request<Outgoing>) -> Option<Request<Outgoing>> {
    let Either::Left(body) = request.body() else { return None };
    if request.headers().contains_key(header::UPGRADE) {
        return None;
    }
    let mut copy = Request::new(Either::Left(body.clone()));
    *copy.method_mut() = request.method().clone();
    *copy.uri_mut() = request.uri().clone();
    *copy.version_mut() = request.version();
    *copy.headers_mut() = request.headers().clone();
    *copy.extensions_mut() = request.extensions().clone();
    Some(copy)
}

/// Builds the client's response; after a protocol upgrade, splices the two connections.
fn incoming(
    mut response: Response<Body>,
    tunnel: Option<Tunnel>,
    pool: &Pool,
) -> Result<Response<Body>, Problem> {
    let switched = response.status() == StatusCode::SWITCHING_PROTOCOLS;
    if switched && let Some(Tunnel { client, socket, slot }) = tunnel {
        let server = hyper::upgrade::on(&mut response);
        pool.tasks.spawn(async move {
            let _slot = slot;
            if let (Ok(client), Ok(server)) = tokio::join!(client, server) {
                relay_wrapped_tcp(TokioIo::new(client), TokioIo::new(server), socket.as_slice()).await;
            }
        });
    } else if switched || has_other_coding(response.headers()) {
        return Err(Problem::NoResponse(Cause::NotHttp));
    } else {
        remove_hop_by_hop(response.headers_mut());
    }
    *response.version_mut() = Version::HTTP_11;
    Ok(response)
}
