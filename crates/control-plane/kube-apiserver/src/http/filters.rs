//! The filter chain: identification, authentication, impersonation, limits, authorization, and the response format.
//!
//! Futures of rare paths are boxed, here and in the handlers: a request's future is as large as its largest branch, and
//! is copied several times.

use std::net::SocketAddr;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::{Duration, Instant};

use apimachinery::selector::FieldSelector;
use apimachinery::status::Status;
use apimachinery::user::{ANONYMOUS, UserInfo};
use bytes::Bytes;
use futures::{FutureExt, StreamExt};
use http::{HeaderName, HeaderValue, Method, Request, Response, StatusCode, header};
use jiff::Timestamp;

use super::body::Body;
use super::negotiation::{self, Accept};
use super::request_info::{self, Query};
use super::revocation::SessionCredentials;
use super::upload::Upload;
use super::{compression, respond, streaming, unread, websocket};
use crate::authentication::returning_node;
use crate::backlog::Account;
use crate::cache::collection::is_indexed;
use crate::discovery;
use crate::flow_control::{Permit, bulk};
use crate::http::call::Call;
use crate::interfaces::{Credentials, Decision, Notes, Policy, RequestInfo};
use crate::metrics::requests;
use crate::registry::handler;
use crate::security::failure;
use crate::server::{Asked, Impersonation, Server};

/// How long a request may queue at the server's concurrency limit, before it gets a 429. Applies only while API
/// Priority and Fairness is off.
const QUEUE_TIME_MAX: Duration = Duration::from_secs(15);

/// How long a request keeps its seats while its body arrives. Most bodies come with the head, and need no second wait
/// for seats.
const SEATED_UPLOAD_MAX: Duration = Duration::from_millis(100);

/// How long a request waits for a starting server to load the stored objects, before it gets a 503.
const LOADING_WAIT_MAX: Duration = Duration::from_secs(5);

/// The maximum size of a request body for the routes that the embedding program has added, such as `/isopod/servers`.
const EXTENSION_BODY_MAX: usize = 64 << 10;

static AUDIT_ID: HeaderName = HeaderName::from_static("audit-id");
static FLOW_SCHEMA: HeaderName = HeaderName::from_static("x-kubernetes-pf-flowschema-uid");
static PRIORITY_LEVEL: HeaderName = HeaderName::from_static("x-kubernetes-pf-prioritylevel-uid");

/// The origin of a request.
#[derive(Clone, Debug)]
pub enum Caller {
    /// A component in this process, which needs no authentication.
    Known(UserInfo),
    /// A network client that is not authenticated yet, with its TLS certificate chain, its address and the account of
    /// its connection.
    Wire { certificates: Arc<[Vec<u8>]>, peer: Option<SocketAddr>, account: Option<Arc<Account>> },
}

/// A response extension that marks the client as anonymous or unauthenticated.
#[derive(Clone, Copy)]
pub(super) struct Unauthenticated;

