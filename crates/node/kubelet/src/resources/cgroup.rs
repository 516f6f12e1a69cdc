//! Pod cgroups: names, limits, creation and removal, for cgroup v1 (a hierarchy per controller) and v2 (unified). With
//! the systemd driver, systemd creates the slices.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use cri::api::{HugepageLimit, LinuxContainerResources};
use k8s_openapi::api::core::v1::{Container, Pod, ResourceRequirements};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::memory_qos::{Levels, MemoryQos};
use super::{cgroup_stats, oom_score, slices, swap};
use crate::host::machine::{disk_of, memory_info};
use crate::metrics::CgroupCalls;
use crate::model::quantity;
use crate::model::spec::{self, Qos};
use crate::model::totals::{Totals, pod_totals};

const ROOT: &str = "/sys/fs/cgroup";
const CPU_PERIOD: i64 = 100_000;
const CPU_SHARES_MIN: i64 = 2;
const CPU_SHARES_MAX: i64 = 262_144;
/// How long the removal of a cgroup waits for killed processes. On a busy node, they need a while to get CPU time and exit.
const KILL_TIMEOUT: Duration = Duration::from_secs(3);
const KILL_PAUSE: Duration = Duration::from_millis(10);

/// Why a resize has to wait: the kernel would kill processes to meet the limit.
#[derive(Debug, thiserror::Error)]
#[error("attempting to set {what} memory limit ({limit}) below current usage ({usage})")]
pub struct BelowUsage {
    what: String,
    limit: u64,
    usage: u64,
    old_limit: Option<u64>,
}

#[derive(Clone)]
pub struct Cgroups {
    pub v2: bool,
    pub systemd: bool,
    /// Path of the cgroup that holds all pods: `kubepods` below the configured root.
    pods: String,
    /// Mounted hierarchies; one for version 2.
    hierarchies: Vec<PathBuf>,
    memory_capacity: i64,
    pub memory_allocatable: i64,
    pub memory_qos: MemoryQos,
    /// The PID limit per pod.
    pub pids_max: Option<i64>,
    /// The PID limit of all pods together.
    pub pids_total: Option<u64>,
    calls: Option<CgroupCalls>,
    /// Whether CPU limits are enforced with CFS quotas.
    pub cpu_quota: bool,
    pub single_process_oom_kill: bool,
    /// Whether the CPU manager's policy is static, and pods with exclusive CPUs go without a quota.
    pub(crate) static_cpus: bool,
    /// The node's huge page sizes, in bytes.
    pub hugepage_sizes: Vec<i64>,
    /// The swap behaviour and capacity, if the kernel has swap accounting.
    swap: Option<(swap::Behavior, i64)>,
}

impl Cgroups {
    /// `root` is the parent of the pod cgroups; empty or `/` for the root cgroup.
    pub fn detect(systemd: bool, root: &str, memory_capacity: i64) -> Cgroups {
        let v2 = Path::new(ROOT).join("cgroup.controllers").exists();
        let hierarchies = if v2 {
            vec![PathBuf::from(ROOT)]
        } else {
            let mut dirs: Vec<PathBuf> = fs::read_dir(ROOT)
                .into_iter()
                .flatten()
                .flatten()
                .filter(|e| e.file_type().is_ok_and(|t| t.is_dir()))
                .map(|e| e.path())
                .collect();
            dirs.sort();
            dirs
        };
        Cgroups {
            v2,
            systemd,
            pods: pods_group(root),
            hierarchies,
            memory_capacity,
            memory_allocatable: memory_capacity,
            memory_qos: MemoryQos::default(),
            pids_max: None,
            pids_total: None,
            calls: None,
            cpu_quota: true,
            single_process_oom_kill: false,
            static_cpus: false,
            hugepage_sizes: Vec::new(),
            swap: None,
        }
    }

    /// Groups in no hierarchy, for a node that may not create any.
    pub(crate) fn absent(memory_capacity: i64) -> Cgroups {
        Cgroups { v2: false, hierarchies: Vec::new(), ..Cgroups::detect(false, "", memory_capacity) }
    }

    /// Groups that are plain directories below `hierarchy`, whose name is that of a version 1 controller.
    #[cfg(test)]
    pub(crate) fn simulated(hierarchy: PathBuf) -> Cgroups {
        Cgroups { v2: false, hierarchies: vec![hierarchy], ..Cgroups::detect(false, "", 1 << 30) }
    }

    /// The cgroup parent of a pod's containers in CRI.
    pub fn parent(&self, pod: &Pod) -> String {
        self.pod_group(spec::uid(pod), spec::qos(pod))
    }

    fn pod_group(&self, uid: &str, qos: Qos) -> String {
        let class = match qos {
            Qos::Guaranteed => "",
            Qos::Burstable => "burstable",
            Qos::BestEffort => "besteffort",
        };
        if self.systemd {
            // A slice's name contains its path: a-b.slice is a child of a.slice.
            let (uid, pods) = (uid.replace('-', "_"), self.pods.replace('/', "-"));
            match class {
                "" => format!("{pods}-pod{uid}.slice"),
                class => format!("{pods}-{class}-pod{uid}.slice"),
            }
        } else {
            match class {
                "" => format!("/{}/pod{uid}", self.pods),
                class => format!("/{}/{class}/pod{uid}", self.pods),
            }
        }
    }

