//! `/health`, `/ready` and `/metrics`.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use component::plain::{Answer, Handler};

use crate::server::Shared;

pub fn handler(shared: Arc<Shared>, ready: Arc<AtomicBool>) -> Handler {
    Arc::new(move |path| match path {
        "/health" => Answer::text(200, "OK"),
        "/ready" if ready.load(Ordering::Relaxed) => Answer::text(200, "OK"),
        "/ready" => Answer::text(503, "kubernetes"),
        "/metrics" => Answer::metrics(shared.counts.render(shared.forwarder.cache_counts())),
        _ => Answer::text(404, "404 page not found\n"),
    })
}