/// Handles one request to the API server, from parsing it to the response's headers, audit event and metrics. Never
/// fails: an error becomes a Status response, and a panic becomes a 500.
pub async fn handle(server: &Arc<Server>, request: Request<Body>, caller: Caller) -> Response<Body> {
    let started = Instant::now();
    let (mut parts, body) = request.into_parts();
    let query = Query::parse(parts.uri.query());
    let mut info = request_info::parse(&parts.method, parts.uri.path(), &query);
    info.route.is_streaming = server.streaming_handler(&info).is_some();
    let upgrade = parts.extensions.remove::<hyper::upgrade::OnUpgrade>();

    let origin = server.browsers.origin(&parts.headers);
    if origin.is_some() && parts.method == Method::OPTIONS {
        // A preflight request, which carries no credentials.
        let mut response = Response::new(Body::Empty);
        *response.status_mut() = StatusCode::NO_CONTENT;
        server.browsers.add_headers(response.headers_mut(), origin);
        return response;
    }

    let mut audit_id = audit_id(&parts.headers);
    // This keeps the ID out of HTTP/2's header table, where it would evict the headers that do repeat.
    audit_id.set_sensitive(true);
    // Streamed responses must reach the client immediately, but a compressor buffers bytes.
    let live = is_long(&info);
    let compress = negotiation::gzip(&parts.headers) && parts.method == Method::GET;
    let mut call = Call {
        method: parts.method,
        uri: parts.uri,
        headers: parts.headers,
        info,
        query,
        user: UserInfo::default(),
        impersonator: String::new(),
        peer: match &caller {
            Caller::Wire { peer, .. } => peer.map(|p| p.ip()),
            Caller::Known(_) => None,
        },
        account: match &caller {
            Caller::Wire { account, .. } => account.clone(),
            Caller::Known(_) => None,
        },
        body,
        upgrade,
        certificates: None,
        session_credentials: None,
        notes: Notes::default(),
        record: None,
        flow: None,
        routed: false,
        deprecated: false,
    };

    let answered = AssertUnwindSafe(answer(server, &mut call, caller, &audit_id)).catch_unwind().await;
    let result = answered.unwrap_or_else(|panic| {
        let what = panic
            .downcast_ref::<&str>()
            .map(|s| (*s).to_owned())
            .or_else(|| panic.downcast_ref::<String>().cloned())
            .unwrap_or_default();
        tracing::error!(
            path = call.uri.path(),
            panic = what,
            "the API server panicked while handling a request, which is a bug; only this request fails"
        );
        if let Some(record) = &mut call.record {
            record.panicked();
        }
        Err(Status::internal("This request caused apiserver to panic. Look in the logs for details."))
    });
    let (mut response, failure) = match result {
        Ok(response) => (response, None),
        Err(status) => {
            let accept = call.accept(false).unwrap_or_default();
            (respond::status(&status, Accept { view: Default::default(), ..accept }), Some(status))
        }
    };

    if let Some(record) = call.record.take() {
        response =
            Box::pin(record.end(response, failure.as_ref(), &call.notes.annotations, is_long(&call.info)))
                .await;
    }

    let streams = call.info.verb == "watch" || call.info.resource == "pods" && call.info.subresource == "log";
    if streams
        && response.status().is_success()
        && websocket::asked_for(&call.headers)
        && let Some(upgrade) = call.upgrade.take()
    {
        let tasks = &server.kubelets.tasks;
        let ending = call.session_end(server.registry.ending.clone());
        let watch = call.info.verb == "watch";
        response =
            websocket::carry(&call.headers, upgrade, count_as_unread(&call, response), watch, tasks, ending)
                .unwrap_or_else(|status| respond::status(&status, Accept::default()));
    } else if compress && !live {
        response = compression::compress(response);
    } else if compress
        && call.info.verb == "watch"
        && call.query.flag("sendInitialEvents")
        && server.registry.features.watch_list_compression
    {
        response = compression::compress_watch(response);
    }

    if call.user.name.is_empty() || call.user.name == ANONYMOUS {
        response.extensions_mut().insert(Unauthenticated);
    }
    let headers = response.headers_mut();
    headers.insert(AUDIT_ID.clone(), audit_id);
    server.browsers.add_headers(headers, origin);
    headers.entry(header::CACHE_CONTROL).or_insert(HeaderValue::from_static("no-cache, private"));
    if let Some(ids) = call.flow.take() {
        headers.insert(FLOW_SCHEMA.clone(), ids.schema);
        headers.insert(PRIORITY_LEVEL.clone(), ids.level);
    }
    for (i, warning) in call.notes.warnings.iter().enumerate() {
        // Skip duplicate warnings.
        if call.notes.warnings[..i].contains(warning) {
            continue;
        }
        if let Ok(value) = HeaderValue::from_bytes(warning_value(warning).as_bytes()) {
            headers.append(header::WARNING, value);
        }
    }

    if call.deprecated {
        server.metrics.deprecated(&call.request_labels());
    }
    if call.routed {
        response = count_in_metrics(server, &call, response, started);
    }
    count_as_unread(&call, response)
}

/// The account of a network client's connection in the server's backlog. It counts for the real caller, who must not
/// escape the limit by impersonating many users.
fn callers_account(call: &Call) -> Option<&Arc<Account>> {
    let account = call.account.as_ref()?;
    account.set_user(if call.impersonator.is_empty() { &call.user.name } else { &call.impersonator });
    Some(account)
}

/// Counts a response to a network client in the server's backlog.
fn count_as_unread(call: &Call, response: Response<Body>) -> Response<Body> {
    let Some(account) = callers_account(call) else { return response };
    unread::counted(response, account)
}

