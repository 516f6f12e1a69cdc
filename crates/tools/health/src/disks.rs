//! The disks of one node that are nearly full, have stalled or take no writes.

use api::value::Read as _;
use client::{ApiError, JsonApi};
use serde_json::Value;
use tokio::time::Instant;
use why::{Object, Step};

use crate::clock_reading::Reading;
use crate::findings::Findings;
use crate::node::Node;

/// Kubelets evict pods below 5 %.
const FULL_BELOW_PERCENT: u64 = 10;
/// Higher, so that a disk at the threshold is not posted again and again.
const RECOVERED_FROM_PERCENT: u64 = 12;

/// Also returns the kubelet's list of its local volumes, or null.
pub async fn check(api: &JsonApi, node: &Node) -> (Findings, Value) {
    let name = node.name();
    let prefix = format!("disk/{name}/");
    let mut findings = Findings::default();

    let (listing, (summary, clock)) =
        tokio::join!(ask_kubelet(api, name, "localVolumes?check=true"), ask_for_summary(api, name));
    findings.clocks.extend(clock);

    // Upstream's kubelet has no local volumes.
    match (client::unless_absent(listing).map(Option::unwrap_or_default), summary) {
        (Ok(listing), _) if !listing.list("faults").is_empty() => add_faults(&mut findings, node, &listing),
        (Ok(listing), Ok(summary)) => {
            if !node.ignores("disk-full") {
                add_full(&mut findings, name, &summary, &listing["disk"]);
            }
            return (findings, listing);
        }
        _ if node.ignores("unchecked") || node.ignores("kubelet-unreachable") => {}
        (Err(error), _) | (_, Err(error)) if error.code() == Some(403) => {
            findings.forbidden.insert("the nodes' disks".into());
        }
        (Err(error), _) | (_, Err(error)) => {
            findings.unchecked(&format!("disks of Node {name}"), &prefix, error)
        }
    }

    findings.notices.undecided.push(prefix);
    (findings, Value::Null)
}

/// The kubelet's statistics, and the time that they show.
pub async fn ask_for_summary(api: &JsonApi, node: &str) -> (Result<Value, ApiError>, Option<Reading>) {
    let asked = Instant::now();
    let summary = ask_kubelet(api, node, "stats/summary").await;
    let clock = summary.as_ref().ok().and_then(|summary| Reading::of_summary(node, summary, asked));
    (summary, clock)
}

async fn ask_kubelet(api: &JsonApi, node: &str, path: &str) -> Result<Value, ApiError> {
    let path = format!("/api/v1/nodes/{}/proxy/{path}", client::path::segment(node)?);
    api.get(&path).await
}

fn add_faults(findings: &mut Findings, node: &Node, listing: &Value) {
    let name = node.name();
    for (state, cause, predicate) in
        [("stalled", "disk-stalled", "has stalled"), ("failed", "disk-failed", "takes no writes")]
    {
        let faults = listing.list("faults").iter().filter(|fault| fault["state"] == state);
        let lines =
            Vec::from_iter(faults.map(|fault| format!("{}: {}", fault.text("path"), fault.text("message"))));
        if !lines.is_empty() && !node.ignores(cause) {
            let step = Step::broken(
                cause,
                Object::new("Node", None, name),
                format!("A disk of Node {name} {predicate}."),
            )
            .with(lines)
            .fix("See dmesg on that machine, and check the disk, its cable or its file server.");
            findings.add(format!("disk/{name}/{state}/"), step);
        }
    }
}

fn free_percent(disk: &Value, free: &str, total: &str) -> Option<u64> {
    disk[free].as_u64()?.saturating_mul(100).checked_div(disk[total].as_u64()?)
}

fn add_full(findings: &mut Findings, node: &str, summary: &Value, volumes_disk: &Value) {
    let own = [
        ("data", &summary["node"]["fs"]),
        ("images", &summary["node"]["runtime"]["imageFs"]),
        ("volumes", volumes_disk),
    ];
    let mut disks = Vec::from_iter(own.map(|(name, disk)| (name.to_owned(), disk)));
    let volumes = summary.list("pods").iter().flat_map(|pod| pod.list("volume"));
    for volume in volumes.filter(|volume| volume.has("pvcRef")) {
        disks.push((
            format!("claim {}/{}", volume.text("pvcRef.namespace"), volume.text("pvcRef.name")),
            volume,
        ));
    }

    for (index, (name, disk)) in disks.iter().enumerate() {
        let key = format!("disk/{node}/{name}/");
        // Most of them are directories on one of the node's disks, and several pods may share a claim.
        if own.iter().take(index).any(|(_, earlier)| is_same_disk(earlier, disk))
            || findings.notices.problems.contains_key(&key)
        {
            continue;
        }

        let space = free_percent(disk, "availableBytes", "capacityBytes").map(|free| (free, "space"));
        let inodes = free_percent(disk, "inodesFree", "inodes").map(|free| (free, "inodes"));
        match space.into_iter().chain(inodes).min() {
            Some((free, what)) if free < FULL_BELOW_PERCENT => {
                let text =
                    format!("On node {node}, the disk for the {name} has {free} % of its {what} left.");
                let step = Step::broken("disk-full", Object::new("Node", None, node), text);
                findings.add(key, step.fix("Delete files, or enlarge the disk. See isopod volume list."));
            }
            Some((free, _)) if free >= RECOVERED_FROM_PERCENT => {}
            _ => findings.notices.undecided.push(key),
        }
    }
}

/// Two disks may have the same size. The readings of one disk differ a little, because they are not of one instant.
fn is_same_disk(a: &Value, b: &Value) -> bool {
    let free = |disk| free_percent(disk, "availableBytes", "capacityBytes").unwrap_or_default();
    a["capacityBytes"] == b["capacityBytes"] && free(a).abs_diff(free(b)) <= 2
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn each_full_disk_is_one_problem() {
        let root = json!({"availableBytes": 70, "capacityBytes": 1000});
        let claim = json!({"pvcRef": {"namespace": "shop", "name": "db"}, "availableBytes": 900, "capacityBytes": 1000,
            "inodesFree": 0, "inodes": 5});
        let summary =
            json!({"node": {"fs": root, "runtime": {"imageFs": root}}, "pods": [{"volume": [claim, claim]}]});

        let mut findings = Findings::default();
        add_full(&mut findings, "a", &summary, &json!({"availableBytes": 11, "capacityBytes": 100}));
        assert_eq!(findings.problems.len(), 2);
        assert_eq!(
            Vec::from_iter(findings.notices.problems.into_keys()),
            ["disk/a/claim shop/db/", "disk/a/data/"]
        );
        assert_eq!(findings.notices.undecided, ["disk/a/volumes/"]);
    }
}
