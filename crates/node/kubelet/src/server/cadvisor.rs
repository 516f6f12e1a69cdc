//! `/metrics/cadvisor`: containers' metrics under the names and labels that dashboards expect.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use ::metrics::Samples;
use http::Response;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;

use super::{Body, Dependencies, cgroup_series, stats};
use crate::model::pods::PodHandle;
use crate::model::spec;
use crate::resources::cgroup_stats;
use crate::runtime::stats::{Usage, value};

const CPU_USAGE: &str = "container_cpu_usage_seconds_total";
const WORKING_SET: &str = "container_memory_working_set_bytes";

pub async fn metrics(deps: &Dependencies) -> Result<String, Response<Body>> {
    let usage = stats::usage_with_layers(deps).await?;
    let m = &deps.machine;
    let mut samples = Samples::default();
    samples.add("machine_cpu_cores", "gauge", &[], m.cpus as f64);
    samples.add("machine_memory_bytes", "gauge", &[], m.memory_bytes as f64);

    let machine =
        [(CPU_USAGE, stats::node_cpu_nanos() as f64 / 1e9), (WORKING_SET, stats::node_memory(deps).0 as f64)];
    totals(&mut samples, "/", None, machine.into());
    for pod in deps.pods.list().iter().filter_map(|handle| handle.decode()) {
        pod_totals(deps, &mut samples, &pod);
    }

    let mut networks: BTreeMap<String, i32> = BTreeMap::new();
    for u in &usage {
        let handle = deps.pods.get(&u.uid);
        let pod = handle.as_deref().and_then(PodHandle::decode);
        container(deps, &mut samples, u, pod.as_ref(), handle.as_ref());
        if let Some(pod) = &pod
            && !spec::host_network(pod)
            && !networks.contains_key(&u.uid)
            && let Some(process) = process(deps, pod, &u.id)
        {
            networks.insert(u.uid.clone(), process);
        }
    }
    for (uid, process) in networks {
        if let Some(handle) = deps.pods.get(&uid) {
            network(deps, &mut samples, &handle, process);
        }
    }
    let mut out = String::new();
    samples.render(&mut out);
    Ok(out)
}

/// A process of a container that runs.
pub fn process(deps: &Dependencies, pod: &Pod, id: &str) -> Option<i32> {
    let processes = deps.cgroups.container_dir("cpu", pod, id)?.join("cgroup.procs");
    std::fs::read_to_string(processes).ok()?.lines().next()?.parse().ok()
}

fn container(
    deps: &Dependencies,
    samples: &mut Samples,
    u: &Usage,
    pod: Option<&Pod>,
    handle: Option<&Arc<PodHandle>>,
) {
    let observed = handle.map(|h| h.observed());
    let instance = observed.as_ref().and_then(|o| o.by_id(&u.id));
    let named = pod.and_then(|p| spec::find(p, &u.container)).and_then(|(_, c)| c.image);
    let image = named.or_else(|| instance.map(|i| i.image.clone())).unwrap_or_default();
    let dir = |controller: &str| deps.cgroups.container_dir(controller, pod?, &u.id);
    let group = dir("cpu")
        .and_then(|d| crate::resources::cgroup::path_of(&d))
        .unwrap_or_else(|| format!("/{}", u.id));
    let labels = [
        ("container", &*u.container),
        ("id", &group),
        ("image", &image),
        ("name", &u.id),
        ("namespace", &u.namespace),
        ("pod", &u.pod),
    ];
    let at = u.at.as_millisecond();
    let with = |label| [&labels[..1], &[label], &labels[1..]].concat();
    samples.add_at(CPU_USAGE, "counter", &with(("cpu", "total")), u.cpu_nanos as f64 / 1e9, at);
    let mut add = |name, kind, value| samples.add_at(name, kind, &labels, value, at);
    add("container_memory_usage_bytes", "gauge", value(&u.memory.usage_bytes) as f64);
    add(WORKING_SET, "gauge", value(&u.memory.working_set_bytes) as f64);
    add("container_memory_rss", "gauge", value(&u.memory.rss_bytes) as f64);
    add("container_fs_usage_bytes", "gauge", u.layer as f64);
    if let Some(instance) = instance {
        add("container_start_time_seconds", "gauge", (instance.started_at / 1_000_000_000) as f64);
    }
    for (name, value) in cgroup_series::read(&dir) {
        add(name, cgroup_series::kind(name), value);
    }
    add("container_last_seen", "gauge", u.at.as_second() as f64);

    let read = |controller, file| dir(controller).and_then(|d| std::fs::read_to_string(d.join(file)).ok());
    let files =
        ["io.stat", "blkio.throttle.io_serviced_recursive", "blkio.throttle.io_service_bytes_recursive"];
    let [unified, operations, bytes] = files.map(|file| read("blkio", file).unwrap_or_default());
    for (device, counts) in disk_io(&unified, &operations, &bytes) {
        let link = std::fs::read_link(Path::new("/sys/dev/block").join(&device)).ok();
        let name =
            link.and_then(|link| Some(format!("/dev/{}", link.file_name()?.to_str()?))).unwrap_or(device);
        let mut labels = labels.to_vec();
        labels.insert(1, ("device", &name));
        for (series, count) in DISK_SERIES.into_iter().zip(counts) {
            samples.add_at(series, "counter", &labels, count as f64, at);
        }
    }
}

