//! Publishes the gravest recent failure of each Ingress and route as an event, and withdraws it after a recovery.

use std::collections::{BTreeMap, HashSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use client::EventRecorder;
use k8s_openapi::api::core::v1::ObjectReference;
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::config::failures::{ADDED, CLEARED, Cause, Failure, REPEAT_INTERVAL};
use crate::config::meters::{self, Id, Meter};
use crate::confined::proxy::Tables;
use crate::confined::workers::Workers;

const INTERVAL: Duration = Duration::from_secs(3);
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const RECONNECTS_MAX: usize = 64;
/// How many rechecks may be under way before no further ones are started.
const RECHECKS_MAX: usize = 64;
/// Recorders drop an object's events beyond a rate. Reports stay below it, so that they are delayed and never lost.
const EVENT_BURST: u32 = 16;
const EVENT_INTERVAL: Duration = Duration::from_secs(5 * 60);
/// An event is lost while the store has no quorum, and the report would then count as a problem for minutes.
const WITHDRAWN_AGAIN_AFTER: [Duration; 2] = [Duration::from_secs(30), Duration::from_secs(2 * 60)];

/// What has been said about one object.
struct Report {
    meter: Arc<Meter>,
    /// The revision of the object under which its failures occurred.
    revision: Option<String>,
    published: Option<(Failure, Instant)>,
    /// When the last withdrawal is to be repeated.
    repetitions: Vec<Instant>,
    /// When the whole [`EVENT_BURST`] is available again.
    refilled_at: Instant,
}

impl Report {
    fn new(meter: Arc<Meter>, now: Instant) -> Report {
        Report { meter, revision: None, published: None, repetitions: Vec::new(), refilled_at: now }
    }

    /// Whether to publish `current` now. If so, it counts as published.
    fn take_turn(&mut self, current: Option<&Failure>, now: Instant) -> bool {
        let is_repetition = self.repetitions.extract_if(.., |due| *due <= now).count() > 0;
        let is_due = match &self.published {
            Some((failure, at)) => current != Some(failure) || now.duration_since(*at) >= REPEAT_INTERVAL,
            None => current.is_some() || is_repetition,
        };
        let is_exhausted = self.refilled_at.duration_since(now) >= EVENT_INTERVAL * EVENT_BURST;
        let is_withdrawal = self.published.is_some() && current.is_none();
        if !is_due || is_exhausted && !is_withdrawal {
            return false;
        }

        if is_withdrawal {
            self.repetitions = WITHDRAWN_AGAIN_AFTER.map(|delay| now + delay).into();
        } else if current.is_some() {
            self.repetitions.clear();
        }
        self.refilled_at = self.refilled_at.max(now) + EVENT_INTERVAL;
        self.published = current.map(|failure| (failure.clone(), now));
        true
    }

    fn publish(&mut self, object: &ObjectReference, events: &EventRecorder, now: Instant) {
        if self.revision.is_some() && self.revision != object.resource_version {
            self.meter.failures.forget(|_| true);
        }
        let current = self.meter.failures.gravest(now);
        self.revision = object.resource_version.clone().filter(|_| !self.meter.failures.is_empty());

        if self.take_turn(current.as_ref(), now) {
            match current {
                Some(failure) => events.warning(object, failure.cause.reason(), message(&failure)),
                None => events.normal(object, CLEARED, "The proxy knows of no failing requests any more"),
            }
        }
    }

    fn is_active(&self) -> bool {
        self.published.is_some() || !self.repetitions.is_empty() || !self.meter.failures.is_empty()
    }
}

fn message(Failure { cause, source, endpoint }: &Failure) -> String {
    let kind = if source.contains('/') { "Service " } else { "" };
    let place = endpoint.map(|endpoint| format!(" at {endpoint}")).unwrap_or_default();
    format!("{kind}{source}{place} {}", cause.description())
}

/// Runs forever, and has no timer while nothing fails. `find` returns the current revision of an object.
pub async fn run(
    tables: Arc<Tables>,
    workers: Arc<Workers>,
    events: EventRecorder,
    find: impl Fn(&Id) -> Option<ObjectReference>,
) {
    let mut reports: BTreeMap<Id, Report> = BTreeMap::new();
    let mut rechecks = JoinSet::new();
    loop {
        if !reports.values().any(Report::is_active) {
            ADDED.notified().await;
        }

        let now = Instant::now();
        for meter in meters::with_failures() {
            let report = Report::new(meter, now);
            reports.entry(report.meter.id.clone()).or_insert(report);
        }
        reports.retain(|id, report| {
            let Some(object) = find(id) else { return false };
            report.publish(&object, &events, now);
            report.is_active() || report.refilled_at > now
        });

        sleep(INTERVAL).await;
        check_endpoints(&tables).await;
        start_rechecks(&workers, &mut rechecks, Instant::now()).await;
    }
}

/// Adds the rechecks that are due to `running`. A silent backend delays no report, because nothing waits for them.
async fn start_rechecks(workers: &Workers, running: &mut JoinSet<()>, now: Instant) {
    while running.try_join_next().is_some() {}

    for meter in meters::with_failures() {
        if running.len() >= RECHECKS_MAX {
            return;
        }
        for suspect in meter.failures.take_due_suspects(now) {
            let Ok(worker) = workers.least_busy().await else { return };
            running.spawn_on(worker.proxy.clone().recheck(meter.clone(), suspect), &worker.runtime);
        }
    }
}

/// Notices the recovery of a site that has no visitors: its endpoint is gone, or takes connections again.
async fn check_endpoints(tables: &Tables) {
    let mut listed: HashSet<SocketAddr> = tables.routes.load().endpoints().collect();
    listed.extend(tables.rules.load().backends().flat_map(|backend| backend.endpoints.iter().copied()));

    let mut attempts = JoinSet::new();
    for meter in meters::with_failures() {
        meter.failures.forget(|failure| failure.endpoint.is_some_and(|endpoint| !listed.contains(&endpoint)));
        if attempts.len() == RECONNECTS_MAX {
            attempts.join_next().await;
        }
        attempts.spawn(reconnect(meter));
    }
    attempts.join_all().await;
}

async fn reconnect(meter: Arc<Meter>) {
    let Some(failure) = meter.failures.gravest(Instant::now()) else { return };
    let (Cause::Refused | Cause::Unreachable, Some(endpoint)) = (failure.cause, failure.endpoint) else {
        return;
    };

    let is_up = matches!(timeout(RECONNECT_TIMEOUT, TcpStream::connect(endpoint)).await, Ok(Ok(_)));
    if is_up {
        meter.failures.forget(|other| *other == failure);
    } else if meter.failures.gravest(Instant::now()).as_ref() == Some(&failure) {
        // No other endpoint has answered a request meanwhile.
        meter.failures.failed(failure.cause, &failure.source, failure.endpoint);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flapping_route_is_rate_limited_and_its_last_word_is_the_recovery() {
        let now = Instant::now();
        let mut report = Report::new(Arc::default(), now);
        let failure = Failure { cause: Cause::Refused, source: "ns/web:80".into(), endpoint: None };

        let states = [Some(&failure), None].into_iter().cycle().take(100);
        let published: Vec<_> = states.filter(|state| report.take_turn(*state, now)).collect();
        assert_eq!(published.len(), EVENT_BURST as usize);
        assert_eq!(published.last(), Some(&None));
        assert!(report.take_turn(Some(&failure), now + EVENT_INTERVAL));
    }

    #[test]
    fn a_withdrawal_is_repeated_in_case_that_the_store_has_lost_it() {
        let start = Instant::now();
        let mut report = Report::new(Arc::default(), start);
        let failure = Failure { cause: Cause::Refused, source: "ns/web:80".into(), endpoint: None };
        assert!(report.take_turn(Some(&failure), start));

        let withdrawals =
            (0..600).filter(|second| report.take_turn(None, start + Duration::from_secs(*second)));
        assert_eq!(Vec::from_iter(withdrawals), [0, 30, 120]);
        assert!(!report.is_active());
    }

    #[tokio::test]
    async fn a_refusal_is_forgotten_when_the_endpoint_listens_again() {
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let meter = Arc::<Meter>::default();
        meter.failures.failed(Cause::Refused, "ns/web:80", socket.local_addr().ok());

        reconnect(meter.clone()).await;
        assert!(!meter.failures.is_empty());

        let _listener = socket.listen(1).unwrap();
        reconnect(meter.clone()).await;
        assert!(meter.failures.is_empty());
    }
}
