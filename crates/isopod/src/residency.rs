//! Releases memory that only startup or a burst of work needed: code pages and the allocator's cached heap.
//!
//! The kernel pages code in on demand and reclaims it only under memory pressure, so startup code would stay resident
//! for weeks. Code pages are file-backed: releasing one costs at most a minor fault when it next runs.

use std::cell::Cell;
use std::ffi::c_long;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use libmimalloc_sys as mi;
use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::time::TimeValLike;
use nix::unistd::{SysconfVar, sysconf};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

/// How often to check whether the process is idle.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
const FIRST_CHECK_DELAY: Duration = Duration::from_secs(5);
/// How long the components take to run their startup code.
const STARTUP: Duration = Duration::from_millis(300);
/// The CPU time between two checks below which the process is idle: half a percent of a core.
const IDLE_CPU_MAX: Duration = Duration::from_millis(50);
/// The minimum CPU time since the last release for another to be worthwhile.
const WORK_MIN: Duration = Duration::from_millis(5);

/// How often the heap was released. Each thread has to release its own part.
static RELEASES: AtomicUsize = AtomicUsize::new(0);

/// mimalloc's option `purge_delay`, which its Rust binding does not name.
const PURGE_DELAY: mi::mi_option_t = 15;
/// A tenth of the default: long enough for a busy server to reuse its pages.
const PURGE_DELAY_MILLISECONDS: c_long = 100;

/// Returns freed pages to the kernel at once, until [`release_when_idle`] ends startup. Parsing flags and bootstrapping free
/// megabytes; each page that is reused for a few long-lived objects would stay resident as a whole.
pub fn begin_startup() {
    set_purge_delay(0);
}

fn set_purge_delay(milliseconds: c_long) {
    // SAFETY: stores one word that the allocator reads for each purge; both the old and the new value are valid then.
    unsafe { mi::mi_option_set(PURGE_DELAY, milliseconds) };
}

/// Releases memory after startup and whenever the process becomes idle, until `shutdown`.
pub async fn release_when_idle(shutdown: CancellationToken) {
    let code = program_pages();
    // A busy server is never idle.
    shutdown.run_until_cancelled(tokio::time::sleep(STARTUP)).await;
    set_purge_delay(PURGE_DELAY_MILLISECONDS);
    release_memory(&code);
    let (mut cpu_at_last_check, mut released_at) = (cpu_time(), Duration::ZERO);
    let mut wait = FIRST_CHECK_DELAY;
    while shutdown.run_until_cancelled(tokio::time::sleep(wait)).await.is_some() {
        wait = CHECK_INTERVAL;
        let now = cpu_time();
        let idle = now.saturating_sub(cpu_at_last_check) < IDLE_CPU_MAX;
        cpu_at_last_check = now;
        if idle && now.saturating_sub(released_at) > WORK_MIN {
            release_memory(&code);
            released_at = now;
        }
    }
}

/// Releases memory whenever `freed` signals a large deallocation, until `shutdown`.
pub async fn release_freed(freed: Arc<Notify>, shutdown: CancellationToken) {
    while shutdown.run_until_cancelled(freed.notified()).await.is_some() {
        release_heap();
    }
}

fn cpu_time() -> Duration {
    let Ok(usage) = getrusage(UsageWho::RUSAGE_SELF) else { return Duration::ZERO };
    let micros = (usage.user_time() + usage.system_time()).num_microseconds();
    Duration::from_micros(u64::try_from(micros).unwrap_or_default())
}

/// Where this program's code and constants are mapped.
fn program_pages() -> Vec<Range<usize>> {
    let maps = std::fs::read_to_string("/proc/self/maps").unwrap_or_default();
    // Constants with pointers, such as the schema tables, have a mapping of their own.
    static WITH_POINTER: &str = "constant";
    let constants = [WITH_POINTER.as_ptr() as usize, &raw const WITH_POINTER as usize];
    let constants = constants.into_iter().filter_map(|address| file_mapping(address, "r--p", &maps));
    let code = code_around(code_around as *const () as usize, &maps);
    code.into_iter().chain(constants.filter_map(unmodified).flatten()).collect()
}

