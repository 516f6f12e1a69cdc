//! The way from a client to the API servers, on which requests are delayed or lost, and their senders hang up or die.

use std::io;
use std::sync::Arc;
use std::task::Poll;

use apimachinery::user::UserInfo;
use http::header::{CONTENT_TYPE, USER_AGENT};
use http::{HeaderValue, Method, Request, Response};
use kube_apiserver::Body;
use serde_json::Value;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::faults::Faults;
use crate::store::ACTOR;
use crate::world::World;
use crate::{chance, trace};

/// One client's connection.
#[derive(Clone)]
pub struct Link {
    pub world: Arc<World>,
    /// Names the client in the trace and to the invariants.
    actor: Arc<str>,
    user: UserInfo,
    is_reliable: bool,
    /// Of a process that may crash.
    life: Option<CancellationToken>,
}

impl Link {
    /// An administrator's connection, on which nothing is lost.
    pub fn new(world: Arc<World>) -> Link {
        let user = UserInfo::new("admin", &["system:masters"]);
        Link { world, actor: "user".into(), user, is_reliable: true, life: None }
    }

    pub fn named(&self, actor: &str) -> Link {
        Link { actor: actor.into(), ..self.clone() }
    }

    /// The same user's connection, with faults.
    pub fn unreliable(&self) -> Link {
        Link { is_reliable: false, ..self.clone() }
    }

    /// A component's connection, with faults.
    pub fn of(&self, actor: &str, user: UserInfo, life: Option<CancellationToken>) -> Link {
        Link { user, is_reliable: false, life, ..self.named(actor) }
    }

    pub fn kube(&self) -> kube::Client {
        let link = self.clone();
        let service = tower::service_fn(move |request: Request<kube::client::Body>| {
            let link = link.clone();
            async move { link.send(request.map(Body::wrap)).await }
        });
        kube::Client::new(service, "default")
    }

    pub async fn post(&self, path: &str, object: Value) -> bool {
        self.write(Method::POST, path, "application/json", object).await
    }

    pub async fn merge(&self, path: &str, patch: Value) -> bool {
        self.write(Method::PATCH, path, "application/merge-patch+json", patch).await
    }

    pub async fn merge_strategically(&self, path: &str, patch: Value) -> bool {
        self.write(Method::PATCH, path, "application/strategic-merge-patch+json", patch).await
    }

    pub async fn delete(&self, path: &str, options: Value) -> bool {
        self.write(Method::DELETE, path, "application/json", options).await
    }

    /// Returns whether it succeeded.
    async fn write(&self, method: Method, path: &str, content_type: &str, body: Value) -> bool {
        self.request(method, path, content_type, body).await.is_some_and(|(code, _)| code < 400)
    }

    /// Returns the answer's code and body, if one arrives. An invalid request on a reliable link ends the run: it would
    /// test nothing.
    pub async fn request(
        &self,
        method: Method,
        path: &str,
        content_type: &str,
        body: Value,
    ) -> Option<(u16, Value)> {
        let request = Request::builder().method(&method).uri(path).header(CONTENT_TYPE, content_type);
        let request = request.body(Body::full(body.to_string())).expect("paths are valid");
        let response = self.send(request).await.ok()?;

        let code = response.status().as_u16();
        let answer = response.into_body().collect(usize::MAX).await.unwrap_or_default();
        let answer: Value = serde_json::from_slice(&answer).unwrap_or_default();
        if code >= 400 {
            let text = format!("{method} {path}: {code} {}", answer["message"]);
            if self.is_reliable && matches!(code, 400 | 415 | 422) {
                trace::fail(text);
            }
            trace::line(&self.actor, text);
        }
        Some((code, answer))
    }

    async fn send(&self, request: Request<Body>) -> io::Result<Response<Body>> {
        let Some(life) = &self.life else { return self.exchange(request).await };
        match life.run_until_cancelled(self.exchange(request)).await {
            Some(response) if !life.is_cancelled() => response,
            _ => std::future::pending().await,
        }
    }

    async fn exchange(&self, mut request: Request<Body>) -> io::Result<Response<Body>> {
        let (method, path) = (request.method().clone(), request.uri().path().to_owned());
        let (is_write, what) = (method != Method::GET, format!("{method} {path}"));
        if is_write && !path.contains("/leases") {
            self.world.requested(&self.actor, &what);
        }
        if is_write && path.contains("/events") && method != Method::DELETE {
            // Nothing reads them, and they would be a third of the cost.
            return Ok(Response::new(Body::full("{}")));
        }
        let fault = |name: &str| {
            trace::line("fault", format_args!("{name}: {} {what}", self.actor));
            io::Error::new(io::ErrorKind::ConnectionReset, "simulated")
        };
        self.travel().await;
        if self.suffers(|faults| if is_write { faults.refused } else { faults.refused / 4.0 }) {
            return Err(fault("refused"));
        }
        request
            .headers_mut()
            .extend(HeaderValue::from_bytes(self.actor.as_bytes()).map(|agent| (USER_AGENT, agent)));
        let response = self.call(request).await;
        if is_write && self.crashes() {
            return Err(fault("crash after"));
        }
        let is_lost = is_write && self.suffers(|faults| faults.answer_lost);
        let changes_pods = path.contains("/pods") && matches!(method, Method::POST | Method::DELETE);
        if changes_pods && (is_lost || response.as_ref().is_none_or(|r| r.status().is_server_error())) {
            self.world.state.lock().misled.insert(self.actor.to_string(), Instant::now());
        }
        let response = response.ok_or_else(|| fault("connection closed"))?;
        if is_lost {
            return Err(fault("answer lost"));
        }
        self.travel().await;
        Ok(response)
    }

    /// Returns nothing if the client hangs up or the server crashes.
    async fn call(&self, request: Request<Body>) -> Option<Response<Body>> {
        let server = self.world.any_api_server();
        let call = ACTOR.scope(self.actor.clone(), server.handle.call(request, self.user.clone()));
        let mut call = std::pin::pin!(server.life.run_until_cancelled(call));
        let mut waits_left =
            if self.suffers(|faults| faults.hang_ups) { rand::random_range(0..6) } else { u32::MAX };

        std::future::poll_fn(|context| match call.as_mut().poll(context) {
            Poll::Pending if waits_left == 0 => Poll::Ready(None),
            progress => {
                waits_left = waits_left.saturating_sub(1);
                progress
            }
        })
        .await
    }

    fn suffers(&self, rate: impl FnOnce(&Faults) -> f64) -> bool {
        !self.is_reliable && self.world.happens(rate)
    }

    async fn travel(&self) {
        if self.suffers(|faults| faults.slow) {
            sleep(chance::within_millis([5, 50, 250])).await;
        }
    }

    fn crashes(&self) -> bool {
        let Some(life) = &self.life else { return false };
        let mut faults = self.world.faults.lock();
        let crashes = faults.crashes_left > 0 && rand::random_bool(faults.crashes);
        if crashes {
            faults.crashes_left -= 1;
            life.cancel();
        }
        crashes
    }
}
