//! Implements the store's trait over etcd's v3 API: any etcd from 3.4 on, with several endpoints, with TLS.
//!
//! Watch progress: a range watcher sees no writes outside its range, but a consistent cache read must know that all
//! events up to the store's revision have arrived. Reading the revision therefore also requests progress on the
//! watches. Servers before 3.4.25 and 3.5.8 may report progress before sending the events; on those, watches cover the
//! whole key space and filter locally, so that every revision is observed. If the user may not read all keys, watches
//! cover the readable prefix, and a key is written there when revisions were created outside it.

mod members;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::Context as _;
use async_trait::async_trait;
use bytes::Bytes;
use futures::StreamExt;
use http::uri::PathAndQuery;
use parking_lot::Mutex;
use storage::{
    Change, Error, Event, EventBatch, Expect, KeyRange, KeyValue, LeaseId, RangeRequest, RangeResponse,
    Revision, Store, WatchStream, WriteOutcome, WriteRequest,
};
use tokio::sync::{mpsc, watch};
use tonic::metadata::AsciiMetadataValue;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Status};
use tonic_prost::ProstCodec;

use crate::api;
use crate::tls::dial::{Credentials, Dialer};
use members::{Connected, Effect, Members, classify_failure};

/// The default prefix of the API server's keys.
const ROOT: &[u8] = b"/registry";
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// The read timeout after which a member is considered unreachable, if there are others.
const READ_TIMEOUT: Duration = Duration::from_secs(4);
/// The delay before retrying the same member.
const CALL_RETRY: Duration = Duration::from_millis(25);

/// How long startup waits for the store, and the polling interval.
const START_TIMEOUT: Duration = Duration::from_secs(20);
const START_RETRY: Duration = Duration::from_millis(100);
/// etcd closes connections that ping more often than every five seconds.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(10);
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(5);
/// Keys per response; more are read page by page at one revision.
const PAGE_KEYS: usize = 10_000;
/// Requests to one watch that wait to be sent.
const WATCH_REQUESTS_MAX: usize = 8;
const PROGRESS_RETRY: Duration = Duration::from_millis(100);
/// Written below the prefix so that watches of it observe newer revisions.
const PROGRESS_KEY: &[u8] = b"/registry/isopod-watch-progress";
/// Makes a member fail the call when it loses its leader, instead of going silent.
const REQUIRE_LEADER: &str = "hasleader";

/// The key range that watches cover on the server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Coverage {
    /// Only the requested range: the server reports progress in order.
    Range,
    Everything,
    Prefix,
}

/// Connection options. PEM is given as content.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// `http://host:port` or `https://host:port`; of several, any that answers is used.
    pub endpoints: Vec<String>,
    /// The CA for the servers' certificates.
    pub ca: Option<Vec<u8>>,
    pub certificate: Option<Vec<u8>>,
    pub key: Option<Vec<u8>>,
    /// The key prefix that replaces `/registry` in the store.
    pub prefix: Option<String>,
}

/// An etcd reached over the network. Clones share its connections.
#[derive(Clone)]
pub struct Remote {
    members: Arc<Members>,
    prefix: Option<Bytes>,
    watches: Arc<Mutex<Vec<Watching>>>,
    coverage: Coverage,
}

/// A watch that is open.
struct Watching {
    requests: mpsc::Sender<api::WatchRequest>,
    /// The newest revision that it has reported.
    seen: Arc<AtomicU64>,
    /// The newest revision for which its progress was requested.
    wanted: watch::Sender<Revision>,
}

/// The two directions of a watch.
struct Opened {
    answers: tonic::Streaming<api::WatchResponse>,
    /// Keeps the stream open.
    sender: mpsc::Sender<api::WatchRequest>,
    connected: Connected,
}

