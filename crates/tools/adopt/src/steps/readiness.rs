//! Waits for what was ready before, and asks `why` about the rest.

use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use api::value::Read;
use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{DaemonSet, Deployment, StatefulSet};
use k8s_openapi::api::core::v1::{Node, Pod};
use serde_json::Value;
use terminal::print_line;
use why::Object;

use super::context::{Context, Facts, POLL_INTERVAL, connect, list};
use crate::workloads;

const REPORT_INTERVAL: Duration = Duration::from_secs(30);
const EXPLAINED_MAX: usize = 5;
/// A container without a probe is ready for a moment even if it then crashes.
const STABLE_POLLS: u32 = 4;

pub async fn wait(context: &Context<'_>, since: Timestamp) -> Result<()> {
    let Context { config, facts, .. } = context;
    let kubeconfig = match facts.old.server {
        Some(_) => config.kubeconfig.clone(),
        None => config.data_dir.join("pki/node.kubeconfig"),
    };

    let deadline = Instant::now() + config.timeout;
    let mut reported = Instant::now();
    let mut good_polls = 0;
    let missing = loop {
        let missing = async { not_ready(&connect(&kubeconfig, None).await?, facts, since).await }.await;
        good_polls = if missing.as_ref().is_ok_and(Vec::is_empty) { good_polls + 1 } else { 0 };
        match good_polls {
            STABLE_POLLS => return Ok(()),
            0 if Instant::now() > deadline => break missing,
            0 if reported.elapsed() > REPORT_INTERVAL => {
                print_line!("  waiting for {}", describe(&missing));
                reported = Instant::now();
            }
            _ => {}
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    };

    for object in missing.iter().flatten().take(EXPLAINED_MAX) {
        let question = why::Question::Object(object.clone());
        match why::ask(&connect(&kubeconfig, None).await?, &question, why::Options { probe: false }).await {
            Ok(answer) => print_line!("\n{answer}"),
            Err(error) => print_line!("\nno explanation for {object}: {error}"),
        }
    }
    bail!("not ready after {} s: {}", config.timeout.as_secs(), describe(&missing))
}

fn describe(missing: &Result<Vec<Object>>) -> String {
    match missing {
        Ok(objects) => terminal::names(objects),
        Err(error) => format!("the API ({error:#}; see isopod logs)"),
    }
}

async fn not_ready(client: &kube::Client, facts: &Facts, since: Timestamp) -> Result<Vec<Object>> {
    let object = |kind: &str, value: &Value| {
        Object::new(kind, value.at("metadata.namespace").as_str(), value.text("metadata.name"))
    };
    let mut missing = Vec::new();

    for node in list::<Node>(client, &format!("metadata.name={}", facts.node)).await? {
        let is_current =
            workloads::is_since(workloads::ready_condition(&node).text("lastHeartbeatTime"), since);
        if facts.node_was_ready && !(is_current && workloads::is_ready(&node)) {
            missing.push(object("Node", &node));
        }
    }

    let pods = list::<Pod>(client, &format!("spec.nodeName={}", facts.node)).await?;
    for pod in &pods {
        let must_return = facts.pods.iter().any(|old| old.must_return && old.uid == pod.text("metadata.uid"));
        if must_return && !workloads::has_returned(pod, since) && !workloads::is_replaced(pod, &pods, since) {
            missing.push(object("Pod", pod));
        }
    }
    if !missing.is_empty() || facts.workloads.is_empty() {
        return Ok(missing);
    }

    // Pods may have been replaced.
    for (kind, present) in [
        ("Deployment", list::<Deployment>(client, "").await?),
        ("StatefulSet", list::<StatefulSet>(client, "").await?),
        ("DaemonSet", list::<DaemonSet>(client, "").await?),
    ] {
        for old in facts.workloads.iter().filter(|old| old.kind == kind) {
            let name = format!("{}/{}", old.namespace, old.name);
            let workload = present.iter().find(|workload| workloads::full_name(workload) == name);
            let lagging = workload.filter(|workload| !workloads::has_recovered(workload, old.ready as i64));
            missing.extend(lagging.map(|workload| object(kind, workload)));
        }
    }
    Ok(missing)
}