/// Tracks a response while it is streamed, and records the request in the metrics when it is dropped.
struct Streaming {
    server: Arc<Server>,
    labels: requests::Key,
    started: Instant,
    /// The time that the request has spent in queues and waiting for webhooks.
    waited: Duration,
    /// The bytes sent so far.
    size: u64,
    /// True for a long-running request, such as a watch or a log.
    is_long_running: bool,
}

impl Streaming {
    fn sent(&mut self, bytes: usize) {
        self.size += bytes as u64;
    }
}

impl Drop for Streaming {
    fn drop(&mut self) {
        let (labels, took) = (self.labels.request_labels(), self.started.elapsed());
        let answer =
            requests::Answer { code: self.labels.code, took, waited: self.waited, size: Some(self.size) };
        self.server.metrics.answered(labels, &answer);
        if self.is_long_running {
            self.server.metrics.lasting(&labels, -1.0);
        }
    }
}

/// Wraps a response so that the request is counted in the metrics: at once, or for a streamed body when the stream
/// ends.
fn count_in_metrics(
    server: &Arc<Server>,
    call: &Call,
    response: Response<Body>,
    started: Instant,
) -> Response<Body> {
    let (labels, code, waited) = (call.request_labels(), response.status().as_u16(), call.notes.waited);
    response.map(|body| {
        let Body::Stream(stream) = body else {
            let size = http_body::Body::size_hint(&body).exact();
            server
                .metrics
                .answered(labels, &requests::Answer { code, took: started.elapsed(), waited, size });
            return body;
        };

        let is_long_running = is_long(&call.info);
        if is_long_running {
            server.metrics.lasting(&labels, 1.0);
        }
        let labels = requests::Key::new(labels, code);
        let mut streaming =
            Streaming { server: server.clone(), labels, started, waited, size: 0, is_long_running };
        Body::stream(stream.inspect(move |piece| streaming.sent(piece.as_ref().map_or(0, Bytes::len))))
    })
}

/// The request's audit ID: the client's `Audit-ID` header if that has at most 64 bytes, and otherwise a new UID.
fn audit_id(headers: &http::HeaderMap) -> HeaderValue {
    headers
        .get(&AUDIT_ID)
        .filter(|v| v.len() <= 64)
        .cloned()
        .or_else(|| HeaderValue::from_bytes(apimachinery::names::uid().as_bytes()).ok())
        .unwrap_or(HeaderValue::from_static("unknown"))
}

/// Formats the value of a `Warning` header, `299 - "text"`. Quotes are escaped, and control characters become spaces.
fn warning_value(text: &str) -> String {
    let mut out = String::with_capacity(text.len() + 10);
    out.push_str("299 - \"");
    for c in text.chars() {
        match c {
            '"' | '\\' => {
                out.push('\\');
                out.push(c);
            }
            c if c.is_control() => out.push(' '),
            c => out.push(c),
        }
    }
    out.push('"');
    out
}

