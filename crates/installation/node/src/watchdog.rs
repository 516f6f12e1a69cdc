//! systemd's watchdog: with `WatchdogSec` in its unit, a process that hangs or whose kubelet is stuck is restarted.

use std::sync::LazyLock;
use std::time::Duration;

use host::progress;
use kubelet::Heartbeat;

/// That of this process's kubelet, if it has one.
pub static KUBELET: LazyLock<Heartbeat> = LazyLock::new(Heartbeat::default);

/// Reports to the service manager for as long as the process runs, if it asks for that.
pub async fn run() {
    let variable = |name| std::env::var(name).ok();
    let period = period(variable("WATCHDOG_USEC"), variable("WATCHDOG_PID"), std::process::id());
    let Some(period) = period else { return };
    loop {
        if KUBELET.is_stuck() {
            tracing::error!(
                "the kubelet is stuck; systemd's watchdog will restart Isopod unless the kubelet recovers"
            );
        } else {
            progress::is_alive();
        }
        tokio::time::sleep(period).await;
    }
}

/// Half of the manager's limit, unless that is meant for another process.
fn period(microseconds: Option<String>, watched: Option<String>, own: u32) -> Option<Duration> {
    let limit = microseconds?.parse().ok().filter(|limit| *limit > 0)?;
    watched.is_none_or(|pid| pid == own.to_string()).then(|| Duration::from_micros(limit) / 2)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_watched_process_reports_twice_within_the_limit() {
        for (limit, watched, want) in [
            (Some("30000000"), None, Some(15)),
            (Some("30000000"), Some("7"), Some(15)),
            (Some("30000000"), Some("8"), None),
            (Some("0"), None, None),
            (None, None, None),
        ] {
            let period = period(limit.map(Into::into), watched.map(Into::into), 7);
            assert_eq!(period, want.map(Duration::from_secs), "{limit:?} {watched:?}");
        }
    }
}
