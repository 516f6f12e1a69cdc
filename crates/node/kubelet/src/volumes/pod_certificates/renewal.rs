//! The task that keeps one source's certificate fresh, and reports when it is not.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use backoff::Backoff;
use client::EventRecorder;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::ObjectReference;
use parking_lot::Mutex;
use tokio::sync::watch;
use wall_clock::Timer;
use x509::NewKey;

use super::request::Requester;
use super::{Error, Outcome};
use crate::metrics::Metrics;
use crate::model::pods::PodHandle;

const RETRIES: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(60));
const CREATE_TIMEOUT: Duration = Duration::from_secs(60);
/// Limits the rate of renewals on a node whose clock is ahead.
const RENEWAL_INTERVAL_MIN: Duration = Duration::from_secs(60);
const OVERDUE_AFTER: SignedDuration = SignedDuration::from_mins(10);
const OVERDUE: &str = "overdue_for_refresh";
const EXPIRED: &str = "expired";

pub(super) struct Renewal {
    pub requester: Requester,
    pub handle: Arc<PodHandle>,
    pub pod: ObjectReference,
    pub events: EventRecorder,
    pub metrics: Arc<Metrics>,
    pub outcome: watch::Sender<Outcome>,
}

impl Renewal {
    pub async fn run(self) {
        tokio::join!(self.renew_until_refused(), self.report_states());
    }

    async fn renew_until_refused(&self) {
        let mut timer = Timer::new();
        loop {
            let outcome = self.obtain().await;
            self.outcome.send_modify(|current| *current = outcome.clone());
            self.handle.objects_changed();
            if let Err(error @ Error::Refused { condition, .. }) = &outcome {
                self.events.warning(&self.pod, condition, error.to_string());
            }
            let Ok(credential) = outcome else { return };

            // If the clock goes back before this time, the certificate may count as not yet valid.
            let obtained_at = Timestamp::now();
            timer.sleep(RENEWAL_INTERVAL_MIN).await;
            while (obtained_at..credential.refresh_at).contains(&Timestamp::now()) {
                timer.sleep_until(Some(credential.refresh_at)).await;
            }
        }
    }

    /// Makes requests for one new key until the signer answers.
    async fn obtain(&self) -> Outcome {
        let mut delays = RETRIES.delays();
        let mut key = None;
        loop {
            match self.attempt(&mut key).await {
                Ok(outcome) => return outcome,
                Err(error) => {
                    let error = format!("{error:#}");
                    tracing::warn!(namespace = self.handle.namespace, pod = self.handle.name, signer = self.requester.signer(), %error, "failed to obtain a pod's certificate; will retry");
                    self.explain_absence(error);
                }
            }
            tokio::time::sleep(delays.next_delay()).await;
        }
    }

    async fn attempt(&self, key: &mut Option<NewKey>) -> anyhow::Result<Outcome> {
        const NOT_CREATED: &str = "failed to create a PodCertificateRequest";
        let key: &NewKey = match key {
            Some(key) => key,
            None => key.insert(self.requester.new_key().await?),
        };
        let created = tokio::time::timeout(CREATE_TIMEOUT, self.requester.create(key)).await;
        let (resource, name) = created.context(NOT_CREATED)?.context(NOT_CREATED)?;

        let signer = self.requester.signer();
        self.explain_absence(format!("waiting for {signer} to answer PodCertificateRequest {name}"));
        self.requester.answer(resource, &name, key).await
    }

    /// Says why there is no certificate yet. An earlier certificate stays in use instead.
    fn explain_absence(&self, why: String) {
        self.outcome.send_modify(|current| {
            if current.is_err() {
                *current = Err(Error::Request(why));
            }
        });
    }

    async fn report_states(&self) {
        let mut outcomes = self.outcome.subscribe();
        let mut counted: Option<CountedState<'_>> = None;
        let mut timer = Timer::new();
        loop {
            let (outcome, now) = (outcomes.borrow_and_update().clone(), Timestamp::now());
            let state = state_of(&outcome, now);
            if counted.as_ref().is_none_or(|counted| counted.state != state) {
                counted = Some(CountedState::new(self, state));
                match state {
                    OVERDUE => self.events.warning(
                        &self.pod,
                        "CertificateOverdueForRefresh",
                        "PodCertificate refresh overdue",
                    ),
                    EXPIRED => self.events.warning(&self.pod, "CertificateExpired", "PodCertificate expired"),
                    _ => {}
                }
            }
            tokio::select! {
                _ = outcomes.changed() => {}
                () = timer.sleep_until(next_change(&outcome, now)) => {}
            }
        }
    }
}

/// The label `state` of the metric.
fn state_of(outcome: &Outcome, now: Timestamp) -> &'static str {
    match outcome {
        Ok(credential) if now >= credential.expires_at => EXPIRED,
        Ok(credential) if now.duration_since(credential.refresh_at) >= OVERDUE_AFTER => OVERDUE,
        Ok(_) => "fresh",
        Err(Error::Refused { condition, .. }) if condition == "Denied" => "denied",
        Err(Error::Refused { .. }) => "failed",
        Err(_) => "not_yet_issued",
    }
}

/// When [`state_of`] changes by the passing of time.
fn next_change(outcome: &Outcome, now: Timestamp) -> Option<Timestamp> {
    let credential = outcome.as_ref().ok()?;
    let overdue_at = credential.refresh_at.checked_add(OVERDUE_AFTER).ok();
    overdue_at.into_iter().chain([credential.expires_at]).filter(|at| *at > now).min()
}

/// Counts a source in the metric until it is dropped.
struct CountedState<'a> {
    renewal: &'a Renewal,
    state: &'static str,
}

impl<'a> CountedState<'a> {
    fn new(renewal: &'a Renewal, state: &'static str) -> CountedState<'a> {
        let counted = CountedState { renewal, state };
        counted.count(1.0);
        counted
    }

    /// Users choose the signers' names, so a series is removed when it reaches zero.
    fn count(&self, change: f64) {
        static COUNTING: Mutex<()> = Mutex::new(());
        let _counting = COUNTING.lock();
        let gauge = self.renewal.metrics.families.gauge(
            "kubelet_podcertificate_states",
            "[ALPHA] Projected podCertificate sources, by signer and state.",
            &["signer_name", "state"],
        );
        let labels = [self.renewal.requester.signer(), self.state];
        gauge.add(&labels, change);
        if gauge.get(&labels) < 1.0 {
            gauge.forget(|values| values.iter().map(String::as_str).eq(labels));
        }
    }
}

impl Drop for CountedState<'_> {
    fn drop(&mut self) {
        self.count(-1.0);
    }
}