/// Takes a request through authentication, audit, impersonation, flow control and authorization, in that order, and
/// then to its handler. A caller in this process is known already, and skips impersonation and flow control.
async fn answer(
    server: &Arc<Server>,
    call: &mut Call,
    caller: Caller,
    audit_id: &HeaderValue,
) -> Result<Response<Body>, Status> {
    let (received, started) = (Timestamp::now(), Instant::now());
    let trusted = matches!(caller, Caller::Known(_));
    let policy = server.registry.policy()?;

    // Authenticate the caller. A failure is returned only after the request has its audit record.
    let identified = async {
        let limit = time_limit(call, server.request_timeout)?;
        wait_until_loaded(server, &call.info).await?;
        call.user = match caller {
            Caller::Known(user) => user,
            Caller::Wire { certificates, .. } => {
                let user = authenticate(server, &policy, call, &certificates).await?;
                call.certificates = Some(certificates);
                user
            }
        };
        Ok::<_, Status>(limit)
    };
    let identified = identified.await;

    // The audit policy applies to the caller, who must not escape it by impersonating somebody.
    if let Some(audit) = &server.audit {
        let id = audit_id.to_str().unwrap_or_default();
        call.record = audit
            .record(id, &call.uri, &call.headers, &call.info, &call.user, call.peer, received)
            .map(Box::new);
    }
    let limit = identified?;

    if let Some(record) = &mut call.record
        && Box::pin(record.begin()).await.is_err()
    {
        return Ok(internal_error(call, "failed to store audit event"));
    }

    // Reserved routes are checked before impersonation, because an administrator can impersonate their owner.
    if call.method == Method::POST && !call.info.is_resource {
        check_reserved(server, &policy, call)?;
    }

    // From here on, `call.user` is the impersonated user, and no credential is left in the headers.
    let mut impersonation = None;
    if !trusted && let Some(other) = policy.reviews.impersonate(&call.user, &call.headers, &call.info).await?
    {
        if let Some(record) = &mut call.record {
            record.impersonates(&other);
        }
        if !call.info.is_resource {
            let headers = call.headers.iter().filter(|(name, _)| name.as_str().starts_with("impersonate-"));
            let headers = headers.map(|(name, value)| (name.clone(), value.clone())).collect();
            impersonation = Some(Box::new(Impersonation { requestor: call.user.clone(), headers }));
        }
        call.impersonator = std::mem::replace(&mut call.user, other.user).name;
    }
    policy.authenticator.remove_credentials(&mut call.headers);

    let long = is_long(&call.info);
    let mut seats = if trusted { Seats::default() } else { take_seats(server, call).await? };
    let turn = seats.permit.as_mut().and_then(Permit::take_turn);
    if turn.is_some() {
        bulk::give_way().await;
    }
    let _at_work = (!long).then(|| {
        let reads = matches!(call.info.verb.as_str(), "get" | "list" | "watch" | "head");
        server.metrics.at_work(reads)
    });

    // Authorization. Health probes must work before the roles that allow them exist.
    let is_early_probe = is_health(&call.info.path) && !server.registry.is_started();
    let began = Instant::now();
    let decision = match &mut call.record {
        Some(record) => {
            let (decision, reason) = policy.authorizer.explain(&call.user, &call.info).await;
            record.decided(&decision, &reason);
            decision
        }
        None => policy.authorizer.authorize(&call.user, &call.info).await,
    };
    server.metrics.access.authorized(&decision, began.elapsed());
    match decision {
        Decision::Allow => {}
        _ if is_early_probe => {}
        Decision::Deny(reason) => return Err(failure::access_denied(&call.user, &call.info, &reason)),
        Decision::Failed(why) => return Ok(internal_error(call, &why)),
    }

    // Only short requests have a time limit.
    let awaits_body = !trusted && !long && turn.is_none() && !http_body::Body::is_end_stream(&call.body);
    let dispatching = async {
        if awaits_body {
            Box::pin(receive_body(server, call, &mut seats)).await?;
        }
        dispatch(server, call, impersonation).await
    };
    let answered = match long {
        true => Ok(dispatching.await),
        false => tokio::time::timeout(limit.saturating_sub(started.elapsed()), dispatching).await,
    };
    let Ok(response) = answered else {
        server.metrics.terminated(&call.request_labels(), 504);
        return Err(Status::timeout("request did not complete within the allotted timeout", 0));
    };

    match turn {
        Some(turn) => Ok(bulk::hold_while_sending(response?, turn)),
        None => response,
    }
}

/// A request's share of the server's concurrency; released on drop.
#[derive(Default)]
struct Seats {
    permit: Option<Permit>,
    /// Takes the permit's place while API Priority and Fairness is off.
    _slot: Option<tokio::sync::OwnedSemaphorePermit>,
}

/// Waits until flow control lets a request from the network run. A watch holds a seat only while it begins. Other
/// long-running requests get none, because they would never give it back.
async fn take_seats(server: &Server, call: &mut Call) -> Result<Seats, Status> {
    let long = is_long(&call.info);
    if server.flow_control.is_on() && (!long || call.info.verb == "watch") {
        let objects = objects_to_scan(server, &call.info);
        let (ids, admitted) = server.flow_control.admit(&call.user, &call.info, objects).await;
        call.flow = ids;
        let permit = admitted.inspect_err(|_| call.turned_away(&server.metrics))?;
        call.notes.waited += permit.as_ref().map_or(Duration::ZERO, Permit::waited);
        Ok(Seats { permit, _slot: None })
    } else if !long {
        let slot = Box::pin(slot(server, &call.info)).await;
        let slot = slot.inspect_err(|_| call.turned_away(&server.metrics))?;
        Ok(Seats { permit: None, _slot: Some(slot) })
    } else {
        Ok(Seats::default())
    }
}

