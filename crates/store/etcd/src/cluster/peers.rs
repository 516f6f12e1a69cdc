//! Members' connections to each other, over TCP or TLS.
//!
//! A connection begins with a line of JSON that names sender, receiver and purpose, which is answered with a line. Then
//! come Raft's messages, one way only (each member keeps two connections to each other one, see [`is_bulk`]); or
//! requests and their responses; or a snapshot. Each has a little-endian length prefix.
//! Each batch of Raft's messages ends with its CRC-32.
//!
//! Both lines say `sums`. Only 0.7.0 reads that, and without it neither sends nor expects the CRC-32.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use backoff::Backoff;
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{FutureExt as _, TryFutureExt as _};
use parking_lot::Mutex;
use raft::eraftpb::MessageType;
use rustls_pki_types::ServerName;
use serde_json::{Value, json};
use storage::Error;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufStream};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use transport::accept::Connections;

use super::transfer::Sending;
use super::{Network, Owner, RaftMessage, WeakEngine, codec, is_bulk};
use crate::Engine;
use crate::members::{self, Record};
use crate::snapshot::Snapshot;

/// The capacity of a peer's send queue; further messages are dropped.
const MESSAGES_MAX: usize = 4096;
/// The batch size of one write.
const WRITE_BYTES: usize = 256 << 10;
/// The maximum message size.
const FRAME_MAX: usize = 512 << 20;
/// The maximum length of a connection's first line.
const LINE_MAX: u64 = 1 << 20;
/// For each of the handshakes of TCP and TLS, beyond two round trips if those are known.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// The kernel closes a connection on which nothing is acknowledged for this long, so that a healed network is used at
/// once. Writes have no deadline of their own: on a narrow link, a long message would be given up again and again.
const SILENCE_MAX: Duration = Duration::from_secs(5);
const RETRY: Backoff = Backoff::exact(Duration::from_millis(50), Duration::from_millis(500));
/// How often a removal that the majority contradicts is checked again.
const JUDGE_AGAIN: Duration = Duration::from_secs(1);
const CALL_TIMEOUT: Duration = Duration::from_secs(7);
/// The maximum number of idle request connections kept for reuse.
const IDLE_MAX: usize = 8;
const CONNECTIONS_MAX: usize = 1024;

trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

type Connection = BufStream<Box<dyn Stream>>;

/// The ends of the queues of Raft's messages to one member. Each queue has its own connection.
struct Queues<End> {
    urgent: End,
    bulk: End,
}

/// The TLS configuration of peer connections.
#[derive(Clone, Default)]
pub struct Security {
    pub server: Option<tokio_rustls::TlsAcceptor>,
    pub client: Option<tokio_rustls::TlsConnector>,
}

/// This member's connections to the others.
pub struct Peers {
    owner: Mutex<Owner>,
    engine: OnceLock<WeakEngine>,
    security: Security,
    /// Peer URLs to use until the member records are available.
    known: Mutex<HashMap<u64, Vec<String>>>,
    links: Mutex<HashMap<u64, Queues<mpsc::Sender<RaftMessage>>>>,
    idle: Mutex<HashMap<u64, Vec<Connection>>>,
    /// Notified when a member answers that this one was removed.
    refused: tokio::sync::Notify,
    runtime: tokio::runtime::Handle,
    tasks: TaskTracker,
    shutdown: CancellationToken,
    me: std::sync::Weak<Peers>,
}

fn unavailable(what: impl std::fmt::Display) -> Error {
    Error::Unavailable(what.to_string())
}

async fn write_frame(stream: &mut Connection, bytes: &[u8]) -> std::io::Result<()> {
    stream.write_all(&(bytes.len() as u32).to_le_bytes()).await?;
    stream.write_all(bytes).await?;
    stream.flush().await
}

/// `None` at the end of the connection.
async fn read_frame(stream: &mut Connection) -> std::io::Result<Option<Vec<u8>>> {
    let mut len = [0; 4];
    match stream.read_exact(&mut len).await {
        Ok(_) => {}
        Err(e) if e.kind() == std::io::ErrorKind::UnexpectedEof => return Ok(None),
        Err(e) => return Err(e),
    }
    let len = u32::from_le_bytes(len) as usize;
    if len > FRAME_MAX {
        return Err(std::io::Error::other("a message is too long"));
    }
    // Grow the buffer as data arrives, instead of trusting the announced length.
    let mut bytes = Vec::with_capacity(len.min(1 << 20));
    stream.take(len as u64).read_to_end(&mut bytes).await?;
    if bytes.len() < len { Ok(None) } else { Ok(Some(bytes)) }
}

