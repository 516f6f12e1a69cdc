//! Prints why the applications of a failing command do not answer.
//!
//! The crate `why` finds causes, and depends on the crates of these commands. So the program hands it in at its start.

use std::sync::OnceLock;

use client::JsonApi;
use futures::future::BoxFuture;

use crate::verdict::Fault;

/// Finds the causes of faults, as lines for a terminal.
pub type Explainer = fn(JsonApi, Vec<Fault>) -> BoxFuture<'static, Vec<String>>;

static EXPLAINER: OnceLock<Explainer> = OnceLock::new();

/// Sets the function with which every failing command of this process finds its causes.
pub fn explain_with(explainer: Explainer) {
    EXPLAINER.get_or_init(|| explainer);
}

/// Prints the causes, and returns whether any was found. They quote logs, so they stay out of the command's error,
/// which may be sent on in a notification.
pub(super) async fn print(api: &JsonApi, faults: &[Fault]) -> bool {
    let Some(explain) = EXPLAINER.get().filter(|_| !faults.is_empty()) else { return false };

    let lines = explain(api.clone(), faults.to_vec()).await;
    lines.iter().for_each(|line| terminal::note!("{line}"));
    !lines.is_empty()
}