impl Opened {
    /// etcd drops a request for progress while the watch catches up, so this repeats it while more than `seen` is wanted.
    async fn next_answer(
        &mut self,
        wanted: &mut watch::Receiver<Revision>,
        seen: Revision,
    ) -> Option<Result<api::WatchResponse, Status>> {
        loop {
            let is_overdue = async {
                let is_behind = wanted.wait_for(|wanted| *wanted > seen).await.is_ok();
                tokio::time::sleep(PROGRESS_RETRY).await;
                is_behind
            };
            tokio::select! {
                answer = self.answers.next() => return answer,
                true = is_overdue => request_progress(&self.sender),
            }
        }
    }
}

fn request_progress(requests: &mpsc::Sender<api::WatchRequest>) {
    let progress = api::watch_request::RequestUnion::Progress(api::WatchProgressRequest {});
    // A full queue already contains such requests.
    let _ = requests.try_send(api::WatchRequest { request_union: Some(progress) });
}

/// How full an etcd is, in bytes.
pub struct Quota {
    pub size: u64,
    /// etcd's default if it does not say, as before version 3.6.
    pub limit: u64,
    /// Whether it has raised the alarm `NOSPACE`.
    pub is_exceeded: bool,
}

impl Remote {
    pub async fn quota(&self) -> Result<Quota, Error> {
        let status: api::StatusResponse =
            self.read("/etcdserverpb.Maintenance/Status", api::StatusRequest {}).await?;
        Ok(Quota {
            size: status.db_size.max(0) as u64,
            limit: if status.db_size_quota > 0 { status.db_size_quota as u64 } else { 2 << 30 },
            is_exceeded: status.errors.iter().any(|error| error.contains("NOSPACE")),
        })
    }

    /// Connects, and learns the server's version.
    pub async fn connect(options: Options) -> anyhow::Result<Remote> {
        let members = Arc::new(Members::new(endpoints(&options)?));
        let prefix = options.prefix.map(|p| format!("/{}", p.trim_matches('/')).into_bytes());
        let mut remote = Remote {
            members,
            prefix: prefix.filter(|p| p != ROOT).map(Bytes::from),
            watches: Arc::default(),
            coverage: Coverage::Range,
        };
        let version = remote.first_answer(&options.endpoints).await?;
        if !progress_is_ordered(&version) {
            remote.coverage =
                if remote.may_read_all().await { Coverage::Everything } else { Coverage::Prefix };
        }
        tracing::info!(version, endpoints = %options.endpoints.join(","), "using etcd");
        Ok(remote)
    }

    /// The version of the server; empty where this user may not read it. Store and server may be started together, so the
    /// first answer may take a while.
    async fn first_answer(&self, endpoints: &[String]) -> anyhow::Result<String> {
        let deadline = tokio::time::Instant::now() + START_TIMEOUT;
        loop {
            let status = self.read("/etcdserverpb.Maintenance/Status", api::StatusRequest {}).await;
            match status.map(|status: api::StatusResponse| status.version) {
                Ok(version) => return Ok(version),
                Err(Error::Unavailable(why)) if is_denial(&why) => return Ok(String::new()),
                Err(Error::Unavailable(why)) if tokio::time::Instant::now() < deadline => {
                    tracing::debug!(why, "etcd is not responding yet");
                    tokio::time::sleep(START_RETRY).await;
                }
                Err(error) => anyhow::bail!("reach etcd at {}: {error}", endpoints.join(",")),
            }
        }
    }

    /// Whether this user may read all keys there are.
    async fn may_read_all(&self) -> bool {
        let (key, range_end) = (Bytes::from_static(b"\0"), Bytes::from_static(b"\0"));
        let rpc_request =
            api::RangeRequest { key, range_end, limit: 1, keys_only: true, ..Default::default() };
        let answer: Result<api::RangeResponse, Error> =
            self.read("/etcdserverpb.KV/Range", rpc_request).await;
        !matches!(answer, Err(Error::Unavailable(why)) if is_denial(&why))
    }