fn append_sum(bytes: &mut Vec<u8>) {
    let sum = crc32fast::hash(bytes);
    bytes.extend_from_slice(&sum.to_le_bytes());
}

/// Removes the checksum from the end; returns whether it matches.
fn strip_sum(bytes: &mut Vec<u8>) -> bool {
    let Some((rest, sum)) = bytes.split_last_chunk::<4>() else { return false };
    let (len, matches) = (rest.len(), crc32fast::hash(rest) == u32::from_le_bytes(*sum));
    bytes.truncate(len);
    matches
}

async fn write_line(stream: &mut Connection, line: &Value) -> std::io::Result<()> {
    stream.write_all(format!("{line}\n").as_bytes()).await?;
    stream.flush().await
}

async fn read_line(stream: &mut Connection) -> std::io::Result<Value> {
    let mut line = String::new();
    stream.take(LINE_MAX).read_line(&mut line).await?;
    serde_json::from_str(&line)
        .map_err(|_| std::io::Error::other("the peer is not a member of a compatible version"))
}

async fn connect(url: &str, security: &Security, timeout: Duration) -> anyhow::Result<Connection> {
    let (scheme, authority) = url.split_once("://").ok_or_else(|| anyhow::anyhow!("{url} is no URL"))?;
    let authority = authority.trim_end_matches('/');
    let stream = tokio::time::timeout(timeout, TcpStream::connect(authority)).await??;
    transport::socket::tune(&stream, SILENCE_MAX);
    let silence = u32::try_from(SILENCE_MAX.as_millis())?;
    nix::sys::socket::setsockopt(&stream, nix::sys::socket::sockopt::TcpUserTimeout, &silence)?;
    if scheme != "https" {
        return Ok(BufStream::new(Box::new(stream)));
    }
    let connector =
        security.client.as_ref().ok_or_else(|| anyhow::anyhow!("{url} needs a peer certificate"))?;
    let host = authority.rsplit_once(':').map_or(authority, |(host, _)| host).trim_matches(['[', ']']);
    let name = ServerName::try_from(host.to_owned())?;
    let stream = tokio::time::timeout(timeout, connector.connect(name, stream)).await??;
    Ok(BufStream::new(Box::new(stream)))
}

/// Fetches the cluster ID and member list from the member at `url`.
pub async fn ask_members(url: &str, security: &Security) -> anyhow::Result<(u64, Vec<Record>)> {
    let mut stream = connect(url, security, CONNECT_TIMEOUT).await?;
    write_line(&mut stream, &json!({ "for": "members" })).await?;
    let answer = tokio::time::timeout(CALL_TIMEOUT, read_line(&mut stream)).await??;
    let members = answer["members"].as_array().into_iter().flatten().filter_map(Record::from_json).collect();
    let cluster = answer["cluster"].as_u64().ok_or_else(|| anyhow::anyhow!("{url} is not in a cluster"))?;
    Ok((cluster, members))
}

impl Peers {
    /// `known` holds the members' addresses to use until the cluster's records are available.
    pub fn new(owner: Owner, security: Security, known: &[Record]) -> Arc<Peers> {
        Arc::new_cyclic(|me| Peers {
            owner: Mutex::new(owner),
            engine: OnceLock::new(),
            security,
            known: Mutex::new(known.iter().map(|r| (r.id, r.peer_urls.clone())).collect()),
            links: Mutex::default(),
            idle: Mutex::default(),
            refused: tokio::sync::Notify::new(),
            runtime: tokio::runtime::Handle::current(),
            tasks: TaskTracker::new(),
            shutdown: CancellationToken::new(),
            me: me.clone(),
        })
    }

    pub fn owner(&self) -> Owner {
        *self.owner.lock()
    }

