//! Receives Ctrl-C, SIGTERM, and the SIGHUP of a terminal that was closed.

use std::sync::{Mutex, PoisonError};

use anyhow::{Context, Result};
use futures::stream::{self, StreamExt as _};
use tokio::signal::unix::{SignalKind, signal};

/// Installs the signal handlers, unless they are installed already. The first signal calls `end` in another thread, and
/// then ends the process. A second SIGINT or SIGTERM ends the process at once. A second SIGHUP does not, because a
/// closed terminal sends it several times.
pub fn listen(end: fn()) -> Result<()> {
    static IS_LISTENING: Mutex<bool> = Mutex::new(false);
    let mut is_listening = IS_LISTENING.lock().unwrap_or_else(PoisonError::into_inner);
    if *is_listening {
        return Ok(());
    }

    // The command's own runtime may have no free thread.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let mut streams = Vec::new();
    for kind in [SignalKind::interrupt(), SignalKind::terminate(), SignalKind::hangup()] {
        if !is_ignored(kind) {
            let _context = runtime.enter();
            let mut signals = signal(kind).context("handle signals")?;
            streams.push(stream::poll_fn(move |context| signals.poll_recv(context)).map(move |()| kind));
        }
    }

    let receive = async move {
        let mut signals = stream::select_all(streams);
        let Some(first) = signals.next().await else { return };
        let status = 128 + first.as_raw_value();
        std::thread::spawn(move || {
            let _ = std::panic::catch_unwind(end);
            std::process::exit(status)
        });

        // Both a terminal and sudo pass on the same Ctrl-C, so a signal that follows at once does not count.
        let repeated_after = tokio::time::Instant::now() + std::time::Duration::from_millis(500);
        while let Some(later) = signals.next().await {
            if later != SignalKind::hangup() && tokio::time::Instant::now() > repeated_after {
                std::process::exit(status);
            }
        }
    };

    std::thread::Builder::new().name("signals".into()).spawn(move || runtime.block_on(receive))?;
    *is_listening = true;
    Ok(())
}

/// Whether this process ignores the signal. Such a signal gets no handler, because a handler would defeat `nohup`.
fn is_ignored(kind: SignalKind) -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let mask = mask.and_then(|mask| u128::from_str_radix(mask.trim(), 16).ok()).unwrap_or(0);
    (mask >> (kind.as_raw_value() - 1)) & 1 == 1
}
