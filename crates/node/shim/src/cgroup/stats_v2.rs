//! The message `io.containerd.cgroups.v2.Metrics`.

use std::io;
use std::path::Path;

use super::files::{self, assigned, parse, text};
use super::message::{Message, rdma};

/// Fields 1 to 31 of `MemoryStat`.
const MEMORY_KEYS: &str = "anon file kernel_stack slab sock shmem file_mapped file_dirty file_writeback anon_thp \
    inactive_anon active_anon inactive_file active_file unevictable slab_reclaimable slab_unreclaimable pgfault \
    pgmajfault workingset_refault workingset_activate workingset_nodereclaim pgrefill pgscan pgsteal pgactivate \
    pgdeactivate pglazyfree pglazyfreed thp_fault_alloc thp_collapse_alloc";

pub fn metrics(directory: &Path) -> io::Result<Message> {
    let events = text(directory, "memory.events")?;
    let events = (!events.is_empty())
        .then(|| Message::default().keys(1, &events, "low high max oom oom_kill oom_group_kill"));

    Ok(Message::default()
        .message(1, Message::default().files(1, directory, "pids", "current max")?)
        .message(2, cpu(directory)?)
        .message(4, memory(directory)?)
        .message(5, rdma(directory)?)
        .message(6, block_io(directory)?)
        .messages(7, huge_pages(directory)?)
        .messages(8, events))
}

fn cpu(directory: &Path) -> io::Result<Message> {
    let stat = text(directory, "cpu.stat")?;
    Ok(Message::default()
        .keys(1, &stat, "usage_usec user_usec system_usec nr_periods nr_throttled throttled_usec")
        .messages(7, pressure(directory, "cpu.pressure")?)
        .keys(8, &stat, "nr_bursts burst_usec"))
}

fn memory(directory: &Path) -> io::Result<Message> {
    Ok(Message::default()
        .keys(1, &text(directory, "memory.stat")?, MEMORY_KEYS)
        .files(32, directory, "memory", "current max swap.current swap.max peak swap.peak")?
        .messages(38, pressure(directory, "memory.pressure")?))
}

fn block_io(directory: &Path) -> io::Result<Message> {
    let entry = |line: &str| {
        let (major, minor) = line.split_once(' ')?.0.split_once(':')?;
        let counts = ["rbytes", "wbytes", "rios", "wios"].map(|key| parse(assigned(line, key)));
        Some(Message::default().numbers(1, &[parse(major), parse(minor)]).numbers(3, &counts))
    };
    Ok(Message::default()
        .messages(1, text(directory, "io.stat")?.lines().filter_map(entry))
        .messages(2, pressure(directory, "io.pressure")?))
}

fn huge_pages(directory: &Path) -> io::Result<Vec<Message>> {
    let entry = |size: &String| {
        let prefix = format!("hugetlb.{size}");
        let events = text(directory, &format!("{prefix}.events"))?;
        Ok(Message::default()
            .files(1, directory, &prefix, "current max")?
            .text(3, size)
            .keys(4, &events, "max"))
    };
    files::huge_page_sizes(directory, "current")?.iter().map(entry).collect()
}

fn pressure(directory: &Path, name: &str) -> io::Result<Option<Message>> {
    let lines = text(directory, name)?;
    let stalls = |kind: &str| {
        let line = lines.lines().find(|line| line.starts_with(kind))?;
        let average = |key| assigned(line, key).parse().unwrap_or(0.0);
        let averages = Message::default()
            .double(1, average("avg10"))
            .double(2, average("avg60"))
            .double(3, average("avg300"));
        Some(averages.numbers(4, &[parse(assigned(line, "total"))]))
    };
    Ok((!lines.is_empty())
        .then(|| Message::default().messages(1, stalls("some")).messages(2, stalls("full"))))
}
