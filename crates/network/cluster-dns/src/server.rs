//! The DNS server, over UDP and TCP.

use std::collections::VecDeque;
use std::hash::{BuildHasher, RandomState};
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant, SystemTime};

use hickory_proto::op::{Edns, Message, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::rdata::opt::EdnsCode;
use hickory_proto::rr::{DNSClass, RData, Record, RecordType};
use hickory_proto::serialize::binary::BinEncodable;
use parking_lot::RwLock;
use pod_options::NO_FORWARDING_DSCP;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{AbortHandle, JoinSet};
use tokio_util::sync::CancellationToken;

use crate::clients::Clients;
use crate::forward::{Dnssec, Forwarder, PAYLOAD};
use crate::hosts::Hosts;
use crate::index::Index;
use crate::metrics::{Counts, Exchange};
use crate::settings::Settings;
use crate::udp::{Peer, Socket};
use crate::zone::{Answer, Endpoints, Lookup, Zone};

const CHASES_MAX: usize = 8;
/// The EDNS option of RFC 8914, in which a resolver explains a failure.
const EXTENDED_ERROR: u16 = 15;
/// Datagrams that wait for upstream at once, per socket. Beyond that the oldest is given up, so that a domain
/// that does not answer holds up no other.
const WAITING_MAX: usize = 512;
const CONNECTIONS_MAX: usize = 1024;
/// The encoder panics at offsets that do not fit into two bytes.
const MESSAGE_BYTES_MAX: usize = 60_000;
const IDLE_MAX: Duration = Duration::from_secs(10);
/// How long queries that were received may take on shutdown.
const DRAIN: Duration = Duration::from_secs(5);

/// State shared by all listeners.
pub struct Shared {
    pub zone: Zone,
    pub index: Arc<RwLock<Index>>,
    pub nodes: RwLock<Hosts>,
    pub settings: RwLock<Settings>,
    pub clients: Clients,
    pub forwarder: Forwarder,
    pub turn: AtomicUsize,
    pub counts: Counts,
}

/// The result of handling a request locally.
enum First {
    Reply(Vec<u8>),
    /// Needs upstream.
    Wait(Box<Pending>),
    /// The request is dropped without a response.
    Nothing,
}

struct Pending {
    request: Request,
    query: Query,
    /// Records already resolved.
    records: Vec<Record>,
    authoritative: bool,
}

/// The fields that a response copies from its request.
struct Request {
    client: IpAddr,
    id: u16,
    op_code: OpCode,
    recursion_desired: bool,
    query: Option<Query>,
    edns: bool,
    dnssec: Dnssec,
    authentic_data: bool,
    size_max: usize,
    arrival: Arrival,
}

/// How a request came.
#[derive(Clone, Copy)]
struct Arrival {
    at: Instant,
    bytes: usize,
    is_stream: bool,
}

impl Shared {
    fn serial(&self) -> u32 {
        SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs() as u32
    }

    fn reply(&self, request: &Request, code: ResponseCode) -> Message {
        let mut reply = Message::new(request.id, MessageType::Response, request.op_code);
        reply.metadata.response_code = code;
        reply.metadata.recursion_desired = request.recursion_desired;
        reply.metadata.recursion_available = true;
        reply.metadata.checking_disabled = request.dnssec.checking_disabled;
        if let Some(query) = &request.query {
            reply.add_query(query.clone());
        }
        if request.edns {
            let mut edns = Edns::new();
            edns.set_max_payload(PAYLOAD);
            edns.set_dnssec_ok(request.dnssec.wants_signatures);
            reply.set_edns(edns);
        }
        reply
    }

    /// Encodes and counts a response.
    fn encode(&self, request: &Request, reply: Message) -> Option<Vec<u8>> {
        let code = reply.metadata.response_code;
        tracing::trace!(client = %request.client, query = ?request.query, %code, "answering");
        let bytes = encode_within(reply, request.size_max)?;

        self.counts.record(&Exchange {
            is_stream: request.arrival.is_stream,
            is_ipv6: request.client.is_ipv6(),
            record_type: request.query.as_ref().map(|query| query.query_type),
            wants_signatures: request.dnssec.wants_signatures,
            code,
            request_bytes: request.arrival.bytes,
            response_bytes: bytes.len(),
            took: request.arrival.at.elapsed(),
        });
        Some(bytes)
    }

    /// Handles a request as far as possible without forwarding it.
    fn first(&self, bytes: &[u8], client: IpAddr, stream: bool) -> First {
        let arrival = Arrival { at: Instant::now(), bytes: bytes.len(), is_stream: stream };
        let encode =
            |request: &Request, reply| self.encode(request, reply).map_or(First::Nothing, First::Reply);
        let message = match Message::from_vec(bytes) {
            Ok(message) => message,
            Err(_) => {
                // Only a message with a header can get an error; responses are ignored.
                let Some(&[a, b, flags]) = bytes.get(..3).filter(|_| bytes.len() >= 12) else {
                    return First::Nothing;
                };
                if flags & 0x80 != 0 {
                    return First::Nothing;
                }
                let id = u16::from_be_bytes([a, b]);
                let request = Request {
                    client,
                    id,
                    op_code: OpCode::from_u8((flags >> 3) & 0x0f),
                    recursion_desired: flags & 1 != 0,
                    query: None,
                    edns: false,
                    dnssec: Dnssec::default(),
                    authentic_data: false,
                    size_max: 512,
                    arrival,
                };
                return encode(&request, self.reply(&request, ResponseCode::FormErr));
            }
        };
        if message.metadata.message_type == MessageType::Response {
            return First::Nothing;
        }
        let edns = message.edns.as_ref();
        let request = Request {
            client,
            id: message.metadata.id,
            op_code: message.metadata.op_code,
            recursion_desired: message.metadata.recursion_desired,
            query: message.queries.first().cloned(),
            edns: edns.is_some(),
            dnssec: Dnssec {
                wants_signatures: edns.is_some_and(|e| e.flags().dnssec_ok),
                checking_disabled: message.metadata.checking_disabled,
            },
            authentic_data: message.metadata.authentic_data,
            arrival,
            size_max: match stream {
                true => usize::from(u16::MAX),
                false => edns.map_or(512, |e| usize::from(e.max_payload()).clamp(512, 4096)),
            },
        };
        let refuse = |code| encode(&request, self.reply(&request, code));
        if message.metadata.op_code != OpCode::Query {
            return refuse(ResponseCode::NotImp);
        }
        let [query] = message.queries.as_slice() else { return refuse(ResponseCode::FormErr) };
        if edns.is_some_and(|e| e.version() > 0) {
            return refuse(ResponseCode::BADVERS);
        }
        if matches!(query.query_type, RecordType::AXFR | RecordType::IXFR) {
            return refuse(ResponseCode::Refused);
        }

        let query = query.clone();
        if !matches!(query.query_class, DNSClass::IN | DNSClass::ANY) {
            if self.zone.contains(&query.name) {
                return refuse(ResponseCode::Refused);
            }
            return First::Wait(Box::new(Pending { request, query, records: vec![], authoritative: false }));
        }
        self.local(request, query, vec![], false)
    }

    /// Answers from the index; what it does not know is left pending.
    fn local(
        &self,
        request: Request,
        mut query: Query,
        mut records: Vec<Record>,
        mut authoritative: bool,
    ) -> First {
        let encode =
            |request: &Request, reply| self.encode(request, reply).map_or(First::Nothing, First::Reply);
        let mut is_rewritten = false;
        for _ in 0..CHASES_MAX {
            let (turn, serial) = (self.turn.fetch_add(1, Ordering::Relaxed), self.serial());
            let (name, kind) = (&query.name, query.query_type);
            let container =
                crate::containers::lookup(&self.zone, &self.index.read(), request.client, name, kind, turn);
            let mut found =
                container.unwrap_or_else(|| self.zone.lookup(&self.index.read(), name, kind, serial, turn));
            // The target of a rewrite is not rewritten again, although it may match the same rule.
            if !std::mem::take(&mut is_rewritten)
                && found == Lookup::Foreign
                && let Some(rewritten) = crate::rewrites::lookup(&self.settings.read().rewrites, name, kind)
            {
                (found, is_rewritten) = (rewritten, true);
            }
            if found == Lookup::Foreign {
                let host = self.settings.read().hosts.lookup(name, kind, turn);
                found = host.or_else(|| self.nodes.read().lookup(name, kind, turn)).unwrap_or(found);
            }
            if found == Lookup::Foreign && kind == RecordType::PTR {
                found = self.zone.reverse(&self.index.read(), name, kind, Endpoints::All);
            }
            let code = match found {
                Lookup::Found(Answer { records: more, additionals, chase }) => {
                    authoritative = true;
                    records.extend(more);
                    if let Some(target) = chase {
                        query.set_name(target);
                        continue;
                    }
                    let mut reply = self.reply(&request, ResponseCode::NoError);
                    reply.metadata.authoritative = true;
                    reply.insert_answers(records);
                    reply.insert_additionals(additionals);
                    return encode(&request, reply);
                }
                Lookup::Foreign => {
                    return First::Wait(Box::new(Pending { request, query, records, authoritative }));
                }
                Lookup::NoData => ResponseCode::NoError,
                Lookup::NxDomain => ResponseCode::NXDomain,
            };
            let mut reply = self.reply(&request, code);
            reply.metadata.authoritative = true;
            reply.insert_answers(records);
            reply.add_authorities(self.zone.soa(serial));
            return encode(&request, reply);
        }
        encode(&request, self.reply(&request, ResponseCode::ServFail))
    }

    /// Forwards the pending query.
    async fn finish(&self, pending: Pending) -> Option<Vec<u8>> {
        let Pending { request, query, mut records, authoritative } = pending;
        self.counts.forwarded.fetch_add(1, Ordering::Relaxed);
        let (chased, stream) = (!records.is_empty(), request.arrival.is_stream);
        let chosen = crate::containers::chosen_resolvers(&self.index.read(), request.client);
        let outcome = match chosen {
            Some(resolvers) => self.forwarder.ask_in_turn(&query, resolvers, request.dnssec, stream).await,
            None => {
                let resolvers = self.settings.read().resolvers(&query.name);
                self.forwarder.resolve(&query, resolvers, request.dnssec, stream).await
            }
        };

        let reply = match outcome {
            Ok(mut theirs) => {
                let mut reply = self.reply(&request, theirs.metadata.response_code);
                reply.metadata.authoritative =
                    if chased { authoritative } else { theirs.metadata.authoritative };
                reply.metadata.truncation = theirs.metadata.truncation;
                // RFC 6840, section 5.8. A local alias is not signed, whatever it points to.
                let understands = request.authentic_data || request.dnssec.wants_signatures;
                reply.metadata.authentic_data = theirs.metadata.authentic_data && understands && !chased;
                if let Some((own, other)) = reply.edns.as_mut().zip(theirs.edns.as_ref()) {
                    for error in other.options().get_all(EdnsCode::from(EXTENDED_ERROR)) {
                        own.options_mut().insert(error.clone());
                    }
                }

                rotate_addresses(&mut theirs.answers);
                records.extend(theirs.answers);
                reply.insert_answers(records);
                reply.insert_authorities(theirs.authorities);
                reply.insert_additionals(theirs.additionals);
                reply
            }
            // Return the CNAME even if its target cannot be resolved.
            Err(_) if chased => {
                let mut reply = self.reply(&request, ResponseCode::NoError);
                reply.insert_answers(records);
                reply
            }
            Err(code) => self.reply(&request, code),
        };
        self.encode(&request, reply)
    }
}

/// Encodes within the client's size limit: drops additional records first, then answers, setting the TC flag so that
/// the client retries over TCP.
fn encode_within(mut reply: Message, size_max: usize) -> Option<Vec<u8>> {
    bound(&mut reply);
    let mut bytes = reply.to_vec().ok()?;
    if bytes.len() > size_max {
        reply.edns.iter_mut().for_each(|edns| edns.options_mut().options.clear());
        reply.additionals.clear();
        bytes = reply.to_vec().ok()?;
    }
    while bytes.len() > size_max {
        reply.metadata.truncation = true;
        if reply.answers.is_empty() {
            reply.authorities.clear();
            return reply.to_vec().ok().filter(|b| b.len() <= size_max);
        }
        // Shrink proportionally, so that a long response needs few iterations.
        let keep = reply.answers.len() * size_max / bytes.len();
        reply.answers.truncate(keep.min(reply.answers.len() - 1));
        bytes = reply.to_vec().ok()?;
    }
    Some(bytes)
}

/// Most clients take the first address, so a cached response must not always begin with the same.
fn rotate_addresses(answers: &mut [Record]) {
    for set in answers.chunk_by_mut(|a, b| a.record_type() == b.record_type() && a.name == b.name) {
        if set.len() > 1 && set[0].record_type().is_ip_addr() {
            // A counter would stay in step with clients that repeat a sequence of queries.
            let random = RandomState::new().hash_one(set.len()) as usize;
            set.rotate_left(random % set.len());
        }
    }
}

/// Drops records that could not fit into one message even with name compression.
pub fn bound(reply: &mut Message) {
    let size = |r: &Record| {
        let data = match &r.data {
            RData::A(_) => 4,
            RData::AAAA(_) => 16,
            RData::SRV(srv) => 6 + srv.target.len(),
            RData::CNAME(name) => name.len(),
            RData::PTR(name) => name.len(),
            _ => return r.to_bytes().map_or(MESSAGE_BYTES_MAX, |bytes| bytes.len()),
        };
        r.name.len() + 12 + data
    };
    let mut room = MESSAGE_BYTES_MAX;
    let mut fits = |records: &[Record]| {
        records
            .iter()
            .take_while(|r| room.checked_sub(size(r)).inspect(|left| room = *left).is_some())
            .count()
    };
    let (answers, authorities) = (fits(&reply.answers), fits(&reply.authorities));
    let additionals = fits(&reply.additionals);
    reply.metadata.truncation |= answers < reply.answers.len();
    reply.answers.truncate(answers);
    reply.authorities.truncate(authorities);
    reply.additionals.truncate(additionals);
}

/// Serves one UDP socket until `shutdown`.
pub async fn serve_udp(socket: Socket, shared: Arc<Shared>, shutdown: CancellationToken) {
    let socket = Arc::new(socket);
    let mut waiting: JoinSet<()> = JoinSet::new();
    let mut by_age: VecDeque<AbortHandle> = VecDeque::new();
    let mut buffer = vec![0; 4096];
    let mut roll_call = privsep::RollCall::join();
    loop {
        let (n, peer): (usize, Peer) = tokio::select! {
            () = shutdown.cancelled() => break,
            () = roll_call.answer() => continue,
            Some(_) = waiting.join_next() => continue,
            received = socket.receive(&mut buffer) => match received {
                Ok(received) => received,
                Err(error) => {
                    // A client's closed port surfaces as an error on this socket.
                    tracing::trace!(%error, "receiving");
                    continue;
                }
            },
        };
        // Not even a refusal: the source may be forged.
        if !shared.clients.admits(peer.address.ip()) {
            continue;
        }
        match shared.first(&buffer[..n], peer.address.ip().to_canonical(), false) {
            First::Nothing => {}
            First::Reply(reply) => {
                let _ = socket.send(&reply, &peer).await;
            }
            // After a refusal, the client asks its next resolver, which is behind its tunnel.
            First::Wait(pending) if peer.dscp == NO_FORWARDING_DSCP => {
                let refusal = shared.reply(&pending.request, ResponseCode::Refused);
                if let Some(reply) = shared.encode(&pending.request, refusal) {
                    let _ = socket.send(&reply, &peer).await;
                }
            }
            First::Wait(pending) => {
                if by_age.len() >= WAITING_MAX {
                    by_age.retain(|task| !task.is_finished());
                }
                if by_age.len() >= WAITING_MAX
                    && let Some(oldest) = by_age.pop_front()
                {
                    oldest.abort();
                }
                while by_age.front().is_some_and(AbortHandle::is_finished) {
                    by_age.pop_front();
                }
                let (shared, socket) = (shared.clone(), socket.clone());
                by_age.push_back(waiting.spawn(async move {
                    if let Some(reply) = shared.finish(*pending).await {
                        let _ = socket.send(&reply, &peer).await;
                    }
                }));
            }
        }
    }
    drop(roll_call);
    drain(waiting).await;
}

async fn drain(mut tasks: JoinSet<()>) {
    let _ = tokio::time::timeout(DRAIN, async { while tasks.join_next().await.is_some() {} }).await;
    tasks.shutdown().await;
}

/// Serves one TCP listener until `shutdown`.
pub async fn serve_tcp(listener: TcpListener, shared: Arc<Shared>, shutdown: CancellationToken) {
    let mut connections: JoinSet<()> = JoinSet::new();
    let mut roll_call = privsep::RollCall::join();
    loop {
        tokio::select! {
            () = shutdown.cancelled() => break,
            () = roll_call.answer() => {}
            Some(_) = connections.join_next() => {}
            accepted = listener.accept(), if connections.len() < CONNECTIONS_MAX => match accepted {
                Ok((_, peer)) if !shared.clients.admits(peer.ip()) => {}
                Ok((stream, peer)) => {
                    let shared = shared.clone();
                    connections.spawn(async move {
                        let _ = converse(stream, peer.ip().to_canonical(), shared).await;
                    });
                }
                Err(_) => tokio::time::sleep(Duration::from_millis(100)).await,
            },
        }
    }
    drop(listener);
    drop(roll_call);
    drain(connections).await;
}

async fn converse(mut stream: TcpStream, client: IpAddr, shared: Arc<Shared>) -> std::io::Result<()> {
    // The second of two pipelined responses must not wait for an acknowledgement.
    stream.set_nodelay(true)?;
    loop {
        let request = tokio::time::timeout(IDLE_MAX, async {
            let mut request = vec![0; stream.read_u16().await?.into()];
            stream.read_exact(&mut request).await?;
            std::io::Result::Ok(request)
        });
        let Ok(request) = request.await else { return Ok(()) };
        let reply = match shared.first(&request?, client, true) {
            First::Nothing => None,
            First::Reply(reply) => Some(reply),
            First::Wait(pending) => shared.finish(*pending).await,
        };
        let Some(reply) = reply else { return Ok(()) };
        let mut framed = (reply.len() as u16).to_be_bytes().to_vec();
        framed.extend(reply);
        let sent = tokio::time::timeout(IDLE_MAX, stream.write_all(&framed));
        match sent.await {
            Ok(sent) => sent?,
            Err(_) => return Ok(()),
        }
    }
}
