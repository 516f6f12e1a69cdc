//! A shared test for Isopod's TLS clients: one table of valid and invalid server certificates, against which [`check`]
//! tests a client.

// A failure here is the failure of the calling test.
#![allow(clippy::unwrap_used)]

mod certificates;
mod server;

pub use certificates::SERVICE_NAME;
use certificates::{CA, CASES, chain};
pub use server::Server;

/// Tests a TLS client against a server with each certificate of the table. `call` must send one request to the server,
/// trusting [`Server::bundle`]. Panics unless exactly the servers with a valid certificate get the request. The result
/// of `call` is ignored.
pub async fn check<T>(call: impl AsyncFn(&Server) -> T) {
    for (name, links, is_valid) in CASES {
        let server = Server::start(&chain(links));
        call(&server).await;
        assert!(server.connections() > 0, "{name}: the client did not connect");
        assert_eq!(server.requests() > 0, *is_valid, "{name}");
    }

    let mut impostor = Server::trusted().await;
    impostor.bundle = chain(&[&[CA]]).remove(0).pem;
    call(&impostor).await;
    assert!(impostor.connections() > 0 && impostor.requests() == 0, "signed by another CA of the same name");
}
