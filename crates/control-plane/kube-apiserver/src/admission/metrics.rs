//! Admission latency and rejections, by plugin and by webhook.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use super::matching::operation_name;
use super::plugins::{PLUGIN_COUNT, PluginId};
use crate::interfaces::Operation;
use crate::metrics::{Families, Family, Timer};

/// The name that stands for the whole plugin chain.
const ALL: &str = "";
const BOUNDS: &[f64] = &[0.005, 0.025, 0.1, 0.5, 1.0, 2.5];
const WEBHOOK_BOUNDS: &[f64] = &[0.005, 0.025, 0.1, 0.5, 1.0, 2.5, 10.0, 25.0];
/// Larger codes are counted as this one.
const CODE_MAX: u16 = 600;

/// An admission phase.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Step {
    Admit,
    Validate,
}

impl Step {
    fn name(self) -> &'static str {
        match self {
            Step::Admit => "admit",
            Step::Validate => "validate",
        }
    }

    /// The phase's label in upstream's webhook metrics.
    fn of_webhooks(self) -> &'static str {
        match self {
            Step::Admit => "admit",
            Step::Validate => "validating",
        }
    }
}

/// The outcome of a webhook call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallOutcome {
    Allowed,
    /// Denied with this status code.
    Denied(u16),
    /// The webhook failed closed.
    Failed,
    /// The webhook failed open.
    Ignored,
    /// An internal error of the API server.
    Broken,
}

/// A plugin's timers by step, operation and whether the request was rejected, each created on first use: every write
/// passes more than a dozen plugins, and must not search the whole family for a timer.
type Timers = [OnceLock<Arc<Timer>>; 16];

fn place(step: Step, operation: Operation, rejected: bool) -> usize {
    (step as usize) << 3 | (operation as usize) << 1 | usize::from(rejected)
}

pub struct AdmissionMetrics {
    plugins: Arc<Family>,
    steps: Arc<Family>,
    /// By [`PluginId`].
    plugin_timers: Vec<Timers>,
    step_timers: Timers,
    webhooks: Arc<Family>,
    webhook_requests: Arc<Family>,
    webhook_rejections: Arc<Family>,
    fail_open: Arc<Family>,
}

impl AdmissionMetrics {
    pub fn new(families: &Families) -> AdmissionMetrics {
        AdmissionMetrics {
            plugins: families.histogram(
                "apiserver_admission_controller_admission_duration_seconds",
                "[STABLE] Seconds an admission plugin took.",
                &["name", "type", "operation", "rejected"],
                BOUNDS,
            ),
            steps: families.histogram(
                "apiserver_admission_step_admission_duration_seconds",
                "[STABLE] Seconds all admission plugins took together.",
                &["type", "operation", "rejected"],
                BOUNDS,
            ),
            plugin_timers: vec![Timers::default(); PLUGIN_COUNT],
            step_timers: Timers::default(),
            webhooks: families.histogram(
                "apiserver_admission_webhook_admission_duration_seconds",
                "[STABLE] Seconds an admission webhook took.",
                &["name", "type", "operation", "rejected"],
                WEBHOOK_BOUNDS,
            ),
            webhook_requests: families.counter(
                "apiserver_admission_webhook_request_total",
                "[ALPHA] Calls of admission webhooks, by the code of the response.",
                &["name", "type", "operation", "code", "rejected"],
            ),
            webhook_rejections: families.counter(
                "apiserver_admission_webhook_rejection_count",
                "[ALPHA] Requests rejected because of an admission webhook, by whether it denied them or failed.",
                &["name", "type", "operation", "error_type", "rejection_code"],
            ),
            fail_open: families.counter(
                "apiserver_admission_webhook_fail_open_count",
                "[ALPHA] Requests that continued because an admission webhook failed open.",
                &["name", "type"],
            ),
        }
    }

    fn timer(&self, name: &str, step: Step, operation: Operation, rejected: bool) -> Arc<Timer> {
        let labels = [step.name(), operation_name(operation), if rejected { "true" } else { "false" }];
        match name {
            ALL => self.steps.timer(&labels),
            name => self.plugins.timer(&[name, labels[0], labels[1], labels[2]]),
        }
    }