/// Waits until the request's body has arrived. If that takes long, the request gives up its seats and counts in the
/// server's backlog instead, until it has its body and new seats.
async fn receive_body(server: &Server, call: &mut Call, seats: &mut Seats) -> Result<(), Status> {
    let mut upload = Upload::new(std::mem::take(&mut call.body));
    let in_time = tokio::time::timeout(SEATED_UPLOAD_MAX, upload.receive()).await;

    if let Ok(received) = in_time {
        received?;
    } else {
        *seats = Seats::default();
        if let Some(account) = callers_account(call) {
            upload.count_in(account.clone());
        }
        upload.receive().await?;
        *seats = take_seats(server, call).await?;
    }

    call.body = upload.into_body();
    Ok(())
}

/// Refuses a POST to a path that `Handle::reserve` has reserved for one user, unless the request has that user's static
/// token. Any other path passes.
fn check_reserved(server: &Server, policy: &Policy, call: &Call) -> Result<(), Status> {
    match server.reserved.read().get(call.info.path.as_str()) {
        Some(owner) if !policy.authenticator.has_own_token(&call.headers, owner) => {
            Err(failure::access_denied(&call.user, &call.info, &format!("this takes the token of {owner}")))
        }
        _ => Ok(()),
    }
}

/// The request's timeout: its `timeout` query parameter, capped at `max`. It is `max` if the parameter is missing or
/// not positive, or the request is long-running.
fn time_limit(call: &Call, max: Duration) -> Result<Duration, Status> {
    let Some(text) = call.query.non_empty("timeout").filter(|_| !is_long(&call.info)) else {
        return Ok(max);
    };
    let nanos = apimachinery::duration::read(text).map_err(|why| {
        Status::bad_request(format!("invalid timeout specified in the request URL - {why}"))
    })?;
    Ok(match u64::try_from(nanos) {
        Ok(nanos) if nanos > 0 => max.min(Duration::from_nanos(nanos)),
        _ => max,
    })
}

/// Authenticates a network client, and counts the attempt in the metrics. For an upgrade request, such as exec, it also
/// keeps the credentials, so that the session can end when they are revoked.
async fn authenticate(
    server: &Server,
    policy: &Policy,
    call: &mut Call,
    certificates: &Arc<[Vec<u8>]>,
) -> Result<UserInfo, Status> {
    if call.upgrade.is_some() {
        let now = server.registry.clock.now();
        call.session_credentials =
            SessionCredentials::of(policy.authenticator.clone(), &call.headers, certificates.clone(), now);
    }

    let credentials =
        Credentials { headers: &call.headers, peer_certificates: certificates, path: &call.info.path };
    let began = Instant::now();
    let user = policy.authenticator.authenticate(credentials, &mut call.notes).await;
    let name = user.as_ref().ok().map(|u| u.name.as_str());
    let with_credentials = !certificates.is_empty() || call.headers.contains_key(header::AUTHORIZATION);
    server.metrics.access.authenticated(name, with_credentials, began.elapsed());
    user
}

/// Delays an API request until a starting server has loaded the stored objects, or fails with a 503 after
/// [`LOADING_WAIT_MAX`]. Until then the server would take service accounts, roles, admission webhooks and custom
/// resources for absent.
async fn wait_until_loaded(server: &Server, info: &RequestInfo) -> Result<(), Status> {
    let registry = &server.registry;
    let is_return = info.path == returning_node::PATH;
    if *registry.definitions_loaded.borrow() || !(info.path.starts_with("/api") || is_return) {
        return Ok(());
    }

    let waiting = async {
        let known = registry.table.load().find(&info.group, &info.version, &info.resource).is_some();
        if known || is_return {
            return registry.cache.wait_for(1, LOADING_WAIT_MAX).await;
        }
        let mut loaded = registry.definitions_loaded.subscribe();
        tokio::time::timeout(LOADING_WAIT_MAX, loaded.wait_for(|loaded| *loaded)).await.is_ok()
    };
    match Box::pin(waiting).await {
        true => Ok(()),
        false => Err(Status::service_unavailable("the server is starting").retry_after(1)),
    }
}

/// The response for an internal failure before the request reaches its handler.
fn internal_error(call: &Call, why: &str) -> Response<Body> {
    let uri = call.uri.path_and_query().map_or("/", |p| p.as_str());
    let text = failure::for_browsers(&format!("Internal Server Error: {uri:?}: {why}\n"));
    respond::text(http::StatusCode::INTERNAL_SERVER_ERROR, text)
}