    /// Detects swap accounting. Call it after [`Cgroups::prepare`], because the root cgroup does not expose it.
    pub fn detect_swap(&mut self, behavior: swap::Behavior) {
        let file = match self.v2 {
            true => self.pods_dir("memory").map(|dir| dir.join("memory.swap.max")),
            false => self.controller("memory").map(|base| base.join("memory.memsw.limit_in_bytes")),
        };
        let counts = file.is_some_and(|file| file.exists());
        let total = memory_info("SwapTotal").unwrap_or(0) as i64;
        self.swap = counts.then_some((behavior, total));
    }

    /// Creates the parent cgroups of all pods, with a total limit of `memory` bytes.
    pub fn prepare(&self, cpu_milli: i64, memory: Option<i64>) {
        if self.systemd {
            let pods = self.pods.replace('/', "-");
            for (name, shares, memory, pids) in [
                (format!("{pods}.slice"), milli_to_shares(cpu_milli), memory, self.pids_total),
                (format!("{pods}-burstable.slice"), CPU_SHARES_MIN, None, None),
                (format!("{pods}-besteffort.slice"), CPU_SHARES_MIN, None, None),
            ] {
                let properties = [
                    ("CPUWeight", shares_to_weight(shares) as u64),
                    ("MemoryMax", memory.map_or(u64::MAX, |bytes| bytes as u64)),
                    ("TasksMax", pids.unwrap_or(u64::MAX)),
                ];
                if let Err(error) = slices::make(&name, &properties) {
                    tracing::warn!(slice = name, %error, "failed to create a systemd slice for pods");
                }
            }
            return;
        }
        for (path, shares) in [
            (self.pods.clone(), milli_to_shares(cpu_milli)),
            (format!("{}/burstable", self.pods), CPU_SHARES_MIN),
            (format!("{}/besteffort", self.pods), CPU_SHARES_MIN),
        ] {
            if let Err(error) = self.make(&path).and_then(|()| self.set_shares(&path, shares)) {
                tracing::warn!(path, %error, "failed to set up a cgroup for pods");
            }
        }
        if let Err(error) = self.limit_memory(&self.pods, memory) {
            tracing::warn!(
                path = self.pods,
                %error,
                "failed to set the memory limit of the cgroup of all pods"
            );
        }
        let pids = self.pids_total.map_or_else(|| "max".to_owned(), |pids| pids.to_string());
        if let Err(error) = self.write("pids", &self.pods, "pids.max", &pids) {
            tracing::warn!(path = self.pods, %error, "failed to set the PID limit of the cgroup of all pods");
        }
    }

    /// Has version 1 count pods' I/O on the disk of `path`. Recent kernels begin that only when a limit is written for
    /// the disk, and a limit of zero is none.
    pub fn count_disk_io(&self, path: &Path) -> io::Result<()> {
        let (Some(dir), Some(disk)) = (self.pods_dir("blkio").filter(|_| !self.v2), disk_of(path)) else {
            return Ok(());
        };
        fs::create_dir_all(&dir)?;
        let limits = dir.join("blkio.throttle.read_bps_device");
        match fs::read_to_string(&limits)?.split_whitespace().any(|word| word == disk) {
            true => Ok(()),
            false => fs::write(limits, format!("{disk} 0")),
        }
    }

    /// Gives the cgroup of Burstable pods the weight of these CPU requests.
    pub(crate) fn weigh_burstable(&self, milli: i64) -> io::Result<()> {
        let shares = milli_to_shares(milli);
        if !self.systemd {
            return self.set_shares(&format!("{}/burstable", self.pods), shares);
        }
        let slice = format!("{}-burstable.slice", self.pods.replace('/', "-"));
        slices::make(&slice, &[("CPUWeight", shares_to_weight(shares) as u64)]).map_err(io::Error::other)
    }

    /// Protects the memory that all pods request, and the Burstable ones among them. A cgroup's protection ends at its parent's.
    pub(crate) fn reserve_memory(&self, all: i64, burstable: i64) -> io::Result<()> {
        let slice = self.pods.replace('/', "-");
        let (top, below) = match self.systemd {
            true => (format!("{slice}.slice"), format!("{slice}-burstable.slice")),
            false => (self.pods.clone(), format!("{}/burstable", self.pods)),
        };
        self.set_memory_levels(&top, Levels { min: all, low: burstable, high: None })?;
        self.set_memory_levels(&below, Levels { min: 0, low: burstable, high: None })
    }

    /// Writes only if the cgroup has other levels, so a node that never had memory QoS is left alone.
    fn set_memory_levels(&self, group: &str, levels: Levels) -> io::Result<()> {
        let Some(dir) = self.dir("memory", group).filter(|_| self.v2) else { return Ok(()) };
        let is_set = |(file, value): &(&str, String)| {
            fs::read_to_string(dir.join(file))
                .map_or(levels == Levels::default(), |found| found.trim() == value)
        };
        if levels.files().iter().all(is_set) {
            return Ok(());
        }

        match self.systemd {
            true => slices::make(group, &levels.slice_properties()).map_err(io::Error::other),
            false => levels.files().iter().try_for_each(|(file, value)| fs::write(dir.join(file), value)),
        }
    }