    /// Makes a read-only or idempotent call.
    async fn read<Q, A>(&self, path: &'static str, message: Q) -> Result<A, Error>
    where
        Q: prost::Message + Clone + 'static,
        A: prost::Message + Default + 'static,
    {
        self.call(path, message, Effect::Repeatable).await
    }

    async fn call<Q, A>(&self, path: &'static str, message: Q, effect: Effect) -> Result<A, Error>
    where
        Q: prost::Message + Clone + 'static,
        A: prost::Message + Default + 'static,
    {
        let begun = tokio::time::Instant::now();
        let deadline = begun + CALL_TIMEOUT;
        let mut tries = 0;
        loop {
            let connected = self.members.connected(deadline).await.map_err(|status| error(&status))?;
            let has_others = self.members.len() > 1;
            let max_wait =
                if effect == Effect::Repeatable && has_others { READ_TIMEOUT } else { CALL_TIMEOUT };
            let mut request = Request::new(message.clone());
            request.set_timeout(max_wait);
            let one = async {
                let mut client = grpc(&connected.channel);
                client.ready().await.map_err(|e| Status::from_error(Box::new(e)))?;
                client.unary(request, PathAndQuery::from_static(path), ProstCodec::default()).await
            };
            let until = deadline.min(tokio::time::Instant::now() + max_wait);
            let status = match tokio::time::timeout_at(until, one).await {
                Ok(Ok(answer)) => return Ok(answer.into_inner()),
                Ok(Err(status)) => status,
                Err(_) => {
                    connected.give_up();
                    if effect == Effect::Repeatable && until < deadline {
                        continue;
                    }
                    return Err(Error::Unavailable(format!("no answer within {CALL_TIMEOUT:?}")));
                }
            };
            let verdict = classify_failure(&status, effect);
            if verdict.is_lost {
                connected.give_up();
            }
            tries += 1;
            if !verdict.again || tokio::time::Instant::now() + CALL_RETRY >= deadline {
                return Err(error(&status));
            }
            if tries >= self.members.len() {
                tokio::time::sleep(CALL_RETRY).await;
            }
        }
    }

    /// Opens a watch on some member. Requests on the returned sender reach the same member.
    async fn open_watch(&self, create: api::WatchCreateRequest) -> Result<Opened, Error> {
        let deadline = tokio::time::Instant::now() + CALL_TIMEOUT;
        let create =
            api::WatchRequest { request_union: Some(api::watch_request::RequestUnion::Create(create)) };
        loop {
            let connected = self.members.connected(deadline).await.map_err(|status| error(&status))?;
            let (sender, receiver) = mpsc::channel(WATCH_REQUESTS_MAX);
            let _ = sender.try_send(create.clone());
            let mut request = Request::new(tokio_stream(receiver));
            request.metadata_mut().insert(REQUIRE_LEADER, AsciiMetadataValue::from_static("true"));
            let opening = async {
                let mut client = grpc(&connected.channel);
                client.ready().await.map_err(|e| Status::from_error(Box::new(e)))?;
                let path = PathAndQuery::from_static("/etcdserverpb.Watch/Watch");
                client.streaming(request, path, ProstCodec::default()).await
            };
            match tokio::time::timeout(READ_TIMEOUT, opening).await {
                Ok(Ok(answers)) => return Ok(Opened { answers: answers.into_inner(), sender, connected }),
                Ok(Err(status)) => {
                    let verdict = classify_failure(&status, Effect::Repeatable);
                    if verdict.is_lost {
                        connected.give_up();
                    }
                    if !verdict.again || tokio::time::Instant::now() + CALL_RETRY >= deadline {
                        return Err(error(&status));
                    }
                    tokio::time::sleep(CALL_RETRY).await;
                }
                Err(_) => connected.give_up(),
            }
        }
    }

    fn outward(&self, key: &Bytes) -> Bytes {
        match (&self.prefix, key.strip_prefix(ROOT)) {
            (Some(prefix), Some(rest)) => [prefix, rest].concat().into(),
            _ => key.clone(),
        }
    }

    fn inward(&self, key: &[u8]) -> Bytes {
        match self.prefix.as_ref().and_then(|prefix| key.strip_prefix(&prefix[..])) {
            Some(rest) => [ROOT, rest].concat().into(),
            None => Bytes::copy_from_slice(key),
        }
    }

    /// Encodes a range as etcd's `key` and `range_end`.
    fn ends(&self, range: &KeyRange) -> (Bytes, Bytes) {
        let start =
            if range.start.is_empty() { Bytes::from_static(b"\0") } else { self.outward(&range.start) };
        let end = match &range.end {
            None => Bytes::from_static(b"\0"),
            // The end of a prefix: `/registry0` has no `/registry` of its own to be replaced.
            Some(end) => match &self.prefix {
                Some(_) if end.starts_with(ROOT) => self.outward(end),
                _ => end.clone(),
            },
        };
        (start, end)
    }

    fn key_value(&self, kv: &api::KeyValue) -> Arc<KeyValue> {
        // Copy, because the decoded fields keep the whole response buffer alive.
        Arc::new(KeyValue {
            key: self.inward(&kv.key),
            value: Bytes::copy_from_slice(&kv.value),
            create_revision: kv.create_revision,
            mod_revision: kv.mod_revision,
            version: kv.version,
            lease: kv.lease,
        })
    }

    fn batch(&self, range: &KeyRange, answer: &api::WatchResponse) -> EventBatch {
        // The header may be ahead of what has been sent.
        let revision = match answer.events.last().and_then(|e| e.kv.as_ref()) {
            Some(kv) => kv.mod_revision,
            None => answer.header.as_ref().map_or(0, |h| h.revision),
        };
        let event = |event: &api::Event| {
            let kv = event.kv.as_ref()?;
            let key = self.inward(&kv.key);
            if !range.contains(&key) {
                return None;
            }
            let previous = event.prev_kv.as_ref().map(|kv| self.key_value(kv));
            Some(if event.r#type == api::EventType::Delete as i32 {
                Event::Delete { key, revision: kv.mod_revision, previous }
            } else {
                Event::Put { kv: self.key_value(kv), previous }
            })
        };
        EventBatch { events: answer.events.iter().filter_map(event).collect(), revision }
    }
}

fn grpc(channel: &Channel) -> tonic::client::Grpc<Channel> {
    tonic::client::Grpc::new(channel.clone()).max_decoding_message_size(usize::MAX)
}

/// Whether an error is a permission denial.
fn is_denial(why: &str) -> bool {
    why.contains("permission denied")
}

fn endpoints(options: &Options) -> anyhow::Result<Vec<(String, Dialer)>> {
    anyhow::ensure!(!options.endpoints.is_empty(), "no endpoint is given");
    options.endpoints.iter().map(|text| Ok((text.clone(), endpoint(text, options)?))).collect()
}

/// A channel to the first endpoint; it connects when it is first used.
pub fn channel(options: &Options) -> anyhow::Result<Channel> {
    let first = options.endpoints.first().context("no endpoint is given")?;
    Ok(endpoint(first, options)?.connect_lazy())
}

fn endpoint(text: &str, options: &Options) -> anyhow::Result<Dialer> {
    let url = if text.contains("://") { text.to_owned() } else { format!("http://{text}") };
    let credentials = Credentials {
        ca: options.ca.as_deref(),
        certificate: options.certificate.as_deref(),
        key: options.key.as_deref(),
    };
    Dialer::new(&url, &credentials, tune).with_context(|| format!("etcd endpoint {text}"))
}

fn tune(endpoint: Endpoint) -> Endpoint {
    endpoint
        .connect_timeout(CONNECT_TIMEOUT)
        .tcp_nodelay(true)
        .http2_keep_alive_interval(KEEP_ALIVE_INTERVAL)
        .keep_alive_timeout(KEEP_ALIVE_TIMEOUT)
        .initial_stream_window_size(4 << 20)
        .initial_connection_window_size(8 << 20)
}

/// Whether progress that was requested comes after all events it covers.
fn progress_is_ordered(version: &str) -> bool {
    let mut parts = version.split(['.', '-', '+']).map(|p| p.parse::<u32>().unwrap_or(0));
    let mut next = || parts.next().unwrap_or(0);
    match (next(), next(), next()) {
        (3, 4, patch) => patch >= 25,
        (3, 5, patch) => patch >= 8,
        (major, minor, _) => (major, minor) > (3, 5),
    }
}

/// Converts an etcd status to a store error.
fn error(status: &Status) -> Error {
    let text = status.message();
    if text.contains("required revision has been compacted") {
        return Error::Compacted { compacted: 0 };
    }
    if text.contains("required revision is a future revision") {
        return Error::FutureRevision { requested: 0, current: 0 };
    }
    if text.contains("requested lease not found") {
        return Error::LeaseNotFound;
    }
    if text.contains("database space exceeded") {
        return Error::NoSpace;
    }
    if text.contains("corrupt cluster") {
        return Error::Corrupt(text.to_owned());
    }
    Error::Unavailable(format!("{}: {text}", status.code()))
}

fn revision_of(header: &Option<api::ResponseHeader>) -> Revision {
    header.as_ref().map_or(0, |h| h.revision)
}

fn operation(request: api::request_op::Request) -> api::RequestOp {
    api::RequestOp { request: Some(request) }
}

#[async_trait]
impl Store for Remote {
    async fn range(&self, request: RangeRequest) -> Result<RangeResponse, Error> {
        let (start, end) = self.ends(&request.range);
        let mut rpc_request = api::RangeRequest {
            key: start,
            range_end: end,
            revision: request.revision.unwrap_or(0),
            keys_only: request.keys_only,
            count_only: request.count_only,
            ..Default::default()
        };
        let mut response = RangeResponse::default();
        loop {
            let left = if request.limit == 0 {
                PAGE_KEYS
            } else {
                (request.limit - response.kvs.len()).min(PAGE_KEYS)
            };
            rpc_request.limit = left as i64;
            let answer: api::RangeResponse = self.read("/etcdserverpb.KV/Range", rpc_request.clone()).await?;
            let revision = revision_of(&answer.header);
            if response.revision == 0 {
                response.revision = revision;
                response.count = answer.count as usize;
            }
            response.kvs.extend(answer.kvs.iter().map(|kv| self.key_value(kv)));
            response.more = answer.more;
            let Some(last) = answer.kvs.last().filter(|_| answer.more) else { break };
            if response.kvs.len() == request.limit {
                break;
            }
            rpc_request.key = [&last.key[..], b"\0"].concat().into();
            if rpc_request.revision == 0 {
                rpc_request.revision = revision;
            }
        }
        Ok(response)
    }

