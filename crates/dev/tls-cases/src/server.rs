//! An HTTPS server that counts what reaches it.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use fixtures::{Answer, Certificate, Service, server_tls};

use crate::certificates::{CA, VALID, chain};

/// A server on loopback that answers every request with `{}`.
pub struct Server {
    pub address: SocketAddr,
    /// The CA that the client is to trust, in PEM.
    pub bundle: String,
    service: Service,
    requests: Arc<AtomicUsize>,
}

impl Server {
    /// A server with a valid certificate.
    pub async fn trusted() -> Server {
        Server::start(&chain(&[&[CA], &[VALID]]))
    }

    pub(crate) fn start(chain: &[Certificate]) -> Server {
        let presented: String = chain.iter().rev().map(|link| link.pem.as_str()).collect();
        let tls = server_tls(&presented, &chain.last().unwrap().key_pem);

        let requests = Arc::new(AtomicUsize::new(0));
        let counter = requests.clone();
        let service = Service::https_with(tls, &chain[0].pem, move |_| {
            counter.fetch_add(1, Ordering::SeqCst);
            Answer { body: b"{}".to_vec(), ..Answer::code(200) }
        });
        Server { address: service.address, bundle: service.authority.clone(), service, requests }
    }

    pub fn url(&self) -> String {
        self.service.url.clone()
    }

    pub fn connections(&self) -> usize {
        self.service.connections()
    }

    pub fn requests(&self) -> usize {
        self.requests.load(Ordering::SeqCst)
    }
}
