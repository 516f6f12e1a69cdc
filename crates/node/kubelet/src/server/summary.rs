//! `/stats/summary`.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use http::StatusCode;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use mounts::Space;
use serde_json::{Value, json};

use super::stats::{self, Interface, Outcome, Volume};
use super::{Dependencies, cadvisor, text};
use crate::host::machine::{memory_info, pids};
use crate::model::observed::timestamp;
use crate::model::pods::PodHandle;
use crate::model::spec;
use crate::resources::cgroup_stats;
use crate::runtime::stats::{Usage, value};
use crate::volumes::usage::files;

/// A pod with running containers.
struct Measured {
    handle: Arc<PodHandle>,
    pod: Pod,
    containers: Vec<Usage>,
    volumes: Vec<Volume>,
}

struct Summary {
    deps: Arc<Dependencies>,
    now: String,
    only_cpu_and_memory: bool,
}

pub async fn get(deps: &Arc<Dependencies>, only_cpu_and_memory: bool) -> Outcome<Value> {
    let all =
        if only_cpu_and_memory { stats::usage(deps).await? } else { stats::usage_with_layers(deps).await? };
    let mut by_pod: BTreeMap<String, Vec<Usage>> = BTreeMap::new();
    for usage in all {
        by_pod.entry(usage.uid.clone()).or_default().push(usage);
    }
    if !only_cpu_and_memory {
        stats::prefetch_volumes(deps).await;
    }
    let mut pods = Vec::new();
    for (uid, containers) in by_pod {
        let Some((pod, handle)) = deps.pods.get(&uid).and_then(|handle| Some((handle.decode()?, handle)))
        else {
            continue;
        };
        let volumes = if only_cpu_and_memory { Vec::new() } else { stats::volumes(deps, &handle).await };
        pods.push(Measured { handle, pod, containers, volumes });
    }
    let summary = Summary { deps: deps.clone(), now: Timestamp::now().to_string(), only_cpu_and_memory };
    // Logs are counted file by file.
    let build = move || json!({"node": summary.node(), "pods": pods.iter().map(|pod| summary.pod(pod)).collect::<Vec<_>>()});
    erased::spawn_blocking(build).await.map_err(|e| text(StatusCode::INTERNAL_SERVER_ERROR, e.to_string()))
}

impl Summary {
    fn node(&self) -> Value {
        let (deps, now) = (&self.deps, &self.now);
        let ((used, available), cpu) = (stats::node_memory(deps), stats::node_cpu_nanos());
        let uptime = std::fs::read_to_string("/proc/uptime").unwrap_or_default();
        let uptime: f64 = uptime.split(' ').next().and_then(|s| s.parse().ok()).unwrap_or(0.0);
        let booted = Timestamp::now() - jiff::SignedDuration::from_secs(uptime as i64);
        let faults = cgroup_stats::figures(Path::new("/proc/vmstat"));
        let (swapped, swap_free) = stats::node_swap(deps);
        let mut pods = self.group("pods", deps.started_at, |controller| deps.cgroups.pods_dir(controller));
        (pods["name"], pods["startTime"]) = (json!("pods"), json!(deps.started_at));
        let mut node = json!({
            "nodeName": deps.config.node_name,
            "startTime": booted,
            "systemContainers": [pods],
            "cpu": self.cpu("", cpu, booted),
            "memory": {
                "time": now, "availableBytes": available, "usageBytes": used, "workingSetBytes": used,
                "rssBytes": memory_info("AnonPages").unwrap_or(0),
                "pageFaults": faults.get("pgfault"), "majorPageFaults": faults.get("pgmajfault"),
            },
            "swap": {"time": now, "swapUsageBytes": swapped, "swapAvailableBytes": swap_free},
        });
        self.add_pressure(&mut node, |resource| Some(Path::new("/proc/pressure").join(resource)));
        if !self.only_cpu_and_memory {
            let ((tasks, max), images) =
                (pids().unwrap_or_default(), self.disk(&deps.runtime.image_dir, None));
            node["network"] = self.network(&stats::network("/proc/net/dev"));
            node["fs"] = self.disk(&deps.config.root_dir, None);
            node["runtime"] = json!({"imageFs": images, "containerFs": images});
            node["rlimit"] = json!({"time": now, "maxpid": max, "curproc": tasks});
        }
        node
    }

