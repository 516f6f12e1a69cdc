//! The identities under which an agent's components call the API, apart from the kubelet.
//!
//! A connection has one client certificate, so each identity in use costs the servers a connection for every node. The
//! components therefore read as one identity, and write as the node, which may change its own Node object and no other.
//! No privilege is gained by that: every node holds the certificates of all components.

use std::task::{Context, Poll};

use futures::FutureExt as _;
use futures::future::BoxFuture;
use http::{Request, Response};
use kube::client::Body;

/// Sends each request under the identity that may make it.
#[derive(Clone)]
pub struct Identities {
    pub node: kube::Client,
    /// `system:network-policy`, which may read what any component needs.
    pub reader: kube::Client,
}

impl Identities {
    async fn send(self, request: Request<Body>) -> kube::Result<Response<Body>> {
        let identity = if request.method().is_safe() { self.reader } else { self.node };
        identity.send(request).await
    }
}

impl tower_service::Service<Request<Body>> for Identities {
    type Response = Response<Body>;
    type Error = kube::Error;
    type Future = BoxFuture<'static, kube::Result<Response<Body>>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<kube::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        self.clone().send(request).boxed()
    }
}

#[cfg(test)]
mod tests {
    use http::Method;

    use super::*;

    /// Answers with its name.
    fn identity(name: &'static str) -> kube::Client {
        let answer = move |_: Request<Body>| {
            std::future::ready(Response::builder().body(Body::from(name.as_bytes().to_vec())))
        };
        kube::Client::new(tower::service_fn(answer), "default")
    }

    #[tokio::test]
    async fn components_write_as_the_node_and_read_as_one_identity() {
        let identities = Identities { node: identity("node"), reader: identity("reader") };
        let client = kube::Client::new(identities, "default");

        for (method, path, want) in [
            (Method::GET, "/nodes", "reader"),
            (Method::GET, "/services", "reader"),
            (Method::PATCH, "/nodes", "node"),
            (Method::POST, "/events", "node"),
        ] {
            let request = Request::builder().method(&method).uri(path).body(Vec::new()).unwrap();
            assert_eq!(client.request_text(request).await.unwrap(), want, "{method} {path}");
        }
    }
}
