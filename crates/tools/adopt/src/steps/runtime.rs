//! Stops the old node's pods through its container runtime.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use cri::Cri;

use super::context::{Context, POLL_INTERVAL, is_listening};
use crate::old::{CONTROL_PLANE, Installation, Kind};
use crate::{files, program};

const K3S_STATE: &str = "/run/k3s/containerd";
const K3S_SOCKET: &str = "/run/k3s/containerd/containerd.sock";
const START_TIMEOUT: Duration = Duration::from_secs(120);

pub fn endpoint(old: &Installation) -> String {
    old.shared_runtime.clone().unwrap_or_else(|| format!("unix://{K3S_SOCKET}"))
}

/// The old runtime, which answers for as long as this value lives.
pub struct Runtime {
    pub cri: Cri,
    _process: Option<tokio::process::Child>,
}

impl Runtime {
    /// k3s' containerd ends with k3s, and leaves the containers running. So it is started again, without k3s.
    /// `None` if the machine has never had a node.
    pub async fn open(context: &Context<'_>) -> Result<Option<Runtime>> {
        let old = &context.facts.old;
        let cri = Cri::new(&endpoint(old));
        if old.shared_runtime.is_some() || tokio::net::UnixStream::connect(K3S_SOCKET).await.is_ok() {
            return Ok(Some(Runtime { cri, _process: None }));
        }
        let config = old.directory.join("agent/etc/containerd/config.toml");
        if !files::exists(&config)? {
            return Ok(None);
        }

        let log_path = context.config.work_dir().join("containerd.log");
        let log = std::fs::File::create(&log_path)?;
        let bundled = old.bundled_programs();
        let containerd = search_path::find_in("containerd", &bundled).unwrap_or_else(|| "containerd".into());
        // As in k3s, the host's iptables goes before the bundled one.
        let search_path = [&bundled[..1], &search_path::directories(), &bundled[1..]].concat();
        let mut command = program::command(containerd);
        command.arg("--config").arg(config).arg("--root").arg(old.directory.join("agent/containerd"));
        command.args(["--address", K3S_SOCKET, "--state", K3S_STATE]);
        command.env("PATH", std::env::join_paths(search_path)?).stdout(log.try_clone()?).stderr(log);
        let mut process = command.spawn().context("start k3s' containerd")?;

        let deadline = Instant::now() + START_TIMEOUT;
        while let Err(error) = cri.list_sandboxes(None).await {
            if process.try_wait()?.is_some() || Instant::now() > deadline {
                bail!("k3s' containerd does not answer: {error}. See {}", log_path.display());
            }
            tokio::time::sleep(POLL_INTERVAL / 5).await;
        }
        Ok(Some(Runtime { cri, _process: Some(process) }))
    }
}

pub async fn stop_pods(context: &Context<'_>) -> Result<()> {
    // The first attempt may have reached a containerd that was just ending with k3s.
    if let Err(error) = remove_pods(context).await {
        tracing::debug!(%error, "failed to stop the pods; trying again");
        tokio::time::sleep(POLL_INTERVAL).await;
        remove_pods(context).await.context("stop the pods")?;
    }

    let facts = &context.facts;
    unmount(context, &["pods", "plugins"].map(|name| facts.old.kubelet_dir.join(name)))?;
    ensure!(
        facts.old.server.is_none() || !is_listening(facts.api_address).await,
        "an API server still listens at {}, and may change the store. Stop it",
        facts.api_address
    );
    Ok(())
}

