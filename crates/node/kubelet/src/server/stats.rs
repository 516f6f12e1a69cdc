//! Resource usage of the node, pods and containers, and the stats summary.

use std::collections::BTreeMap;
use std::fs;

use http::{Response, StatusCode};
use jiff::Timestamp;
use serde_json::{Value, json};

use super::{Body, Dependencies, text};
use crate::host::machine::{free_disk, memory_info, pids};
use crate::model::pods::PodHandle;
use crate::model::spec;
use crate::runtime::cri::api;
use crate::runtime::stats::{Usage, value};
use crate::volumes::usage;

pub type Outcome<T> = Result<T, Response<Body>>;

/// The usage of running containers.
pub async fn usage(deps: &Dependencies) -> Outcome<Vec<Usage>> {
    let usage = crate::runtime::stats::usage(&deps.cri, &deps.pods).await;
    usage.map_err(|e| text(StatusCode::INTERNAL_SERVER_ERROR, e.to_string()))
}

/// Processor time since boot, all processors together.
pub fn node_cpu_nanos() -> u64 {
    let Ok(stat) = fs::read_to_string("/proc/stat") else { return 0 };
    let ticks: Vec<u64> = stat
        .lines()
        .next()
        .unwrap_or_default()
        .split_whitespace()
        .skip(1)
        .filter_map(|t| t.parse().ok())
        .collect();
    // user nice system idle iowait irq softirq steal; idle and iowait do not count as usage.
    let busy: u64 =
        ticks.iter().take(8).enumerate().filter(|(i, _)| *i != 3 && *i != 4).map(|(_, t)| t).sum();
    busy * (1_000_000_000 / 100)
}

pub fn node_memory(deps: &Dependencies) -> (u64, u64) {
    let available = memory_info("MemAvailable").unwrap_or(0);
    (deps.machine.memory_bytes.saturating_sub(available), available)
}

fn fs_stats(path: &std::path::Path, at: &str) -> Value {
    let (free, total, inodes_free, inodes) = free_disk(path).unwrap_or_default();
    json!({
        "time": at, "availableBytes": free, "capacityBytes": total, "usedBytes": total.saturating_sub(free),
        "inodesFree": inodes_free, "inodes": inodes, "inodesUsed": inodes.saturating_sub(inodes_free),
    })
}

/// An interface's receive or transmit counters.
#[derive(Clone, Copy, Debug, Default)]
pub struct Traffic {
    pub bytes: u64,
    pub packets: u64,
    pub errors: u64,
    pub dropped: u64,
}

pub struct Interface {
    pub name: String,
    pub received: Traffic,
    pub sent: Traffic,
}

/// The interfaces but loopback, from `/proc/net/dev` as some process sees it.
pub fn network(path: &str) -> Vec<Interface> {
    let text = fs::read_to_string(path).unwrap_or_default();
    let traffic = |n: &[u64]| {
        Some(Traffic { bytes: *n.first()?, packets: *n.get(1)?, errors: *n.get(2)?, dropped: *n.get(3)? })
    };
    text.lines()
        .skip(2)
        .filter_map(|l| {
            let (name, rest) = l.split_once(':')?;
            let n: Vec<u64> = rest.split_whitespace().filter_map(|v| v.parse().ok()).collect();
            Some(Interface {
                name: name.trim().to_owned(),
                received: traffic(&n)?,
                sent: traffic(n.get(8..)?)?,
            })
        })
        .filter(|i| i.name != "lo")
        .collect()
}

/// A process in the pod's own network, if it has one.
fn network_process(deps: &Dependencies, containers: &[&Usage]) -> Option<i32> {
    let pod = deps.pods.get(&containers.first()?.uid)?.decode()?;
    if spec::host_network(&pod) {
        return None;
    }
    containers.iter().find_map(|container| super::cadvisor::process(deps, &pod, &container.id))
}

