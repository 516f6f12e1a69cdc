//! Graceful node shutdown: pods are stopped with their hooks and grace periods, by rising priority. They stay in the
//! API and restart after the next boot.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use client::EventRecorder;
use futures::FutureExt;
use k8s_openapi::api::core::v1::Pod;

use super::logind::Logind;
use crate::model::node::NodeState;
use crate::model::pods::PodHandle;
use crate::model::spec;
use crate::pod::Dependencies;
use crate::pod::operations::PodContext;
use crate::runtime::network_mounts::{NETWORK_PLUGINS, RunningPods};

const RETRY: Duration = Duration::from_secs(30);
/// What a pod that uses up its grace period has left for flushing and unmounting its network volumes.
const FLUSH_TIME: Duration = Duration::from_secs(3);
/// What pods with network volumes leave of their shutdown period for each higher priority that shares it.
const RESERVED_PER_PRIORITY: Duration = Duration::from_secs(10);
const BUS: &str = "/run/dbus/system_bus_socket";

pub async fn run(deps: Arc<Dependencies>) {
    let grace = deps.config.shutdown_periods().iter().map(|(_, period)| *period).sum::<Duration>();
    if grace.is_zero() || !std::path::Path::new(BUS).exists() {
        return;
    }
    let mut warned = false;
    loop {
        match erased::spawn_blocking(move || Logind::connect(grace)).await {
            Ok(Ok(logind)) => {
                warned = false;
                tokio::select! {
                    () = deps.tasks.shutdown.cancelled() => return,
                    () = follow(&deps, logind) => {}
                }
            }
            Ok(Err(error)) if !std::mem::replace(&mut warned, true) => {
                tracing::info!(%error, "a shutdown of this machine will not wait for pods");
            }
            _ => {}
        }
        if !deps.tasks.pause(RETRY).await {
            return;
        }
    }
}

async fn follow(deps: &Arc<Dependencies>, mut logind: Logind) {
    while logind.shutdown.changed().await.is_ok() {
        let begins = *logind.shutdown.borrow_and_update();
        announce(&deps.node, &deps.events, begins);
        // Workers report a disruption at once: after the last exit there may be no time left.
        deps.pods.list().iter().for_each(|pod| pod.observe_again());
        if begins {
            tracing::info!("the machine is being shut down; stopping pods");
            stop_all(deps).await;
            tracing::info!("pods have terminated; the shutdown continues");
            logind.release();
        } else {
            tracing::info!("the shutdown was called off; starting pods again");
        }
    }
}

/// Tells the rest of the kubelet and the cluster that a shutdown begins, or was called off.
fn announce(node: &NodeState, events: &EventRecorder, begins: bool) {
    node.going_down.store(begins, Ordering::Release);
    node.changed.notify_one();
    let what = if begins { "event" } else { "cancellation" };
    events.normal(&node.reference(), "NodeShutdown", format!("Shutdown manager detected shutdown {what}"));
}

async fn stop_all(deps: &Arc<Dependencies>) {
    let periods = deps.config.shutdown_periods();
    // Who configures periods by priority has said which pods stop together.
    let has_own_groups = !deps.config.shutdown_grace_period_by_priority.is_empty();
    let mut groups: Vec<BTreeMap<i32, Vec<_>>> = periods.iter().map(|_| BTreeMap::new()).collect();
    for handle in deps.pods.list() {
        let Some(pod) = handle.decode() else { continue };
        let priority = spec::spec(&pod).priority.unwrap_or(0);
        if let Some(group) = groups.get_mut(group_of(priority, &periods)) {
            group
                .entry(if has_own_groups { 0 } else { priority })
                .or_default()
                .push((has_network_volume(&handle), (pod, handle)));
        }
    }

    let uids = deps.pods.list().iter().map(|handle| handle.uid.clone()).collect();
    let running = Arc::new(RunningPods::new(&deps.config.root_dir, uids));
    for (group, (_, period)) in groups.into_iter().zip(periods) {
        by_rising_priority(group, period, |(pod, handle), limit| {
            stop(deps.clone(), running.clone(), handle, pod, limit)
        })
        .await;
    }
}

fn has_network_volume(handle: &PodHandle) -> bool {
    let is_network = |plugin: &str| NETWORK_PLUGINS.iter().any(|name| plugin.starts_with(name));
    handle.volumes().values().any(|volume| is_network(volume.plugin.trim_start_matches("kubernetes.io/")))
}

/// Stops the pods of one priority after another, all within `period`. Each pod comes with whether it has a network
/// volume. `stop` gets a pod and its longest grace period.
///
/// Higher priorities may serve network volumes, so they wait for the pods that have one. Any other pod only gets a
/// head start: if it ignores its signal, it must not use up the time of a database with a higher priority.
async fn by_rising_priority<P, F: Future<Output = ()> + Send + 'static>(
    mut pods: BTreeMap<i32, Vec<(bool, P)>>,
    period: Duration,
    stop: impl Fn(P, Duration) -> F,
) {
    let started_at = tokio::time::Instant::now();
    let mut left = period;
    let mut stopping = tokio::task::JoinSet::new();
    while let Some((_, lowest)) = pods.pop_first() {
        let higher = pods.len() as u32;
        let even_share = left / (higher + 1);
        let share = left.saturating_sub(RESERVED_PER_PRIORITY * higher).max(even_share);

        let mut awaited = Vec::new();
        for (has_network_volume, pod) in lowest {
            let grace = if has_network_volume { share - FLUSH_TIME.min(share / 5) } else { left };
            let wait = if has_network_volume { share } else { left / 10 };
            let stopped = stop(pod, grace).shared();
            stopping.spawn(stopped.clone());
            awaited.push(tokio::time::timeout(wait, stopped));
        }
        futures::future::join_all(awaited).await;
        left = period.saturating_sub(started_at.elapsed());
    }

    // Pods that do not stop in time are killed by the shutdown.
    let _ = tokio::time::timeout(left, stopping.join_all()).await;
}

