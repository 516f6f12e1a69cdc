//! Forwards queries for names outside the cluster to the node's resolvers and caches the responses briefly.

mod connections;
mod failures;
mod tls;

use std::collections::hash_map::RandomState;
use std::hash::{BuildHasher, Hasher};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use hashbrown::HashMap;
use hickory_proto::op::{Edns, Message, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::{Name, RData, RecordType};
use parking_lot::Mutex;
use resolver_config::ResolverConfig;
use tokio::net::{TcpStream, UdpSocket};
use tokio::sync::Notify;
use tokio::time::timeout;

use crate::metrics::{ByOutcome, CacheCounts};
use crate::relayed;
use crate::resolver::Resolver;
use connections::{Connections, connect};
use failures::Failures;
use tls::TlsClient;

const TRY_FOR: Duration = Duration::from_secs(2);
const TRIES: usize = 3;
/// After so many probes in vain, a resolver gets real queries again.
const PROBES_MAX: usize = 30;
const PROBE_EVERY: Duration = Duration::from_secs(1);
const CACHE_ENTRIES_MAX: usize = 1024;
const CACHE_RECORDS_MAX: usize = 40;
/// For the cache here and those of clients.
const TTL_MAX_S: u32 = 30;
pub const PAYLOAD: u16 = 1232;
const RELOAD_EVERY: Duration = Duration::from_secs(5);
const WARN_EVERY: Duration = Duration::from_secs(60);

/// Where the resolvers are listed.
#[derive(Clone, Debug)]
pub enum Upstreams {
    Fixed(Vec<SocketAddr>),
    /// A resolv.conf, read again when it changes.
    File(PathBuf),
}

struct Known {
    addresses: Arc<[SocketAddr]>,
    checked: Instant,
}

/// The bits of a query that change a validating resolver's response.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct Dnssec {
    /// The bit DO.
    pub wants_signatures: bool,
    /// The bit CD. Such a response may be forged, and must reach no other client.
    pub checking_disabled: bool,
}

/// Names compare without regard to case.
type CacheKey = (Query, Dnssec);

type TcpConnections = Connections<SocketAddr, TcpStream>;

struct Cached {
    reply: Arc<Message>,
    since: Instant,
    until: Instant,
}

fn count(counts: &mut ByOutcome, reply: &Message) {
    match reply.answers.is_empty() {
        true => counts.denial += 1,
        false => counts.success += 1,
    }
}

pub struct Forwarder {
    upstreams: Upstreams,
    /// This server's addresses, excluded to avoid a forwarding loop.
    own: Vec<SocketAddr>,
    known: Mutex<Option<Known>>,
    cache: Mutex<HashMap<CacheKey, Cached>>,
    /// Without `entries`, which are counted when they are asked for.
    cache_counts: Mutex<CacheCounts>,
    /// The resolvers that are being probed, and whether they have missed a probe.
    suspects: Arc<Mutex<HashMap<SocketAddr, bool>>>,
    random: RandomState,
    tcp: TcpConnections,
    tls: TlsClient,
    last_tls_warning: Mutex<Option<Instant>>,
    pub failures: Mutex<Failures>,
    /// Notified after each addition to `failures`.
    pub query_failed: Notify,
}

impl Forwarder {
    pub fn new(upstreams: Upstreams, own: Vec<SocketAddr>) -> Forwarder {
        Forwarder {
            upstreams,
            own,
            known: Mutex::default(),
            cache: Mutex::default(),
            cache_counts: Mutex::default(),
            suspects: Arc::default(),
            random: RandomState::new(),
            tcp: Connections::default(),
            tls: TlsClient::new(outbound::Trust::System),
            last_tls_warning: Mutex::default(),
            failures: Mutex::default(),
            query_failed: Notify::new(),
        }
    }

    /// A cached response, with its TTLs reduced by its age.
    pub fn cached_response(&self, query: &Query, dnssec: Dnssec) -> Option<Message> {
        let key = (query.clone(), dnssec);
        let (reply, age) = {
            let mut cache = self.cache.lock();
            let cached = cache.get(&key)?;
            if cached.until <= Instant::now() {
                cache.remove(&key);
                return None;
            }
            (cached.reply.clone(), cached.since.elapsed().as_secs() as u32)
        };
        let mut reply = (*reply).clone();
        for record in reply.answers.iter_mut().chain(&mut reply.authorities).chain(&mut reply.additionals) {
            record.ttl = record.ttl.saturating_sub(age);
        }
        Some(reply)
    }