    /// Serves other members for this engine.
    pub fn serve(&self, engine: &Engine, listeners: Vec<(TcpListener, bool)>) {
        let _ = self.engine.set(engine.downgrade());
        let Some(peers) = self.me.upgrade() else { return };
        for (listener, encrypted) in listeners {
            self.tasks.spawn(peers.clone().accept(listener, encrypted));
        }
        self.tasks.spawn(async move { peers.shutdown.run_until_cancelled(peers.judge_removal()).await });
    }

    /// Leaves the cluster when another member says that this one was removed. A member that was reset while it was cut
    /// off says that too, and must not stop a majority that has gone on working.
    async fn judge_removal(&self) -> Option<()> {
        let mut leadership = self.engine()?.leadership();
        let (mut had_leader, mut logged) = (false, false);
        loop {
            had_leader |= leadership.borrow_and_update().leader != 0;
            tokio::select! {
                changed = leadership.changed() => {
                    changed.ok()?;
                    continue;
                }
                () = self.refused.notified() => {}
            }
            let (engine, me) = (self.engine()?, self.owner.lock().member);
            // A removal is noticed only when a connection begins.
            self.idle.lock().clear();
            let answering = if had_leader { engine.answering().await } else { Vec::new() };
            if !members::is_majority(&engine.members(), |id| id == me || answering.contains(&id)) {
                engine.leave();
                return Some(());
            }
            drop(engine);
            if !std::mem::replace(&mut logged, true) {
                tracing::error!(
                    this_member = format!("{me:x}"),
                    "another etcd member reports that this member was removed, but the majority disagrees. \
                     If the other member was reset, two separate clusters are running. To keep the reset cluster, \
                     stop this server and rejoin it. If the reset was a mistake, stop the server that was reset"
                );
            }
            tokio::time::sleep(JUDGE_AGAIN).await;
        }
    }

    /// Closes all connections.
    pub async fn stop(&self) {
        self.shutdown.cancel();
        self.links.lock().clear();
        self.idle.lock().clear();
        self.tasks.close();
        self.tasks.wait().await;
    }

    fn engine(&self) -> Option<Engine> {
        self.engine.get()?.upgrade()
    }

    async fn accept(self: Arc<Peers>, listener: TcpListener, encrypted: bool) {
        let serve = |stream| {
            let served = self.clone().accepted(stream, encrypted);
            served
                .unwrap_or_else(|error| {
                    tracing::debug!(error = format!("{error:#}"), "a peer connection closed")
                })
                .boxed()
        };
        let name = "etcd's peer port";
        Connections::new(CONNECTIONS_MAX).serve(listener, name, &self.shutdown, Duration::ZERO, serve).await;
    }

    async fn accepted(self: Arc<Peers>, stream: TcpStream, encrypted: bool) -> anyhow::Result<()> {
        transport::socket::tune(&stream, SILENCE_MAX);
        let stream: Box<dyn Stream> = match self.security.server.as_ref().filter(|_| encrypted) {
            Some(acceptor) => Box::new(tokio::time::timeout(CALL_TIMEOUT, acceptor.accept(stream)).await??),
            None => Box::new(stream),
        };
        self.connection(BufStream::new(stream)).await
    }