/// As upstream, the totals of a pod or of the machine have empty labels for the container.
fn totals(samples: &mut Samples, id: &str, pod: Option<&Pod>, series: Vec<(&'static str, f64)>) {
    let now = Timestamp::now().as_millisecond();
    for (name, value) in series.into_iter().chain([("container_last_seen", (now / 1000) as f64)]) {
        let mut labels = vec![
            ("container", ""),
            ("id", id),
            ("image", ""),
            ("name", ""),
            ("namespace", pod.map_or("", spec::namespace)),
            ("pod", pod.map_or("", spec::name)),
        ];
        if name == CPU_USAGE {
            labels.insert(1, ("cpu", "total"));
        }
        samples.add_at(name, cgroup_series::kind(name), &labels, value, now);
    }
}

fn pod_totals(deps: &Dependencies, samples: &mut Samples, pod: &Pod) -> Option<()> {
    let dir = |controller: &str| deps.cgroups.pod_dir(controller, pod);
    let id = crate::resources::cgroup::path_of(&dir("cpu")?)?;
    let mut series = cgroup_series::read(&dir);
    series.push((CPU_USAGE, cgroup_stats::cpu_nanos(&dir("cpuacct")?)? as f64 / 1e9));
    if let Some(memory) = dir("memory").as_deref().and_then(cgroup_stats::memory) {
        series.extend([
            ("container_memory_usage_bytes", memory.usage as f64),
            (WORKING_SET, memory.working_set as f64),
            ("container_memory_rss", memory.rss as f64),
        ]);
    }

    totals(samples, &id, Some(pod), series);
    Some(())
}

const DISK_SERIES: [&str; 4] = [
    "container_fs_reads_total",
    "container_fs_writes_total",
    "container_fs_reads_bytes_total",
    "container_fs_writes_bytes_total",
];

/// The counts of [`DISK_SERIES`] by `major:minor`, from the file of cgroup v2 or the two of v1.
fn disk_io(unified: &str, operations: &str, bytes: &str) -> BTreeMap<String, [u64; 4]> {
    let mut devices: BTreeMap<String, [u64; 4]> = BTreeMap::new();
    for (text, keys) in [
        (unified, ["rios", "wios", "rbytes", "wbytes"]),
        (operations, ["Read", "Write", "", ""]),
        (bytes, ["", "", "Read", "Write"]),
    ] {
        for line in text.lines() {
            let words: Vec<&str> = line.split([' ', '=']).filter(|word| !word.is_empty()).collect();
            for pair in words.windows(2).skip(1) {
                if let (Some(at), Ok(count)) = (keys.iter().position(|key| *key == pair[0]), pair[1].parse())
                {
                    devices.entry(words[0].to_owned()).or_default()[at] = count;
                }
            }
        }
    }
    devices
}

fn network(deps: &Dependencies, samples: &mut Samples, handle: &PodHandle, process: i32) {
    let observed = handle.observed();
    let Some(sandbox) = observed.current() else { return };
    let (now, image) = (Timestamp::now().as_millisecond(), &deps.config.containerd.sandbox_image);
    let group = format!("/{}", sandbox.id);
    for interface in stats::network(&format!("/proc/{process}/net/dev")) {
        let labels = [
            ("container", ""),
            ("id", &*group),
            ("image", image),
            ("interface", &interface.name),
            ("name", &sandbox.id),
            ("namespace", &handle.namespace),
            ("pod", &handle.name),
        ];
        for (name, value) in [
            ("container_network_receive_bytes_total", interface.received.bytes),
            ("container_network_receive_packets_total", interface.received.packets),
            ("container_network_receive_errors_total", interface.received.errors),
            ("container_network_receive_packets_dropped_total", interface.received.dropped),
            ("container_network_transmit_bytes_total", interface.sent.bytes),
            ("container_network_transmit_packets_total", interface.sent.packets),
            ("container_network_transmit_errors_total", interface.sent.errors),
            ("container_network_transmit_packets_dropped_total", interface.sent.dropped),
        ] {
            samples.add_at(name, "counter", &labels, value as f64, now);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disk_io_is_read_from_either_version_of_cgroups() {
        let want = BTreeMap::from([("8:0".to_owned(), [1, 2, 30, 40])]);
        assert_eq!(disk_io("8:0 rbytes=30 wbytes=40 rios=1 wios=2 dbytes=0 dios=0\n", "", ""), want);
        assert_eq!(
            disk_io("", "8:0 Read 1\n8:0 Write 2\nTotal 3\n", "8:0 Read 30\n8:0 Write 40\n8:0 Sync 9\n"),
            want
        );
    }
}