    /// Answers from the cache, or else asks the resolvers. The error is the response code for the client.
    /// `resolvers` take the place of the node's.
    pub async fn resolve(
        &self,
        query: &Query,
        resolvers: Option<Arc<[Resolver]>>,
        dnssec: Dnssec,
        tcp: bool,
    ) -> Result<Message, ResponseCode> {
        if let Some(reply) = self.cached_response(query, dnssec) {
            count(&mut self.cache_counts.lock().hits, &reply);
            return Ok(reply);
        }

        self.cache_counts.lock().misses += 1;
        let reply = self.ask_in_turn(query, self.resolvers(resolvers), dnssec, tcp).await?;
        self.remember(query, dnssec, &reply);
        Ok(reply)
    }

    /// Queries the resolvers in their order, as only the first may know local names.
    ///
    /// It bypasses the cache, so the resolvers that one client has chosen never answer another.
    pub async fn ask_in_turn(
        &self,
        query: &Query,
        mut upstreams: Vec<Resolver>,
        dnssec: Dnssec,
        tcp: bool,
    ) -> Result<Message, ResponseCode> {
        upstreams.sort_by_cached_key(|upstream| self.suspects.lock().get(&upstream.address) == Some(&true));
        for attempt in 0..TRIES.max(upstreams.len()).min(2 * upstreams.len()) {
            let upstream = &upstreams[attempt % upstreams.len()];
            let mut question = Message::new(self.random_id(), MessageType::Query, OpCode::Query);
            question.metadata.recursion_desired = true;
            // Always set, so that the cached response also serves clients that ask for this bit.
            question.metadata.authentic_data = true;
            question.metadata.checking_disabled = dnssec.checking_disabled;
            question.add_query(query.clone());
            let mut edns = Edns::new();
            edns.set_max_payload(PAYLOAD);
            edns.set_dnssec_ok(dnssec.wants_signatures);
            question.set_edns(edns);

            let mut reply = match self.send(upstream, question, tcp).await {
                Ok(reply) => reply,
                Err(error) => {
                    self.log_failure(upstream, &error);
                    self.failures.lock().failed(upstream.address, error.kind(), Instant::now());
                    self.query_failed.notify_one();
                    if error.kind() == io::ErrorKind::TimedOut && upstreams.len() > 1 {
                        self.probe(upstream);
                    }
                    continue;
                }
            };
            // Try the next resolver.
            if matches!(reply.metadata.response_code, ResponseCode::ServFail | ResponseCode::Refused)
                && attempt + 1 < upstreams.len()
            {
                continue;
            }

            for record in reply.answers.iter_mut().chain(&mut reply.authorities).chain(&mut reply.additionals)
            {
                record.ttl = record.ttl.min(TTL_MAX_S);
            }
            return Ok(reply);
        }
        Err(ResponseCode::ServFail)
    }

    /// The `configured` resolvers, or else the node's.
    pub fn resolvers(&self, configured: Option<Arc<[Resolver]>>) -> Vec<Resolver> {
        match configured {
            Some(resolvers) => resolvers.to_vec(),
            None => self.addresses().iter().copied().map(Resolver::plain).collect(),
        }
    }

    async fn send(&self, upstream: &Resolver, question: Message, tcp: bool) -> io::Result<Message> {
        let outcome = match &upstream.tls_name {
            // Boxed, so that plain queries do not pay for the size of a TLS session.
            Some(name) => timeout(TRY_FOR, Box::pin(self.tls.query(upstream.address, name, &question)))
                .await
                .unwrap_or_else(|elapsed| Err(elapsed.into())),
            None => ask(&self.tcp, upstream.address, question, tcp).await,
        };
        outcome.inspect(|_| self.failures.lock().answered(upstream.address))
    }

    /// Probes the resolvers, until one responds.
    pub async fn any_answers(&self, resolvers: &[Resolver]) -> bool {
        for resolver in resolvers {
            if self.send(resolver, self.probe_question(), false).await.is_ok() {
                return true;
            }
        }
        false
    }

    fn probe_question(&self) -> Message {
        // Without recursion, so that a resolver whose own uplink is down answers too.
        let mut question = Message::new(self.random_id(), MessageType::Query, OpCode::Query);
        question.add_query(Query::query(Name::root(), RecordType::NS));
        question
    }

