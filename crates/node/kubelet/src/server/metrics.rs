//! `/metrics` and related endpoints, in the Prometheus text format.

use std::collections::{BTreeMap, HashMap, HashSet};

use ::metrics::{Process, Samples};
use cri::api;
use jiff::Timestamp;

use super::Dependencies;
use super::stats::{self, Outcome};
use crate::config::Config;
use crate::metrics::KubeletCertificate;
use crate::model::spec;
use crate::resources::cgroup_stats;
use crate::runtime::stats::value;
use crate::volumes;

const COUNTER: &str = "counter";
const GAUGE: &str = "gauge";

/// The kubelet's own metrics and the usage of persistent volume claims.
pub async fn own(deps: &Dependencies) -> String {
    let mut samples = Samples::default();
    let pods = deps.pods.list();
    let running = pods.iter().filter(|p| p.observed().current().is_some()).count();
    let mut states: BTreeMap<&str, usize> = BTreeMap::new();
    let (mut desired, mut mounted) = (HashMap::<String, usize>::new(), HashMap::<String, usize>::new());
    for handle in &pods {
        for instance in &handle.observed().instances {
            let state = match instance.state {
                api::ContainerState::Created => "created",
                api::ContainerState::Running => "running",
                api::ContainerState::Exited => "exited",
                _ => "unknown",
            };
            *states.entry(state).or_default() += 1;
        }
        let (Some(pod), known) = (handle.decode(), handle.volumes()) else { continue };
        for volume in spec::used_volumes(&pod) {
            let there = known.get(&volume.name);
            let plugin = there.map_or_else(|| volumes::plugin(volume, None), |there| there.plugin.clone());
            if there.is_some() {
                *mounted.entry(plugin.clone()).or_default() += 1;
            }
            if handle.is_admitted() {
                *desired.entry(plugin).or_default() += 1;
            }
        }
    }
    let mut gauge =
        |name, labels: &[(&str, &str)], value: usize| samples.add(name, GAUGE, labels, value as f64);
    gauge("kubelet_node_name", &[("node", &deps.config.node_name)], 1);
    gauge("kubelet_running_pods", &[], running);
    for is_static in [true, false] {
        let count = pods.iter().filter(|pod| pod.is_static == is_static).count();
        gauge("kubelet_desired_pods", &[("static", if is_static { "true" } else { "" })], count);
    }
    for (state, count) in states {
        gauge("kubelet_running_containers", &[("container_state", state)], count);
    }
    for (state, volumes) in [("actual_state_of_world", mounted), ("desired_state_of_world", desired)] {
        for (plugin, count) in volumes {
            gauge("volume_manager_total_volumes", &[("plugin_name", &plugin), ("state", state)], count);
        }
    }
    gauge("kubernetes_build_info", apimachinery::version::BUILD_INFO, 1);
    certificates(&deps.config, &mut samples);
    claims(deps, &mut samples).await;
    let mut out = String::with_capacity(16 << 10);
    samples.render(&mut out);
    deps.config.feature_gates.publish(&deps.metrics.families);
    deps.metrics.families.render(&mut out);
    deps.config.node_metrics.render(&mut out);
    deps.client.request_metrics().render(&mut out);
    Process::default().render(&mut out);
    out
}

fn certificates(config: &Config, samples: &mut Samples) {
    if let Some(file) = &config.client_certificate {
        KubeletCertificate::Client.sample(file, Timestamp::now(), samples);
    }
    if let Some((file, _)) = &config.tls {
        KubeletCertificate::Serving.sample(file, Timestamp::now(), samples);
    }
}

async fn claims(deps: &Dependencies, samples: &mut Samples) {
    stats::prefetch_volumes(deps).await;
    let mut seen = HashSet::new();
    for handle in deps.pods.list() {
        for (claim, mounted) in stats::claims(&handle) {
            if !seen.insert((handle.namespace.clone(), claim.clone())) {
                continue;
            }
            let Some(usage) = deps.volumes.usages.of_claim(&deps.volumes.csi, &mounted).await else {
                continue;
            };

            let labels = [("namespace", &*handle.namespace), ("persistentvolumeclaim", &*claim)];
            for (name, value) in [
                ("kubelet_volume_stats_capacity_bytes", usage.capacity),
                ("kubelet_volume_stats_available_bytes", usage.available),
                ("kubelet_volume_stats_used_bytes", usage.used),
                ("kubelet_volume_stats_inodes", usage.inodes),
                ("kubelet_volume_stats_inodes_free", usage.inodes_free),
                ("kubelet_volume_stats_inodes_used", usage.inodes_used),
            ] {
                samples.add(name, GAUGE, &labels, value as f64);
            }
        }
    }
}

