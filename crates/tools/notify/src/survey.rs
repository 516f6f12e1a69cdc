//! Finds the problems: those of `isopod why`, disks that fill up, and the troubles of the servers.

use std::time::Duration;

use api::value::Read as _;
use futures::StreamExt;
use jiff::{SignedDuration, Timestamp};
use membership::members::{self, Server};
use serde::de::DeserializeOwned;
use serde_json::Value;
use why::{Object, Overview, Verdict};

use crate::ledger::Survey;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const NODES_AT_ONCE: usize = 8;
/// Kubelets evict pods below 5 %.
const FULL_BELOW_PERCENT: u64 = 10;
/// Higher, so that a disk at the threshold is not posted again and again.
const RECOVERED_FROM_PERCENT: u64 = 12;
const CERTIFICATE_NOTICE: SignedDuration = SignedDuration::from_hours(14 * 24);
/// The causes whose sentence is made of names and numbers. Others may quote a container's last words, a command with
/// the values of Secrets in it, or an event of the confined proxy.
const QUOTABLE_CAUSES: [&str; 9] = [
    "certificate-expired",
    "certificate-expiring",
    "crash",
    "missing-claim",
    "missing-service",
    "node-down",
    "out-of-memory",
    "unschedulable",
    "wrong-selector",
];

pub async fn everything(client: &kube::Client) -> Survey {
    let mut survey = Survey::default();
    match why::broken(client, None, why::Options::default()).await {
        Ok(overview) => add_objects(&mut survey, &overview),
        Err(error) => {
            tracing::warn!(%error, "failed to check the cluster's objects for problems to report to --notify-url");
            survey.undecided.push("object/".into());
        }
    }

    match get::<Vec<Server>>(client, members::PATH).await {
        Some(servers) => servers.iter().for_each(|server| add_server(&mut survey, server, Timestamp::now())),
        None => survey.undecided.push("server/".into()),
    }

    let Some(nodes) = get::<Value>(client, "/api/v1/nodes").await else {
        survey.undecided.push("disk/".into());
        return survey;
    };
    let mut readings = vec![];
    for node in nodes.list("items") {
        if !why::is_ignored(node, "disk-full") {
            readings.push(disks(client.clone(), node.text("metadata.name").to_owned()));
        }
    }
    let mut readings = futures::stream::iter(readings).buffer_unordered(NODES_AT_ONCE);
    while let Some(of_node) = readings.next().await {
        survey.problems.extend(of_node.problems);
        survey.undecided.extend(of_node.undecided);
    }
    survey
}

async fn get<T: DeserializeOwned>(client: &kube::Client, path: &str) -> Option<T> {
    let outcome = client::JsonApi::new(client.clone()).with_timeout(REQUEST_TIMEOUT).get_as(path).await;
    outcome.inspect_err(|error| tracing::debug!(%error, path, "failed to read for notifications")).ok()
}

fn add_objects(survey: &mut Survey, overview: &Overview) {
    // Without the cause, as one outage of a workload passes through several.
    let key = |object: &Object| format!("object/{object}/");
    if !overview.unread.is_empty() {
        survey.undecided.push("object/".into());
    }

    for problem in &overview.problems {
        let step = &problem.step;
        survey.undecided.extend(problem.affected.iter().chain([&step.object]).map(key));
        if step.verdict != Verdict::Broken {
            continue;
        }

        let affected = problem.affected_text();
        let text = match step.cause {
            // Its text has the output of restic and of hooks.
            Some("backup") => {
                "The latest backup failed or is overdue, or a restore is unfinished: see isopod why."
                    .to_owned()
            }
            Some(cause) if QUOTABLE_CAUSES.contains(&cause) => format!("{} Affects {affected}.", step.text),
            cause => {
                format!("{}: {}, see isopod why. Affects {affected}.", step.object, cause.unwrap_or("broken"))
            }
        };
        // A node that goes down is news, even if it was short of memory before.
        let cause = step.cause.filter(|_| step.object.kind == "Node").map(|cause| format!("{cause}/"));
        survey.problems.entry(key(&step.object) + &cause.unwrap_or_default()).or_insert(text);
    }
}

fn add_server(survey: &mut Survey, server: &Server, now: Timestamp) {
    let name = if server.name.is_empty() { &server.url } else { &server.name };
    if !server.answers {
        survey.undecided.push(format!("server/{name}/"));
    }

    let is_expiring =
        server.about.certificate_expires.is_some_and(|end| end.duration_since(now) < CERTIFICATE_NOTICE);
    for (key, is_so, text) in [
        ("down", !server.answers, "does not answer"),
        ("store", !server.problems.is_empty(), "has a problem with its store, version or flags"),
        ("snapshot", server.about.snapshot_failure.is_some(), "failed to save or upload its latest snapshot"),
        ("certificate", is_expiring, "has a certificate that expires within 14 days"),
    ] {
        if is_so {
            survey
                .problems
                .insert(format!("server/{name}/{key}/"), format!("Server {name} {text}: see isopod status."));
        }
    }
}