/// Hands an authorized request to the part of the server that serves its path. `impersonation` has the real caller and
/// the impersonation headers of an impersonated non-resource request.
async fn dispatch(
    server: &Arc<Server>,
    call: &mut Call,
    impersonation: Option<Box<Impersonation>>,
) -> Result<Response<Body>, Status> {
    if (call.info.path.starts_with("/apis/") || call.info.path.starts_with("/openapi/v3/apis/"))
        && let Some(answer) = {
            let (registry, kubelets) = (&server.registry, &server.kubelets);
            Box::pin(server.aggregator.answer(registry, kubelets, &server.resource_metrics, call)).await
        }
    {
        return answer;
    }

    if call.info.path == tunnel::PATH
        && let Some(tunnels) = server.kubelets.tunnels.get()
    {
        return crate::proxy::tunnels::accept(
            &server.registry,
            tunnels.clone(),
            &server.kubelets.tasks,
            call,
        );
    }

    // The routes that the embedding program has added, such as `/isopod/servers`.
    let extension = match call.info.is_resource {
        true => None,
        false => server.extensions.read().get(call.info.path.as_str()).cloned(),
    };
    if let Some(extension) = extension {
        let body = Box::pin(std::mem::take(&mut call.body).collect(EXTENSION_BODY_MAX)).await?;
        let answer = extension(call.method.clone(), body).await?;
        return Ok(respond::value(http::StatusCode::OK, &answer, Accept::default()));
    }
    if !call.info.is_resource
        && let Some(reader) = { server.readers.read().get(call.info.path.as_str()).cloned() }
    {
        let asked = Asked {
            method: call.method.clone(),
            query: call.uri.query().unwrap_or_default().to_owned(),
            body: Box::pin(std::mem::take(&mut call.body).collect(EXTENSION_BODY_MAX)).await?,
            user: call.user.clone(),
            server: server.clone(),
            impersonation,
            certificates: call.certificates.take(),
        };
        let (content_type, body) = reader(asked).await?;
        return Ok(respond::bytes_response(http::StatusCode::OK, content_type, body));
    }
    if let Some(handler) = server.streaming_handler(&call.info) {
        return Box::pin(streaming::answer(&handler, call, server.registry.ending.clone())).await;
    }

    if call.info.is_resource {
        Box::pin(handler::serve(server, call)).await
    } else {
        Box::pin(discovery::serve(server, call)).await
    }
}

fn is_health(path: &str) -> bool {
    let first = path.trim_start_matches('/').split('/').next().unwrap_or_default();
    matches!(first, "healthz" | "livez" | "readyz")
}

/// Whether a request is long-running, such as a watch, a log or an exec. Such a request has no deadline.
pub(super) fn is_long(info: &RequestInfo) -> bool {
    info.verb == "watch"
        || info.route.is_streaming
        || matches!(info.subresource.as_str(), "log" | "exec" | "attach" | "portforward" | "proxy")
}

/// Estimates how many objects a request has to scan, as its cost for flow control.
fn objects_to_scan(server: &Server, info: &RequestInfo) -> usize {
    if info.verb != "list" && info.verb != "deletecollection" {
        return 1;
    }
    let selector = info.field_selector.as_deref().and_then(|text| FieldSelector::parse(text).ok());
    let mut terms = selector.iter().flat_map(FieldSelector::terms);
    if terms.any(|term| term.equal && is_indexed(&term.field, &term.value)) {
        return 1;
    }

    let table = server.registry.table.load();
    let entry = table.find(&info.group, &info.version, &info.resource);
    entry.and_then(|e| server.registry.cache_of(e).ok()).map_or(1, |cache| cache.len())
}

/// Acquires one of the in-flight slots for reads or for writes, which limit concurrency while API Priority and Fairness
/// is off. Fails with a 429 after [`QUEUE_TIME_MAX`].
async fn slot(server: &Server, info: &RequestInfo) -> Result<tokio::sync::OwnedSemaphorePermit, Status> {
    let slots = match info.verb.as_str() {
        "get" | "list" => &server.reading,
        _ => &server.writing,
    };
    let busy = || Status::too_many_requests("Too many requests, please try again later.", 1);
    if let Ok(slot) = slots.clone().try_acquire_owned() {
        return Ok(slot);
    }
    match tokio::time::timeout(QUEUE_TIME_MAX, slots.clone().acquire_owned()).await {
        Ok(Ok(slot)) => Ok(slot),
        _ => Err(busy()),
    }
}