    async fn write(&self, request: WriteRequest) -> Result<WriteOutcome, Error> {
        use api::{request_op, response_op};
        let key = self.outward(&request.key);
        let change = match request.change {
            Change::Put { value, lease } => request_op::Request::Put(api::PutRequest {
                key: key.clone(),
                value,
                lease,
                ..Default::default()
            }),
            Change::Delete => request_op::Request::DeleteRange(api::DeleteRangeRequest {
                key: key.clone(),
                ..Default::default()
            }),
        };
        let required = match request.expect {
            Expect::Anything => None,
            Expect::Absent => Some(0),
            Expect::ModRevision(revision) => Some(revision),
        };
        let compare = required.map(|revision| api::Compare {
            result: api::CompareResult::Equal as i32,
            target: api::CompareTarget::Mod as i32,
            key: key.clone(),
            target_union: Some(api::compare::TargetUnion::ModRevision(revision)),
            ..Default::default()
        });
        let read = request_op::Request::Range(api::RangeRequest { key, ..Default::default() });
        let txn = api::TxnRequest {
            compare: compare.into_iter().collect(),
            success: vec![operation(change)],
            failure: vec![operation(read)],
        };
        let answer: api::TxnResponse = self.call("/etcdserverpb.KV/Txn", txn, Effect::Once).await?;
        let revision = revision_of(&answer.header);
        match answer.responses.into_iter().next().and_then(|r| r.response) {
            Some(response_op::Response::Put(_)) => Ok(WriteOutcome::Written { revision }),
            Some(response_op::Response::DeleteRange(deleted)) if deleted.deleted > 0 => {
                Ok(WriteOutcome::Written { revision })
            }
            Some(response_op::Response::DeleteRange(_)) => {
                Ok(WriteOutcome::Unmet { current: None, revision })
            }
            Some(response_op::Response::Range(found)) => {
                Ok(WriteOutcome::Unmet { current: found.kvs.first().map(|kv| self.key_value(kv)), revision })
            }
            _ => Err(Error::Unavailable("etcd answered a transaction without its results".into())),
        }
    }