/// `/metrics/slis`: whether the kubelet answers, and whether it last reported its node as Ready.
pub fn slis(deps: &Dependencies) -> String {
    let (mut samples, mut out) = (Samples::default(), String::new());
    for (name, kind, holds) in [("ping", "healthz", true), ("node", "readyz", *deps.config.ready.borrow())] {
        samples.add(
            "kubernetes_healthcheck",
            GAUGE,
            &[("name", name), ("type", kind)],
            f64::from(u8::from(holds)),
        );
    }
    samples.render(&mut out);
    out
}

pub fn probes(deps: &Dependencies) -> String {
    let mut out = String::new();
    deps.metrics.probes.render(&mut out);
    out
}

/// CPU and memory of node, pods and containers, for the metrics API.
pub async fn resource(deps: &Dependencies) -> Outcome<String> {
    let usage = stats::usage(deps).await?;
    let (mut samples, now) = (Samples::default(), Timestamp::now().as_millisecond());
    let (used, _) = stats::node_memory(deps);
    let seconds = |nanos: u64| nanos as f64 / 1e9;
    samples.add_at("node_cpu_usage_seconds_total", COUNTER, &[], seconds(stats::node_cpu_nanos()), now);
    samples.add_at("node_memory_working_set_bytes", GAUGE, &[], used as f64, now);
    samples.add_at("node_swap_usage_bytes", GAUGE, &[], stats::node_swap(deps).0 as f64, now);
    let mut pods = BTreeMap::new();
    for u in &usage {
        let labels = [("container", &*u.container), ("namespace", &*u.namespace), ("pod", &*u.pod)];
        let (at, memory) = (u.at.as_millisecond(), value(&u.memory.working_set_bytes));
        samples.add_at("container_cpu_usage_seconds_total", COUNTER, &labels, seconds(u.cpu_nanos), at);
        samples.add_at("container_memory_working_set_bytes", GAUGE, &labels, memory as f64, at);
        if let Some(handle) = deps.pods.get(&u.uid)
            && let Some(instance) = handle.observed().by_id(&u.id)
        {
            let started = instance.started_at as f64 / 1e9;
            samples.add("container_start_time_seconds", GAUGE, &labels, started);
        }
        let pod = pods.entry(&u.uid).or_insert_with(|| deps.pods.get(&u.uid)?.decode());
        let dir = pod.as_ref().and_then(|pod| deps.cgroups.container_dir("memory", pod, &u.id));
        if let Some(memory) = dir.as_deref().and_then(cgroup_stats::memory) {
            samples.add_at("container_swap_usage_bytes", GAUGE, &labels, memory.swap as f64, now);
        }
    }
    // From the pod's cgroup: the sum of its containers would fall when one restarts.
    for pod in pods.values().flatten() {
        let labels = [("namespace", spec::namespace(pod)), ("pod", spec::name(pod))];
        if let Some(nanos) = deps.cgroups.pod_dir("cpuacct", pod).as_deref().and_then(cgroup_stats::cpu_nanos)
        {
            samples.add_at("pod_cpu_usage_seconds_total", COUNTER, &labels, seconds(nanos), now);
        }
        if let Some(memory) = deps.cgroups.pod_dir("memory", pod).as_deref().and_then(cgroup_stats::memory) {
            samples.add_at("pod_memory_working_set_bytes", GAUGE, &labels, memory.working_set as f64, now);
            samples.add_at("pod_swap_usage_bytes", GAUGE, &labels, memory.swap as f64, now);
        }
    }
    samples.add("resource_scrape_error", GAUGE, &[], 0.0);
    let mut out = String::new();
    samples.render(&mut out);
    Ok(out)
}
