//! The console on loopback, which only reads.

use std::convert::Infallible;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use http::StatusCode;
use http::request::Parts;
use serde_json::json;
use tokio::net::TcpListener;
use tokio::sync::watch;
use transport::accept::Connections;
use transport::http1;

use crate::guard::{self, Guard};
use crate::reply::{self, Failure, Reply};
use crate::{api, route};

/// A browser opens six.
const CONNECTIONS_MAX: usize = 128;

pub struct Console {
    listener: TcpListener,
    shared: Arc<Shared>,
}

struct Shared {
    viewer: api::Viewer,
    guard: Guard,
    address: SocketAddr,
    links: watch::Sender<String>,
}

impl Console {
    /// Listens on 127.0.0.1; port 0 is any free one. The page begins in the default namespace of `cluster` unless its user may
    /// see all.
    pub async fn bind(cluster: kube::Client, name: String, port: u16) -> io::Result<Console> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await?;
        let address = listener.local_addr()?;
        let viewer = api::Viewer { cluster, cluster_name: name, login: None };
        let shared = Shared { viewer, guard: Guard::new(), address, links: watch::Sender::default() };
        shared.publish_link();
        Ok(Console { listener, shared: Arc::new(shared) })
    }

    /// The link that opens the page. It works once, and then a new one follows.
    pub fn links(&self) -> watch::Receiver<String> {
        self.shared.links.subscribe()
    }

    /// Serves until the future is dropped.
    pub async fn serve(self) -> Infallible {
        let serve = |stream| {
            let shared = self.shared.clone();
            let answer = move |request: http::Request<hyper::body::Incoming>| {
                let shared = shared.clone();
                let (request, _) = request.into_parts();
                async move { shared.answer(&request).await.unwrap_or_else(Failure::reply) }
            };
            http1::serve(stream, http1::options(), answer)
        };
        Connections::new(CONNECTIONS_MAX).accept(self.listener, "the console", serve).await
    }
}

impl Shared {
    fn publish_link(&self) {
        // Browsers do not send a fragment, so no proxy or log has it.
        self.links.send_replace(format!("http://{}/#token={}", self.address, self.guard.token()));
    }

    async fn answer(&self, request: &Parts) -> Result<Reply, Failure> {
        if !guard::is_local(&request.headers) {
            return Err(Failure::new(StatusCode::FORBIDDEN, "the console answers only its own page"));
        }
        let unknown =
            || Failure::new(StatusCode::UNAUTHORIZED, "open the link that isopod console printed last");

        if route::is_for_session(request) {
            let session = self.guard.redeem(&request.headers).ok_or_else(unknown)?;
            self.publish_link();
            return Ok(reply::value(&json!({ "session": session })));
        }
        if !route::is_for_cluster(request) {
            return route::file(request);
        }
        if !self.guard.has_session(&request.headers) {
            return Err(unknown());
        }
        route::cluster(&self.viewer, request).await
    }
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt as _;
    use parking_lot::Mutex;

    use super::*;

    /// A console, and the requests that reach its cluster, which has nothing.
    async fn console() -> (Console, Arc<Mutex<Vec<String>>>) {
        let requests = Arc::new(Mutex::new(Vec::new()));
        let seen = requests.clone();
        let cluster = tower::service_fn(move |request: http::Request<kube::client::Body>| {
            seen.lock().push(format!("{} {}", request.method(), request.uri().path()));
            async { Ok::<_, Infallible>(http::Response::new(kube::client::Body::from(b"{}".to_vec()))) }
        });
        (Console::bind(kube::Client::new(cluster, "default"), "test".into(), 0).await.unwrap(), requests)
    }