    pub fn plugin(&self, name: &str, step: Step, operation: Operation, rejected: bool, took: Duration) {
        self.timer(name, step, operation, rejected).took(took);
    }

    /// As [`AdmissionMetrics::plugin`], without a lookup.
    #[inline(never)]
    pub(super) fn built_in(
        &self,
        id: PluginId,
        step: Step,
        operation: Operation,
        rejected: bool,
        took: Duration,
    ) {
        let timer = &self.plugin_timers[id.0][place(step, operation, rejected)];
        timer.get_or_init(|| self.timer(id.name(), step, operation, rejected)).took(took);
    }

    pub fn step(&self, step: Step, operation: Operation, rejected: bool, took: Duration) {
        let timer = &self.step_timers[place(step, operation, rejected)];
        timer.get_or_init(|| self.timer(ALL, step, operation, rejected)).took(took);
    }

    pub fn webhook(
        &self,
        name: &str,
        step: Step,
        operation: Operation,
        call_outcome: CallOutcome,
        took: Duration,
    ) {
        let (step, operation) = (step.of_webhooks(), operation_name(operation));
        let (rejected, code, error) = match call_outcome {
            CallOutcome::Allowed => (false, 200, None),
            CallOutcome::Denied(code) => (true, code.min(CODE_MAX), Some("no_error")),
            CallOutcome::Failed => (true, 0, Some("calling_webhook_error")),
            CallOutcome::Ignored => (false, 0, None),
            CallOutcome::Broken => (true, 0, Some("apiserver_internal_error")),
        };
        let (code, rejected) = (code.to_string(), if rejected { "true" } else { "false" });
        self.webhooks.took(&[name, step, operation, rejected], took);
        self.webhook_requests.inc(&[name, step, operation, &code, rejected]);
        if let Some(error) = error {
            self.webhook_rejections.inc(&[name, step, operation, error, &code]);
        }
        if call_outcome == CallOutcome::Ignored {
            self.fail_open.inc(&[name, step]);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exports_plugin_step_and_webhook_metrics() {
        let families = Families::default();
        let metrics = AdmissionMetrics::new(&families);
        let took = Duration::from_millis(10);
        metrics.plugin("Priority", Step::Admit, Operation::Create, false, took);
        metrics.plugin("Another", Step::Validate, Operation::Connect, true, took);
        metrics.step(Step::Validate, Operation::Delete, true, took);
        for call_outcome in
            [CallOutcome::Allowed, CallOutcome::Denied(403), CallOutcome::Failed, CallOutcome::Ignored]
        {
            metrics.webhook("h", Step::Validate, Operation::Update, call_outcome, took);
        }
        let mut out = String::new();
        families.render(&mut out);
        for line in [
            "apiserver_admission_controller_admission_duration_seconds_bucket{name=\"Priority\",type=\"admit\",operation=\"CREATE\",rejected=\"false\",le=\"0.025\"} 1",
            "apiserver_admission_controller_admission_duration_seconds_count{name=\"Another\",type=\"validate\",operation=\"CONNECT\",rejected=\"true\"} 1",
            "apiserver_admission_step_admission_duration_seconds_count{type=\"validate\",operation=\"DELETE\",rejected=\"true\"} 1",
            "apiserver_admission_webhook_admission_duration_seconds_count{name=\"h\",type=\"validating\",operation=\"UPDATE\",rejected=\"true\"} 2",
            "apiserver_admission_webhook_request_total{name=\"h\",type=\"validating\",operation=\"UPDATE\",code=\"200\",rejected=\"false\"} 1",
            "apiserver_admission_webhook_rejection_count{name=\"h\",type=\"validating\",operation=\"UPDATE\",error_type=\"no_error\",rejection_code=\"403\"} 1",
            "apiserver_admission_webhook_fail_open_count{name=\"h\",type=\"validating\"} 1",
        ] {
            assert!(out.contains(line), "{line} in {out}");
        }
    }
}
