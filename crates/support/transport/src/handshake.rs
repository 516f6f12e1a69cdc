//! The server's side of a TLS handshake.

use std::io;
use std::sync::Arc;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use rustls::crypto::CryptoProvider;
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::{NamedGroup, ServerConfig, SupportedProtocolVersion};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::LazyConfigAcceptor;
use tokio_rustls::server::TlsStream;

/// A handshake that is under way. It is boxed, so that an idle connection does not keep its memory.
pub type Handshake<Stream> = BoxFuture<'static, io::Result<TlsStream<Stream>>>;

/// A server's TLS configuration, which exchanges keys on the curve that the client prefers.
///
/// rustls alone chooses P-384 whenever a client lists it. Nearly all clients do, but send a key for X25519, so each
/// handshake would cost another round trip and a much slower curve. Only a client that prefers P-384 therefore gets a
/// configuration with that curve.
#[derive(Clone, Debug)]
pub struct Acceptor {
    usual: Arc<ServerConfig>,
    with_p384: Arc<ServerConfig>,
}

impl Acceptor {
    /// Makes an acceptor that presents `certificate`, and checks the clients' certificates with `clients`.
    pub fn new(
        provider: CryptoProvider,
        versions: &[&'static SupportedProtocolVersion],
        clients: Arc<dyn ClientCertVerifier>,
        certificate: Arc<dyn ResolvesServerCert>,
    ) -> Result<Acceptor, rustls::Error> {
        let configure = |provider| {
            let builder =
                ServerConfig::builder_with_provider(Arc::new(provider)).with_protocol_versions(versions)?;
            let builder = builder.with_client_cert_verifier(clients.clone());
            Ok::<_, rustls::Error>(Arc::new(builder.with_cert_resolver(certificate.clone())))
        };

        let mut usual = provider.clone();
        usual.kx_groups.retain(|group| group.name() != NamedGroup::secp384r1);
        Ok(Acceptor { usual: configure(usual)?, with_p384: configure(provider)? })
    }

    /// Changes the settings for new connections.
    pub fn edit(&mut self, change: impl Fn(&mut ServerConfig)) {
        change(Arc::make_mut(&mut self.usual));
        change(Arc::make_mut(&mut self.with_p384));
    }

    /// The configuration that most clients get.
    pub fn config(&self) -> &Arc<ServerConfig> {
        &self.usual
    }

    /// The configuration for the client that has sent `hello`.
    pub fn config_for(&self, hello: &ClientHello<'_>) -> &Arc<ServerConfig> {
        let supported = &self.with_p384.crypto_provider().kx_groups;
        let offered = hello.named_groups().unwrap_or_default();
        let preferred = offered.iter().find(|name| supported.iter().any(|group| group.name() == **name));

        if preferred == Some(&NamedGroup::secp384r1) { &self.with_p384 } else { &self.usual }
    }

    /// Runs the handshake on a new connection.
    pub fn accept<Stream>(&self, stream: Stream) -> Handshake<Stream>
    where
        Stream: AsyncRead + AsyncWrite + Send + Unpin + 'static,
    {
        let acceptor = self.clone();
        async move {
            let start = LazyConfigAcceptor::new(Default::default(), stream).await?;
            let config = acceptor.config_for(&start.client_hello()).clone();
            start.into_stream(config).await
        }
        .boxed()
    }
}

#[cfg(test)]
mod tests {
    use NamedGroup::{X25519, secp256r1, secp384r1};
    use rustls::server::NoClientAuth;
    use rustls::{ClientConfig, HandshakeKind, RootCertStore};
    use tokio_rustls::TlsConnector;

    use super::*;

    /// Connects a client with this provider to an acceptor. Returns their curve, the kind of their handshake, and
    /// their application protocol.
    async fn connect(
        provider: CryptoProvider,
        version: &'static SupportedProtocolVersion,
    ) -> (NamedGroup, HandshakeKind, Vec<u8>) {
        let own = fixtures::Certificate::for_hosts(&["a"]);
        let certificate = fixtures::server_tls(&own.pem, &own.key_pem).cert_resolver;
        let mut acceptor =
            Acceptor::new(tls_provider::new(), rustls::ALL_VERSIONS, Arc::new(NoClientAuth), certificate)
                .unwrap();
        acceptor.edit(|config| config.alpn_protocols = vec![b"h2".to_vec()]);

        let mut roots = RootCertStore::empty();
        roots.add(own.der).unwrap();
        let mut client = ClientConfig::builder_with_provider(Arc::new(provider))
            .with_protocol_versions(&[version])
            .unwrap()
            .with_root_certificates(roots)
            .with_no_client_auth();
        client.alpn_protocols = vec![b"h2".to_vec()];

        let (near, far) = tokio::io::duplex(1 << 16);
        let connecting = TlsConnector::from(Arc::new(client)).connect("a".try_into().unwrap(), near);
        let (_near, far) = tokio::try_join!(connecting, acceptor.accept(far)).unwrap();

        let server = far.get_ref().1;
        let curve = server.negotiated_key_exchange_group().unwrap().name();
        (curve, server.handshake_kind().unwrap(), server.alpn_protocol().unwrap().to_vec())
    }

    #[tokio::test]
    async fn a_client_gets_its_first_curve_without_a_second_round_trip() {
        for curves in
            [&[X25519, secp256r1, secp384r1][..], &[secp256r1, secp384r1], &[secp384r1, X25519], &[secp384r1]]
        {
            for version in rustls::ALL_VERSIONS {
                let mut provider = tls_provider::new();
                provider.kx_groups.retain(|group| curves.contains(&group.name()));
                provider.kx_groups.sort_by_key(|group| curves.iter().position(|name| *name == group.name()));

                let wanted = (curves[0], HandshakeKind::Full, b"h2".to_vec());
                assert_eq!(connect(provider, version).await, wanted, "{curves:?} {version:?}");
            }
        }
    }

    #[tokio::test]
    async fn isopods_own_clients_use_x25519() {
        let (curve, kind, _) = connect(tls_provider::new(), &rustls::version::TLS13).await;
        assert_eq!((curve, kind), (X25519, HandshakeKind::Full));
    }
}
