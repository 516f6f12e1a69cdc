//! The pods of this node that are members of a group, and the way into their network namespaces.

use std::fs::File;
use std::io;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use cri::{Cri, DEFAULT_TIMEOUT};
use erased::Sort;
use k8s_openapi::api::core::v1::Pod;
use mounts::is_same_file;
use nix::sched::{CloneFlags, setns};
use pod_options::{GROUP_LABEL, Options};
use serde_json::Value;

use super::oci;
use crate::model::observed::{Instance, Observed};
use crate::model::pods::Pods;
use crate::model::{options, spec};

pub struct Neighbour {
    pub pod: Pod,
    pub options: Options,
    pub observed: Arc<Observed>,
}

impl Neighbour {
    /// The service's container in the current sandbox.
    pub fn container(&self) -> Option<&Arc<Instance>> {
        let sandbox = self.observed.current()?;
        self.observed.newest(options::main_container(&self.pod)).filter(|run| run.sandbox == sandbox.id)
    }
}

/// Leaves out pods on the host's network, and copies that were restored into another namespace.
pub fn list(pods: &Pods) -> Vec<Neighbour> {
    let mut handles = pods.list();
    handles.retain(|handle| {
        !handle.is_inactive() && handle.encoded().attributes.label(GROUP_LABEL) == Some(&handle.namespace)
    });
    handles.order_by(|a, b| a.uid.cmp(&b.uid));

    let neighbours = handles.iter().filter_map(|handle| {
        let pod = handle.decode().filter(|pod| !spec::host_network(pod))?;
        Some(Neighbour { options: options::of(&pod).ok()?, observed: handle.observed(), pod })
    });
    neighbours.collect()
}

pub async fn spec_of(cri: &Cri, container: &str) -> Result<Value> {
    Ok(serde_json::from_slice(&cri.oci_spec(container).await?.value)?)
}

/// Runs `work` in the network namespace of the container with this OCI spec.
pub async fn in_network(spec: &Value, work: impl FnOnce() -> io::Result<()> + Send + 'static) -> Result<()> {
    let path = Path::new(oci::network(spec).context("the container has no network namespace")?);
    let namespace = File::open(path).with_context(|| format!("open {}", path.display()))?;
    ensure!(
        !is_same_file(path, Path::new("/proc/thread-self/ns/net")),
        "the container is on the host's network"
    );

    // A thread of the runtime's pool would stay in the namespace.
    let (done, outcome) = tokio::sync::oneshot::channel();
    std::thread::Builder::new().name("pod-network".into()).spawn(move || {
        done.send(setns(namespace, CloneFlags::CLONE_NEWNET).map_err(io::Error::from).and_then(|()| work()))
    })?;
    let outcome = tokio::time::timeout(DEFAULT_TIMEOUT, outcome).await.context("nft did not answer")?;
    Ok(outcome??)
}