fn memory_json(memory: &api::MemoryUsage, at: &str) -> Value {
    json!({
        "time": at,
        "availableBytes": value(&memory.available_bytes),
        "usageBytes": value(&memory.usage_bytes),
        "workingSetBytes": value(&memory.working_set_bytes),
        "rssBytes": value(&memory.rss_bytes),
        "pageFaults": value(&memory.page_faults),
        "majorPageFaults": value(&memory.major_page_faults),
    })
}

/// A pod's volume and its usage.
pub struct Volume {
    pub name: String,
    /// The volume's PersistentVolumeClaim, if any.
    pub claim: Option<String>,
    pub usage: usage::Usage,
}

/// The pod's volumes whose usage is known, optionally only those backed by claims.
pub async fn volumes(deps: &Dependencies, handle: &PodHandle, claims_only: bool) -> Vec<Volume> {
    let (mounted, mut out) = (handle.volumes(), Vec::new());
    if mounted.is_empty() {
        return out;
    }
    let Some(pod) = handle.decode() else { return out };
    for volume in spec::spec(&pod).volumes.iter().flatten() {
        let Some(mounted) = mounted.get(&volume.name) else { continue };
        let claim = match (&volume.persistent_volume_claim, &volume.ephemeral) {
            (Some(source), _) => Some(source.claim_name.clone()),
            (_, Some(_)) => Some(format!("{}-{}", handle.name, volume.name)),
            _ if claims_only => continue,
            _ => None,
        };
        let Some(usage) = deps.volumes.usages.of(&deps.volumes.csi, mounted).await else { continue };
        out.push(Volume { name: volume.name.clone(), claim, usage });
    }
    out
}

fn volume_json(volume: &Volume, namespace: &str, at: &str) -> Value {
    let usage = &volume.usage;
    let mut out = json!({
        "time": at, "availableBytes": usage.available, "capacityBytes": usage.capacity, "usedBytes": usage.used,
        "inodesFree": usage.inodes_free, "inodes": usage.inodes, "inodesUsed": usage.inodes_used,
        "name": volume.name,
    });
    if let Some(claim) = &volume.claim {
        out["pvcRef"] = json!({"name": claim, "namespace": namespace});
    }
    out
}

fn interface_json(interface: &Interface) -> Value {
    json!({
        "name": interface.name, "rxBytes": interface.received.bytes, "rxErrors": interface.received.errors,
        "txBytes": interface.sent.bytes, "txErrors": interface.sent.errors,
    })
}

/// As upstream, the top-level fields report the first interface.
fn network_json(interfaces: &[Interface], at: &str) -> Value {
    let interfaces: Vec<Value> = interfaces.iter().map(interface_json).collect();
    let mut out = interfaces.first().cloned().unwrap_or_else(|| json!({"name": ""}));
    out["time"] = json!(at);
    out["interfaces"] = json!(interfaces);
    out
}

