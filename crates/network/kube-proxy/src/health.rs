//! Health endpoints: for the proxy itself (`/healthz`, `/livez`), and for load balancers that check which nodes have a
//! Service's endpoints (`healthCheckNodePort`).

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use client::EventRecorder;
use component::plain::{self, Answer, Handler};
use k8s_openapi::jiff::Timestamp;
use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::model::service_reference;

/// How long changes may remain unapplied before the proxy is unhealthy.
const SYNC_TIMEOUT: Duration = Duration::from_secs(60);

/// The proxy's health state.
pub struct Health {
    eligible: AtomicBool,
    state: Mutex<State>,
}

struct State {
    last_updated: Timestamp,
    /// Since when changes have been waiting.
    behind_since: Option<Instant>,
}

impl Default for Health {
    fn default() -> Health {
        let state = State { last_updated: Timestamp::now(), behind_since: None };
        Health { eligible: AtomicBool::new(true), state: Mutex::new(state) }
    }
}

impl Health {
    pub fn set_eligible(&self, eligible: bool) {
        self.eligible.store(eligible, Ordering::Relaxed);
    }

    pub fn behind(&self) {
        self.state.lock().behind_since.get_or_insert_with(Instant::now);
    }

    pub fn updated(&self) {
        *self.state.lock() = State { last_updated: Timestamp::now(), behind_since: None };
    }

    pub fn is_healthy(&self) -> bool {
        self.state.lock().behind_since.is_none_or(|since| since.elapsed() < SYNC_TIMEOUT)
    }

    pub fn handler(self: &Arc<Health>) -> Handler {
        let health = self.clone();
        Arc::new(move |path| {
            let eligible = health.eligible.load(Ordering::Relaxed);
            let fine = health.is_healthy();
            let ok = match path {
                // A node that is about to be deleted should get no new connections, but is still live.
                "/healthz" => fine && eligible,
                "/livez" => fine,
                _ => return Answer::text(404, "404 page not found\n"),
            };
            let last = health.state.lock().last_updated;
            let mut body = format!("{{\"lastUpdated\": \"{last}\",\"currentTime\": \"{}\"", Timestamp::now());
            if path == "/healthz" {
                body.push_str(&format!(", \"nodeEligible\": {eligible}"));
            }
            body.push('}');
            let status = if ok { 200 } else { 503 };
            Answer { status, content_type: "application/json", headers: vec![], body }
        })
    }
}

struct Server {
    service: String,
    local: Arc<AtomicUsize>,
    stop: CancellationToken,
}

/// The health check servers of services, by port.
pub struct ServiceHealth {
    health: Arc<Health>,
    servers: HashMap<u16, Server>,
    /// Ports that could not be bound, and the service that needs each.
    failed: HashMap<u16, String>,
    events: EventRecorder,
    tasks: JoinSet<()>,
    shutdown: CancellationToken,
}

impl ServiceHealth {
    pub fn new(health: Arc<Health>, events: EventRecorder, shutdown: CancellationToken) -> ServiceHealth {
        let (servers, failed, tasks) = (HashMap::new(), HashMap::new(), JoinSet::new());
        ServiceHealth { health, servers, failed, events, tasks, shutdown }
    }

    /// Reports once that a port cannot be bound.
    fn report(&mut self, service: &str, port: u16, error: &std::io::Error) {
        if self.failed.insert(port, service.to_owned()).as_deref() == Some(service) {
            return;
        }
        tracing::warn!(service, port, %error, "failed to listen on the Service's healthCheckNodePort; load balancers may treat this node as unhealthy");
        let message = format!("failed to start healthcheck {service:?} on port {port}: {error}");
        self.events.warning(&service_reference(service), "FailedToStartServiceHealthcheck", message);
    }

    /// Whether a port could not be bound. The next call of [`ServiceHealth::set`] tries it again.
    pub fn has_failures(&self) -> bool {
        !self.failed.is_empty()
    }

    /// Starts and stops servers to match `wanted`: (port, service, local endpoints).
    pub async fn set(&mut self, wanted: Vec<(u16, String, usize)>) {
        while self.tasks.try_join_next().is_some() {}
        self.failed.retain(|port, service| wanted.iter().any(|(p, s, _)| p == port && s == service));
        self.servers.retain(|port, server| {
            let keep = wanted.iter().any(|(p, s, _)| p == port && *s == server.service);
            if !keep {
                server.stop.cancel();
            }
            keep
        });
        for (port, service, local) in wanted {
            if let Some(server) = self.servers.get(&port) {
                server.local.store(local, Ordering::Relaxed);
                continue;
            }
            let listener = match plain::bind(SocketAddr::from(([0, 0, 0, 0], port))).await {
                Ok(listener) => listener,
                Err(error) => {
                    self.report(&service, port, &error);
                    continue;
                }
            };
            self.failed.remove(&port);
            let local = Arc::new(AtomicUsize::new(local));
            let stop = self.shutdown.child_token();
            let handler = service_handler(self.health.clone(), service.clone(), local.clone());
            self.tasks.spawn(plain::serve(listener, handler, stop.clone()));
            self.servers.insert(port, Server { service, local, stop });
        }
    }
}

fn service_handler(health: Arc<Health>, service: String, local: Arc<AtomicUsize>) -> Handler {
    Arc::new(move |_| {
        let (namespace, name) = service.split_once('/').unwrap_or(("", &service));
        let (count, healthy) = (local.load(Ordering::Relaxed), health.is_healthy());
        Answer {
            status: if count > 0 && healthy { 200 } else { 503 },
            content_type: "application/json",
            headers: vec![("X-Load-Balancing-Endpoint-Weight", count.to_string())],
            body: format!(
                "{{\n\t\"service\": {{\n\t\t\"namespace\": \"{namespace}\",\n\t\t\"name\": \"{name}\"\n\t}},\n\t\"localEndpoints\": {count},\n\t\"serviceProxyHealthy\": {healthy}\n}}"
            ),
        }
    })
}