    fn pod(&self, measured: &Measured) -> Value {
        let (deps, Measured { handle, pod, containers, volumes }) = (&self.deps, measured);
        let started =
            handle.observed().current().map_or(deps.started_at, |sandbox| timestamp(sandbox.created_at));
        let dir = |controller: &str| deps.cgroups.pod_dir(controller, pod);
        let mut out = self.group(&handle.uid, started, dir);
        out["podRef"] = json!({"name": handle.name, "namespace": handle.namespace, "uid": handle.uid});
        out["startTime"] = json!(started);
        out["containers"] = containers.iter().map(|usage| self.container(measured, usage)).collect();
        if self.only_cpu_and_memory {
            return out;
        }
        let own = crate::node::eviction::own_files(&deps.config, pod);
        let layers = containers.iter().map(|usage| (usage.layer, usage.inodes));
        let used = layers.fold(own, |sum, (bytes, inodes)| (sum.0 + bytes, sum.1 + inodes));
        out["ephemeral-storage"] = self.disk(&deps.config.root_dir, Some(used));
        let groups = containers.iter().filter_map(|usage| deps.cgroups.container_dir("pids", pod, &usage.id));
        out["process_stats"] =
            json!({"process_count": groups.map(|dir| cgroup_stats::processes(&dir)).sum::<usize>()});
        if !volumes.is_empty() {
            out["volume"] = volumes.iter().map(|volume| self.volume(volume, &handle.namespace)).collect();
        }
        let process = containers.iter().find_map(|container| cadvisor::process(deps, pod, &container.id));
        if let Some(process) = process.filter(|_| !spec::host_network(pod)) {
            out["network"] = self.network(&stats::network(&format!("/proc/{process}/net/dev")));
        }
        out
    }

    fn container(&self, Measured { handle, pod, .. }: &Measured, usage: &Usage) -> Value {
        let (deps, memory, at) = (&self.deps, &usage.memory, usage.at);
        let started = handle.observed().by_id(&usage.id).map(|instance| timestamp(instance.started_at));
        let rate = deps.rates.nano_cores(&usage.id, at, usage.cpu_nanos, started);
        let mut out = json!({
            "name": usage.container,
            "startTime": started.unwrap_or(at),
            "cpu": {"time": at, "usageNanoCores": rate, "usageCoreNanoSeconds": usage.cpu_nanos},
            "memory": {
                "time": at, "availableBytes": value(&memory.available_bytes), "usageBytes": value(&memory.usage_bytes),
                "workingSetBytes": value(&memory.working_set_bytes), "rssBytes": value(&memory.rss_bytes),
                "pageFaults": value(&memory.page_faults), "majorPageFaults": value(&memory.major_page_faults),
            },
        });
        let dir = |controller: &str| deps.cgroups.container_dir(controller, pod, &usage.id);
        if let Some(memory) = dir("memory").as_deref().and_then(cgroup_stats::memory) {
            out["swap"] = json!({"time": self.now, "swapUsageBytes": memory.swap});
        }
        self.add_pressure(&mut out, |resource| Some(dir("unified")?.join(format!("{resource}.pressure"))));
        if !self.only_cpu_and_memory {
            let logs = crate::pod::sandbox::log_dir(&deps.config, pod).join(&usage.container);
            out["rootfs"] = self.disk(&deps.runtime.image_dir, Some((usage.layer, usage.inodes)));
            out["logs"] = self.disk(&deps.config.pod_logs_dir, Some(files(&logs)));
        }
        out
    }

