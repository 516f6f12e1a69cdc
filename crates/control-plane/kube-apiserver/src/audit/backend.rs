//! Audit backends: log or webhook, blocking or batched.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::task::{JoinHandle, JoinSet};

use super::Level;
use super::event::Event;
use super::log::Log;
use super::options::{Batching, Mode, Options};
use super::webhook::Webhook;
use crate::metrics::{Families, Family};

/// The final destination of events.
pub enum Sink {
    Log(Log),
    Webhook(Webhook),
}

impl Sink {
    async fn take(&self, events: &[Event]) -> Result<(), String> {
        match self {
            Sink::Log(log) => events.iter().try_for_each(|e| log.write(e)).map_err(|e| e.to_string()),
            Sink::Webhook(webhook) => webhook.send(events).await.map_err(|e| e.to_string()),
        }
    }

    fn name(&self) -> &'static str {
        match self {
            Sink::Log(_) => "log",
            Sink::Webhook(_) => "webhook",
        }
    }
}

/// Counts lost events by backend.
#[derive(Clone)]
pub struct Errors(Arc<Family>);

impl Errors {
    pub fn new(families: &Families) -> Errors {
        let help = "Audit events that could not be recorded, by backend.";
        Errors(families.counter("apiserver_audit_error_total", help, &["plugin"]))
    }

    fn report(&self, plugin: &str, events: usize, why: &str) {
        self.0.add(&[plugin], events as f64);
        tracing::error!(plugin, events, why, "failed to write audit events");
    }
}

pub struct Backend {
    sink: Arc<Sink>,
    options: Options,
    errors: Errors,
    /// In batch mode, the event queue and its sender task. Both are `None` after shutdown.
    queue: Mutex<Option<mpsc::Sender<Event>>>,
    worker: Mutex<Option<JoinHandle<()>>>,
}

impl Backend {
    pub fn start(sink: Sink, options: Options, errors: Errors) -> Backend {
        let sink = Arc::new(sink);
        let (mut queue, mut worker) = (None, None);
        if options.mode == Mode::Batch {
            let (sender, receiver) = mpsc::channel(options.batching.buffer_size.max(1));
            worker =
                Some(erased::spawn(send_batches(receiver, sink.clone(), options.batching, errors.clone())));
            queue = Some(sender);
        }
        Backend { sink, options, errors, queue: Mutex::new(queue), worker: Mutex::new(worker) }
    }

    /// Whether submitting an event may block.
    pub fn waits(&self) -> bool {
        self.options.mode != Mode::Batch && matches!(*self.sink, Sink::Webhook(_))
    }

    /// Submits an event; `false` if that failed and the request must fail too.
    pub async fn take(&self, event: &Event) -> bool {
        let Some(event) = self.fitting(event) else { return true };
        if self.options.mode == Mode::Batch {
            let queue = self.queue.lock();
            let why = match &*queue {
                None => "audit backend shut down",
                Some(queue) if queue.try_send(event).is_err() => "audit buffer queue blocked",
                Some(_) => return true,
            };
            self.errors.report("buffered", 1, why);
            return true;
        }
        match self.sink.take(&[event]).await {
            Ok(()) => true,
            Err(why) => {
                self.errors.report(self.sink.name(), 1, &why);
                self.options.mode == Mode::Blocking
            }
        }
    }

    /// The event, truncated if necessary; `None` if it is still too large.
    fn fitting(&self, event: &Event) -> Option<Event> {
        let Some(truncation) = self.options.truncation else { return Some(event.clone()) };
        if event.bytes() <= truncation.event_max {
            return Some(event.clone());
        }
        let truncated = (event.level >= Level::Request).then(|| event.truncated());
        let fits = truncated.filter(|e| e.bytes() <= truncation.event_max);
        if fits.is_none() {
            self.errors.report("truncate", 1, "event is too large even after truncating");
        }
        fits
    }

    /// Flushes queued events and shuts down.
    pub async fn end(&self) {
        self.queue.lock().take();
        let worker = self.worker.lock().take();
        if let Some(worker) = worker
            && let Err(error) = worker.await
        {
            tracing::error!(%error, "the task that writes audit events crashed; events may be lost");
        }
    }
}