    fn limit_memory(&self, path: &str, memory: Option<i64>) -> io::Result<()> {
        match (self.v2, memory) {
            (true, None) => self.write("memory", path, "memory.max", "max"),
            (true, Some(bytes)) => self.write("memory", path, "memory.max", &bytes.to_string()),
            (false, memory) => {
                self.write("memory", path, "memory.limit_in_bytes", &memory.unwrap_or(-1).to_string())
            }
        }
    }

    fn make(&self, path: &str) -> io::Result<()> {
        if self.v2 {
            // A cgroup has only the controllers that all its ancestors enable for their subtrees.
            let mut dir = PathBuf::from(ROOT);
            for part in Path::new(path).components() {
                let control = dir.join("cgroup.subtree_control");
                for controller in ["+cpu", "+cpuset", "+memory", "+io", "+pids", "+hugetlb"] {
                    let _ = fs::write(&control, controller);
                }
                dir.push(part);
                fs::create_dir_all(&dir)?;
            }
            return Ok(());
        }
        for controller in ["cpu", "memory", "pids"] {
            if let Some(base) = self.controller(controller) {
                fs::create_dir_all(base.join(path))?;
            }
        }
        Ok(())
    }

    fn controller(&self, name: &str) -> Option<PathBuf> {
        if self.v2 {
            return self.hierarchies.first().cloned();
        }
        // Controllers may share a hierarchy, as in "cpu,cpuacct".
        self.hierarchies
            .iter()
            .find(|h| h.file_name().is_some_and(|n| n.to_string_lossy().split(',').any(|c| c == name)))
            .cloned()
    }

    fn write(&self, controller: &str, path: &str, file: &str, value: &str) -> io::Result<()> {
        match self.controller(controller) {
            Some(base) => fs::write(base.join(path).join(file), value),
            None => Ok(()),
        }
    }

    fn set_shares(&self, path: &str, shares: i64) -> io::Result<()> {
        if self.v2 {
            self.write("cpu", path, "cpu.weight", &shares_to_weight(shares).to_string())
        } else {
            self.write("cpu", path, "cpu.shares", &shares.to_string())
        }
    }

    /// Whether the pod cgroup gets a CFS quota. It would throttle containers with exclusive CPUs.
    pub(crate) fn has_cpu_quota(&self, pod: &Pod) -> bool {
        let mut containers = spec::init_containers(pod).iter().chain(&spec::spec(pod).containers);
        self.cpu_quota && !(self.static_cpus && containers.any(|c| super::alignment::whole_cpus(pod, c) > 0))
    }

    /// Creates the pod cgroup with the pod's total limits. Its memory limit is never lowered below its usage.
    pub fn make_pod(&self, pod: &Pod) -> io::Result<()> {
        let is_there = self.pod_dir("memory", pod).is_some_and(|dir| dir.exists());
        self.timed(if is_there { "update" } else { "create" }, || self.write_pod(pod))?;
        self.set_memory_levels(&self.parent(pod), self.memory_qos.of_pod(pod))
    }

    pub(crate) fn counted(self, calls: CgroupCalls) -> Cgroups {
        Cgroups { calls: Some(calls), ..self }
    }

    fn timed<T>(&self, operation: &str, work: impl FnOnce() -> T) -> T {
        let (started_at, outcome) = (Instant::now(), work());
        self.calls.iter().for_each(|calls| calls.ended(operation, started_at.elapsed()));
        outcome
    }

    /// Refuses a resize that lowers the memory limit of the pod, or of its container `id`, to what it uses or less.
    pub fn check_resize(&self, pod: &Pod, container: &Container, id: &str) -> Result<(), BelowUsage> {
        let own = self.container_resources(pod, container).memory_limit_in_bytes;
        for (what, dir, limit) in [
            (format!("container {:?}", container.name), self.container_dir("memory", pod, id), Some(own)),
            ("pod".to_owned(), self.pod_dir("memory", pod), pod_totals(pod).memory_limit),
        ] {
            check_memory_limit(what, dir.as_deref(), limit)?;
        }
        Ok(())
    }

    fn write_pod(&self, pod: &Pod) -> io::Result<()> {
        let path = self.parent(pod);
        let mut totals = pod_totals(pod);
        totals.cpu_limit = totals.cpu_limit.filter(|_| self.has_cpu_quota(pod));
        let dir = self.pod_dir("memory", pod);
        if let Err(error) = check_memory_limit("pod".to_owned(), dir.as_deref(), totals.memory_limit) {
            tracing::warn!(
                pod = spec::name(pod),
                %error,
                "failed to lower the pod's memory limit; keeping the old limit"
            );
            totals.memory_limit = error.old_limit.map(|limit| limit as i64);
        }
        if self.systemd {
            slices::make(&path, &slice_properties(&totals, self.pids_max)).map_err(io::Error::other)?;
            return self.limit_hugepages(&slice_path(&path), pod);
        }
        let path = path.trim_start_matches('/');
        self.make(path)?;
        self.limit_pids(path)?;
        self.limit_hugepages(Path::new(path), pod)?;
        self.set_shares(path, milli_to_shares(totals.cpu_request))?;
        let quota = totals.cpu_limit.map(|cpu| (cpu * CPU_PERIOD / 1000).max(1000));
        if self.v2 {
            let quota = quota.map_or_else(|| "max".to_owned(), |q| q.to_string());
            self.write("cpu", path, "cpu.max", &format!("{quota} {CPU_PERIOD}"))?;
        } else {
            self.write("cpu", path, "cpu.cfs_period_us", &CPU_PERIOD.to_string())?;
            self.write("cpu", path, "cpu.cfs_quota_us", &quota.unwrap_or(-1).to_string())?;
        }
        self.limit_memory(path, totals.memory_limit)
    }