    /// The usage of a cgroup, whose directory for a controller `dir` gives. `key` tells it from other cgroups.
    fn group(&self, key: &str, started: Timestamp, dir: impl Fn(&str) -> Option<PathBuf>) -> Value {
        let mut out = json!({});
        if let Some(nanos) = dir("cpuacct").as_deref().and_then(cgroup_stats::cpu_nanos) {
            out["cpu"] = self.cpu(key, nanos, started);
        }
        if let Some(memory) = dir("memory").as_deref().and_then(cgroup_stats::memory) {
            out["memory"] = json!({
                "time": self.now, "usageBytes": memory.usage, "workingSetBytes": memory.working_set, "rssBytes": memory.rss,
                "pageFaults": memory.page_faults, "majorPageFaults": memory.major_page_faults,
            });
            if let Some(limit) = memory.limit {
                out["memory"]["availableBytes"] = json!(limit.saturating_sub(memory.working_set));
            }
            out["swap"] = json!({"time": self.now, "swapUsageBytes": memory.swap});
        }
        self.add_pressure(&mut out, |resource| Some(dir("unified")?.join(format!("{resource}.pressure"))));
        out
    }

    fn cpu(&self, key: &str, nanos: u64, started: Timestamp) -> Value {
        let rate = self.deps.rates.nano_cores(key, Timestamp::now(), nanos, Some(started));
        json!({"time": self.now, "usageNanoCores": rate, "usageCoreNanoSeconds": nanos})
    }

    fn add_pressure(&self, stats: &mut Value, file: impl Fn(&str) -> Option<PathBuf>) {
        for resource in
            ["cpu", "memory", "io"].into_iter().filter(|name| *name != "io" || !self.only_cpu_and_memory)
        {
            let Some(pressure) = file(resource).as_deref().and_then(cgroup_stats::pressure) else { continue };
            stats[resource]["psi"] = json!(pressure);
            if stats[resource]["time"].is_null() {
                stats[resource]["time"] = json!(self.now);
            }
        }
    }

    /// The file system of `path`. `part` has the bytes and inodes to report as used, instead of all that are.
    fn disk(&self, path: &Path, part: Option<(u64, u64)>) -> Value {
        let Space { free_bytes, bytes, free_inodes, inodes } = Space::of(path).unwrap_or_default();
        let (used, inodes_used) =
            part.unwrap_or((bytes.saturating_sub(free_bytes), inodes.saturating_sub(free_inodes)));
        json!({
            "time": self.now, "availableBytes": free_bytes, "capacityBytes": bytes, "usedBytes": used,
            "inodesFree": free_inodes, "inodes": inodes, "inodesUsed": inodes_used,
        })
    }

    fn volume(&self, volume: &Volume, namespace: &str) -> Value {
        let usage = &volume.usage;
        let mut out = json!({
            "time": self.now, "availableBytes": usage.available, "capacityBytes": usage.capacity, "usedBytes": usage.used,
            "inodesFree": usage.inodes_free, "inodes": usage.inodes, "inodesUsed": usage.inodes_used, "name": volume.name,
        });
        if let Some(claim) = &volume.claim {
            out["pvcRef"] = json!({"name": claim, "namespace": namespace});
        }
        out
    }

    /// The top-level fields are those of `eth0`, or else of the first interface.
    fn network(&self, interfaces: &[Interface]) -> Value {
        let show = |interface: &Interface| {
            json!({
                "name": interface.name, "rxBytes": interface.received.bytes, "rxErrors": interface.received.errors,
                "txBytes": interface.sent.bytes, "txErrors": interface.sent.errors,
            })
        };
        let main = interfaces.iter().find(|interface| interface.name == "eth0").or(interfaces.first());
        let mut out = main.map_or_else(|| json!({"name": ""}), show);
        (out["time"], out["interfaces"]) = (json!(self.now), interfaces.iter().map(show).collect());
        out
    }
}
