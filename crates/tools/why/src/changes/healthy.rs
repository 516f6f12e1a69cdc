//! When a workload was last known to work.

use std::collections::BTreeMap;

use history::{Action, Entry};
use jiff::{SignedDuration, Timestamp};
use serde_json::Value;

use crate::checks::pod;
use crate::json::{Json, Read};
use crate::words::between;

/// A pod that ran this long before it failed was healthy with the settings that it started with.
const HEALTHY_RUN: SignedDuration = SignedDuration::from_mins(2);
/// Restarts further apart than this, which exceeds the kubelet's longest back-off, are separate failures.
const LOOP_GAP: SignedDuration = SignedDuration::from_mins(15);
/// A probe may fail this often while a healthy program starts or stops.
const PROBE_FAILURES_MAX: u32 = 3;
/// Objects have whole seconds, and the history has milliseconds.
pub const ROUNDING: SignedDuration = SignedDuration::from_secs(1);

/// What is known of one pod, present or gone.
#[derive(Default)]
struct Life {
    began: Option<Timestamp>,
    has_run: bool,
    has_warnings: bool,
    /// The first restart of its latest crash loop, or when it stopped being ready.
    failed: Option<Timestamp>,
}

/// When the last healthy pod began. It has proven all earlier changes harmless.
///
/// `entries` are the events and restarts of the workload's pods, the newest first, and `pods` those that exist.
pub fn last_start(entries: &[Entry], pods: &[&Value]) -> Option<Timestamp> {
    let mut lives: BTreeMap<&str, Life> = BTreeMap::new();
    for entry in entries.iter().filter(|entry| entry.kind == "Pod") {
        let life = lives.entry(&entry.uid).or_default();
        life.began = Some(entry.time);
        life.has_run |= entry.message.starts_with("Started");
        life.has_warnings |= is_failure(entry);
        if entry.action == Action::Restarted
            && life.failed.is_none_or(|later| later.duration_since(entry.time) < LOOP_GAP)
        {
            life.failed = Some(entry.time);
        }
    }

    for pod in pods.iter().filter(|pod| !pod.is_deleting()) {
        let life = lives.entry(pod.uid()).or_default();
        life.began = life.began.or(pod.time("metadata.creationTimestamp").map(|time| time + ROUNDING));
        if pod::is_ready(pod) || pod.text("status.phase") == "Succeeded" {
            life.has_run = true;
            life.has_warnings = false;
        } else if life.failed.is_none() {
            let unready = pod.condition("Ready", "False").and_then(|ready| ready.time("lastTransitionTime"));
            life.failed = unready.map(|time| time + ROUNDING).max(life.began);
        }
    }

    let failure = |life: &Life| life.failed.or(life.began.filter(|_| life.has_warnings));
    let was_healthy = |life: &&Life| {
        life.has_run
            && failure(life)
                .zip(life.began)
                .is_none_or(|(failed, began)| failed.duration_since(began) > HEALTHY_RUN)
    };
    lives.values().filter(was_healthy).filter_map(|life| life.began).max()
}

fn is_failure(event: &Entry) -> bool {
    let times = event
        .message
        .rfind('(')
        .and_then(|start| between(&event.message[start..], "(", " times)")?.parse::<u32>().ok());
    match event.message.split(':').next() {
        Some("Unhealthy") => times > Some(PROBE_FAILURES_MAX),
        reason => matches!(reason, Some("BackOff" | "Failed")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pod_that_soon_failed_has_proven_nothing() {
        let at = |second: i64| Timestamp::from_second(second).unwrap();
        for (story, healthy) in [
            ("0 a Started, 50 b Started, 90 c Started, 92 c restart, 110 c restart", Some(50)),
            ("0 a Started, 50 b Started, 52 b restart, 90 c Started, 92 c restart", Some(0)),
            ("0 a Started, 2 a restart, 50 b Started, 52 b restart", None),
            ("0 a Started, 9 a restart, 5000 a restart, 5010 a restart", Some(0)),
            ("0 a Started, 1 a Unhealthy, 50 b Scheduled, 70 b BackOff", Some(0)),
        ] {
            let entry = |text: &str| {
                let words: Vec<&str> = text.split(' ').collect();
                Entry {
                    time: at(words[0].parse().unwrap()),
                    action: if words[2] == "restart" { Action::Restarted } else { Action::Event },
                    kind: "Pod".into(),
                    uid: words[1].into(),
                    message: words[2].into(),
                    ..Entry::default()
                }
            };
            let entries: Vec<Entry> = story.rsplit(", ").map(entry).collect();
            assert_eq!(last_start(&entries, &[]), healthy.map(at), "{story}");
        }
    }
}
