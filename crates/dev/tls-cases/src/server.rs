//! An HTTPS server that counts what reaches it.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{JoinHandle, JoinSet};
use tokio_rustls::TlsAcceptor;

use crate::certificates::{CA, Certificate, VALID, chain};

/// A server on loopback that answers every request with `{}`, until it is dropped.
pub struct Server {
    pub address: SocketAddr,
    /// The CA that the client is to trust, in PEM.
    pub bundle: String,
    counts: Arc<Counts>,
    task: JoinHandle<()>,
}

#[derive(Default)]
struct Counts {
    connections: AtomicUsize,
    requests: AtomicUsize,
}

impl Server {
    /// A server with a valid certificate.
    pub async fn trusted() -> Server {
        Server::start(&chain(&[&[CA], &[VALID]])).await
    }

    pub(crate) async fn start(chain: &[Certificate]) -> Server {
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let key = chain.last().unwrap().key().serialize_der().try_into().unwrap();
        let key = provider.key_provider.load_private_key(key).unwrap();
        let presented = CertifiedKey::new(chain.iter().rev().map(|one| one.der().clone()).collect(), key);
        let tls = rustls::ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_cert_resolver(Arc::new(SingleCertAndKey::from(presented)));

        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let counts = Arc::new(Counts::default());
        let task = tokio::spawn(accept(listener, Arc::new(tls).into(), counts.clone()));
        Server { address, bundle: chain[0].pem(), counts, task }
    }

    pub fn url(&self) -> String {
        format!("https://{}", self.address)
    }

    pub fn connections(&self) -> usize {
        self.counts.connections.load(Ordering::SeqCst)
    }

    pub fn requests(&self) -> usize {
        self.counts.requests.load(Ordering::SeqCst)
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn accept(listener: TcpListener, tls: TlsAcceptor, counts: Arc<Counts>) {
    let mut connections = JoinSet::new();
    while let Ok((stream, _)) = listener.accept().await {
        counts.connections.fetch_add(1, Ordering::SeqCst);
        connections.spawn(serve(stream, tls.clone(), counts.clone()));
    }
}

async fn serve(stream: TcpStream, tls: TlsAcceptor, counts: Arc<Counts>) {
    let Ok(stream) = tls.accept(stream).await else { return };
    let service = hyper::service::service_fn(move |request: Request<Incoming>| {
        counts.requests.fetch_add(1, Ordering::SeqCst);
        async move { request.into_body().collect().await.map(|_| Response::new("{}".to_owned())) }
    });
    let _ = http1::Builder::new().serve_connection(TokioIo::new(stream), service).await;
}
