//! Finds the addresses that Isopod's flannel gave to sandboxes, and replaces a sandbox whose network no longer works.

use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use anyhow::Result;
use cri::{Cri, api};
use flannel::cni::leaks::Reservations;
use kubelet::runtime::drain::drain;

/// An address of the pod network that is reserved for a sandbox.
pub struct Reservation {
    pub address: IpAddr,
    /// The file that names the sandbox.
    file: PathBuf,
}

impl Reservation {
    pub fn is_held_by(&self, sandbox: &api::PodSandbox) -> bool {
        std::fs::read_to_string(&self.file).is_ok_and(|owner| owner.starts_with(&sandbox.id))
    }
}

pub fn reservations(state_dir: &Path) -> io::Result<Vec<Reservation>> {
    let [_, addresses] = Reservations::directories(state_dir);
    let files = mounts::entries(&addresses)?.into_iter();
    let reservations = files.filter_map(|file| {
        let address = file.file_name()?.to_str()?.parse().ok()?;
        Some(Reservation { address, file })
    });
    Ok(reservations.collect())
}

/// Stops a pod's containers gracefully, and then its sandbox. The kubelet replaces a sandbox that has stopped.
pub async fn replace(sandbox: &api::PodSandbox, endpoint: &str, reason: &str) -> Result<()> {
    let Some(pod) = &sandbox.metadata else { return Ok(()) };
    tracing::warn!(namespace = pod.namespace, pod = pod.name, "{reason}; restarting the pod");

    drain(endpoint, |uid| uid == pod.uid, drop).await?;
    Ok(Cri::new(endpoint).stop_sandbox(&sandbox.id).await?)
}
