//! Prints why the applications of a failing command do not answer.
//!
//! The crate `why` finds the causes, but it depends on the crates of these commands, so they cannot depend on it. The
//! program therefore registers it at its start, with [`explain_with`].

use std::sync::OnceLock;

use client::JsonApi;
use futures::future::BoxFuture;

use crate::verdict::Fault;

/// A function that finds the causes of the faults (symptoms, such as an unready workload) that have failed a health
/// check, and returns them as lines for a terminal.
pub type Explainer = fn(JsonApi, Vec<Fault>) -> BoxFuture<'static, Vec<String>>;

static EXPLAINER: OnceLock<Explainer> = OnceLock::new();

/// Registers the function that finds the causes whenever a command of this process fails its health check.
pub fn explain_with(explainer: Explainer) {
    EXPLAINER.get_or_init(|| explainer);
}

/// Prints the causes of `faults`, the symptoms that have failed a health check, and returns whether any cause was
/// found. Does nothing unless [`explain_with`] was called. The causes quote logs, so they stay out of the command's
/// error, which may be sent on in a notification.
pub(super) async fn print(api: &JsonApi, faults: &[Fault]) -> bool {
    let Some(explain) = EXPLAINER.get().filter(|_| !faults.is_empty()) else { return false };

    let lines = explain(api.clone(), faults.to_vec()).await;
    lines.iter().for_each(|line| terminal::note!("{line}"));
    !lines.is_empty()
}
