//! Withdraws the failures that a node's earlier proxy has reported. A new proxy knows nothing of them, so they would
//! count as problems for minutes after a reboot.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use backoff::Backoff;
use client::Client;
use erased::Sort;
use k8s_openapi::api::core::v1::Event;
use kube::ResourceExt;
use kube::api::{ListParams, ObjectMeta, PostParams};

use crate::config::failures::{CLEARED, Cause};

/// How long a refused list of events is repeated. In a new cluster, the proxy serves before the server has created its
/// role.
const ROLE_WITHIN: Duration = Duration::from_secs(60);
const ROLE_PAUSES: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(5));

/// `started` is when the node's present proxy began. Continues after a failure, as in a namespace that is being deleted,
/// and returns the first error.
pub async fn clear_stale_reports(client: &Client, node: &str, started: SystemTime) -> kube::Result<()> {
    let (api, of_proxies) = (client.all::<Event>(), ListParams::default().fields("source=ingress"));
    let listing = retry::repeat(
        || api.list(&of_proxies),
        |outcome, tried| {
            let is_forbidden = matches!(outcome, Err(kube::Error::Api(status)) if status.code == 403);
            (is_forbidden && tried.elapsed < ROLE_WITHIN).then(|| ROLE_PAUSES.after(tried.attempts))
        },
    );
    let events = listing.await?;

    let mut outcome = Ok(());
    for event in withdrawals(&events.items, node, started) {
        let api = client.namespaced::<Event>(&event.namespace().unwrap_or_default());
        outcome = outcome.and(api.create(&PostParams::default(), &event).await.map(drop));
    }
    outcome
}

fn withdrawals(events: &[Event], node: &str, started: SystemTime) -> Vec<Event> {
    let time = |event: &Event| event.last_timestamp.as_ref().map(|time| time.0);
    let is_failure = |event: &Event| event.reason.as_deref().and_then(Cause::from_reason).is_some();

    let mut reports: Vec<&Event> = events
        .iter()
        .filter(|event| event.source.as_ref().is_some_and(|source| source.host.as_deref() == Some(node)))
        .filter(|event| is_failure(event) || event.reason.as_deref() == Some(CLEARED))
        .collect();
    reports.order_by_key(|event| (time(event), !is_failure(event)));

    let mut latest = BTreeMap::new();
    for event in reports {
        latest.insert(&event.involved_object.uid, event);
    }

    // Events have whole seconds, so one from the second of the start may be the present proxy's.
    let started = started.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs() as i64;
    latest.retain(|_, event| is_failure(event) && time(event).is_some_and(|at| at.as_second() < started));
    latest.into_values().map(withdrawal).collect()
}

/// It keeps the report's time, so that it cannot hide what the present proxy reports meanwhile.
fn withdrawal(report: &Event) -> Event {
    Event {
        metadata: ObjectMeta {
            generate_name: Some("failures-cleared-".to_owned()),
            namespace: report.namespace(),
            ..ObjectMeta::default()
        },
        type_: Some("Normal".to_owned()),
        reason: Some(CLEARED.to_owned()),
        message: Some("The proxy that reported failing requests has ended".to_owned()),
        count: Some(1),
        first_timestamp: report.last_timestamp.clone(),
        ..report.clone()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn event(object: &str, node: &str, reason: &str, second: u8) -> Event {
        let event = json!({"metadata": {}, "involvedObject": {"uid": object}, "source": {"host": node},
            "reason": reason, "lastTimestamp": format!("1970-01-01T00:00:{second}Z")});
        apimachinery::object::typed(&event).unwrap()
    }

    #[tokio::test]
    async fn a_refused_withdrawal_stops_no_other() {
        let mut events = ["first", "second"].map(|object| event(object, "a", "BackendRefused", 10));
        events.iter_mut().for_each(|event| event.metadata.namespace = event.involved_object.uid.clone());
        let (sender, posted) = std::sync::mpsc::channel();
        let api = fixtures::Service::http(move |request| {
            if request.method == "GET" {
                return fixtures::Answer::json(&json!({"metadata": {}, "items": events}));
            }
            sender.send(request.path).unwrap();
            fixtures::Answer::code(403)
        });

        let client = Client::from_config(kube::Config::new(api.url.parse().unwrap()), "test").unwrap();
        assert!(clear_stale_reports(&client, "a", SystemTime::now()).await.is_err());
        assert!(posted.try_iter().any(|path| path.contains("/second/")));
    }

    #[tokio::test]
    async fn the_list_of_reports_waits_for_the_proxys_role() {
        let has_role = std::sync::atomic::AtomicBool::new(false);
        let api = fixtures::Service::http(move |_| {
            match has_role.swap(true, std::sync::atomic::Ordering::Relaxed) {
                true => fixtures::Answer::json(&json!({"metadata": {}, "items": []})),
                false => fixtures::Answer::code(403),
            }
        });

        let client = Client::from_config(kube::Config::new(api.url.parse().unwrap()), "test").unwrap();
        clear_stale_reports(&client, "a", SystemTime::now()).await.unwrap();
    }

    #[test]
    fn only_standing_reports_of_this_nodes_earlier_proxy_are_withdrawn_and_only_once() {
        let started = SystemTime::UNIX_EPOCH + Duration::from_millis(30_500);
        let mut events = vec![
            event("stale", "a", "BackendRefused", 10),
            event("stale", "a", "InvalidTLS", 40),
            event("of-another-node", "b", "BackendRefused", 10),
            event("cleared", "a", CLEARED, 20),
            event("cleared", "a", "BackendRefused", 10),
            event("reported-again", "a", "BackendRefused", 10),
            event("reported-again", "a", "BackendRefused", 30),
        ];

        let withdrawn = withdrawals(&events, "a", started);
        assert_eq!(withdrawn.len(), 1);
        assert_eq!(withdrawn[0].involved_object, events[0].involved_object);
        assert_eq!(withdrawn[0].last_timestamp, events[0].last_timestamp);

        events.extend(withdrawn);
        assert!(withdrawals(&events, "a", started).is_empty());
    }
}