    /// Limits a pod to the huge pages that it requests. Writes the files with either driver: systemd does not manage
    /// this controller.
    fn limit_hugepages(&self, path: &Path, pod: &Pod) -> io::Result<()> {
        let Some(mut dir) = self.controller("hugetlb").filter(|_| !self.hugepage_sizes.is_empty()) else {
            return Ok(());
        };
        for part in path.components() {
            if self.v2 {
                let _ = fs::write(dir.join("cgroup.subtree_control"), "+hugetlb");
            }
            dir.push(part);
            fs::create_dir_all(&dir)?;
        }
        let limits = Some(pod_rules::Asks::requests(pod).total().to_typed());
        let total = ResourceRequirements { limits, ..Default::default() };
        let suffix = if self.v2 { "max" } else { "limit_in_bytes" };
        for HugepageLimit { page_size, limit } in
            hugepage_limits(&self.hugepage_sizes, &total, &Default::default())
        {
            for kind in ["", "rsvd."] {
                let file = dir.join(format!("hugetlb.{page_size}.{kind}{suffix}"));
                // The controller and its accounting of reservations are optional.
                if file.exists() {
                    fs::write(file, limit.to_string())?;
                }
            }
        }
        Ok(())
    }

    fn limit_pids(&self, path: &str) -> io::Result<()> {
        match self.pids_max {
            Some(limit) => self.write("pids", path, "pids.max", &limit.to_string()),
            None => Ok(()),
        }
    }

    /// Removes a pod's cgroup, and kills the processes that have outlived its containers.
    pub async fn remove_pod(&self, pod: &Pod) {
        let path = self.parent(pod);
        self.on_blocking_thread(move |groups| groups.timed("destroy", || groups.remove(path))).await;
    }

    /// Removes the group of a pod whose spec, and with it its QoS class, is unknown.
    pub(crate) async fn remove_orphan(&self, uid: &str) {
        for qos in [Qos::Guaranteed, Qos::Burstable, Qos::BestEffort] {
            let path = self.pod_group(uid, qos);
            self.on_blocking_thread(move |groups| groups.remove(path)).await;
        }
    }

    /// A removal may wait for processes, and the async threads also serve the other components.
    async fn on_blocking_thread(&self, work: impl FnOnce(&Cgroups) + Send + 'static) {
        let groups = self.clone();
        let task = crate::host::files::blocking(move || {
            work(&groups);
            io::Result::Ok(())
        });

        // The only failures are a panic, which is reported already, and the end of the process.
        let _ = task.await;
    }

    fn remove(&self, path: String) {
        let deadline = std::time::Instant::now() + KILL_TIMEOUT;

        if self.systemd {
            if let Err(error) = slices::remove(&path) {
                tracing::warn!(slice = path, %error, "failed to remove a pod's systemd slice");
            }
            if let Some(base) = self.controller("hugetlb").filter(|_| !self.v2) {
                remove_tree(&base.join(slice_path(&path)), deadline);
            }
            return;
        }
        for base in &self.hierarchies {
            remove_tree(&base.join(path.trim_start_matches('/')), deadline);
        }
    }

    /// The directory of a cgroup that is named as in CRI. The controller `unified` stands for version 2, which some
    /// machines have beside version 1.
    fn dir(&self, controller: &str, group: &str) -> Option<PathBuf> {
        let path = if self.systemd { slice_path(group) } else { group.trim_start_matches('/').into() };
        Some(self.controller(controller)?.join(path))
    }

    /// The directory of the cgroup that holds all pods.
    pub fn pods_dir(&self, controller: &str) -> Option<PathBuf> {
        self.dir(controller, &if self.systemd { self.pods.replace('/', "-") } else { self.pods.clone() })
    }

    pub fn pod_dir(&self, controller: &str, pod: &Pod) -> Option<PathBuf> {
        self.dir(controller, &self.parent(pod))
    }

    /// The cgroup parent, in CRI, for a sandbox that belongs to no pod.
    pub fn best_effort(&self) -> String {
        match self.systemd {
            true => format!("{}-besteffort.slice", self.pods.replace('/', "-")),
            false => format!("/{}/besteffort", self.pods),
        }
    }

    /// The cgroup parent, in CRI, for a trial that the node's start waits for. Busy pods would starve a best-effort one.
    pub fn trials(&self) -> String {
        match self.systemd {
            true => format!("{}.slice", self.pods.replace('/', "-")),
            false => format!("/{}", self.pods),
        }
    }

    /// A container's cgroup directory for `controller`.
    pub fn container_dir(&self, controller: &str, pod: &Pod, id: &str) -> Option<PathBuf> {
        let parent = self.pod_dir(controller, pod)?;
        let names = match self.systemd {
            true => [format!("cri-containerd-{id}.scope"), format!("crio-{id}.scope")],
            false => [id.to_owned(), format!("crio-{id}")],
        };
        names.into_iter().map(|name| parent.join(name)).find(|d| d.exists())
    }

    /// Whether a container may use swap space.
    pub fn has_swap(&self, pod: &Pod, container: &Container) -> bool {
        let limit = |(behavior, total)| swap::limit(behavior, pod, container, self.memory_capacity, total);
        self.v2 && self.swap.map_or(0, limit) > 0
    }

