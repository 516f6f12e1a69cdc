//! Whether a failure stays reported while its site has no visitors.

use std::time::Instant;

use super::*;
use crate::config::failures::{Cause, RECHECK_INTERVAL};
use crate::config::meters::Meter;

/// Runs the rechecks that will be due next, and returns the cause that is then reported.
async fn cause_after_recheck(running: &Running, meter: &Arc<Meter>) -> Option<Cause> {
    let workers = Workers::new(running.tables.clone());
    let worker = workers.least_busy().await.unwrap();

    for suspect in meter.failures.take_due_suspects(Instant::now() + RECHECK_INTERVAL) {
        worker.runtime.spawn(worker.proxy.clone().recheck(meter.clone(), suspect)).await.unwrap();
    }
    meter.failures.gravest(Instant::now()).map(|failure| failure.cause)
}

#[tokio::test]
async fn a_broken_site_is_reported_until_its_front_page_answers() {
    let (running, mut api) = (start().await, Api::default());
    let site = annotated("abandoned", json!([path("/shop", "one")]), &[]);
    let meter = Meter::of("Ingress", "ns", "abandoned");
    let (broken, mut heads) = scripted(|_| empty_response("500", "")).await;
    api.serve("one", Value::Null, &[broken]);
    running.apply(vec![site.clone()], &api);

    assert_eq!(status(&running.get("a.test", "/shop/cart?id=1", "Cookie: a=b\r\n").await), "500");
    heads.recv().await.unwrap();

    // The failure expires, or its pod is replaced.
    meter.failures.forget(|_| true);
    assert_eq!(cause_after_recheck(&running, &meter).await, Some(Cause::ServerError));
    let head = heads.recv().await.unwrap();
    assert!(head.starts_with("GET /shop ") && head.contains("a.test") && !head.contains("a=b"), "{head}");

    api.serve("one", Value::Null, &[backend("repaired").await]);
    running.apply(vec![site], &api);
    assert_eq!(cause_after_recheck(&running, &meter).await, None);
    assert!(meter.failures.is_empty());
}

#[tokio::test]
async fn a_recheck_uses_the_corrected_annotations() {
    let (running, api) = with_backend().await;
    let meter = Meter::of("Ingress", "ns", "corrected");
    let paths = json!([path("/", "one")]);

    running.apply(vec![annotated("corrected", paths.clone(), &[("backend-protocol", "HTTPS")])], &api);
    assert_eq!(status(&running.get("a.test", "/", "").await), "502");
    assert!(cause_after_recheck(&running, &meter).await.is_some());

    running.apply(vec![annotated("corrected", paths, &[])], &api);
    assert_eq!(cause_after_recheck(&running, &meter).await, None);
}

#[tokio::test]
async fn an_authentication_service_is_reported_until_it_decides() {
    let (running, mut api) = with_backend().await;
    let meter = Meter::of("Ingress", "ns", "guarded");
    let annotations = [("auth-url", "http://login.ns.svc.cluster.local/check")];
    let site = annotated("guarded", json!([path("/", "one")]), &annotations);

    let (broken, _heads) = scripted(|_| empty_response("500", "")).await;
    api.serve("login", Value::Null, &[broken]);
    assert_eq!(running.apply(vec![site.clone()], &api), "");
    assert_eq!(status(&running.get("a.test", "/", "").await), "500");
    meter.failures.forget(|_| true);
    assert_eq!(cause_after_recheck(&running, &meter).await, Some(Cause::Authentication));

    let (repaired, _heads) = scripted(|_| empty_response("401", "")).await;
    api.serve("login", Value::Null, &[repaired]);
    running.apply(vec![site], &api);
    assert_eq!(cause_after_recheck(&running, &meter).await, None);
}