    /// Clients see only SERVFAIL, so a wrong certificate or a blocked port has to show in the log.
    fn log_failure(&self, resolver: &Resolver, error: &io::Error) {
        let mut last = self.last_tls_warning.lock();
        if resolver.tls_name.is_some() && last.is_none_or(|last| last.elapsed() >= WARN_EVERY) {
            *last = Some(Instant::now());
            tracing::warn!(upstream = %resolver.address, %error, "failed to ask a resolver over TLS");
        } else {
            tracing::debug!(upstream = %resolver.address, %error, "a resolver failed");
        }
    }

    /// Finds out whether a resolver is down, or only one domain is slow. While it is down, it is asked last.
    fn probe(&self, resolver: &Resolver) {
        let upstream = resolver.address;
        let uses_tls = resolver.tls_name.is_some();
        if self.suspects.lock().try_insert(upstream, false).is_err() {
            return;
        }

        let question = self.probe_question();
        let suspects = self.suspects.clone();
        tokio::spawn(async move {
            for _ in 0..PROBES_MAX {
                let reacts = match uses_tls {
                    true => timeout(PROBE_EVERY, TcpStream::connect(upstream)).await.is_ok(),
                    false => timeout(PROBE_EVERY, query_udp(upstream, &question)).await.is_ok(),
                };
                if reacts {
                    break;
                }
                suspects.lock().insert(upstream, true);
            }
            suspects.lock().remove(&upstream);
        });
    }

    pub fn cache_counts(&self) -> CacheCounts {
        let mut counts = *self.cache_counts.lock();
        self.cache.lock().values().for_each(|cached| count(&mut counts.entries, &cached.reply));
        counts
    }

    /// Empties the cache, whose responses may be from resolvers that are no longer asked.
    pub fn forget(&self) {
        self.cache.lock().clear();
    }

    fn random_id(&self) -> u16 {
        let mut hasher = self.random.build_hasher();
        Instant::now().hash_into(&mut hasher);
        hasher.finish() as u16
    }

    fn remember(&self, query: &Query, dnssec: Dnssec, reply: &Message) {
        let count = reply.answers.len() + reply.authorities.len() + reply.additionals.len();
        if reply.metadata.truncation || count > CACHE_RECORDS_MAX {
            return;
        }
        let seconds = match reply.metadata.response_code {
            ResponseCode::NoError if !reply.answers.is_empty() => {
                reply.answers.iter().map(|r| r.ttl).min().unwrap_or(0)
            }
            ResponseCode::NoError | ResponseCode::NXDomain => {
                let soa = reply.authorities.iter().find_map(|r| match &r.data {
                    RData::SOA(soa) => Some(soa.minimum.min(r.ttl)),
                    _ => None,
                });
                soa.unwrap_or(0)
            }
            _ => 0,
        };
        let keep = Duration::from_secs(seconds.into());
        if keep.is_zero() {
            return;
        }
        let now = Instant::now();
        let mut cache = self.cache.lock();
        if cache.len() >= CACHE_ENTRIES_MAX {
            cache.retain(|_, c| c.until > now);
            if cache.len() >= CACHE_ENTRIES_MAX {
                // Nothing has expired: evict arbitrarily.
                if let Some(victim) = cache.keys().next().cloned() {
                    cache.remove(&victim);
                }
            }
        }
        let cached = Cached { reply: Arc::new(reply.clone()), since: now, until: now + keep };
        cache.insert((query.clone(), dnssec), cached);
    }

    fn addresses(&self) -> Arc<[SocketAddr]> {
        let path = match &self.upstreams {
            Upstreams::Fixed(addresses) => return addresses.clone().into(),
            Upstreams::File(path) => path,
        };
        let mut known = self.known.lock();
        if let Some(known) = &*known
            && known.checked.elapsed() < RELOAD_EVERY
        {
            return known.addresses.clone();
        }

        let config = ResolverConfig::read(path).unwrap_or_default();
        let addresses: Arc<[SocketAddr]> = other_resolvers(&config, &self.own).into();
        if known.as_ref().is_some_and(|known| known.addresses != addresses) {
            tracing::info!(resolvers = ?addresses, "the node's resolvers changed");
            self.forget();
        }

        *known = Some(Known { addresses: addresses.clone(), checked: Instant::now() });
        addresses
    }
}

trait HashInto {
    fn hash_into(&self, hasher: &mut impl Hasher);
}

impl HashInto for Instant {
    fn hash_into(&self, hasher: &mut impl Hasher) {
        std::hash::Hash::hash(self, hasher);
    }
}