    /// CRI's form of a container's limits.
    pub fn container_resources(&self, pod: &Pod, container: &Container) -> LinuxContainerResources {
        let own = container.resources.clone().unwrap_or_default();
        let whole = spec::spec(pod).resources.clone().unwrap_or_default();
        let mut out = linux_resources(&effective(&own, &whole));
        out.hugepage_limits = hugepage_limits(&self.hugepage_sizes, &own, &whole);
        out.oom_score_adj = oom_score::adjustment(pod, container, self.memory_capacity);
        if self.v2 && !self.single_process_oom_kill {
            out.unified.insert("memory.oom.group".into(), "1".into());
        }
        if self.v2 && self.memory_qos.is_used() {
            let levels = self.memory_qos.of_container(pod, container, self.memory_allocatable);
            out.unified.extend(levels.files().map(|(file, value)| (file.to_owned(), value)));
        }
        if !self.cpu_quota {
            out.cpu_quota = 0;
        }
        match self.swap {
            Some((behavior, total)) if self.v2 => {
                let limit = swap::limit(behavior, pod, container, self.memory_capacity, total);
                out.unified.insert("memory.swap.max".into(), limit.to_string());
            }
            // Memory and swap space together.
            Some(_) => out.memory_swap_limit_in_bytes = out.memory_limit_in_bytes,
            None => {}
        }
        out
    }
}

fn check_memory_limit(what: String, dir: Option<&Path>, limit: Option<i64>) -> Result<(), BelowUsage> {
    let Some(limit) = limit.filter(|limit| *limit > 0).map(|limit| limit as u64) else { return Ok(()) };
    let Some(memory) = dir.and_then(cgroup_stats::memory) else { return Ok(()) };
    if memory.limit.is_none_or(|old| limit < old) && memory.usage >= limit {
        return Err(BelowUsage { what, limit, usage: memory.usage, old_limit: memory.limit });
    }
    Ok(())
}

