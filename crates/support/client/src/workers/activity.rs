//! The debug log of what a reconciliation does: its writes, its Events and its next run.
//!
//! Work outside [`run_workers`](super::run_workers), such as the renewal of leases, is not logged.

use std::cell::Cell;
use std::time::Duration;

use http::{Method, Request, StatusCode, Uri};
use k8s_openapi::api::core::v1::ObjectReference;
use tracing::Level;

tokio::task_local! {
    /// Whether the current reconciliation has logged a write. Unset outside reconciliations.
    static HAS_WRITTEN: Cell<bool>;
}

/// Runs a reconciliation with its activity logged.
pub(super) fn logged<F: Future>(reconciliation: F) -> impl Future<Output = F::Output> {
    HAS_WRITTEN.scope(Cell::new(false), reconciliation)
}

/// A write that a transport is sending for a reconciliation. The body is never logged.
pub struct LoggedWrite(Option<Box<(Method, Uri)>>);

impl LoggedWrite {
    /// Call this in the task that awaits the response. Reads are ignored.
    pub fn begin<B>(request: &Request<B>) -> LoggedWrite {
        let is_logged = tracing::enabled!(Level::DEBUG)
            && !request.method().is_safe()
            && HAS_WRITTEN.try_with(|has_written| has_written.set(true)).is_ok();

        LoggedWrite(is_logged.then(|| Box::new((request.method().clone(), request.uri().clone()))))
    }

    /// Logs the write with the status of its response.
    pub fn finish(self, status: StatusCode) {
        if let Some((method, uri)) = self.0.as_deref() {
            tracing::debug!(%method, path = uri.path(), %status, "sent a write to the API server");
        }
    }
}

pub(crate) fn log_event(regarding: &ObjectReference, reason: &str, note: &str) {
    if HAS_WRITTEN.try_with(|_| ()).is_ok() {
        // Helm's messages can quote values that come from Secrets.
        let note = (regarding.kind.as_deref() != Some("HelmChart")).then_some(note);
        tracing::debug!(kind = regarding.kind, name = regarding.name, reason, note, "recording an Event");
    }
}

/// Periodic checks that change nothing are left out: they would fill the log of an idle cluster.
pub(super) fn log_requeue(delay: Duration) {
    if HAS_WRITTEN.try_with(Cell::get).unwrap_or(false) {
        tracing::debug!(?delay, "requeued the object");
    }
}