    async fn connection(&self, mut stream: Connection) -> anyhow::Result<()> {
        let hello = tokio::time::timeout(CALL_TIMEOUT, read_line(&mut stream)).await??;
        let engine = self.engine.get().ok_or_else(|| anyhow::anyhow!("not ready"))?.clone();
        let open = || engine.upgrade().ok_or_else(|| anyhow::anyhow!("the store has stopped"));
        let owner = *self.owner.lock();
        let wanted = hello["for"].as_str().unwrap_or_default().to_owned();
        if wanted == "members" {
            let members: Vec<Value> = open()?.members().iter().map(Record::to_json).collect();
            return Ok(
                write_line(&mut stream, &json!({ "cluster": owner.cluster, "members": members })).await?
            );
        }
        let from = hello["from"].as_u64().unwrap_or_default();
        let refused = if hello["cluster"].as_u64() != Some(owner.cluster) {
            Some("cluster ID mismatch")
        } else if hello["to"].as_u64() != Some(owner.member) {
            Some("member ID mismatch")
        } else if open()?.was_removed(from) {
            Some(REMOVED)
        } else {
            None
        };
        if let Some(why) = refused {
            tracing::warn!(member = format!("{from:x}"), why, "rejected a connection from an etcd peer");
            return Ok(write_line(&mut stream, &json!({ "error": why })).await?);
        }
        write_line(&mut stream, &json!({ "sums": true })).await?;
        match wanted.as_str() {
            // Raft messages.
            "letters" => {
                let received = open()?.metrics().peers.bytes_from(from);
                while let Some(mut bytes) = read_frame(&mut stream).await? {
                    received.fetch_add(bytes.len() as u64, Ordering::Relaxed);
                    if !strip_sum(&mut bytes) {
                        tracing::warn!(
                            member = format!("{from:x}"),
                            "Raft messages from an etcd peer have a wrong checksum; closing the connection"
                        );
                        break;
                    }
                    let (mut bytes, mut messages) = (Bytes::from(bytes), Vec::new());
                    while !bytes.is_empty() {
                        let message = codec::take_message(&mut bytes);
                        messages.push(message.ok_or_else(|| anyhow::anyhow!("a message is malformed"))?);
                    }
                    let campaigns =
                        |message: &RaftMessage| message.get_msg_type() == MessageType::MsgRequestPreVote;
                    // A member that missed its removal campaigns, and is told when it connects again.
                    anyhow::ensure!(!(messages.iter().any(campaigns) && open()?.was_removed(from)), REMOVED);
                    open()?.step(messages).await?;
                }
            }
            "calls" => {
                while let Some(bytes) = read_frame(&mut stream).await? {
                    let answer = match open()?.answer(serde_json::from_slice(&bytes)?).await {
                        Ok(answer) => json!({ "answer": answer }),
                        Err(Error::Unavailable(why)) => json!({ "error": why }),
                        Err(error) => json!({ "error": error.to_string() }),
                    };
                    write_frame(&mut stream, answer.to_string().as_bytes()).await?;
                }
            }
            "state" => self.take_state(&engine, &mut stream).await?,
            other => anyhow::bail!("a connection for {other:?}"),
        }
        Ok(())
    }

    /// Receives a snapshot from the leader.
    async fn take_state(&self, engine: &WeakEngine, stream: &mut Connection) -> anyhow::Result<()> {
        let cut = || anyhow::anyhow!("the snapshot is truncated");
        let first = read_frame(stream).await?.ok_or_else(cut)?;
        let message = codec::take_message(&mut Bytes::from(first)).ok_or_else(cut)?;
        tracing::info!(from = format!("{:x}", message.from), "receiving the leader's snapshot");
        let (frames, mut arriving) = mpsc::channel::<Vec<u8>>(4);
        let engine = engine.upgrade().ok_or_else(cut)?;
        let written =
            erased::spawn(async move { engine.take_state(message, move || arriving.blocking_recv()).await });
        while let Some(bytes) = read_frame(stream).await? {
            if bytes.is_empty() || frames.send(bytes).await.is_err() {
                break;
            }
        }
        drop(frames);
        let answer = match written.await? {
            Ok(()) => json!({}),
            Err(error) => {
                tracing::warn!(%error, "failed to install the snapshot from the etcd leader; this member has not caught up yet");
                json!({ "error": error.to_string() })
            }
        };
        Ok(write_line(stream, &answer).await?)
    }

    /// A connection to another member.
    async fn reach(&self, member: u64, what: &str) -> anyhow::Result<Connection> {
        let recorded = self.engine().and_then(|engine| engine.members().into_iter().find(|r| r.id == member));
        let urls = match recorded {
            Some(record) => record.peer_urls,
            None => self.known.lock().get(&member).cloned().unwrap_or_default(),
        };
        let mut last = anyhow::anyhow!("the address of member {member:x} is unknown");
        for url in urls {
            match self.greet(&url, member, what).await {
                Ok(stream) => return Ok(stream),
                Err(error) => last = error.context(url),
            }
        }
        Err(last)
    }

