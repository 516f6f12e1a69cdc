//! Asks resolvers by DNS over TLS (RFC 7858), and keeps the connections for further queries.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use hickory_proto::op::Message;
use outbound::Trust;
use parking_lot::Mutex;
use tokio::net::TcpStream;
use tokio::sync::OnceCell;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::pki_types::ServerName;

use super::query_stream;

const IDLE_CONNECTIONS_MAX: usize = 16;
/// A router may forget an older connection without closing it.
const IDLE_MAX: Duration = Duration::from_secs(10);

struct Idle {
    address: SocketAddr,
    name: ServerName<'static>,
    stream: TlsStream<TcpStream>,
    since: Instant,
}

pub struct TlsClient {
    trust: Trust,
    /// Made at the first query, so that other clusters do not load the CAs.
    connector: OnceCell<TlsConnector>,
    idle: Mutex<Vec<Idle>>,
}

impl TlsClient {
    pub fn new(trust: Trust) -> TlsClient {
        TlsClient { trust, connector: OnceCell::new(), idle: Mutex::default() }
    }

    /// The caller limits the time.
    pub async fn query(
        &self,
        address: SocketAddr,
        name: &ServerName<'static>,
        question: &Message,
    ) -> io::Result<Message> {
        // The resolver may have closed a kept connection.
        if let Some(mut stream) = self.take_idle(address, name)
            && let Ok(reply) = query_stream(&mut stream, question).await
        {
            self.keep(address, name, stream);
            return Ok(reply);
        }

        let mut stream = self.connect(address, name).await?;
        let reply = query_stream(&mut stream, question).await?;
        self.keep(address, name, stream);
        Ok(reply)
    }

    async fn connect(
        &self,
        address: SocketAddr,
        name: &ServerName<'static>,
    ) -> io::Result<TlsStream<TcpStream>> {
        let load = || async { self.trust.tls_config().map(|config| TlsConnector::from(Arc::new(config))) };
        let connector = self.connector.get_or_try_init(load).await.map_err(io::Error::other)?;

        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        connector.connect(name.clone(), stream).await
    }

    fn take_idle(&self, address: SocketAddr, name: &ServerName<'static>) -> Option<TlsStream<TcpStream>> {
        let mut idle = self.idle.lock();
        idle.retain(|kept| kept.since.elapsed() < IDLE_MAX);
        let newest = idle.iter().rposition(|kept| kept.address == address && kept.name == *name)?;
        Some(idle.remove(newest).stream)
    }

    fn keep(&self, address: SocketAddr, name: &ServerName<'static>, stream: TlsStream<TcpStream>) {
        let mut idle = self.idle.lock();
        if idle.len() < IDLE_CONNECTIONS_MAX {
            idle.push(Idle { address, name: name.clone(), stream, since: Instant::now() });
        }
    }
}

#[cfg(test)]
mod tests {
    use hickory_proto::op::{MessageType, OpCode};
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;
    use tokio_rustls::TlsAcceptor;

    use super::*;

    /// A resolver `dns.test` that closes each connection after two queries. Only the second reply has the bit AA.
    async fn resolver() -> (SocketAddr, Trust) {
        let own = fixtures::Certificate::for_hosts(&["dns.test"]);
        let acceptor = TlsAcceptor::from(Arc::new(fixtures::server_tls(&own.pem, &own.key_pem)));

        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let Ok(mut stream) = acceptor.accept(stream).await else { continue };
                for bits in [0x80, 0x84] {
                    let length = stream.read_u16().await.unwrap();
                    let mut message = vec![0u8; length.into()];
                    stream.read_exact(&mut message).await.unwrap();
                    message[2] |= bits;
                    stream.write_u16(length).await.unwrap();
                    stream.write_all(&message).await.unwrap();
                }
            }
        });
        (address, Trust::Bundle(own.pem.into_bytes()))
    }

    async fn ask(client: &TlsClient, address: SocketAddr, name: &'static str) -> io::Result<Message> {
        let question = Message::new(7, MessageType::Query, OpCode::Query);
        let name = ServerName::try_from(name).unwrap();
        tokio::time::timeout(Duration::from_secs(20), client.query(address, &name, &question)).await.unwrap()
    }

    #[tokio::test]
    async fn a_connection_is_reused_until_the_resolver_closes_it() {
        let (address, trust) = resolver().await;
        let client = TlsClient::new(trust);
        for is_reused in [false, true, false, true] {
            assert_eq!(ask(&client, address, "dns.test").await.unwrap().metadata.authoritative, is_reused);
        }
    }

    #[tokio::test]
    async fn a_resolver_with_another_name_or_an_untrusted_certificate_is_refused() {
        let (address, trust) = resolver().await;
        let (impostor, _) = resolver().await;
        let client = TlsClient::new(trust);
        assert!(ask(&client, address, "other.test").await.is_err());
        assert!(ask(&client, impostor, "dns.test").await.is_err());
    }
}