async fn remove_pods(context: &Context<'_>) -> Result<()> {
    let Some(runtime) = Runtime::open(context).await? else { return Ok(()) };
    let cri = &runtime.cri;
    let facts = &context.facts;

    // A shared runtime may have pods of others.
    let directory = |uid: &str| facts.old.kubelet_dir.join("pods").join(uid);
    let is_own = |uid: &str| facts.old.shared_runtime.is_none() || directory(uid).exists();
    let sandboxes = cri.list_sandboxes(None).await?.into_iter();
    let pods: Vec<_> =
        sandboxes.filter_map(|sandbox| sandbox.metadata).filter(|pod| is_own(&pod.uid)).collect();
    let [controllers, scheduler, api_server, etcd] = CONTROL_PLANE.map(|name| {
        let name = format!("{name}-{}", facts.node);
        let named = pods.iter().filter(|pod| pod.namespace == "kube-system" && pod.name == name);
        named.filter(|_| facts.old.kind == Kind::Kubeadm).map(|pod| pod.uid.as_str()).collect::<BTreeSet<_>>()
    });

    // Otherwise they would evict the pods of the silent node.
    drain(context, cri, |uid| controllers.contains(uid) || scheduler.contains(uid)).await?;

    // Volumes are unmounted while the pods that may serve them still run.
    let mut users = Vec::new();
    for pod in &pods {
        if has_network_volume(&directory(&pod.uid))? {
            users.push(pod.uid.as_str());
        }
    }
    drain(context, cri, |uid| users.contains(&uid)).await?;
    let staged = facts.old.kubelet_dir.join("plugins/kubernetes.io/csi");
    unmount(context, &users.iter().map(|uid| directory(uid)).chain([staged]).collect::<Vec<_>>())?;

    // A network plugin may need the API to release addresses.
    let is_workload = |uid: &str| is_own(uid) && !api_server.contains(uid) && !etcd.contains(uid);
    drain(context, cri, is_workload).await?;
    context.host.end_pods(&endpoint(&facts.old), &is_workload).await?;
    drain(context, cri, |uid| api_server.contains(uid)).await?;
    drain(context, cri, |uid| etcd.contains(uid)).await?;
    context.host.end_pods(&endpoint(&facts.old), &is_own).await
}

fn has_network_volume(pod_dir: &Path) -> Result<bool> {
    for plugin in ["csi", "iscsi", "nfs"] {
        if files::exists(&pod_dir.join(format!("volumes/kubernetes.io~{plugin}")))? {
            return Ok(true);
        }
    }
    files::exists(&pod_dir.join("volumeDevices/kubernetes.io~csi"))
}

fn label<'a>(container: &'a cri::api::Container, name: &str) -> &'a str {
    container.labels.get(name).map_or("", String::as_str)
}

/// Stops the containers of the chosen pods, and fails if one still runs.
async fn drain(context: &Context<'_>, cri: &Cri, chosen: impl Fn(&str) -> bool) -> Result<()> {
    let mut containers = cri.list_containers(None).await?;
    for container in &mut containers {
        let pod = context.facts.pods.iter().find(|pod| pod.uid == label(container, cri::POD_UID_LABEL));
        let name = label(container, cri::CONTAINER_NAME_LABEL);
        if let Some(position) = pod.and_then(|pod| pod.sidecars.iter().position(|sidecar| sidecar == name)) {
            container.annotations.insert(cri::SIDECAR_ANNOTATION.into(), position.to_string());
        }
        let priority = pod.map_or(0, |pod| pod.priority);
        container.annotations.insert(cri::PRIORITY_ANNOTATION.into(), priority.to_string());
    }

    context.host.drain(cri.clone(), containers, &chosen).await?;

    for container in cri.list_containers(None).await? {
        let is_running = container.state() == cri::api::ContainerState::Running;
        if is_running && chosen(label(&container, cri::POD_UID_LABEL)) {
            bail!("a container of the pod {} still runs", label(&container, cri::POD_NAME_LABEL));
        }
    }
    Ok(())
}

/// A mount that stayed would let the uninstall script delete a volume's files.
fn unmount(context: &Context<'_>, directories: &[PathBuf]) -> Result<()> {
    // Unmounting one of two peers takes the other along, which the first pass reports as a failure.
    context.host.unmount_below(directories)?;
    match context.host.unmount_below(directories)?.first() {
        Some(path) => bail!("failed to unmount {}", path.display()),
        None => Ok(()),
    }
}
