//! Gives pods new sandboxes after another program has deleted their links and their bridge, as the cleanup scripts of other
//! distributions do. They would otherwise keep running without a network.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use cri::{Cri, api};
use netwatch::{Events, Protocol, pod_ports};
use nix::net::if_::if_nametoindex;
use tokio_util::sync::CancellationToken;

use crate::sandboxes;

/// Lets the script finish.
const DEBOUNCE: Duration = Duration::from_secs(2);

pub async fn run(state_dir: PathBuf, endpoint: String, shutdown: CancellationToken) -> Result<()> {
    let watch = async {
        let mut events =
            Events::open(Protocol::Route, &[libc::RTNLGRP_LINK]).context("watch the pods' bridge")?;
        let mut bridge = index_of(flannel::cni::BRIDGE)?;
        loop {
            events.ready().await?;
            events.drain(|_| {})?;

            let previous = std::mem::replace(&mut bridge, index_of(flannel::cni::BRIDGE)?);
            if previous.is_some() && previous != bridge {
                tokio::time::sleep(DEBOUNCE).await;
                let listed = Cri::new(&endpoint).list_sandboxes(None).await?;
                let checks = listed.iter().map(|sandbox| stop_if_cut_off(sandbox, &state_dir, &endpoint));
                for (sandbox, outcome) in listed.iter().zip(futures::future::join_all(checks).await) {
                    let Err(error) = outcome else { continue };
                    let pod = sandbox.metadata.clone().unwrap_or_default();
                    tracing::warn!(namespace = pod.namespace, pod = pod.name, %error, "failed to restart a pod after the pod network's bridge was deleted");
                }
            }
        }
    };
    shutdown.run_until_cancelled(watch).await.unwrap_or(Ok(()))
}

fn index_of(link: &str) -> Result<Option<u32>> {
    match if_nametoindex(link) {
        Err(nix::Error::ENODEV) => Ok(None),
        index => Ok(Some(index.with_context(|| format!("look up the link {link}"))?)),
    }
}

async fn stop_if_cut_off(sandbox: &api::PodSandbox, state_dir: &Path, endpoint: &str) -> Result<()> {
    let mut ports = Vec::new();
    for reservation in sandboxes::reservations(state_dir)? {
        if reservation.is_held_by(sandbox) {
            ports.push(index_of(&pod_ports::name(reservation.address))?);
        }
    }

    if ports.is_empty() || ports.iter().any(Option::is_some) {
        return Ok(());
    }
    sandboxes::replace(sandbox, endpoint, "the pod's network interface was deleted").await
}
