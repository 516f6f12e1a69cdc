//! Asks resolvers by DNS over TLS (RFC 7858).

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use hickory_proto::op::Message;
use outbound::Trust;
use tokio::net::TcpStream;
use tokio::sync::OnceCell;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::pki_types::ServerName;

use super::connections::{Connections, connect};

#[derive(PartialEq)]
struct Peer {
    address: SocketAddr,
    name: ServerName<'static>,
}

pub struct TlsClient {
    trust: Trust,
    /// Made at the first query, so that other clusters do not load the CAs.
    connector: OnceCell<TlsConnector>,
    connections: Connections<Peer, TlsStream<TcpStream>>,
}

impl TlsClient {
    pub fn new(trust: Trust) -> TlsClient {
        TlsClient { trust, connector: OnceCell::new(), connections: Connections::default() }
    }

    /// The caller limits the time.
    pub async fn query(
        &self,
        address: SocketAddr,
        name: &ServerName<'static>,
        question: &Message,
    ) -> io::Result<Message> {
        self.connections
            .query(Peer { address, name: name.clone() }, question, self.connect(address, name))
            .await
    }

    async fn connect(
        &self,
        address: SocketAddr,
        name: &ServerName<'static>,
    ) -> io::Result<TlsStream<TcpStream>> {
        let load = || async { self.trust.tls_config().map(|config| TlsConnector::from(Arc::new(config))) };
        let connector = self.connector.get_or_try_init(load).await.map_err(io::Error::other)?;

        connector.connect(name.clone(), connect(address).await?).await
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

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