    async fn ask(console: &Console, line: &str, secret: &str, headers: &[(&str, &str)]) -> Reply {
        let (method, uri) = line.split_once(' ').unwrap();
        let request = http::Request::builder().method(method).uri(uri).header("host", "127.0.0.1:7");
        let (mut request, ()) =
            request.header("authorization", format!("Bearer {secret}")).body(()).unwrap().into_parts();
        for (name, value) in headers {
            request.headers.insert(name.parse::<http::HeaderName>().unwrap(), value.parse().unwrap());
        }
        console.shared.answer(&request).await.unwrap_or_else(Failure::reply)
    }

    fn token(console: &Console) -> String {
        console.links().borrow().split_once("#token=").unwrap().1.to_owned()
    }

    async fn session(console: &Console) -> String {
        let body =
            ask(console, "POST /session", &token(console), &[]).await.collect().await.unwrap().to_bytes();
        serde_json::from_slice::<serde_json::Value>(&body).unwrap()["session"].as_str().unwrap().to_owned()
    }

    #[tokio::test]
    async fn a_token_opens_one_session_and_nothing_else() {
        let (console, requests) = console().await;
        let first = token(&console);
        for (line, secret) in [("GET /api/usage", &*first), ("GET /api/usage", ""), ("POST /session", "")] {
            assert_eq!(ask(&console, line, secret, &[]).await.status(), 401, "{line}");
        }
        assert!(requests.lock().is_empty());
        let session = session(&console).await;
        assert_eq!(ask(&console, "GET /api/usage", &session, &[]).await.status(), 200);
        assert_eq!(ask(&console, "POST /session", &first, &[]).await.status(), 401);
        assert_eq!(ask(&console, "POST /session", &token(&console), &[]).await.status(), 200);
    }

    #[tokio::test]
    async fn other_hosts_and_origins_are_refused_even_with_the_session() {
        let (console, _) = console().await;
        let session = session(&console).await;
        for (header, want) in [
            (("host", "localhost:9000"), 200),
            (("origin", "http://127.0.0.1:7"), 200),
            (("host", "rebound.example.test:7"), 403),
            (("host", "127.0.0.1.example.test"), 403),
            (("host", "localhost:7@example.test"), 403),
            (("origin", "http://127.0.0.1:8"), 403),
            (("origin", "null"), 403),
        ] {
            for line in ["GET /", "GET /api/usage"] {
                let reply = ask(&console, line, &session, &[header]).await;
                assert_eq!(reply.status(), want, "{header:?}");
                assert!(reply.headers().contains_key("content-security-policy"));
            }
        }
    }

    #[tokio::test]
    async fn only_the_listed_questions_reach_the_cluster() {
        let (console, requests) = console().await;
        let session = session(&console).await;
        for (line, want) in [
            ("DELETE /api/logs?namespace=a&pod=b", 405),
            ("POST /api/map", 405),
            ("POST /api/restart?namespace=a&name=b", 403),
            ("GET /api/v1/secrets", 404),
            ("GET /../Cargo.toml", 404),
            ("GET /api/logs?namespace=a&pod=b/exec", 400),
            ("GET /api/logs?namespace=..&pod=b", 400),
            ("GET /api/manifest?kind=Pod&namespace=a&name=b/exec", 400),
            ("GET /api/manifest?kind=Secret&namespace=a&name=", 400),
            ("GET /api/manifest?kind=Namespace&name=a/secrets", 400),
            ("GET /api/map?namespace=..", 400),
            ("GET /api/usage?namespace=a/secrets", 400),
            ("GET /api/logs?namespace=a&pod=b%3Fx", 200),
        ] {
            assert_eq!(ask(&console, line, &session, &[]).await.status(), want, "{line}");
        }
        assert_eq!(*requests.lock(), ["GET /api/v1/namespaces/a/pods/b%3Fx/log"; 2]);
    }

    #[test]
    fn every_script_of_the_page_is_served() {
        for file in std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/web")).unwrap() {
            let name = file.unwrap().file_name().into_string().unwrap();
            assert!(crate::assets::find(&format!("/{name}")).is_some(), "{name}");
        }
    }
}
