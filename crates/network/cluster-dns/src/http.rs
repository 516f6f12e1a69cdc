//! `/health`, `/ready` and `/metrics`.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use component::plain::{Answer, Handler};
use metrics::Samples;

use crate::server::Shared;

pub fn handler(shared: Arc<Shared>, ready: Arc<AtomicBool>) -> Handler {
    Arc::new(move |path| match path {
        "/health" => Answer::text(200, "OK"),
        "/ready" if ready.load(Ordering::Relaxed) => Answer::text(200, "OK"),
        "/ready" => Answer::text(503, "kubernetes"),
        "/metrics" => Answer::metrics(metrics(&shared)),
        _ => Answer::text(404, "404 page not found\n"),
    })
}

fn metrics(shared: &Shared) -> String {
    let (counts, mut samples) = (&shared.counts, Samples::default());
    let mut count = |name, labels: &[(&str, &str)], value: &std::sync::atomic::AtomicU64| {
        samples.add(name, "counter", labels, value.load(Ordering::Relaxed) as f64);
    };
    count("coredns_dns_requests_total", &[], &counts.requests);
    for (code, value) in [
        ("NOERROR", &counts.no_error),
        ("NXDOMAIN", &counts.nx_domain),
        ("SERVFAIL", &counts.serv_fail),
        ("OTHER", &counts.other),
    ] {
        count("coredns_dns_responses_total", &[("rcode", code)], value);
    }
    count("coredns_forward_requests_total", &[], &counts.forwarded);
    let mut out = String::new();
    samples.render(&mut out);
    out
}