    async fn watch(&self, range: KeyRange, from: Revision) -> Result<WatchStream, Error> {
        let (start, end) = match self.coverage {
            Coverage::Range => self.ends(&range),
            Coverage::Everything => (Bytes::from_static(b"\0"), Bytes::from_static(b"\0")),
            Coverage::Prefix => self.ends(&KeyRange::prefix([ROOT, b"/"].concat())),
        };
        let create = api::WatchCreateRequest {
            key: start,
            range_end: end,
            start_revision: from,
            progress_notify: true,
            ..Default::default()
        };
        let opened = self.open_watch(create).await?;
        let seen = Arc::new(AtomicU64::new(0));
        let (wanted, awaited) = watch::channel(0);
        {
            let mut watches = self.watches.lock();
            watches.retain(|watch| !watch.requests.is_closed());
            watches.push(Watching { requests: opened.sender.clone(), seen: seen.clone(), wanted });
        }
        let remote = self.clone();
        Ok(Box::pin(futures::stream::unfold(Some((opened, false)), move |state| {
            let (remote, range, seen) = (remote.clone(), range.clone(), seen.clone());
            let mut awaited = awaited.clone();
            async move {
                let (mut opened, mut begun) = state?;
                loop {
                    // etcd reports no progress before the revision at which a watch starts.
                    let reached = (seen.load(Ordering::Relaxed) as Revision).max(from - 1);
                    let answer = match opened.next_answer(&mut awaited, reached).await? {
                        Ok(answer) => answer,
                        Err(status) => {
                            if classify_failure(&status, Effect::Repeatable).is_lost {
                                opened.connected.give_up();
                            }
                            return Some((Err(error(&status)), None));
                        }
                    };
                    if answer.canceled {
                        let failed = match answer.compact_revision {
                            0 => {
                                Error::Unavailable(format!("etcd ended the watch: {}", answer.cancel_reason))
                            }
                            compacted if !begun => Error::Compacted { compacted },
                            _ => Error::TooSlow,
                        };
                        return Some((Err(failed), None));
                    }
                    if answer.created {
                        continue;
                    }
                    begun = true;
                    let batch = remote.batch(&range, &answer);
                    seen.fetch_max(batch.revision as u64, Ordering::Relaxed);
                    return Some((Ok(batch), Some((opened, begun))));
                }
            }
        })))
    }

