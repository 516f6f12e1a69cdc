//! Returns the memory that only startup or a burst of work needed from the allocator to the kernel.

use std::cell::Cell;
use std::ffi::c_long;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use libmimalloc_sys as mi;
use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::time::TimeValLike;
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

/// How long freed pages are kept. It is long enough for a busy server to reuse its pages.
const PURGE_DELAY_MILLISECONDS: c_long = 100;

/// Returns freed pages to the kernel at once, until [`release_when_idle`] ends startup. Parsing flags and bootstrapping free
/// megabytes; each page that is reused for a few long-lived objects would stay resident as a whole.
pub fn begin_startup() {
    // By default, mimalloc waits four times as long as the purge delay says.
    // SAFETY: stores one word that the allocator reads for each purge.
    unsafe { mi::mi_option_set_default(mi::mi_option_arena_purge_mult, 1) };
    set_purge_delay(0);
}

fn set_purge_delay(milliseconds: c_long) {
    // SAFETY: stores one word that the allocator reads for each purge; both the old and the new value are valid then.
    unsafe { mi::mi_option_set(mi::mi_option_purge_delay, milliseconds) };
}

/// Releases memory after startup and whenever the process becomes idle, until `shutdown`.
pub async fn release_when_idle(shutdown: CancellationToken) {
    // A busy server is never idle.
    shutdown.run_until_cancelled(tokio::time::sleep(STARTUP)).await;
    set_purge_delay(PURGE_DELAY_MILLISECONDS);
    release_heap();
    let (mut cpu_at_last_check, mut released_at) = (cpu_time(), Duration::ZERO);
    let mut wait = FIRST_CHECK_DELAY;
    while shutdown.run_until_cancelled(tokio::time::sleep(wait)).await.is_some() {
        wait = CHECK_INTERVAL;
        let now = cpu_time();
        let idle = now.saturating_sub(cpu_at_last_check) < IDLE_CPU_MAX;
        cpu_at_last_check = now;
        if idle && now.saturating_sub(released_at) > WORK_MIN {
            release_heap();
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
