//! Chooses the server that all of an agent's connections use.
//!
//! A request that fails or stays unanswered, or the first after a while, makes the agent ask its server whether it is ready;
//! if not, the agent moves to one that is. That ends its watches too, which a server without a quorum would leave silent.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, BodyStream, StreamBody};
use kube::client::Body;
use parking_lot::{Mutex, RwLock};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// How long a request, or the question whether a server is ready, may stay unanswered.
const PATIENCE: Duration = Duration::from_secs(4);
/// The least time between two checks.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// How long a server whose answers succeed counts as ready; less than a node may be silent.
const TRUSTED_FOR: Duration = Duration::from_secs(20);

/// A client for each server, by URL, in order of preference. Never empty.
pub type Clients = Vec<(String, kube::Client)>;

#[derive(Default)]
pub struct Choice {
    /// The URL of the server in use, empty for the first, and what ends the requests to it.
    current: Mutex<(String, CancellationToken)>,
    checking: Arc<tokio::sync::Mutex<()>>,
    checked: Mutex<Option<Instant>>,
}

impl Choice {
    /// The position of the server in use.
    fn position(&self, clients: &Clients) -> (usize, CancellationToken) {
        let (url, left) = &*self.current.lock();
        (clients.iter().position(|(other, _)| other == url).unwrap_or(0), left.clone())
    }

    fn is_due(&self) -> bool {
        self.checked.lock().get_or_insert_with(Instant::now).elapsed() > TRUSTED_FOR
    }

    fn was_checked_within(&self, time: Duration) -> bool {
        self.checked.lock().is_some_and(|checked| checked.elapsed() < time)
    }

    /// Checks the server in the background, unless that is under way.
    fn doubt(self: &Arc<Choice>, clients: &Clients) {
        let Some(checking) = self.checking.clone().try_lock_owned().ok().filter(|_| clients.len() > 1) else {
            return;
        };
        *self.checked.lock() = Some(Instant::now());
        let (choice, clients) = (self.clone(), clients.clone());
        erased::spawn(async move {
            let _checking = checking;
            choice.check(&clients).await;
            tokio::time::sleep(CHECK_INTERVAL).await;
        });
    }

    async fn check(&self, clients: &Clients) {
        let (from, current) = &clients[self.position(clients).0];
        if is_ready(current.clone()).await {
            return;
        }
        let others = clients.iter().filter(|(url, _)| url != from).cloned();
        let asked: Vec<_> = others
            .map(|(url, client)| Box::pin(async move { is_ready(client).await.then_some(url).ok_or(()) }))
            .collect();
        // If none is ready, moving gains nothing.
        if let Ok((to, _)) = futures::future::select_ok(asked).await {
            tracing::warn!("the server {from} is not ready; this node switches to the server {to}");
            let (_, left) = std::mem::replace(&mut *self.current.lock(), (to, CancellationToken::new()));
            left.cancel();
        }
    }
}

/// A server with a wrong clock or old keys refuses certificates that the others accept.
fn works(status: http::StatusCode) -> bool {
    !status.is_server_error() && status != http::StatusCode::UNAUTHORIZED
}

/// Whether a request is an informer's list or watch, which a busy server makes wait.
fn may_be_queued(uri: &http::Uri) -> bool {
    uri.query().is_some_and(|query| query.starts_with("watch=") || query.starts_with("limit="))
}

/// Whether a server has a quorum, and accepts this client. Flow control never makes this request wait.
async fn is_ready(client: kube::Client) -> bool {
    let Ok(request) = http::Request::get("/readyz").body(Body::empty()) else { return false };
    let answer = tokio::time::timeout(PATIENCE, client.send(request)).await;
    answer.is_ok_and(|answer| answer.is_ok_and(|response| works(response.status())))
}

/// Sends each request to the chosen server.
#[derive(Clone)]
pub struct Service {
    pub choice: Arc<Choice>,
    pub clients: Arc<RwLock<Arc<Clients>>>,
}