/// A pod's limits as systemd names them; its infinity is the largest number.
fn slice_properties(totals: &Totals, pids_max: Option<i64>) -> [(&'static str, u64); 4] {
    let weight = shares_to_weight(milli_to_shares(totals.cpu_request));
    // Microseconds per second. systemd keeps whole percents, so runc rounds a container's quota up, and version 1
    // refuses a quota above the parent's.
    let quota = |milli: i64| (milli as u64).div_ceil(10).saturating_mul(10_000);
    [
        ("CPUWeight", weight as u64),
        ("CPUQuotaPerSecUSec", totals.cpu_limit.map_or(u64::MAX, quota)),
        ("MemoryMax", totals.memory_limit.map_or(u64::MAX, |bytes| bytes as u64)),
        ("TasksMax", pids_max.map_or(u64::MAX, |limit| limit as u64)),
    ]
}

/// The cgroup path of a slice: `a-b.slice` is in `a.slice`.
fn slice_path(name: &str) -> PathBuf {
    let stem = name.strip_suffix(".slice").unwrap_or(name);
    let ends = stem.match_indices('-').map(|(at, _)| at).chain([stem.len()]);
    ends.map(|end| format!("{}.slice", &stem[..end])).collect()
}

/// The cgroup's path, without the hierarchy's mount point.
pub fn path_of(dir: &Path) -> Option<String> {
    let mut parts = dir.strip_prefix(ROOT).ok()?.components();
    if !Path::new(ROOT).join("cgroup.controllers").exists() {
        parts.next();
    }
    Some(format!("/{}", parts.as_path().display()))
}

fn pods_group(root: &str) -> String {
    match root.trim_matches('/') {
        "" => "kubepods".to_owned(),
        root => format!("{root}/kubepods"),
    }
}

fn remove_tree(dir: &Path, deadline: std::time::Instant) {
    let Ok(entries) = fs::read_dir(dir) else { return };
    for entry in entries.flatten() {
        if entry.file_type().is_ok_and(|t| t.is_dir()) {
            remove_tree(&entry.path(), deadline);
        }
    }

    // A group cannot be removed until its processes have exited, and they may fork meanwhile.
    loop {
        let left = processes(&fs::read_to_string(dir.join("cgroup.procs")).unwrap_or_default());
        for pid in &left {
            let _ = kill(*pid, Signal::SIGKILL);
        }

        let Err(error) = fs::remove_dir(dir) else { return };
        if left.is_empty() && error.kind() != io::ErrorKind::ResourceBusy {
            return;
        }
        if std::time::Instant::now() >= deadline {
            tracing::warn!(cgroup = %dir.display(), %error, "failed to remove a cgroup, because its processes have not exited");
            return;
        }
        std::thread::sleep(KILL_PAUSE);
    }
}

/// The processes in a `cgroup.procs` file. Those of another PID namespace are listed as 0, which to `kill` means the
/// caller's own process group.
pub(super) fn processes(list: &str) -> Vec<Pid> {
    list.lines()
        .filter_map(|line| line.parse::<i32>().ok())
        .filter(|pid| *pid > 0)
        .map(Pid::from_raw)
        .collect()
}

pub fn milli_to_shares(milli: i64) -> i64 {
    if milli == 0 { CPU_SHARES_MIN } else { (milli * 1024 / 1000).clamp(CPU_SHARES_MIN, CPU_SHARES_MAX) }
}

fn shares_to_weight(shares: i64) -> i64 {
    1 + (shares.clamp(CPU_SHARES_MIN, CPU_SHARES_MAX) - 2) * 9999 / 262_142
}

/// A container's effective resources: its `own`, with pod-level limits where it has none.
pub fn effective(own: &ResourceRequirements, whole: &ResourceRequirements) -> ResourceRequirements {
    let mut resources = own.clone();
    let limits = whole.limits.iter().flatten().filter(|(name, _)| matches!(name.as_str(), "cpu" | "memory"));
    for (name, limit) in limits {
        if quantity::milli_of(resources.limits.as_ref(), name).unwrap_or(0) == 0 {
            resources.limits.get_or_insert_default().insert(name.clone(), limit.clone());
        }
    }
    resources
}

fn linux_resources(resources: &ResourceRequirements) -> LinuxContainerResources {
    let (limits, requests) = (resources.limits.as_ref(), resources.requests.as_ref());
    let cpu_limit = quantity::milli_of(limits, "cpu").unwrap_or(0);
    let cpu_request = quantity::milli_of(requests, "cpu").unwrap_or(cpu_limit);
    let mut out = LinuxContainerResources {
        cpu_shares: milli_to_shares(cpu_request),
        cpu_period: CPU_PERIOD,
        memory_limit_in_bytes: quantity::of(limits, "memory").unwrap_or(0),
        ..LinuxContainerResources::default()
    };
    if cpu_limit > 0 {
        out.cpu_quota = (cpu_limit * CPU_PERIOD / 1000).max(1000);
    }
    out
}

/// A container's hugetlb limits: its `own`, else those of the `whole` pod, else zero for each of the node's `sizes`.
fn hugepage_limits(
    sizes: &[i64],
    own: &ResourceRequirements,
    whole: &ResourceRequirements,
) -> Vec<HugepageLimit> {
    let given = own.limits.iter().chain(&whole.limits).flatten().filter_map(|(name, limit)| {
        Some((quantity::value(name.strip_prefix("hugepages-")?)?, quantity::value(&limit.0)?))
    });
    let mut limits: Vec<HugepageLimit> = Vec::new();
    // A pod that asks for none of a size fits a node without that size, where the runtime would fail to write the limit.
    let given = given.filter(|(size, limit)| *limit > 0 || sizes.contains(size));
    for (size, limit) in given.chain(sizes.iter().map(|size| (*size, 0))) {
        let page_size = match size {
            _ if size >= 1 << 30 => format!("{}GB", size >> 30),
            _ if size >= 1 << 20 => format!("{}MB", size >> 20),
            _ => format!("{}KB", size >> 10),
        };
        if limits.iter().all(|known| known.page_size != page_size) {
            limits.push(HugepageLimit { page_size, limit: limit as u64 });
        }
    }
    limits
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pod_cgroups_are_below_the_cgroup_root() {
        let uid = "0a-1";
        let pod: Pod = apimachinery::object::typed(&serde_json::json!({
            "metadata": {"uid": uid}, "spec": {"containers": [{"name": "c"}]}
        }))
        .unwrap();
        for (systemd, root, want) in [
            (false, "", "/kubepods/besteffort/pod0a-1"),
            (false, "/", "/kubepods/besteffort/pod0a-1"),
            (false, "/test/a", "/test/a/kubepods/besteffort/pod0a-1"),
            (true, "", "kubepods-besteffort-pod0a_1.slice"),
            (true, "/test", "test-kubepods-besteffort-pod0a_1.slice"),
        ] {
            assert_eq!(Cgroups::detect(systemd, root, 1).parent(&pod), want, "{systemd} {root:?}");
        }
    }

    #[test]
    fn the_pod_pid_limit_is_applied() {
        let root = tempfile::tempdir().unwrap();
        let hierarchies = ["cpu", "memory", "pids"].map(|name| root.path().join(name)).to_vec();
        let pod: Pod = apimachinery::object::typed(&serde_json::json!({
            "metadata": {"uid": "1"}, "spec": {"containers": [{"name": "c"}]}
        }))
        .unwrap();
        for (limit, want) in [(None, None), (Some(100), Some("100"))] {
            let (pods, memory_capacity) = ("kubepods".to_owned(), 1);
            let hierarchies = hierarchies.clone();
            let groups = Cgroups {
                v2: false,
                pods,
                hierarchies,
                memory_capacity,
                pids_max: limit,
                ..Cgroups::detect(false, "", 1)
            };
            groups.make_pod(&pod).unwrap();
            let written = fs::read_to_string(root.path().join("pids/kubepods/besteffort/pod1/pids.max"));
            assert_eq!(written.ok().as_deref(), want);
        }
    }

    #[test]
    fn containers_groups_are_found_by_the_names_that_runtimes_give_them() {
        let pod: Pod = apimachinery::object::typed(&serde_json::json!({
            "metadata": {"uid": "1"}, "spec": {"containers": [{"name": "c"}]}
        }))
        .unwrap();
        for (systemd, path) in [
            (false, "kubepods/besteffort/pod1/abc"),
            (false, "kubepods/besteffort/pod1/crio-abc"),
            (
                true,
                "kubepods.slice/kubepods-besteffort.slice/kubepods-besteffort-pod1.slice/cri-containerd-abc.scope",
            ),
            (true, "kubepods.slice/kubepods-besteffort.slice/kubepods-besteffort-pod1.slice/crio-abc.scope"),
        ] {
            let root = tempfile::tempdir().unwrap();
            let (pods, hierarchies) = ("kubepods".to_owned(), vec![root.path().to_owned()]);
            let groups = Cgroups { v2: true, pods, hierarchies, ..Cgroups::detect(systemd, "", 1) };
            assert_eq!(groups.container_dir("cpu", &pod, "abc"), None);
            let want = root.path().join(path);
            fs::create_dir_all(&want).unwrap();
            assert_eq!(groups.container_dir("cpu", &pod, "abc"), Some(want));
        }
    }

    #[test]
    fn containers_without_limits_have_those_of_their_pod() {
        let pod: Pod = apimachinery::object::typed(&serde_json::json!({"spec": {
            "resources": {"limits": {"cpu": "2", "memory": "1Ki"}},
            "containers": [{"name": "a"}, {"name": "b", "resources": {"limits": {"cpu": "1"}}}]}}))
        .unwrap();
        let groups = Cgroups::detect(false, "", 1);
        let of = |index: usize| groups.container_resources(&pod, &spec::spec(&pod).containers[index]);
        assert_eq!([of(0).cpu_quota, of(1).cpu_quota], [2 * CPU_PERIOD, CPU_PERIOD]);
        assert_eq!([of(0).memory_limit_in_bytes, of(1).memory_limit_in_bytes], [1024, 1024]);
    }

    #[test]
    fn slice_names_expand_to_nested_paths() {
        let path = "a.slice/a-b.slice/a-b-c.slice";
        assert_eq!(slice_path("a-b-c.slice"), Path::new(path));
    }

    #[test]
    fn millicores_convert_to_shares_and_weights() {
        for (milli, shares) in [(0, 2), (1, 2), (100, 102), (1000, 1024), (4000, 4096)] {
            assert_eq!(milli_to_shares(milli), shares);
        }
        assert_eq!(shares_to_weight(2), 1);
        assert_eq!(shares_to_weight(262_144), 10_000);
    }

    #[test]
    fn a_pod_is_limited_to_the_huge_pages_that_it_requests() {
        let container = serde_json::json!({"name": "c", "resources": {"requests": {"hugepages-2Mi": "4Mi"}}});
        let pod = serde_json::json!({"spec": {"containers": [container, container]}});
        let pod: Pod = apimachinery::object::typed(&pod).unwrap();
        for (v2, suffix) in [(true, "max"), (false, "limit_in_bytes")] {
            let root = tempfile::tempdir().unwrap();
            let base = root.path().join("hugetlb");
            fs::create_dir_all(base.join("pod")).unwrap();
            let files =
                ["2MB", "2MB.rsvd", "1GB"].map(|size| base.join(format!("pod/hugetlb.{size}.{suffix}")));
            files.iter().for_each(|file| fs::write(file, "max").unwrap());
            let (hierarchies, hugepage_sizes) = (vec![base], vec![2 << 20, 1 << 30]);
            let groups = Cgroups { v2, hierarchies, hugepage_sizes, ..Cgroups::detect(false, "", 1) };
            groups.limit_hugepages(Path::new("pod"), &pod).unwrap();
            assert_eq!(files.map(|file| fs::read_to_string(file).unwrap()), ["8388608", "8388608", "0"]);
        }
    }

    #[tokio::test]
    async fn an_orphans_cgroup_is_removed_in_every_qos_class() {
        let root = tempfile::tempdir().unwrap();
        let dirs = ["pod1", "burstable/pod1", "besteffort/pod1", "besteffort/pod2"]
            .map(|path| root.path().join("kubepods").join(path));
        dirs.iter().for_each(|dir| fs::create_dir_all(dir.join("container")).unwrap());
        let groups = Cgroups { hierarchies: vec![root.path().to_owned()], ..Cgroups::detect(false, "", 1) };
        groups.remove_orphan("1").await;
        assert_eq!(dirs.map(|dir| dir.exists()), [false, false, false, true]);
    }

    #[tokio::test]
    async fn processes_left_in_a_pods_cgroup_are_killed_and_awaited() {
        use std::os::unix::process::ExitStatusExt as _;
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("kubepods/besteffort/pod1/container");
        fs::create_dir_all(&dir).unwrap();
        // It runs until `wait` closes its input.
        let mut left = std::process::Command::new("cat")
            .stdin(std::process::Stdio::piped())
            .stdout(std::process::Stdio::piped())
            .spawn()
            .unwrap();
        fs::write(dir.join("cgroup.procs"), format!("{}\n", left.id())).unwrap();
        let groups = Cgroups { hierarchies: vec![root.path().to_owned()], ..Cgroups::detect(false, "", 1) };

        let mut output = left.stdout.take().unwrap();
        let list = dir.join("cgroup.procs");
        let slow_exit = std::thread::spawn(move || {
            io::copy(&mut output, &mut io::sink()).unwrap();
            std::thread::sleep(KILL_PAUSE * 20);
            fs::remove_file(list).unwrap();
        });
        groups.remove_orphan("1").await;

        assert_eq!(left.wait().unwrap().signal(), Some(libc::SIGKILL));
        slow_exit.join().unwrap();
        assert!(!dir.exists());
    }

    #[test]
    fn processes_of_other_pid_namespaces_are_not_signalled() {
        assert_eq!(processes("0\n12\n"), [Pid::from_raw(12)]);
    }

    #[test]
    fn a_pod_with_exclusive_cpus_has_no_quota() {
        let mut groups = Cgroups::detect(false, "", 1);
        for (static_cpus, cpu, want) in [(true, "2", false), (true, "1500m", true), (false, "2", true)] {
            let containers = [cpu, "500m"].map(|cpu| {
                let size = serde_json::json!({"cpu": cpu, "memory": "1Gi"});
                serde_json::json!({"name": cpu, "resources": {"requests": size, "limits": size}})
            });
            let pod = apimachinery::object::typed(&serde_json::json!({"spec": {"containers": containers}}))
                .unwrap();
            groups.static_cpus = static_cpus;
            assert_eq!(groups.has_cpu_quota(&pod), want, "{static_cpus} {cpu}");
        }
    }

    #[test]
    fn burstable_pods_together_weigh_as_much_as_they_request() {
        let root = tempfile::tempdir().unwrap();
        let group = root.path().join("kubepods/burstable");
        fs::create_dir_all(&group).unwrap();
        let cgroups =
            Cgroups { v2: true, hierarchies: vec![root.path().into()], ..Cgroups::detect(false, "", 0) };
        cgroups.weigh_burstable(1000).unwrap();
        assert_eq!(fs::read_to_string(group.join("cpu.weight")).unwrap(), "39");
    }

    #[test]
    fn a_memory_limit_is_not_lowered_below_the_usage() {
        let root = tempfile::tempdir().unwrap();
        let groups =
            Cgroups { v2: true, hierarchies: vec![root.path().into()], ..Cgroups::detect(false, "", 1) };
        let dir = root.path().join("kubepods/burstable/pod1");
        fs::create_dir_all(dir.join("id")).unwrap();
        for (limit, old, of_container, of_pod, want) in [
            ("500", "900", "400", "450", None),
            (
                "500",
                "900",
                "500",
                "550",
                Some("set container \"c\" memory limit (500) below current usage (500)"),
            ),
            ("500", "max", "400", "600", Some("set pod memory limit (500) below current usage (600)")),
            // A container at its limit may get more processors.
            ("500", "500", "500", "500", None),
        ] {
            for (dir, usage) in [(dir.join("id"), of_container), (dir.clone(), of_pod)] {
                fs::write(dir.join("memory.current"), usage).unwrap();
                fs::write(dir.join("memory.max"), old).unwrap();
            }
            let container = serde_json::json!({"name": "c", "resources": {"limits": {"memory": limit}}});
            let pod = serde_json::json!({"metadata": {"uid": "1"}, "spec": {"containers": [container]}});
            let pod: Pod = apimachinery::object::typed(&pod).unwrap();
            let refusal = groups.check_resize(&pod, &spec::spec(&pod).containers[0], "id").err();
            assert_eq!(refusal.map(|r| r.to_string()), want.map(|text| format!("attempting to {text}")));
        }
    }

    #[test]
    fn a_slices_quota_is_rounded_up_to_whole_percents() {
        for (milli, want) in [(1, 10_000), (125, 130_000), (500, 500_000)] {
            let totals =
                Totals { cpu_request: 0, memory_request: 0, cpu_limit: Some(milli), memory_limit: None };
            assert!(slice_properties(&totals, None).contains(&("CPUQuotaPerSecUSec", want)), "{milli}");
        }
    }

    #[test]
    fn a_limit_of_zero_for_a_page_size_that_the_node_lacks_is_left_out() {
        let limits = serde_json::json!({"limits": {"hugepages-1Gi": "0", "hugepages-2Mi": "0"}});
        let (given, none) = (apimachinery::object::typed(&limits).unwrap(), ResourceRequirements::default());
        for (own, whole) in [(&given, &none), (&none, &given)] {
            assert_eq!(
                hugepage_limits(&[2 << 20], own, whole),
                [HugepageLimit { page_size: "2MB".into(), limit: 0 }]
            );
        }
    }

    #[test]
    fn a_container_is_killed_as_a_whole_unless_single_processes_are_asked_for() {
        for single_process_oom_kill in [false, true] {
            let groups =
                Cgroups { v2: true, single_process_oom_kill, ..Cgroups::detect(false, "/", 1 << 30) };
            let unified = groups.container_resources(&Pod::default(), &Container::default()).unified;
            assert_eq!(unified.contains_key("memory.oom.group"), !single_process_oom_kill);
        }
    }

    #[test]
    fn the_parents_of_pods_cover_their_reservations_until_these_end() {
        let root = tempfile::tempdir().unwrap();
        let pods = root.path().join("kubepods");
        fs::create_dir_all(pods.join("burstable")).unwrap();
        let groups = Cgroups { v2: true, ..Cgroups::simulated(root.path().into()) };

        for (all, burstable, want) in
            [(0, 0, ["", "", ""]), (30, 10, ["30", "10", "10"]), (0, 0, ["0", "0", "0"])]
        {
            groups.reserve_memory(all, burstable).unwrap();
            let files = ["memory.min", "memory.low", "burstable/memory.low"];
            assert_eq!(files.map(|file| fs::read_to_string(pods.join(file)).unwrap_or_default()), want);
        }
    }
}