    async fn greet(&self, url: &str, member: u64, what: &str) -> anyhow::Result<Connection> {
        let round_trip = self.engine().and_then(|engine| engine.round_trip(member)).unwrap_or_default();
        let mut stream = connect(url, &self.security, CONNECT_TIMEOUT + 2 * round_trip).await?;
        let Owner { member: from, cluster } = *self.owner.lock();
        write_line(
            &mut stream,
            &json!({ "cluster": cluster, "from": from, "to": member, "for": what, "sums": true }),
        )
        .await?;
        let answer = tokio::time::timeout(CALL_TIMEOUT, read_line(&mut stream)).await??;
        match answer["error"].as_str() {
            Some(REMOVED) => {
                self.refused.notify_one();
                anyhow::bail!(REMOVED)
            }
            Some(why) => anyhow::bail!("{why}"),
            None => Ok(stream),
        }
    }

    /// Sends messages to one peer for as long as it is a member.
    async fn link(self: Arc<Peers>, member: u64, mut queues: Queues<mpsc::Receiver<RaftMessage>>) {
        let (mut delays, mut reached) = (RETRY.delays(), true);
        loop {
            let connecting =
                futures::future::try_join(self.reach(member, "letters"), self.reach(member, "letters"));
            let connected = tokio::select! {
                () = self.shutdown.cancelled() => return,
                connected = connecting => connected,
            };
            match connected {
                Ok((urgent, bulk)) => {
                    tracing::info!(member = format!("{member:x}"), "connected to a member");
                    delays.reset();
                    reached = true;
                    let sent = self
                        .engine()
                        .map(|engine| engine.metrics().peers.bytes_to(member))
                        .unwrap_or_default();
                    let goes_on = tokio::select! {
                        () = self.shutdown.cancelled() => false,
                        goes_on = Peers::carry(urgent, &mut queues.urgent, &sent) => goes_on,
                        goes_on = Peers::carry(bulk, &mut queues.bulk, &sent) => goes_on,
                    };
                    if !goes_on {
                        return;
                    }
                }
                Err(error) => {
                    if std::mem::take(&mut reached) {
                        let error = format!("{error:#}");
                        tracing::warn!(
                            member = format!("{member:x}"),
                            error,
                            "failed to reach an etcd member; will be retried"
                        );
                    }
                }
            }
            let Some(engine) = self.engine() else { return };
            engine.metrics().peers.failed_to_reach(member);
            engine.unreachable(member).await;
            if !engine.members().is_empty() && !engine.members().iter().any(|record| record.id == member) {
                self.links.lock().remove(&member);
                return;
            }
            drop(engine);
            tokio::select! {
                () = self.shutdown.cancelled() => return,
                () = tokio::time::sleep(delays.next_delay()) => {}
            }
            // Drop the queued messages, which are stale by now.
            while queues.urgent.try_recv().is_ok() || queues.bulk.try_recv().is_ok() {}
        }
    }

    /// Writes messages until the connection breaks; false when there will be no more.
    async fn carry(
        mut stream: Connection,
        messages: &mut mpsc::Receiver<RaftMessage>,
        sent: &AtomicU64,
    ) -> bool {
        let mut buffer = Vec::new();
        loop {
            let message = tokio::select! {
                // The peer never sends on this connection, so a completed read means that it closed.
                _ = stream.read_u8() => return true,
                message = messages.recv() => message,
            };
            let Some(message) = message else { return false };
            buffer.clear();
            codec::put_message(&mut buffer, &message);
            while buffer.len() < WRITE_BYTES
                && let Ok(message) = messages.try_recv()
            {
                codec::put_message(&mut buffer, &message);
            }
            append_sum(&mut buffer);
            if write_frame(&mut stream, &buffer).await.is_err() {
                return true;
            }
            sent.fetch_add(buffer.len() as u64, Ordering::Relaxed);
            if buffer.capacity() > 4 * WRITE_BYTES {
                buffer = Vec::new();
            }
        }
    }

    async fn send_state(&self, message: &RaftMessage, snapshot: Snapshot) -> anyhow::Result<()> {
        let mut stream = self.reach(message.to, "state").await?;
        let mut bytes = Vec::new();
        codec::put_message(&mut bytes, message);
        write_frame(&mut stream, &bytes).await?;
        let (sender, mut frames) = mpsc::channel(2);
        let reading = erased::spawn_blocking(move || {
            for frame in Sending::new(snapshot) {
                if sender.blocking_send(frame).is_err() {
                    return;
                }
            }
        });
        while let Some(frame) = frames.recv().await {
            write_frame(&mut stream, &frame?).await?;
        }
        reading.await?;
        write_frame(&mut stream, &[]).await?;
        let answer = read_line(&mut stream).await?;
        match answer["error"].as_str() {
            Some(why) => anyhow::bail!("{why}"),
            None => Ok(()),
        }
    }

