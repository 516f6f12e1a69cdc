//! The order and timing in which a pod's containers are stopped.

use std::time::Duration;

use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;

/// What a container has left after the stop signal, however long its hook and the other containers took.
pub const LAST_SECONDS: i64 = 2;

/// Stops containers within `grace` seconds. `sidecars` has an entry for each: a sidecar's position in the spec, or `None`.
///
/// All preStop hooks begin at once. A container is stopped when its hook has returned; a sidecar also waits for the main
/// containers and the later sidecars. `hook` and `stop` get the container's index, `stop` also the seconds that are left.
pub async fn in_order<H: Future<Output = ()>, S: Future<Output = ()>>(
    sidecars: &[Option<usize>],
    grace: i64,
    hook: impl Fn(usize) -> H,
    stop: impl Fn(usize, i64) -> S,
) {
    let grace = grace.clamp(0, crate::model::spec::GRACE_SECONDS_MAX);
    let deadline = Instant::now() + Duration::from_secs(grace as u64);
    let ended: Vec<CancellationToken> = sidecars.iter().map(|_| CancellationToken::new()).collect();
    let (hook, stop, ended) = (&hook, &stop, &ended);
    let each = (0..sidecars.len()).map(|n| async move {
        let turn = async {
            hook(n).await;
            for other in 0..sidecars.len() {
                if sidecars[n].is_some() && sidecars[other].is_none_or(|later| Some(later) > sidecars[n]) {
                    ended[other].cancelled().await;
                }
            }
        };
        if grace > 0 {
            let _ = timeout_at(deadline, turn).await;
        }
        let left = deadline.saturating_duration_since(Instant::now()).as_secs_f64().ceil() as i64;
        stop(n, left.max(LAST_SECONDS)).await;
        ended[n].cancel();
    });
    futures::future::join_all(each).await;
}

#[cfg(test)]
mod tests {
    use parking_lot::Mutex;

    use super::*;

    #[tokio::test]
    async fn all_hooks_begin_at_once_and_sidecars_stop_last_in_reverse_order() {
        let log = &Mutex::new(Vec::new());
        let note = |what: &'static str, n| async move {
            log.lock().push(format!("{what} {n}"));
            tokio::task::yield_now().await;
        };
        in_order(&[Some(0), Some(2), None], 600, |n| note("hook", n), |n, _| note("stop", n)).await;
        assert_eq!(*log.lock(), ["hook 0", "hook 1", "hook 2", "stop 2", "stop 1", "stop 0"]);
    }

    #[tokio::test]
    async fn every_container_gets_its_signal_after_the_grace_period_is_used_up() {
        let periods = &Mutex::new(Vec::new());
        let stop = |_, seconds| async move { periods.lock().push(seconds) };
        in_order(&[Some(0), None], 1, |_| std::future::pending(), stop).await;
        assert_eq!(*periods.lock(), [2, 2]);
    }

    #[tokio::test]
    async fn a_container_without_a_grace_period_gets_its_signal_but_no_hook() {
        let hook = |_| async { panic!("the hook runs") };
        in_order(&[None], 0, hook, |_, seconds| async move { assert_eq!(seconds, 2) }).await;
    }
}