/// Whether `reply` matches `question`: datagrams can be spoofed.
fn answers(reply: &Message, question: &Message) -> bool {
    reply.metadata.message_type == MessageType::Response
        && reply.metadata.id == question.metadata.id
        && reply.queries.first().is_none_or(|q| {
            question
                .queries
                .first()
                .is_some_and(|requested| q.name == requested.name && q.query_type == requested.query_type)
        })
}

/// Asks one resolver, and again in another way if it knows no EDNS or its response does not fit into a datagram.
async fn ask(
    connections: &TcpConnections,
    upstream: SocketAddr,
    mut question: Message,
    tcp: bool,
) -> io::Result<Message> {
    let mut reply = exchange(connections, upstream, &question, tcp).await?;
    let is_rejected = matches!(reply.metadata.response_code, ResponseCode::FormErr | ResponseCode::NotImp);
    if is_rejected && reply.edns.is_none() {
        question.edns = None;
        reply = exchange(connections, upstream, &question, tcp).await?;
    }

    if reply.metadata.truncation && !tcp {
        return Ok(exchange(connections, upstream, &question, true).await.unwrap_or(reply));
    }
    Ok(reply)
}

async fn exchange(
    connections: &TcpConnections,
    upstream: SocketAddr,
    question: &Message,
    tcp: bool,
) -> io::Result<Message> {
    match tcp {
        true => timeout(TRY_FOR, connections.query(upstream, question, connect(upstream))).await?,
        false => timeout(TRY_FOR, query_udp(upstream, question)).await?,
    }
}

async fn query_udp(upstream: SocketAddr, question: &Message) -> io::Result<Message> {
    let any: IpAddr = if upstream.is_ipv4() { IpAddr::from([0; 4]) } else { IpAddr::from([0; 16]) };
    let socket = UdpSocket::bind(SocketAddr::new(any, 0)).await?;
    socket.connect(upstream).await?;
    socket.send(&question.to_vec().map_err(io::Error::other)?).await?;
    let mut buffer = vec![0; 4096];
    loop {
        let n = socket.recv(&mut buffer).await?;
        // The kernel has cut off a datagram that is larger than was asked for, so set its bit TC.
        if n == buffer.len() {
            buffer[2] |= 0x02;
        }
        if let Some(reply) = relayed::decode(&buffer[..n])
            && answers(&reply, question)
        {
            return Ok(reply);
        }
    }
}

/// The resolvers of a resolv.conf, ourselves left out.
fn other_resolvers(config: &ResolverConfig, own: &[SocketAddr]) -> Vec<SocketAddr> {
    let mut out = vec![];
    for address in config.socket_addresses() {
        let ourselves = own.iter().any(|o| {
            o.port() == 53
                && (o.ip() == address.ip() || o.ip().is_unspecified() && address.ip().is_loopback())
        });
        if !ourselves && !out.contains(&address) {
            out.push(address);
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn queries_by_tcp_share_a_connection() {
        use tokio::io::{AsyncReadExt, AsyncWriteExt};

        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let forwarder = Forwarder::new(Upstreams::Fixed(vec![listener.local_addr().unwrap()]), Vec::new());
        tokio::spawn(async move {
            let (mut only, _) = listener.accept().await.unwrap();
            drop(listener);
            while let Ok(length) = only.read_u16().await {
                let mut message = vec![0u8; length.into()];
                only.read_exact(&mut message).await.unwrap();
                message[2] |= 0x80;
                only.write_all(&[&length.to_be_bytes(), &message[..]].concat()).await.unwrap();
            }
        });

        for name in ["a.test.", "b.test.", "c.test."] {
            let query = Query::query(name.parse().unwrap(), RecordType::A);
            assert!(forwarder.resolve(&query, None, Dnssec::default(), true).await.is_ok(), "{name}");
        }
    }

    #[test]
    fn each_resolver_but_this_server_is_used_once() {
        let text = "# x\nsearch a.b\nnameserver 192.0.2.3\nnameserver 127.0.0.53 # y\nnameserver 10.0.0.1\noptions ndots:5\nnameserver bad\nnameserver fe80::1%lo\nnameserver 192.0.2.3\n";
        let own = ["10.0.0.1:53".parse().unwrap(), "10.0.0.2:10053".parse().unwrap()];
        let have: Vec<String> =
            other_resolvers(&ResolverConfig::parse(text), &own).iter().map(ToString::to_string).collect();
        assert_eq!(have, ["192.0.2.3:53", "127.0.0.53:53", "[fe80::1%1]:53"]);
    }
}