    async fn request(&self, member: u64, request: &Value) -> anyhow::Result<Value> {
        let request = request.to_string();
        let idle = self.idle.lock().get_mut(&member).and_then(Vec::pop);
        if let Some(mut stream) = idle
            && let Ok(answer) = self.exchange(&mut stream, &request).await
        {
            self.keep(member, stream);
            return Ok(answer);
        }
        let mut stream = self.reach(member, "calls").await?;
        let answer = self.exchange(&mut stream, &request).await?;
        self.keep(member, stream);
        Ok(answer)
    }

    async fn exchange(&self, stream: &mut Connection, request: &str) -> anyhow::Result<Value> {
        write_frame(stream, request.as_bytes()).await?;
        let answer = read_frame(stream).await?.ok_or_else(|| anyhow::anyhow!("the member is gone"))?;
        Ok(serde_json::from_slice(&answer)?)
    }

    fn keep(&self, member: u64, stream: Connection) {
        let mut idle = self.idle.lock();
        let idle = idle.entry(member).or_default();
        if idle.len() < IDLE_MAX {
            idle.push(stream);
        }
    }
}

/// The answer to a member that was removed.
pub const REMOVED: &str = "the member has been permanently removed from the cluster";

impl Network for Peers {
    fn send(&self, messages: Vec<RaftMessage>) {
        let mut links = self.links.lock();
        for message in messages {
            let to = message.to;
            let link = links.entry(to).or_insert_with(|| {
                let (urgent, urgent_receiver) = mpsc::channel(MESSAGES_MAX);
                let (bulk, bulk_receiver) = mpsc::channel(MESSAGES_MAX);
                if let Some(peers) = self.me.upgrade().filter(|_| !self.shutdown.is_cancelled()) {
                    let queues = Queues { urgent: urgent_receiver, bulk: bulk_receiver };
                    self.tasks.spawn_on(peers.link(to, queues), &self.runtime);
                }
                Queues { urgent, bulk }
            });
            let queue = if is_bulk(&message) { &link.bulk } else { &link.urgent };
            let _ = queue.try_send(message);
        }
    }

    fn send_snapshot(&self, message: RaftMessage, snapshot: Snapshot) {
        let Some(peers) = self.me.upgrade() else { return };
        let sending = async move {
            let member = format!("{:x}", message.to);
            tracing::info!(
                member,
                index = message.get_snapshot().get_metadata().index,
                "sending a snapshot to a member"
            );
            let sent = tokio::select! {
                () = peers.shutdown.cancelled() => return,
                sent = peers.send_state(&message, snapshot) => sent,
            };
            match &sent {
                Ok(()) => tracing::info!(member, "snapshot transfer completed"),
                Err(error) => {
                    tracing::warn!(
                        member,
                        error = format!("{error:#}"),
                        "failed to send a snapshot to an etcd member"
                    )
                }
            }
            if let Some(engine) = peers.engine() {
                engine.snapshot_sent(message.to, sent.is_ok()).await;
            }
        };
        self.tasks.spawn_on(sending, &self.runtime);
    }

    fn call(&self, member: u64, request: Value) -> BoxFuture<'_, Result<Value, Error>> {
        Box::pin(async move {
            let answer = tokio::time::timeout(CALL_TIMEOUT, self.request(member, &request)).await;
            let answer = answer.map_err(|_| unavailable("request timed out"))?;
            let mut answer = answer.map_err(|error| unavailable(format!("{error:#}")))?;
            match answer["error"].as_str() {
                Some(why) => Err(unavailable(why)),
                None => Ok(answer["answer"].take()),
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_changed_byte_of_a_batch_is_noticed() {
        let mut sent = b"messages".to_vec();
        append_sum(&mut sent);
        for at in 0..sent.len() {
            let mut arrived = sent.clone();
            arrived[at] ^= 1;
            assert!(!strip_sum(&mut arrived), "byte {at}");
        }
        assert!(strip_sum(&mut sent));
        assert_eq!(sent, b"messages");
    }
}
