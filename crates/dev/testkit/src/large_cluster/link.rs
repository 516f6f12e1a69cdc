//! One identity's connection to the API, which is opened again, to the next server, when it breaks.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use http::{Method, StatusCode};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use serde_json::Value;

use crate::load::connection::{Connection, JSON};
use crate::load::{Request, Target};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// The delays between attempts, as client-go's reflectors have them: doubling, each lengthened at random by up to itself.
pub struct Delays {
    next: Duration,
    longest: Duration,
}

impl Delays {
    pub fn of_reflector() -> Delays {
        Delays { next: Duration::from_millis(800), longest: Duration::from_secs(30) }
    }

    pub fn of_write() -> Delays {
        Delays { next: Duration::from_millis(200), longest: Duration::from_millis(3500) }
    }

    pub async fn wait(&mut self) {
        let delay = self.next.mul_f64(1.0 + rand::random::<f64>());
        self.next = self.longest.min(self.next * 2);
        tokio::time::sleep(delay).await;
    }
}

pub struct Link {
    servers: Vec<Target>,
    state: tokio::sync::Mutex<State>,
}

struct State {
    connection: Option<Connection>,
    /// The server of the next connection, as an index that wraps around.
    turn: usize,
}

impl Link {
    /// `first` chooses the server that is tried first.
    pub fn new(servers: Vec<Target>, first: usize) -> Arc<Link> {
        Arc::new(Link { servers, state: State { connection: None, turn: first }.into() })
    }

    async fn connection(&self) -> Result<Connection> {
        let mut state = self.state.lock().await;
        if let Some(open) = state.connection.as_ref().filter(|connection| !connection.is_closed()) {
            return Ok(open.clone());
        }

        let server = &self.servers[state.turn % self.servers.len()];
        state.turn += 1;
        let opened = tokio::time::timeout(CONNECT_TIMEOUT, Connection::open(server)).await??;
        Ok(state.connection.insert(opened).clone())
    }

    /// Returns the body of a successful GET as a stream.
    pub async fn open(&self, path: &str) -> Result<Incoming> {
        let response = self.connection().await?.open_stream(Request::get(path.to_owned(), JSON)).await?;
        ensure!(response.status().is_success(), "GET {path}: {}", response.status());
        Ok(response.into_body())
    }

    pub async fn get(&self, path: &str) -> Result<Bytes> {
        Ok(self.open(path).await?.collect().await?.to_bytes())
    }

    /// An object that exists already counts as created, because an earlier attempt may have lost only its answer.
    pub async fn create(&self, path: &str, object: &Value) -> Result<()> {
        self.write(Request::create(path.to_owned(), object)).await
    }

    pub async fn patch(&self, path: &str, patch: &Value) -> Result<()> {
        let content_type = "application/strategic-merge-patch+json";
        self.write(Request { method: Method::PATCH, content_type, ..Request::create(path.to_owned(), patch) })
            .await
    }

    async fn write(&self, request: Request) -> Result<()> {
        let (method, path) = (request.method.clone(), request.path.clone());
        let (code, answer) = self.connection().await?.send(request).await?;

        let exists = method == Method::POST && code == StatusCode::CONFLICT;
        ensure!(code.is_success() || exists, "{method} {path}: {code} {}", String::from_utf8_lossy(&answer));
        Ok(())
    }
}

/// Repeats a write until it succeeds. A write that fails for minutes ends the benchmark.
pub async fn persistently<F: Future<Output = Result<()>>>(write: impl Fn() -> F) -> Result<()> {
    const ATTEMPTS: usize = 60;

    let mut delays = Delays::of_write();
    for _ in 1..ATTEMPTS {
        if write().await.is_ok() {
            return Ok(());
        }
        delays.wait().await;
    }
    write().await.with_context(|| format!("after {ATTEMPTS} attempts"))
}