async fn disks(client: kube::Client, node: String) -> Survey {
    let Ok(segment) = client::path::segment(&node) else { return Survey::default() };
    let kubelet = format!("/api/v1/nodes/{segment}/proxy");
    let summary: Value = get(&client, &format!("{kubelet}/stats/summary")).await.unwrap_or_default();
    if summary.is_null() {
        return Survey { undecided: vec![format!("disk/{node}/")], ..Survey::default() };
    }

    let volumes: Value = get(&client, &format!("{kubelet}/localVolumes")).await.unwrap_or_default();
    full_disks(&node, &summary, &volumes["disk"])
}

fn free_percent(disk: &Value, free: &str, total: &str) -> Option<u64> {
    disk[free].as_u64()?.saturating_mul(100).checked_div(disk[total].as_u64()?)
}

fn full_disks(node: &str, summary: &Value, volumes_disk: &Value) -> Survey {
    let own = [
        ("data", &summary["node"]["fs"]),
        ("images", &summary["node"]["runtime"]["imageFs"]),
        ("volumes", volumes_disk),
    ];
    let mut disks: Vec<(String, &Value)> =
        own.iter().map(|(name, disk)| ((*name).to_owned(), *disk)).collect();
    let pods = summary.list("pods").iter();
    for volume in pods.filter_map(|pod| pod["volume"].as_array()).flatten() {
        if let Some((namespace, name)) =
            volume["pvcRef"]["namespace"].as_str().zip(volume["pvcRef"]["name"].as_str())
        {
            disks.push((format!("claim {namespace}/{name}"), volume));
        }
    }

    let mut survey = Survey::default();
    for (index, (name, disk)) in disks.iter().enumerate() {
        // Most of them are directories on one of the node's disks.
        if own.iter().take(index).any(|(_, earlier)| earlier["capacityBytes"] == disk["capacityBytes"]) {
            continue;
        }

        let key = format!("disk/{node}/{name}/");
        let space = free_percent(disk, "availableBytes", "capacityBytes").map(|free| (free, "space"));
        let inodes = free_percent(disk, "inodesFree", "inodes").map(|free| (free, "inodes"));
        match space.into_iter().chain(inodes).min() {
            Some((free, what)) if free < FULL_BELOW_PERCENT => {
                survey.problems.insert(
                    key,
                    format!("On node {node}, the disk for the {name} has {free} % of its {what} left."),
                );
            }
            Some((free, _)) if free >= RECOVERED_FROM_PERCENT => {}
            _ => survey.undecided.push(key),
        }
    }
    survey
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use why::{Problem, Step};

    use super::*;

    #[test]
    fn logs_and_doubts_are_not_posted() {
        let problem = |verdict, cause: &'static str, text: &str| {
            let object = Object::new("Deployment", Some("shop"), cause);
            let hidden = Some("hidden".to_owned());
            let step = Step {
                verdict,
                cause: Some(cause),
                text: text.into(),
                object: object.clone(),
                evidence: vec!["hidden".into()],
                changed: hidden.clone(),
                fix: hidden,
            };
            Problem { step, affected: vec![object] }
        };
        let problems = vec![
            problem(Verdict::Broken, "crash", "It crashes."),
            problem(Verdict::Broken, "backup", "hidden"),
            problem(Verdict::Broken, "command-not-found", "It has no program hidden."),
            problem(Verdict::Broken, "backend-refused", "Requests fail: hidden."),
            problem(Verdict::Unknown, "doubt", "hidden"),
        ];

        let mut survey = Survey::default();
        add_objects(&mut survey, &Overview { verdict: Verdict::Broken, problems, unread: vec![] });
        assert_eq!(survey.problems.len(), 4);
        assert!(!format!("{survey:?}").contains("hidden"), "{survey:?}");
    }

    #[test]
    fn each_full_disk_is_one_problem() {
        let root = json!({"availableBytes": 70, "capacityBytes": 1000});
        let claim = json!({"pvcRef": {"namespace": "shop", "name": "db"}, "availableBytes": 9, "capacityBytes": 10, "inodesFree": 0, "inodes": 5});
        let summary =
            json!({"node": {"fs": root, "runtime": {"imageFs": root}}, "pods": [{"volume": [claim]}]});

        let survey = full_disks("a", &summary, &json!({"availableBytes": 11, "capacityBytes": 100}));
        assert_eq!(Vec::from_iter(survey.problems.into_keys()), ["disk/a/claim shop/db/", "disk/a/data/"]);
        assert_eq!(survey.undecided, ["disk/a/volumes/"]);
    }

    #[test]
    fn a_failed_snapshot_and_an_expiring_certificate_are_problems() {
        let mut server = Server { name: "a".into(), answers: true, ..Server::default() };
        server.about.snapshot_failure = Some("no space".into());
        server.about.certificate_expires = Some(Timestamp::UNIX_EPOCH + CERTIFICATE_NOTICE / 2);

        let mut survey = Survey::default();
        add_server(&mut survey, &server, Timestamp::UNIX_EPOCH);
        assert_eq!(
            Vec::from_iter(survey.problems.into_keys()),
            ["server/a/certificate/", "server/a/snapshot/"]
        );
    }
}
