//! What the files of a cgroup say about its usage, in version 1 and 2.

use std::collections::BTreeMap;
use std::fs::read_to_string;
use std::path::Path;

use serde::Serialize;

/// Version 1 has no word for "no limit", only a very large number.
const UNLIMITED: u64 = 1 << 62;

/// In bytes, except for the faults.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Memory {
    pub usage: u64,
    /// The usage without the cache that was not used lately.
    pub working_set: u64,
    pub rss: u64,
    pub cache: u64,
    /// Zero without swap accounting.
    pub swap: u64,
    pub page_faults: u64,
    pub major_page_faults: u64,
    pub limit: Option<u64>,
}

/// What a cgroup cannot give back, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct HeldMemory {
    /// The usage without any cache.
    pub held: u64,
    /// The cache of programs and other mapped files.
    pub mapped: u64,
    /// The cache that has yet to reach the disk.
    pub unwritten: u64,
    pub limit: Option<u64>,
}

/// Pressure stall information: how long some tasks waited for a resource, and how long all did at once.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct Pressure {
    pub some: Stall,
    pub full: Stall,
}

/// The total is in microseconds, the averages over 10, 60 and 300 seconds in percent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct Stall {
    pub total: u64,
    pub avg10: f64,
    pub avg60: f64,
    pub avg300: f64,
}

/// A file of lines like `nr_periods 12`.
pub fn figures(path: &Path) -> BTreeMap<String, u64> {
    let text = read_to_string(path).unwrap_or_default();
    let lines = text.lines().filter_map(|line| line.split_once(' '));
    lines.filter_map(|(key, value)| Some((key.to_owned(), value.parse().ok()?))).collect()
}

/// The number in the first of the files that has one.
fn number(dir: &Path, files: &[&str]) -> Option<u64> {
    files.iter().find_map(|file| read_to_string(dir.join(file)).ok()?.trim().parse().ok())
}

pub fn memory(dir: &Path) -> Option<Memory> {
    let usage = number(dir, &["memory.current", "memory.usage_in_bytes"])?;
    let stat = figures(&dir.join("memory.stat"));
    let of = |v1: &str, v2: &str| stat.get(v1).or(stat.get(v2)).copied().unwrap_or(0);
    Some(Memory {
        usage,
        working_set: usage.saturating_sub(of("total_inactive_file", "inactive_file")),
        rss: of("total_rss", "anon"),
        cache: of("total_cache", "file"),
        swap: number(dir, &["memory.swap.current"]).or(stat.get("total_swap").copied()).unwrap_or(0),
        page_faults: of("total_pgfault", "pgfault"),
        major_page_faults: of("total_pgmajfault", "pgmajfault"),
        limit: memory_limit(dir),
    })
}

pub fn held_memory(dir: &Path) -> Option<HeldMemory> {
    let stat = figures(&dir.join("memory.stat"));
    let usage = number(dir, &["memory.current", "memory.usage_in_bytes"])?;

    let of = |v1: &str, v2: &str| stat.get(v1).or(stat.get(v2)).copied().unwrap_or(0);
    let files = of("total_active_file", "active_file") + of("total_inactive_file", "inactive_file");
    let cache = files + stat.get("slab_reclaimable").copied().unwrap_or(0);
    Some(HeldMemory {
        held: usage.saturating_sub(cache).max(of("total_rss", "anon")),
        mapped: of("total_mapped_file", "file_mapped"),
        unwritten: of("total_dirty", "file_dirty") + of("total_writeback", "file_writeback"),
        limit: memory_limit(dir),
    })
}

fn memory_limit(dir: &Path) -> Option<u64> {
    number(dir, &["memory.max", "memory.limit_in_bytes"]).filter(|limit| *limit < UNLIMITED)
}

/// Processor time, of processes that have exited too.
pub fn cpu_nanos(dir: &Path) -> Option<u64> {
    number(dir, &["cpuacct.usage"]).or_else(|| Some(figures(&dir.join("cpu.stat")).get("usage_usec")? * 1000))
}

/// The processes of this cgroup, without those of the cgroups below it.
pub fn processes(dir: &Path) -> usize {
    read_to_string(dir.join("cgroup.procs")).unwrap_or_default().lines().count()
}

/// Processes and their threads.
pub fn tasks(dir: &Path) -> Option<u64> {
    number(dir, &["pids.current"])
}

/// `None` if the kernel does not keep this information.
pub fn pressure(file: &Path) -> Option<Pressure> {
    let text = read_to_string(file).ok()?;
    let stall = |kind: &str| {
        let line = text.lines().find_map(|line| line.strip_prefix(kind))?;
        let field = |name: &str| line.split_whitespace().find_map(|word| word.strip_prefix(name));
        let average = |name: &str| field(name)?.parse().ok();
        let total = field("total=")?.parse().ok()?;
        Some(Stall {
            total,
            avg10: average("avg10=")?,
            avg60: average("avg60=")?,
            avg300: average("avg300=")?,
        })
    };
    // Older kernels have no second line for processors.
    Some(Pressure { some: stall("some")?, full: stall("full").unwrap_or_default() })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn group(files: &[(&str, &str)]) -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        files.iter().for_each(|(name, text)| std::fs::write(dir.path().join(name), text).unwrap());
        dir
    }

    #[test]
    fn both_versions_give_the_same_figures() {
        let one = group(&[
            ("memory.usage_in_bytes", "900\n"),
            ("memory.limit_in_bytes", "9223372036854771712\n"),
            (
                "memory.stat",
                "inactive_file 1\ntotal_inactive_file 200\ntotal_rss 500\ntotal_cache 400\ntotal_swap 7\n",
            ),
            ("cpuacct.usage", "3000\n"),
        ]);
        let two = group(&[
            ("memory.current", "900\n"),
            ("memory.max", "max\n"),
            ("memory.swap.current", "7\n"),
            ("memory.stat", "anon 500\nfile 400\ninactive_file 200\n"),
            ("cpu.stat", "usage_usec 3\n"),
        ]);
        let want =
            Memory { usage: 900, working_set: 700, rss: 500, cache: 400, swap: 7, ..Memory::default() };
        for dir in [one.path(), two.path()] {
            assert_eq!((memory(dir), cpu_nanos(dir)), (Some(want), Some(3000)));
        }
    }

    #[test]
    fn cache_does_not_count_as_held() {
        let one = "active_file 1\ntotal_active_file 300\ntotal_inactive_file 100\ntotal_mapped_file 50\ntotal_dirty 7\n";
        let two =
            "active_file 200\ninactive_file 100\nslab_reclaimable 100\nfile_mapped 50\nfile_writeback 7\n";
        for (usage, stat) in [("memory.usage_in_bytes", one), ("memory.current", two)] {
            let dir = group(&[(usage, "900\n"), ("memory.stat", stat)]);
            assert_eq!(
                held_memory(dir.path()),
                Some(HeldMemory { held: 500, mapped: 50, unwritten: 7, limit: None })
            );
        }
    }

    #[test]
    fn pressure_is_read_where_the_kernel_has_it() {
        let dir = group(&[("cpu", "some avg10=1.50 avg60=0.25 avg300=0.00 total=42\n")]);
        let some = Stall { total: 42, avg10: 1.5, avg60: 0.25, avg300: 0.0 };
        assert_eq!(pressure(&dir.path().join("cpu")), Some(Pressure { some, full: Stall::default() }));
        assert_eq!(pressure(&dir.path().join("io")), None);
    }
}