async fn send_batches(mut queue: mpsc::Receiver<Event>, sink: Arc<Sink>, batching: Batching, errors: Errors) {
    let mut sending = JoinSet::new();
    let mut throttle = batching.throttle.map(|(rate, burst)| Throttle::new(rate, burst, Instant::now()));
    loop {
        let mut batch = Vec::new();
        // Wait for the first event of a batch.
        let Some(first) = queue.recv().await else { break };
        batch.push(first);
        let full = async {
            while batch.len() < batching.size_max {
                match queue.recv().await {
                    Some(event) => batch.push(event),
                    None => break,
                }
            }
        };
        let _ = tokio::time::timeout(batching.wait_max, full).await;
        if let Some(throttle) = &mut throttle {
            tokio::time::sleep(throttle.pause(Instant::now())).await;
        }
        let (to, errors) = (sink.clone(), errors.clone());
        let send = async move {
            if let Err(why) = to.take(&batch).await {
                errors.report(to.name(), batch.len(), &why);
            }
        };
        match *sink {
            Sink::Log(_) => send.await,
            // A slow response must not delay later batches.
            Sink::Webhook(_) => {
                while sending.try_join_next().is_some() {}
                sending.spawn(send);
            }
        }
    }
    sending.join_all().await;
}

/// A token bucket; each batch takes one token.
struct Throttle {
    rate: f64,
    burst: f64,
    tokens: f64,
    at: Instant,
}

impl Throttle {
    fn new(rate: f32, burst: u32, now: Instant) -> Throttle {
        Throttle { rate: f64::from(rate), burst: f64::from(burst), tokens: f64::from(burst), at: now }
    }

    /// Takes a token, and returns how long to wait for it.
    fn pause(&mut self, now: Instant) -> Duration {
        let passed = now.saturating_duration_since(self.at).as_secs_f64();
        self.tokens = (self.tokens + passed * self.rate).min(self.burst) - 1.0;
        self.at = now;
        Duration::try_from_secs_f64(-self.tokens.min(0.0) / self.rate).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::audit::LogConfig;
    use crate::audit::Truncation;
    use serde_json::json;

    fn event(n: usize, bytes: usize) -> Event {
        let value = json!({"auditID": n.to_string(), "requestObject": "x".repeat(bytes)});
        Event::new(Level::Request, value.as_object().unwrap().clone())
    }

    #[tokio::test]
    async fn shutdown_flushes_pending_batches() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("audit.log");
        let families = Families::default();
        let log = Log::open(LogConfig { path: path.clone(), ..LogConfig::default() }).unwrap();
        let batching =
            Batching { buffer_size: 8, size_max: 3, wait_max: Duration::from_secs(60), throttle: None };
        let options =
            Options { mode: Mode::Batch, batching, truncation: Some(Truncation { event_max: 200 }) };
        let backend = Backend::start(Sink::Log(log), options, Errors::new(&families));
        for n in 0..7 {
            assert!(backend.take(&event(n, if n == 3 { 500 } else { 10 })).await);
        }
        backend.end().await;
        let text = std::fs::read_to_string(&path).unwrap();
        let events: Vec<serde_json::Value> = text.lines().map(|l| serde_json::from_str(l).unwrap()).collect();
        assert_eq!(events.len(), 7);
        assert_eq!(events[3]["annotations"]["audit.k8s.io/truncated"], "true");
        assert!(backend.take(&event(9, 1)).await);
        let errors = families.counter("apiserver_audit_error_total", "", &["plugin"]);
        assert_eq!(errors.get(&["buffered"]), 1.0);
        // An event that is too large even after truncation.
        let log = Log::open(LogConfig { path, ..LogConfig::default() }).unwrap();
        let options =
            Options { mode: Mode::BlockingStrict, truncation: Some(Truncation { event_max: 5 }), ..options };
        let backend = Backend::start(Sink::Log(log), options, Errors::new(&families));
        assert!(backend.take(&event(1, 10)).await);
        assert_eq!(errors.get(&["truncate"]), 1.0);
    }

    #[test]
    fn throttle_delays_batches_beyond_the_burst() {
        let start = Instant::now();
        let mut throttle = Throttle::new(10.0, 2, start);
        let pauses: Vec<u128> = (0..4).map(|_| throttle.pause(start).as_millis()).collect();
        assert_eq!(pauses, [0, 0, 100, 200]);
        assert_eq!(throttle.pause(start + Duration::from_secs(10)), Duration::ZERO);
    }
}
