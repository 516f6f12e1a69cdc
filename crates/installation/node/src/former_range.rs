//! Gives pods new sandboxes after their node has got another pod range, as when its Node was deleted and another node
//! took the range. They would otherwise stay Ready at addresses that lead to that other node.
//!
//! Only the addresses that Isopod's flannel has reserved count, and only against the range that it gives new pods.

use std::io;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use backoff::Backoff;
use component::inotify::Watcher;
use cri::{Cri, api};
use flannel::cni::leaks::Reservations;
use futures::future::join_all;
use nix::sys::inotify::AddWatchFlags;
use tokio_util::sync::CancellationToken;

use crate::sandboxes::{self, Reservation};

/// Pods start in bursts, for which one check is enough.
const DEBOUNCE: Duration = Duration::from_secs(1);
const RETRY_MAX: Duration = Duration::from_secs(60);

pub async fn run(config: flannel::Config, endpoint: String, shutdown: CancellationToken) -> Result<()> {
    let watch = async {
        let watcher = Watcher::new().context("watch the node's pod range")?;
        loop {
            // A pod that started during a change of the range may reserve an old address afterwards.
            let [_, addresses] = Reservations::directories(&config.cni_state_dir);
            watch_directory(&watcher, &addresses)?;
            watch_directory(&watcher, config.subnet_env.parent().context("subnet.env has no directory")?)?;

            replace_all(&config, &endpoint).await?;
            watcher.changed().await;
            tokio::time::sleep(DEBOUNCE).await;
        }
    };
    shutdown.run_until_cancelled(watch).await.unwrap_or(Ok(()))
}

fn watch_directory(watcher: &Watcher, directory: &Path) -> Result<()> {
    std::fs::create_dir_all(directory)
        .and_then(|()| watcher.add(directory, AddWatchFlags::IN_CREATE | AddWatchFlags::IN_MOVED_TO))
        .with_context(|| format!("watch {}", directory.display()))
}

/// Replaces sandboxes until no address outside the range is reserved. The runtime may be down, and it lists no sandbox
/// that is still starting.
async fn replace_all(config: &flannel::Config, endpoint: &str) -> Result<()> {
    let mut delays = Backoff::new(DEBOUNCE, RETRY_MAX).delays();
    loop {
        let outside = outside_range(config).context("list the pods' addresses")?;
        if outside.is_empty() {
            return Ok(());
        }

        if let Err(error) = replace_holders(&outside, endpoint).await {
            tracing::warn!(
                error = format!("{error:#}"),
                "failed to restart the pods with addresses of this node's former pod range; will retry"
            );
        }
        tokio::time::sleep(delays.next_delay()).await;
    }
}

fn outside_range(config: &flannel::Config) -> io::Result<Vec<Reservation>> {
    // The range is read last, so that an address of a new range is never compared with the range before it.
    let mut reservations = sandboxes::reservations(&config.cni_state_dir)?;
    let leases = flannel::current_leases(config);

    reservations.retain(|reservation| flannel::is_outside_leases(reservation.address, &leases));
    Ok(reservations)
}

async fn replace_holders(reservations: &[Reservation], endpoint: &str) -> Result<()> {
    let mut holders = Cri::new(endpoint).list_sandboxes(None).await?;
    // The kubelet ends a sandbox that is not ready, and that sandbox's pod may run in a new one by now.
    holders.retain(|sandbox| {
        sandbox.state() == api::PodSandboxState::Ready
            && reservations.iter().any(|reservation| reservation.is_held_by(sandbox))
    });

    let reason = "the pod's address is no longer in this node's pod range";
    let replacements = holders.iter().map(|sandbox| sandboxes::replace(sandbox, endpoint, reason));
    join_all(replacements).await.into_iter().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_is_outside_only_of_a_known_range_of_its_family() {
        let directory = tempfile::tempdir().unwrap();
        let cluster = ["10.244.0.0/16", "fd00:1::/56"].map(|range| range.parse().unwrap());
        let config = flannel::Config {
            subnet_env: directory.path().join("subnet.env"),
            cni_state_dir: directory.path().to_owned(),
            ..flannel::Config::of("node", cluster.to_vec())
        };
        let [_, addresses] = Reservations::directories(&config.cni_state_dir);
        std::fs::create_dir_all(&addresses).unwrap();
        for name in ["10.244.1.2", "fd00:1:0:1::2", "lock"] {
            std::fs::write(addresses.join(name), "sandbox\r\neth0").unwrap();
        }
        assert!(outside_range(&config).unwrap().is_empty(), "the range is unknown");

        for (subnet_env, expected) in [
            ("", vec![]),
            ("FLANNEL_SUBNET=10.244.", vec![]),
            ("FLANNEL_SUBNET=10.244.1.1/24\nFLANNEL_IPV6_SUBNET=fd00:1:0:1::1/64", vec![]),
            ("FLANNEL_SUBNET=10.244.2.1/24", vec!["10.244.1.2"]),
            ("FLANNEL_SUBNET=10.244.1.1/24\nFLANNEL_IPV6_SUBNET=fd00:1:0:2::1/64", vec!["fd00:1:0:1::2"]),
        ] {
            std::fs::write(&config.subnet_env, subnet_env).unwrap();
            let outside = outside_range(&config).unwrap();
            let outside: Vec<String> = outside.iter().map(|found| found.address.to_string()).collect();
            assert_eq!(outside, expected, "{subnet_env}");
        }
    }
}