    async fn revision(&self) -> Result<Revision, Error> {
        // A key readable by any user with access to the prefix.
        let key = self.outward(&Bytes::from([ROOT, b"/"].concat()));
        let rpc_request = api::RangeRequest { key, limit: 1, ..Default::default() };
        let answer: api::RangeResponse = self.read("/etcdserverpb.KV/Range", rpc_request).await?;
        let revision = revision_of(&answer.header);
        let is_behind = |watch: &Watching| watch.seen.load(Ordering::Relaxed) < revision as u64;
        match self.coverage {
            Coverage::Everything => {}
            Coverage::Range => {
                let mut watches = self.watches.lock();
                watches.retain(|watch| !watch.requests.is_closed());
                for watch in watches.iter().filter(|watch| is_behind(watch)) {
                    watch.wanted.send_modify(|wanted| *wanted = revision.max(*wanted));
                    request_progress(&watch.requests);
                }
            }
            Coverage::Prefix => {
                let is_any_behind = {
                    let mut watches = self.watches.lock();
                    watches.retain(|watch| !watch.requests.is_closed());
                    watches.iter().any(is_behind)
                };
                // The last write was outside the prefix, whose watches would never report it.
                if is_any_behind {
                    let key = self.outward(&Bytes::from_static(PROGRESS_KEY));
                    let put = api::PutRequest { key, ..Default::default() };
                    self.read::<_, api::PutResponse>("/etcdserverpb.KV/Put", put).await?;
                }
            }
        }
        Ok(revision)
    }

