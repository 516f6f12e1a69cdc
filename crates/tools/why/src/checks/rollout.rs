//! Workloads whose pods are all ready, but are not all that their spec seems to ask for.

use apimachinery::object::typed;
use serde_json::Value;

use super::service;
use crate::chain::{Chain, doubt};
use crate::facts::{Flow, Optional};
use crate::json::{Json, Read};
use crate::kinds::{NODE, SERVICE};
use crate::words::list;

/// `outdated` is the number of its pods that have an earlier template.
pub fn check(chain: &mut Chain<'_>, workload: &Value, pods: &[&Value], outdated: i64) -> Flow {
    if chain.is_brief {
        return Ok(());
    }

    let id = workload.id();
    let partition = workload.int("spec.updateStrategy.rollingUpdate.partition");
    if outdated > 0 && workload.text("spec.updateStrategy.type") == "OnDelete" {
        let text =
            format!("{id} has changed, but {outdated} of its pods have not: its updateStrategy is OnDelete.");
        return doubt("not-updated", id, text).fix("Delete those pods, or use RollingUpdate.").end();
    } else if outdated > 0 && partition > 0 {
        let text =
            format!("The partition {partition} of {id} keeps {outdated} of its pods at an earlier revision.");
        if partition >= workload.int("spec.replicas") {
            return doubt("not-updated", id, text).fix("Lower updateStrategy.rollingUpdate.partition.").end();
        }
        chain.note(text);
    }

    match (workload.kind(), pods.first()) {
        ("StatefulSet", Some(pod)) => pod_names(chain, workload, pod).optional().map(drop),
        ("DaemonSet", _) => skipped_nodes(chain, workload, pods).optional().map(drop),
        _ => Ok(()),
    }
}

fn pod_names(chain: &mut Chain<'_>, set: &Value, pod: &Value) -> Flow {
    let name = set.text("spec.serviceName");
    // Without a serviceName, it asks for no names.
    if name.is_empty() {
        return Ok(());
    }

    let services = chain.facts.list(SERVICE, set.namespace())?;
    let is_headless = |service: &Value| service["spec"]["clusterIP"] == "None";
    match services.iter().find(|service| service.name() == name) {
        Some(own) if !service::selects(own, pod) => {
            chain.note(format!("{}, its serviceName, does not select its pods.", own.id()))
        }
        Some(own) if !is_headless(own) => {
            chain.note(format!("{}, its serviceName, is not headless (clusterIP: None).", own.id()))
        }
        Some(_) => {}
        None => {
            let text = format!(
                "The pods have no DNS names of their own: no Service has the name of its serviceName, {name:?}."
            );
            match services.iter().find(|other| is_headless(other) && service::selects(other, pod)) {
                Some(meant) => {
                    return doubt("unknown-hostname", set.id(), text)
                        .fix(format!("The headless {} selects them: make the names agree.", meant.id()))
                        .end();
                }
                None => chain.note(text),
            }
        }
    }
    Ok(())
}

fn skipped_nodes(chain: &mut Chain<'_>, set: &Value, pods: &[&Value]) -> Flow {
    let spec = typed(set.at("spec.template.spec")).unwrap_or_default();
    let nodes = chain.facts.list(NODE, "")?.iter();
    let skipped = nodes.filter(|node| pods.iter().all(|pod| pod.text("spec.nodeName") != node.name()));
    let reason =
        |node: &Value| match typed(node).is_ok_and(|node| pod_rules::placement::selects(&spec, &node)) {
            true => format!(
                "{} (taint {})",
                node.name(),
                list(node.list("spec.taints").iter().map(|taint| taint.text("key")))
            ),
            false => format!("{} (nodeSelector or affinity)", node.name()),
        };

    let reasons: Vec<String> = skipped.map(reason).collect();
    if !reasons.is_empty() {
        chain.note(format!("It has no pod on node {}.", list(reasons)));
    }
    Ok(())
}