pub async fn summary(deps: &Dependencies) -> Outcome<Value> {
    let usage = usage(deps).await?;
    let now = Timestamp::now().to_string();
    let root = &deps.config.root_dir;
    let disk = fs_stats(root, &now);
    let mut pods: BTreeMap<String, Vec<&Usage>> = BTreeMap::new();
    for u in &usage {
        pods.entry(u.uid.clone()).or_default().push(u);
    }
    let mut volumes: BTreeMap<String, Vec<Value>> = BTreeMap::new();
    for uid in pods.keys() {
        let Some(handle) = deps.pods.get(uid) else { continue };
        let of_pod = self::volumes(deps, &handle, false).await;
        let shown = of_pod.iter().map(|volume| volume_json(volume, &handle.namespace, &now)).collect();
        volumes.insert(uid.clone(), shown);
    }
    let pods: Vec<Value> = pods
        .values()
        .filter_map(|containers| {
            let first = containers.first()?;
            let sum = |f: &dyn Fn(&Usage) -> u64| containers.iter().map(|c| f(c)).sum::<u64>();
            let started = |id: &str| {
                let handle = deps.pods.get(&first.uid)?;
                let observed = handle.observed();
                observed.by_id(id).map(|i| crate::model::observed::timestamp(i.started_at))
            };
            let rate = |c: &Usage| deps.rates.nano_cores(&c.id, c.at, c.cpu_nanos, started(&c.id));
            let start = |id: &str| started(id).map_or_else(|| now.clone(), |at| at.to_string());
            let log_usage = |c: &Usage| {
                let pod = format!("{}_{}_{}", c.namespace, c.pod, c.uid);
                usage::files(&deps.config.pod_logs_dir.join(pod).join(&c.container))
            };
            let list: Vec<Value> = containers
                .iter()
                .map(|c| {
                    let at = c.at.to_string();
                    let mut rootfs = disk.clone();
                    rootfs["usedBytes"] = json!(c.layer);
                    rootfs["inodesUsed"] = json!(c.inodes);
                    let mut logs = disk.clone();
                    (logs["usedBytes"], logs["inodesUsed"]) = (json!(log_usage(c).0), json!(log_usage(c).1));
                    json!({
                        "name": c.container,
                        "startTime": start(&c.id),
                        "cpu": {"time": at, "usageNanoCores": rate(c), "usageCoreNanoSeconds": c.cpu_nanos},
                        "memory": memory_json(&c.memory, &at),
                        "rootfs": rootfs,
                        "logs": logs,
                    })
                })
                .collect();
            let mut ephemeral = disk.clone();
            ephemeral["usedBytes"] = json!(sum(&|c| c.layer + log_usage(c).0));
            let mut pod = json!({
                "podRef": {"name": first.pod, "namespace": first.namespace, "uid": first.uid},
                "startTime": start(&first.id),
                "containers": list,
                "cpu": {"time": now, "usageNanoCores": sum(&rate), "usageCoreNanoSeconds": sum(&|c| c.cpu_nanos)},
                "memory": {
                    "time": now,
                    "usageBytes": sum(&|c| value(&c.memory.usage_bytes)),
                    "workingSetBytes": sum(&|c| value(&c.memory.working_set_bytes)),
                    "rssBytes": sum(&|c| value(&c.memory.rss_bytes)),
                    "availableBytes": 0, "pageFaults": 0, "majorPageFaults": 0,
                },
                "ephemeral-storage": ephemeral,
            });
            if let Some(volumes) = volumes.remove(&first.uid).filter(|volumes| !volumes.is_empty()) {
                pod["volume"] = json!(volumes);
            }
            if let Some(process) = network_process(deps, containers) {
                pod["network"] = network_json(&network(&format!("/proc/{process}/net/dev")), &now);
            }
            Some(pod)
        })
        .collect();
    let (used, available) = node_memory(deps);
    let (procs, max) = pids().unwrap_or_default();
    let cpu = node_cpu_nanos();
    // The total is cumulative since boot.
    let uptime = fs::read_to_string("/proc/uptime").unwrap_or_default();
    let uptime: f64 = uptime.split(' ').next().and_then(|s| s.parse().ok()).unwrap_or(0.0);
    let at = Timestamp::now();
    let booted = at - jiff::SignedDuration::from_secs(uptime as i64);
    let node_rate = deps.rates.nano_cores("", at, cpu, Some(booted));
    Ok(json!({
        "node": {
            "nodeName": deps.config.node_name,
            "startTime": deps.started_at.to_string(),
            "cpu": {"time": now, "usageNanoCores": node_rate, "usageCoreNanoSeconds": cpu},
            "memory": {
                "time": now, "availableBytes": available, "usageBytes": used, "workingSetBytes": used,
                "rssBytes": memory_info("AnonPages").unwrap_or(0), "pageFaults": 0, "majorPageFaults": 0,
            },
            "network": network_json(&network("/proc/net/dev"), &now),
            "fs": disk,
            "runtime": {"imageFs": fs_stats(&deps.runtime.image_dir, &now), "containerFs": disk},
            "rlimit": {"time": now, "maxpid": max, "curproc": procs},
        },
        "pods": pods,
    }))
}
