//! The message `io.containerd.cgroups.v1.Metrics`.

use std::io;
use std::path::Path;

use super::Cgroup;
use super::files::{self, keyed, number, parse, text};
use super::message::{Message, rdma};

/// The unit of `cpuacct.stat`.
const TICK_NANOSECONDS: u64 = 10_000_000;

/// Fields 1 to 32 of `MemoryStat`.
const MEMORY_KEYS: &str = "cache rss rss_huge mapped_file dirty writeback pgpgin pgpgout pgfault pgmajfault \
    inactive_anon active_anon inactive_file active_file unevictable hierarchical_memory_limit \
    hierarchical_memsw_limit total_cache total_rss total_rss_huge total_mapped_file total_dirty total_writeback \
    total_pgpgin total_pgpgout total_pgfault total_pgmajfault total_inactive_anon total_active_anon \
    total_inactive_file total_active_file total_unevictable";

/// Fields 1 to 8 of `BlkIOStat`.
const SCHEDULER_FILES: &str =
    "io_service_bytes io_serviced io_queued io_service_time io_wait_time io_merged time sectors";

pub fn metrics(cgroup: &Cgroup) -> io::Result<Message> {
    let existing = |controller| cgroup.controller(controller).filter(|directory| directory.exists());
    let part =
        |controller, read: fn(&Path) -> io::Result<Message>| existing(controller).map(read).transpose();

    // containerd dereferences both parts without a check.
    let cpu = Message::default()
        .message(1, part("cpuacct", cpu_usage)?.unwrap_or_default())
        .message(2, part("cpu", throttling)?.unwrap_or_default());

    Ok(Message::default()
        .messages(1, existing("hugetlb").map(huge_pages).transpose()?.unwrap_or_default())
        .messages(2, part("pids", pids)?)
        .message(3, cpu)
        .messages(4, part("memory", memory)?)
        .messages(5, part("blkio", block_io)?)
        .messages(6, part("rdma", rdma)?)
        .messages(9, part("memory", oom_control)?))
}

fn huge_pages(directory: &Path) -> io::Result<Vec<Message>> {
    let entry = |size: &String| {
        let names = "usage_in_bytes max_usage_in_bytes failcnt";
        Ok(Message::default().files(1, directory, &format!("hugetlb.{size}"), names)?.text(4, size))
    };
    files::huge_page_sizes(directory, "usage_in_bytes")?.iter().map(entry).collect()
}

fn pids(directory: &Path) -> io::Result<Message> {
    let limit = match number(directory, "pids.max")? {
        u64::MAX => 0,
        limit => limit,
    };
    Ok(Message::default().numbers(1, &[number(directory, "pids.current")?, limit]))
}

fn cpu_usage(directory: &Path) -> io::Result<Message> {
    let stat = text(directory, "cpuacct.stat")?;
    let modes = ["system", "user"].map(|key| keyed(&stat, key).unwrap_or(0).saturating_mul(TICK_NANOSECONDS));
    let per_cpu: Vec<u64> = text(directory, "cpuacct.usage_percpu")?.split_whitespace().map(parse).collect();
    Ok(Message::default().files(1, directory, "cpuacct", "usage")?.numbers(2, &modes).packed(4, &per_cpu))
}

fn throttling(directory: &Path) -> io::Result<Message> {
    Ok(Message::default().keys(1, &text(directory, "cpu.stat")?, "nr_periods nr_throttled throttled_time"))
}

fn memory(directory: &Path) -> io::Result<Message> {
    let mut stat = Message::default().keys(1, &text(directory, "memory.stat")?, MEMORY_KEYS);
    for (field, prefix) in (33..).zip(["memory", "memory.memsw", "memory.kmem", "memory.kmem.tcp"]) {
        let names = "limit_in_bytes usage_in_bytes max_usage_in_bytes failcnt";
        stat = stat.message(field, Message::default().files(1, directory, prefix, names)?);
    }
    Ok(stat)
}

fn oom_control(directory: &Path) -> io::Result<Message> {
    Ok(Message::default().keys(
        1,
        &text(directory, "memory.oom_control")?,
        "oom_kill_disable under_oom oom_kill",
    ))
}

fn block_io(directory: &Path) -> io::Result<Message> {
    let partitions = text(Path::new("/proc"), "partitions")?;
    let entries = |name: String| -> io::Result<Vec<Message>> {
        Ok(text(directory, &name)?.lines().filter_map(|line| block_entry(line, &partitions)).collect())
    };

    let names = SCHEDULER_FILES.split(' ');
    let mut lists: Vec<Vec<Message>> =
        names.clone().map(|name| entries(format!("blkio.{name}_recursive"))).collect::<io::Result<_>>()?;
    // Only the CFQ scheduler fills those files. The throttling policy has the first two counters for any device.
    if lists.iter().all(Vec::is_empty) {
        lists =
            names.take(2).map(|name| entries(format!("blkio.throttle.{name}"))).collect::<io::Result<_>>()?;
    }

    Ok((1..).zip(lists).fold(Message::default(), |stat, (field, list)| stat.messages(field, list)))
}

/// Parses `MAJOR:MINOR [OPERATION] VALUE`.
fn block_entry(line: &str, partitions: &str) -> Option<Message> {
    let (device, rest) = line.split_once(' ')?;
    let (major, minor) = device.split_once(':')?;
    let (operation, value) = rest.split_once(' ').unwrap_or(("", rest));

    let path = partitions.lines().find_map(|line| {
        let mut words = line.split_whitespace();
        let is_device = words.next()? == major && words.next()? == minor;
        words.last().filter(|_| is_device).map(|name| format!("/dev/{name}"))
    });
    let names = Message::default().text(1, operation).text(2, &path.unwrap_or_default());
    Some(names.numbers(3, &[major, minor, value].map(parse)))
}