/// The index of a pod's shutdown period: the last one whose priority is at most the pod's, or else the first.
fn group_of(priority: i32, periods: &[(i32, Duration)]) -> usize {
    periods.iter().rposition(|(from, _)| *from <= priority).unwrap_or(0)
}

/// Stops a pod within `limit`, and flushes its volumes. Then unmounts its network volumes, unless another of the
/// `running` pods has them.
async fn stop(
    deps: Arc<Dependencies>,
    running: Arc<RunningPods>,
    handle: Arc<PodHandle>,
    pod: Pod,
    limit: Duration,
) {
    let grace = spec::grace_seconds(&pod).min(limit.as_secs() as i64);
    let seen = handle.observed();
    for instance in seen.running() {
        crate::runtime::observer::mark_interrupted(instance).await;
    }

    let name = handle.name.clone();
    let context = PodContext {
        deps,
        handle,
        pod: Arc::new(pod),
        volumes: Arc::default(),
        refreshing: Arc::default(),
        starts: Default::default(),
        stopped_sandboxes: Arc::default(),
    };
    let terminated = context.terminate(&seen, grace).await;
    if let Err(error) = &terminated {
        tracing::warn!(
            namespace = context.handle.namespace,
            pod = name,
            %error,
            "failed to stop a pod for the node's shutdown"
        );
    }

    let volumes = context.handle.volumes();
    crate::volumes::teardown::flush(&context.deps.volumes.mounter, &volumes).await;

    if terminated.is_ok()
        && let Err(error) = running.stopped(&context.handle.uid).await
    {
        tracing::warn!(
            namespace = context.handle.namespace,
            pod = name,
            %error,
            "failed to unmount a pod's network volumes while their storage still runs"
        );
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt;

    use super::*;

    #[tokio::test]
    async fn a_shutdown_and_its_cancellation_are_events_of_the_node() {
        for (begins, want) in [(true, "detected shutdown event"), (false, "detected shutdown cancellation")] {
            let api = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
            let url = format!("http://{}", api.local_addr().unwrap());
            let client =
                client::Client::from_config(kube::Config::new(url.parse().unwrap()), "kubelet").unwrap();
            let node = NodeState { name: "node".into(), ..NodeState::default() };
            let events = client.recorder("kubelet", "node");
            announce(&node, &events, begins);
            assert_eq!(node.going_down.load(Ordering::Acquire), begins);
            let received = async {
                let (mut connection, _) = api.accept().await.unwrap();
                let mut request: Vec<u8> = Vec::new();
                while !["NodeShutdown", want]
                    .iter()
                    .all(|text| String::from_utf8_lossy(&request).contains(*text))
                {
                    assert_ne!(connection.read_buf(&mut request).await.unwrap(), 0, "{want}");
                }
            };
            tokio::time::timeout(Duration::from_secs(60), received).await.unwrap();
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_higher_priority_stops_later_and_has_time_left_although_a_lower_one_hangs() {
        for (period, has_network_volume, low_takes, want) in [
            (50, true, 20, ["low at 0 within 37", "high at 20 within 30"]),
            (50, true, 999, ["low at 0 within 37", "high at 40 within 10"]),
            (10, true, 999, ["low at 0 within 4", "high at 5 within 5"]),
            (50, false, 3, ["low at 0 within 50", "high at 3 within 47"]),
            (50, false, 999, ["low at 0 within 50", "high at 5 within 45"]),
        ] {
            let pods =
                [(1000, vec![(false, ("high", 1))]), (0, vec![(has_network_volume, ("low", low_takes))])];
            let started_at = tokio::time::Instant::now();
            let log = parking_lot::Mutex::new(Vec::new());
            let stop = |(name, takes): (&str, u64), limit: Duration| {
                let at = started_at.elapsed().as_secs();
                log.lock().push(format!("{name} at {at} within {:.0}", limit.as_secs_f64()));
                tokio::time::sleep(Duration::from_secs(takes))
            };
            by_rising_priority(pods.into(), Duration::from_secs(period), stop).await;
            assert_eq!(*log.lock(), want);
        }
    }

    #[test]
    fn pods_are_grouped_by_shutdown_priority() {
        let periods = [(10, Duration::ZERO), (100, Duration::ZERO), (2_000_000_000, Duration::ZERO)];
        for (priority, want) in [(0, 0), (10, 0), (99, 0), (100, 1), (2_000_000_000, 2), (i32::MAX, 2)] {
            assert_eq!(group_of(priority, &periods), want, "{priority}");
        }
    }
}