    async fn compact(&self, revision: Revision) -> Result<(), Error> {
        let rpc_request = api::CompactionRequest { revision, physical: false };
        self.call::<_, api::CompactionResponse>("/etcdserverpb.KV/Compact", rpc_request, Effect::Once)
            .await
            .map(drop)
    }

    async fn lease_grant(&self, ttl_seconds: i64) -> Result<LeaseId, Error> {
        let rpc_request = api::LeaseGrantRequest { ttl: ttl_seconds, id: 0 };
        let answer: api::LeaseGrantResponse =
            self.read("/etcdserverpb.Lease/LeaseGrant", rpc_request).await?;
        Ok(answer.id)
    }

    async fn lease_keep_alive(&self, lease: LeaseId) -> Result<(), Error> {
        let deadline = tokio::time::Instant::now() + CALL_TIMEOUT;
        loop {
            let connected = self.members.connected(deadline).await.map_err(|status| error(&status))?;
            let one = async {
                let rpc_request = futures::stream::iter([api::LeaseKeepAliveRequest { id: lease }]);
                let mut client = grpc(&connected.channel);
                client.ready().await.map_err(|e| Status::from_error(Box::new(e)))?;
                let path = PathAndQuery::from_static("/etcdserverpb.Lease/LeaseKeepAlive");
                let codec = ProstCodec::<api::LeaseKeepAliveRequest, api::LeaseKeepAliveResponse>::default();
                let answers = client.streaming(Request::new(rpc_request), path, codec).await?;
                let answer = answers.into_inner().next().await;
                answer.unwrap_or_else(|| Err(Status::unavailable("etcd did not answer the keep-alive")))
            };
            let status = match tokio::time::timeout(READ_TIMEOUT, one).await {
                Ok(Ok(answer)) if answer.ttl > 0 => return Ok(()),
                Ok(Ok(_)) => return Err(Error::LeaseNotFound),
                Ok(Err(status)) => status,
                Err(_) => Status::deadline_exceeded(format!("no answer within {READ_TIMEOUT:?}")),
            };
            let verdict = classify_failure(&status, Effect::Repeatable);
            if verdict.is_lost || status.code() == tonic::Code::DeadlineExceeded {
                connected.give_up();
            } else if !verdict.again {
                return Err(error(&status));
            }
            if tokio::time::Instant::now() + CALL_RETRY >= deadline {
                return Err(error(&status));
            }
            tokio::time::sleep(CALL_RETRY).await;
        }
    }

    async fn lease_revoke(&self, lease: LeaseId) -> Result<(), Error> {
        let rpc_request = api::LeaseRevokeRequest { id: lease };
        self.call::<_, api::LeaseRevokeResponse>("/etcdserverpb.Lease/LeaseRevoke", rpc_request, Effect::Once)
            .await
            .map(drop)
    }

    async fn size_bytes(&self) -> Result<u64, Error> {
        let answer: api::StatusResponse =
            self.read("/etcdserverpb.Maintenance/Status", api::StatusRequest {}).await?;
        Ok(answer.db_size.max(0) as u64)
    }
}

fn tokio_stream<T: Send + 'static>(
    receiver: mpsc::Receiver<T>,
) -> impl futures::Stream<Item = T> + Send + 'static {
    futures::stream::unfold(receiver, |mut receiver| async move { Some((receiver.recv().await?, receiver)) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_versions_with_ordered_progress_notifications() {
        for (version, ordered) in [
            ("3.4.23", false),
            ("3.4.25", true),
            ("3.5.7", false),
            ("3.5.8", true),
            ("3.6.0-rc.1", true),
            ("4.0.0", true),
            ("", false),
        ] {
            assert_eq!(progress_is_ordered(version), ordered, "{version}");
        }
    }
}