/// The parts of a file's mapping that the dynamic loader did not write to (proc_pid_pagemap(5)).
fn unmodified(mapping: Range<usize>) -> Option<Vec<Range<usize>>> {
    const PRESENT_OR_SWAPPED: u64 = 0b11 << 62;
    const OF_FILE: u64 = 1 << 61;
    let page = usize::try_from(sysconf(SysconfVar::PAGE_SIZE).ok()??).ok()?;
    let mut entries = vec![[0; 8]; mapping.len() / page];
    let pagemap = std::fs::File::open("/proc/self/pagemap").ok()?;
    pagemap.read_exact_at(entries.as_flattened_mut(), (mapping.start / page * 8) as u64).ok()?;
    let flags = |entry: &[u8; 8]| u64::from_ne_bytes(*entry);
    // An emulated kernel may report nothing at all.
    entries.iter().find(|entry| flags(entry) & OF_FILE != 0)?;
    let mut start = mapping.start;
    let runs = entries.split(|entry| flags(entry) & PRESENT_OR_SWAPPED != 0 && flags(entry) & OF_FILE == 0);
    let parts = runs.map(|run| {
        let part = start..start + run.len() * page;
        start = part.end + page;
        part
    });
    Some(parts.filter(|part| !part.is_empty()).collect())
}

/// The mapping that contains `address`, if it is read-only code (proc_pid_maps(5)).
fn code_around(address: usize, maps: &str) -> Option<Range<usize>> {
    file_mapping(address, "r-xp", maps)
}

fn file_mapping(address: usize, permissions: &str, maps: &str) -> Option<Range<usize>> {
    maps.lines().find_map(|line| {
        let mut fields = line.split_whitespace();
        let (begin, end) = fields.next()?.split_once('-')?;
        let range = usize::from_str_radix(begin, 16).ok()?..usize::from_str_radix(end, 16).ok()?;
        let of_a_file = fields.next()? == permissions && fields.nth(2)? != "0";
        (range.contains(&address) && of_a_file).then_some(range)
    })
}

/// Returns the allocator's free memory to the kernel: this thread's now, that of workers when they next run out of work.
fn release_heap() {
    RELEASES.fetch_add(1, Ordering::Relaxed);
    release_thread_heap();
}

/// Does this thread's part of [`release_heap`], if that is due.
pub fn release_thread_heap() {
    thread_local!(static DONE: Cell<usize> = const { Cell::new(0) });
    let due = RELEASES.load(Ordering::Relaxed);
    if DONE.replace(due) != due {
        // SAFETY: may be called at any time. It returns freed memory that the allocator has kept for the next burst.
        unsafe { mi::mi_collect(true) };
    }
}

fn release_memory(program: &[Range<usize>]) {
    release_heap();
    for range in program {
        // SAFETY: the range is a read-only mapping of a file, and was never written: the same bytes come back when they are next touched.
        let outcome =
            unsafe { libc::madvise(range.start as *mut libc::c_void, range.len(), libc::MADV_DONTNEED) };
        if outcome != 0 {
            tracing::debug!(error = %std::io::Error::last_os_error(), "failed to release the program's pages");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_option_number_is_that_of_the_purge_delay() {
        // SAFETY: reads an integer.
        assert_eq!(unsafe { mi::mi_option_get(PURGE_DELAY) }, 1000, "no other option has this default");
    }

    #[test]
    fn code_is_the_mapping_that_holds_the_address() {
        let maps = "\
00200000-00979000 r--p 00000000 fe:00 2170916                            /usr/bin/isopod
00979000-022d7000 r-xp 00778000 fe:00 2170916                            /usr/bin/isopod (deleted)
022d7000-02479000 r--p 020d5000 fe:00 2170916                            /usr/bin/isopod
02479000-02480000 r-xp 00000000 00:00 0 
7f31c62cd000-7f31c6423000 r-xp 00026000 fe:00 326279                     /usr/lib/x86_64-linux-gnu/libc.so.6
";
        let table = [
            (0x979000, Some(0x979000..0x22d7000)),
            (0x22d6fff, Some(0x979000..0x22d7000)),
            (0x22d7000, None),
            (0x2479000, None),
            (0x978fff, None),
            (0, None),
        ];
        for (address, range) in table {
            assert_eq!(code_around(address, maps), range, "{address:#x}");
        }
        assert_eq!(code_around(0x979000, "nonsense\n\n00-zz r-xp 0 0 1 x"), None);
    }

    #[test]
    fn released_code_pages_still_execute() {
        let code = program_pages();
        assert!(code[0].contains(&(code_around as *const () as usize)));
        release_memory(&code);
        assert_eq!(code_around(1, "0-2 r-xp 0 fe:00 7 x"), Some(0..2));
    }
}
