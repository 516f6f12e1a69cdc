//! Keeps the connections to resolvers for further queries.

use std::io;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use hickory_proto::op::Message;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;

use super::answers;
use crate::relayed;

const IDLE_CONNECTIONS_MAX: usize = 16;
/// A router may forget an older connection without closing it.
const IDLE_MAX: Duration = Duration::from_secs(10);

struct Idle<Peer, Stream> {
    peer: Peer,
    stream: Stream,
    since: Instant,
}

/// The idle connections, each with the `Peer` that it leads to.
pub struct Connections<Peer, Stream>(Mutex<Vec<Idle<Peer, Stream>>>);

impl<Peer, Stream> Default for Connections<Peer, Stream> {
    fn default() -> Self {
        Connections(Mutex::default())
    }
}

impl<Peer: PartialEq, Stream: AsyncRead + AsyncWrite + Unpin> Connections<Peer, Stream> {
    /// Asks on an idle connection, or else on the one that `connect` opens. The caller limits the time.
    pub async fn query(
        &self,
        peer: Peer,
        question: &Message,
        connect: impl Future<Output = io::Result<Stream>>,
    ) -> io::Result<Message> {
        // The resolver may have closed a kept connection.
        if let Some(mut stream) = self.take(&peer)
            && let Ok(reply) = query_stream(&mut stream, question).await
        {
            self.keep(peer, stream);
            return Ok(reply);
        }

        let mut stream = connect.await?;
        let reply = query_stream(&mut stream, question).await?;
        self.keep(peer, stream);
        Ok(reply)
    }

    fn take(&self, peer: &Peer) -> Option<Stream> {
        let mut idle = self.0.lock();
        idle.retain(|kept| kept.since.elapsed() < IDLE_MAX);
        let newest = idle.iter().rposition(|kept| kept.peer == *peer)?;
        Some(idle.remove(newest).stream)
    }

    fn keep(&self, peer: Peer, stream: Stream) {
        let mut idle = self.0.lock();
        if idle.len() < IDLE_CONNECTIONS_MAX {
            idle.push(Idle { peer, stream, since: Instant::now() });
        }
    }
}

pub async fn connect(address: SocketAddr) -> io::Result<TcpStream> {
    let stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

async fn query_stream(
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    question: &Message,
) -> io::Result<Message> {
    let bytes = question.to_vec().map_err(io::Error::other)?;
    let mut framed = (bytes.len() as u16).to_be_bytes().to_vec();
    framed.extend(bytes);
    stream.write_all(&framed).await?;
    stream.flush().await?;

    let mut reply = vec![0; stream.read_u16().await?.into()];
    stream.read_exact(&mut reply).await?;
    relayed::decode(&reply).filter(|reply| answers(reply, question)).ok_or(io::ErrorKind::InvalidData.into())
}
