//! The server's side: accepts authorized requests, and decides how long their work lives.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use apimachinery::status::Status;
use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream::{self, BoxStream};
use http::Method;
use serde_json::Value;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio_util::sync::CancellationToken;
use tracing::Instrument as _;

use crate::event::{Event, HEARTBEAT_INTERVAL};
use crate::request::Request;
use crate::work::{Caller, Work};

/// How many changes, how many readers of the log, and how many other requests a server works on at once.
pub(crate) const RUNNING_MAX: usize = 8;
const QUEUED_EVENTS_MAX: usize = 256;
/// The limit for the status and for listings.
const READ_TIMEOUT: Duration = Duration::from_secs(600);

pub struct Config {
    /// The name that this server gives in each answer.
    pub server_name: String,
    /// Chooses the work for a request. An error refuses the request.
    pub work_for: Box<dyn Fn(&Request) -> Result<Work> + Send + Sync>,
    /// Ends all work.
    pub shutdown: CancellationToken,
}

/// Has no task and no process while there is no request.
pub struct Service {
    config: Config,
    changes: Arc<Semaphore>,
    logs: Arc<Semaphore>,
    reads: Arc<Semaphore>,
}

impl Service {
    pub fn new(config: Config) -> Service {
        let slots = || Arc::new(Semaphore::new(RUNNING_MAX));
        Service { config, changes: slots(), logs: slots(), reads: slots() }
    }

    /// Starts the work for a request that the API server has authorized, and returns the body of the answer.
    pub fn answer(
        &self,
        user: &str,
        method: &Method,
        path: &str,
        query: &str,
    ) -> Result<BoxStream<'static, Bytes>, Status> {
        // Also for what only reads, because roles for monitoring often allow `get` on every path.
        if method != Method::POST {
            return Err(Status::no_such_method());
        }

        let request = Request::parse(path, query)?;
        let slot = self.take_slot(&request)?;
        let server = self.config.server_name.clone();
        let work = (self.config.work_for)(&request)
            .map_err(|error| Status::bad_request(format!("server {server}: {error:#}")))?;

        let (sender, events) = mpsc::channel(QUEUED_EVENTS_MAX);
        let caller = Caller::new(sender, request.is_change());
        let span = tracing::info_span!("command", user, request = request.to_uri());
        let running = run(request, work, caller, slot, self.config.shutdown.clone());
        tokio::spawn(running.instrument(span));

        let events = stream::unfold(events, |mut events| async move {
            let next = tokio::time::timeout(HEARTBEAT_INTERVAL, events.recv()).await;
            Some((next.unwrap_or(Some(Event::Heartbeat))?, events))
        });
        Ok(stream::iter([Event::Started { server }]).chain(events).map(|event| event.to_line()).boxed())
    }

    fn take_slot(&self, request: &Request) -> Result<OwnedSemaphorePermit, Status> {
        let slots = match request {
            Request::Logs { .. } => &self.logs,
            _ if request.is_change() => &self.changes,
            _ => &self.reads,
        };

        slots.clone().try_acquire_owned().map_err(|_| {
            let server = &self.config.server_name;
            Status::too_many_requests(
                format!("server {server} runs {RUNNING_MAX} such commands already; try again later"),
                1,
            )
        })
    }
}

async fn run(
    request: Request,
    work: Work,
    caller: Caller,
    slot: OwnedSemaphorePermit,
    shutdown: CancellationToken,
) {
    if request.is_change() {
        tracing::info!("an administrator's command has started");
    }

    let outcome = shutdown.run_until_cancelled(outcome_of(&request, work, &caller)).await;
    let outcome = outcome.unwrap_or_else(|| Err(anyhow!("the server is stopping; repeat the command later")));
    drop(slot);

    match &outcome {
        _ if !request.is_change() => {
            tracing::debug!(is_ok = outcome.is_ok(), "an administrator's command has ended")
        }
        Ok(_) => tracing::info!("an administrator's command has succeeded"),
        Err(error) => tracing::warn!("an administrator's command has failed: {error:#}"),
    }

    let last = match outcome {
        Ok(result) => Event::Succeeded { result },
        Err(error) => Event::Failed { message: format!("{error:#}") },
    };
    caller.send(last).await;
}

async fn outcome_of(request: &Request, work: Work, caller: &Caller) -> Result<Value> {
    let running = work.run(caller);
    match request {
        Request::Logs { .. } => tokio::select! {
            outcome = running => outcome,
            () = caller.hung_up() => Err(anyhow!("the caller has hung up")),
        },
        _ if request.is_change() => running.await,
        // These outlive their caller too, because the status has to remove its trial pod.
        _ => tokio::time::timeout(READ_TIMEOUT, running)
            .await
            .with_context(|| format!("the command did not end within {} s", READ_TIMEOUT.as_secs()))?,
    }
}
