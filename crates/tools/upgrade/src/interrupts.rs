//! The signals that end an upgrade in good order: Ctrl-C, SIGTERM, and the SIGHUP of a terminal that was closed.

use anyhow::Result;
use futures::future::OptionFuture;
use terminal::note;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

/// The first signal cancels the token. A second SIGINT or SIGTERM ends the process. SIGHUP never does, because a closed
/// terminal sends it several times: through the shell, sudo and the kernel.
pub fn listen() -> Result<(CancellationToken, AbortOnDropHandle<()>)> {
    let mut interrupts = signal(SignalKind::interrupt())?;
    let mut terminations = signal(SignalKind::terminate())?;
    // A handler would undo nohup.
    let mut hangups = (!ignores_hangups()).then(|| signal(SignalKind::hangup())).transpose()?;
    let token = CancellationToken::new();
    let interrupted = token.clone();

    let listening = erased::spawn(async move {
        let mut is_repeated = false;
        loop {
            tokio::select! {
                _ = interrupts.recv() => {}
                _ = terminations.recv() => {}
                Some(_) = OptionFuture::from(hangups.as_mut().map(Signal::recv)) => {
                    interrupted.cancel();
                    continue;
                }
            }
            if is_repeated {
                note!(
                    "Machines on trial undo the upgrade by themselves. Repeat the command to finish the upgrade."
                );
                std::process::exit(130);
            }

            note!(
                "interrupted: trials are undone, but installations are finished. Interrupt again to leave now"
            );
            interrupted.cancel();
            is_repeated = true;
        }
    });
    Ok((token, AbortOnDropHandle::new(listening)))
}

fn ignores_hangups() -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    // SIGHUP is the first signal, and so has the lowest bit.
    mask.and_then(|mask| u128::from_str_radix(mask.trim(), 16).ok()).is_some_and(|mask| mask & 1 == 1)
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    /// Runs a test again in a process of its own, which begins with SIGHUP's `default` or `ignore`. Returns whether the
    /// caller is that process.
    fn is_own_process(test: &str, handling: &str) -> bool {
        const IS_CHILD: &str = "SEND_SIGNALS";
        if std::env::var_os(IS_CHILD).is_some() {
            return true;
        }

        let mut child = Command::new("env");
        child.arg(format!("--{handling}-signal=HUP")).arg(std::env::current_exe().unwrap());
        let output = child.arg(test).env(IS_CHILD, "1").output().unwrap();
        assert!(String::from_utf8_lossy(&output.stdout).contains("1 passed"), "{output:?}");
        false
    }

    fn send_to_self(name: &str) {
        let line = format!("kill -{name} {}", std::process::id());
        assert!(Command::new("sh").args(["-c", &line]).status().unwrap().success());
    }

    #[tokio::test]
    async fn a_closed_terminal_interrupts_but_never_cuts_the_way_back_short() {
        if !is_own_process("a_closed_terminal_interrupts", "default") {
            return;
        }
        let (interrupt, _listening) = listen().unwrap();

        send_to_self("HUP");
        interrupt.cancelled().await;

        // The end of a login session may add SIGTERM.
        for (name, kind) in [("HUP", SignalKind::hangup()), ("TERM", SignalKind::terminate())] {
            let mut arrivals = signal(kind).unwrap();
            send_to_self(name);
            arrivals.recv().await;
            tokio::task::yield_now().await;
        }
    }

    #[tokio::test]
    async fn under_nohup_a_closed_terminal_changes_nothing() {
        if !is_own_process("under_nohup", "ignore") {
            return;
        }
        let (interrupt, _listening) = listen().unwrap();

        send_to_self("HUP");
        assert!(ignores_hangups() && !interrupt.is_cancelled());
    }
}
