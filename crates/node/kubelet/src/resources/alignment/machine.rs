//! The machine's CPU and memory topology.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

pub type CpuSet = BTreeSet<usize>;

/// A CPU's position in the topology.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Place {
    pub node: usize,
    pub socket: usize,
    /// The first of the threads that share the core.
    pub core: usize,
    /// The ID of the level 3 cache, or of the socket if the kernel reports none.
    pub uncore_cache: usize,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Machine {
    pub cpus: BTreeMap<usize, Place>,
    /// Bytes by node and resource: `memory` and huge pages of each size.
    pub memory: BTreeMap<usize, BTreeMap<String, u64>>,
}

/// `0-3,8` as a set.
pub fn parse(text: &str) -> Option<CpuSet> {
    let mut out = CpuSet::new();
    for part in text.trim().split(',').filter(|p| !p.is_empty()) {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        let (first, last) = (first.trim().parse().ok()?, last.trim().parse::<usize>().ok()?);
        if last > 65_535 {
            return None;
        }
        out.extend(first..=last);
    }
    Some(out)
}

/// The inverse of [`parse`].
pub fn format(set: &CpuSet) -> String {
    let mut ranges: Vec<(usize, usize)> = Vec::new();
    for cpu in set {
        match ranges.last_mut() {
            Some((_, last)) if *last + 1 == *cpu => *last = *cpu,
            _ => ranges.push((*cpu, *cpu)),
        }
    }
    let one = |(a, b): (usize, usize)| if a == b { a.to_string() } else { format!("{a}-{b}") };
    ranges.into_iter().map(one).collect::<Vec<_>>().join(",")
}

fn numbered(directory: &Path, prefix: &str) -> Vec<usize> {
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    let mut found: Vec<usize> =
        entries.filter_map(|e| e.file_name().to_string_lossy().strip_prefix(prefix)?.parse().ok()).collect();
    found.sort_unstable();
    found
}

impl Machine {
    pub fn detect() -> Machine {
        Machine::read(Path::new("/sys/devices/system"))
    }

    fn read(root: &Path) -> Machine {
        let text = |path: &Path| std::fs::read_to_string(path).unwrap_or_default();
        let online = parse(&text(&root.join("cpu/online"))).unwrap_or_default();
        let mut machine = Machine::default();
        for cpu in online {
            let topology = root.join(format!("cpu/cpu{cpu}/topology"));
            let siblings = parse(&text(&topology.join("thread_siblings_list"))).unwrap_or_default();
            let socket = text(&topology.join("physical_package_id")).trim().parse().unwrap_or(0);
            let core = siblings.first().copied().unwrap_or(cpu);
            let caches = root.join(format!("cpu/cpu{cpu}/cache"));
            let uncore_cache = numbered(&caches, "index")
                .into_iter()
                .map(|index| caches.join(format!("index{index}")))
                .find(|cache| text(&cache.join("level")).trim() == "3")
                .and_then(|cache| text(&cache.join("id")).trim().parse::<usize>().ok())
                .unwrap_or(socket);
            machine.cpus.insert(cpu, Place { node: 0, socket, core, uncore_cache });
        }
        for node in numbered(&root.join("node"), "node") {
            let directory = root.join(format!("node/node{node}"));
            for cpu in parse(&text(&directory.join("cpulist"))).unwrap_or_default() {
                if let Some(place) = machine.cpus.get_mut(&cpu) {
                    place.node = node;
                }
            }
            let info = text(&directory.join("meminfo"));
            let total = info.lines().find(|l| l.contains("MemTotal:"));
            let total =
                total.and_then(|l| l.split_whitespace().rev().nth(1)?.parse::<u64>().ok()).unwrap_or(0);
            let mut memory = BTreeMap::from([("memory".to_owned(), total * 1024)]);
            for kb in numbered_pages(&directory.join("hugepages")) {
                let pages = directory.join(format!("hugepages/hugepages-{kb}kB/nr_hugepages"));
                let count: u64 = text(&pages).trim().parse().unwrap_or(0);
                memory.insert(crate::host::machine::hugepages_resource(kb), count * kb * 1024);
            }
            machine.memory.insert(node, memory);
        }
        if machine.memory.is_empty() {
            let total = crate::host::machine::memory_info("MemTotal").unwrap_or(0);
            machine.memory.insert(0, BTreeMap::from([("memory".to_owned(), total)]));
        }
        machine
    }

    pub fn all(&self) -> CpuSet {
        self.cpus.keys().copied().collect()
    }

    pub fn nodes(&self) -> Vec<usize> {
        self.memory.keys().copied().collect()
    }

    pub fn threads_per_core(&self) -> usize {
        let cores: BTreeSet<usize> = self.cpus.values().map(|p| p.core).collect();
        (self.cpus.len() / cores.len().max(1)).max(1)
    }

    pub fn siblings(&self, cpu: usize) -> CpuSet {
        let core = self.cpus.get(&cpu).map(|p| p.core);
        self.cpus.iter().filter(|(_, p)| Some(p.core) == core).map(|(cpu, _)| *cpu).collect()
    }
}

fn numbered_pages(directory: &Path) -> Vec<u64> {
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    let size = |name: String| name.strip_prefix("hugepages-")?.strip_suffix("kB")?.parse().ok();
    entries.filter_map(|e| size(e.file_name().to_string_lossy().into_owned())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sets_are_written_as_ranges() {
        for (text, cpus) in [("", &[][..]), ("0", &[0]), ("0-2,5", &[0, 1, 2, 5]), ("1,3", &[1, 3])] {
            let set: CpuSet = cpus.iter().copied().collect();
            assert_eq!((parse(text), format(&set).as_str()), (Some(set), text));
        }
        assert_eq!(parse("a"), None);
    }

    #[test]
    fn topology_is_read_from_sysfs() {
        let root = tempfile::tempdir().unwrap();
        let write = |path: &str, text: &str| {
            let path = root.path().join(path);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
        };
        write("cpu/online", "0-3\n");
        for (cpu, socket, siblings) in [(0, 0, "0,2"), (1, 1, "1,3"), (2, 0, "0,2"), (3, 1, "1,3")] {
            write(&format!("cpu/cpu{cpu}/topology/physical_package_id"), &socket.to_string());
            write(&format!("cpu/cpu{cpu}/topology/thread_siblings_list"), siblings);
        }
        for (node, cpus) in [(0, "0,2"), (1, "1,3")] {
            write(&format!("node/node{node}/cpulist"), cpus);
            write(
                &format!("node/node{node}/meminfo"),
                "Node 0 MemTotal:       2048 kB\nNode 0 MemFree: 1 kB\n",
            );
            write(&format!("node/node{node}/hugepages/hugepages-2048kB/nr_hugepages"), "3\n");
        }
        write("cpu/cpu0/cache/index3/level", "3\n");
        write("cpu/cpu0/cache/index3/id", "7\n");
        let machine = Machine::read(root.path());
        assert_eq!(machine.cpus[&0].uncore_cache, 7);
        assert_eq!(machine.cpus[&3], Place { node: 1, socket: 1, core: 1, uncore_cache: 1 });
        assert_eq!(machine.threads_per_core(), 2);
        assert_eq!((machine.memory[&1]["memory"], machine.memory[&1]["hugepages-2Mi"]), (2 << 20, 6 << 20));
    }
}