impl tower_service::Service<http::Request<Body>> for Service {
    type Response = http::Response<UnsyncBoxBody<Bytes, kube::Error>>;
    type Error = kube::Error;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, kube::Error>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), kube::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let (choice, clients) = (self.choice.clone(), self.clients.read().clone());
        Box::pin(async move {
            let (position, left) = choice.position(&clients);
            let may_be_queued = may_be_queued(request.uri());
            let give_up = async {
                while tokio::time::timeout(PATIENCE, left.cancelled()).await.is_err() {
                    // Queued requests share their checks, which would otherwise add to the server's load.
                    if !(may_be_queued && choice.was_checked_within(PATIENCE)) {
                        choice.doubt(&clients);
                    }
                }
            };
            let outcome = tokio::select! {
                outcome = clients[position].1.send(request) => outcome,
                () = give_up => return Err(kube::Error::Service("the agent has moved to another server".into())),
            };
            if choice.is_due() || !outcome.as_ref().is_ok_and(|response| works(response.status())) {
                choice.doubt(&clients);
            }
            let until_left = |body| StreamBody::new(BodyStream::new(body).take_until(left.cancelled_owned()));
            Ok(outcome?.map(|body| until_left(body).boxed_unsync()))
        })
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::sync::atomic::{AtomicU16, AtomicU32, Ordering};

    use hyper::body::Frame;

    use super::*;

    /// Answers with its name and the given status. A watch never ends.
    fn server(name: &'static str, status: Arc<AtomicU16>) -> (String, kube::Client) {
        let answer = move |request: http::Request<Body>| {
            let name = futures::stream::iter([Ok::<_, Infallible>(Frame::data(Bytes::from(name)))]);
            let rest = futures::stream::pending().take(usize::from(request.uri() == "/watch"));
            let response = http::Response::builder().status(status.load(Ordering::SeqCst));
            std::future::ready(response.body(StreamBody::new(name.chain(rest))))
        };
        (name.to_owned(), kube::Client::new(tower::service_fn(answer), "default"))
    }

    #[tokio::test]
    async fn an_agent_leaves_a_failing_server_for_a_ready_one_and_ends_its_watches() {
        let statuses = [200, 500, 200].map(|status| Arc::new(AtomicU16::new(status)));
        let clients =
            ["first", "unready", "ready"].into_iter().zip(statuses.clone()).map(|(n, s)| server(n, s));
        let service =
            Service { choice: Arc::default(), clients: Arc::new(RwLock::new(Arc::new(clients.collect()))) };
        let client = kube::Client::new(service, "default");
        let get = |path| http::Request::get(path).body(Vec::new()).unwrap();
        let watch = client.send(get("/watch").map(Body::from)).await.unwrap();
        assert_eq!(client.request_text(get("/")).await.unwrap(), "first");
        statuses[0].store(500, Ordering::SeqCst);
        assert!(client.request_text(get("/")).await.is_err());
        tokio::time::timeout(Duration::from_secs(60), watch.into_body().collect()).await.unwrap().unwrap();
        assert_eq!(client.request_text(get("/")).await.unwrap(), "ready");
    }

    #[tokio::test]
    async fn an_agent_leaves_a_server_that_serves_but_is_not_ready_or_refuses_it() {
        for (readyz, others, since_check) in [(500, 200, 2 * TRUSTED_FOR), (401, 401, Duration::ZERO)] {
            let answer = move |request: http::Request<Body>| {
                let status: u16 = if request.uri() == "/readyz" { readyz } else { others };
                std::future::ready(http::Response::builder().status(status).body(Body::empty()))
            };
            let first = ("first".to_owned(), kube::Client::new(tower::service_fn(answer), "default"));
            let clients = vec![first, server("ready", Arc::new(AtomicU16::new(200)))];
            let choice = Arc::new(Choice::default());
            *choice.checked.lock() = Instant::now().checked_sub(since_check);
            let left = choice.position(&clients).1;
            let service = Service { choice, clients: Arc::new(RwLock::new(Arc::new(clients))) };
            let client = kube::Client::new(service, "default");
            let get = || client.request_text(http::Request::get("/").body(Vec::new()).unwrap());
            let _ = get().await;
            tokio::time::timeout(Duration::from_secs(60), left.cancelled()).await.unwrap();
            assert_eq!(get().await.unwrap(), "ready");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn watches_that_a_ready_server_makes_wait_share_their_checks() {
        let checks = Arc::new(AtomicU32::new(0));
        let counted = checks.clone();
        let answer = move |request: http::Request<Body>| {
            counted.fetch_add(u32::from(request.uri() == "/readyz"), Ordering::SeqCst);
            async move {
                if request.uri().query().is_some() {
                    std::future::pending::<()>().await;
                }
                http::Response::builder().body(Body::empty())
            }
        };
        let busy = ("busy".to_owned(), kube::Client::new(tower::service_fn(answer), "default"));
        let clients = vec![busy, server("other", Arc::new(AtomicU16::new(200)))];
        let service = Service { choice: Arc::default(), clients: Arc::new(RwLock::new(Arc::new(clients))) };
        let client = kube::Client::new(service, "default");

        for _ in 0..10 {
            let (client, watch) = (client.clone(), http::Request::get("/?watch=true").body(Body::empty()));
            tokio::spawn(async move { client.send(watch.unwrap()).await.is_ok() });
            tokio::time::sleep(PATIENCE / 10).await;
        }
        tokio::time::sleep(10 * PATIENCE).await;

        let checks = checks.load(Ordering::SeqCst);
        assert!((9..=11).contains(&checks), "{checks} checks");
    }
}
