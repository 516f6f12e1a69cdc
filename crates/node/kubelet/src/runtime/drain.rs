//! Stops pods gracefully while no kubelet runs, from what their containers' annotations say.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::time::Duration;

use cri::{Cri, api};
use k8s_openapi::api::core::v1::{Container, LifecycleHandler};
use mounts::MountTable;
use serde::de::DeserializeOwned;

use super::network_mounts::{self, NETWORK_PLUGINS};
use super::{anonymous_volumes, carried_files, lifecycle, observer, stopping};
use crate::model::observed::Instance;

/// Timeout for writing out a pod's volumes, whose storage may not answer.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(30);

/// What [`drain`] is doing.
pub enum Progress {
    /// This many pods are being stopped, which may take this many seconds.
    Stopping {
        pods: usize,
        seconds: i64,
    },
    Stopped {
        pod: String,
    },
    Failed {
        pod: String,
        why: String,
    },
}

struct Running {
    sandbox: api::PodSandbox,
    containers: Vec<api::Container>,
}

fn annotation<T: DeserializeOwned>(container: &api::Container, key: &str) -> Option<T> {
    serde_json::from_str(container.annotations.get(key)?).ok()
}

/// Runs the preStop hooks of the pods with the chosen UIDs and stops their containers. Pods stop by rising priority,
/// so that storage outlives its users.
pub async fn drain(
    endpoint: &str,
    chosen: impl Fn(&str) -> bool,
    report: impl Fn(Progress),
) -> cri::Result<()> {
    drain_through(Cri::new(endpoint), chosen, report).await
}

/// Like [`drain`], for all pods of the node whose kubelet has the directory `root`. Their network volumes are unmounted
/// before the pods of the next priority stop.
pub async fn drain_node(
    endpoint: &str,
    root: &Path,
    is_own: impl Fn(&str) -> bool,
    report: impl Fn(Progress),
) -> cri::Result<()> {
    let cri = Cri::new(endpoint);
    let groups = by_priority(&cri, cri.list_containers(None).await?, is_own).await?;

    for (position, pods) in groups.iter().enumerate() {
        let running = groups[position..].iter().flatten().filter_map(|pod| pod.sandbox.metadata.as_ref());
        let running = running.map(|metadata| metadata.uid.as_str()).collect();
        if let Err(error) = network_mounts::release(root, &running).await {
            tracing::warn!(%error, "failed to unmount network volumes while their storage still runs");
        }

        stop_together(&cri, pods, &report).await;
    }
    Ok(())
}

/// Like [`drain_node`], but the next run of each container has the files that this one has outside lasting volumes.
pub async fn drain_node_keeping_files(
    endpoint: &str,
    root: &Path,
    report: impl Fn(Progress),
) -> anyhow::Result<()> {
    let cri = Cri::new(endpoint);
    let mut running = cri.list_containers(None).await?;
    running.retain(|container| container.state() == api::ContainerState::Running);

    drain_node(endpoint, root, |_| true, report).await?;
    carried_files::set_aside(&cri, root, &running).await
}

pub(crate) async fn drain_through(
    cri: Cri,
    chosen: impl Fn(&str) -> bool,
    report: impl Fn(Progress),
) -> cri::Result<()> {
    let containers = cri.list_containers(None).await?;
    drain_containers(cri, containers, chosen, report).await
}

/// Like [`drain`], for a caller that has listed the containers and added the annotations that another kubelet omits.
pub async fn drain_containers(
    cri: Cri,
    containers: Vec<api::Container>,
    chosen: impl Fn(&str) -> bool,
    report: impl Fn(Progress),
) -> cri::Result<()> {
    for pods in by_priority(&cri, containers, chosen).await? {
        stop_together(&cri, &pods, &report).await;
    }
    Ok(())
}

/// The chosen pods that have a running container, in groups of rising priority.
async fn by_priority(
    cri: &Cri,
    mut containers: Vec<api::Container>,
    chosen: impl Fn(&str) -> bool,
) -> cri::Result<Vec<Vec<Running>>> {
    containers.retain(|container| container.state() == api::ContainerState::Running);
    let sandboxes = cri.list_sandboxes(None).await?.into_iter();
    let pods = sandboxes.filter(|sandbox| sandbox.metadata.as_ref().is_some_and(|meta| chosen(&meta.uid)));
    let pods = pods.map(|sandbox| Running {
        containers: containers.iter().filter(|c| c.pod_sandbox_id == sandbox.id).cloned().collect(),
        sandbox,
    });

    let pods: Vec<Running> = pods.filter(|pod| !pod.containers.is_empty()).collect();

    // A pod of unknown priority may be the storage or its user, so then only critical pods are set apart.
    let all_are_known = pods.iter().all(|pod| pod.priority().is_some());
    let mut by_priority: BTreeMap<_, Vec<Running>> = BTreeMap::new();
    for pod in pods {
        by_priority
            .entry((pod.is_critical(), pod.priority().filter(|_| all_are_known)))
            .or_default()
            .push(pod);
    }
    Ok(by_priority.into_values().collect())
}

async fn stop_together(cri: &Cri, pods: &[Running], report: &impl Fn(Progress)) {
    let Some(seconds) = pods.iter().map(Running::grace).max() else { return };
    report(Progress::Stopping { pods: pods.len(), seconds });
    futures::future::join_all(pods.iter().map(|pod| pod.stop(cri, report))).await;
}

/// Stops one container gracefully, in such a way that its pod's worker starts it again.
pub(crate) async fn stop_for_restart(cri: &Cri, container: api::Container) -> cri::Result<()> {
    let status = cri.container_status(&container.id).await?;
    let instance = Instance { id: status.id, log_path: status.log_path, ..Instance::default() };
    observer::mark_interrupted(&instance).await;

    let sandbox = api::PodSandbox { id: container.pod_sandbox_id.clone(), ..Default::default() };
    let pod = Running { sandbox, containers: vec![container] };
    let grace = Duration::from_secs(pod.grace().unsigned_abs());
    if !matches!(tokio::time::timeout(grace, pod.pre_stop(cri, &pod.containers[0])).await, Ok(Ok(()))) {
        tracing::info!(container = instance.id, "preStop hook failed");
    }
    cri.stop_container(&instance.id, pod.grace()).await
}

impl Running {
    /// The pod's priority, from its containers' annotations. `None` for containers that only say whether their pod is
    /// critical.
    fn priority(&self) -> Option<i32> {
        self.containers.iter().find_map(|container| annotation(container, cri::PRIORITY_ANNOTATION))
    }

    fn is_critical(&self) -> bool {
        self.containers.iter().any(|container| annotation(container, cri::CRITICAL_ANNOTATION) == Some(true))
    }

    fn grace(&self) -> i64 {
        self.containers.iter().find_map(|c| annotation(c, cri::GRACE_ANNOTATION)).unwrap_or(30).max(1)
    }

    async fn stop(&self, cri: &Cri, report: &impl Fn(Progress)) {
        let pod = self.sandbox.metadata.as_ref().map(|meta| format!("{}/{}", meta.namespace, meta.name));
        let pod = pod.unwrap_or_default();
        let failed = &|why: String| report(Progress::Failed { pod: pod.clone(), why });
        // If the caller dies before it removes them, the next kubelet must not take an exit code of 0 for success.
        for container in &self.containers {
            match cri.container_status(&container.id).await {
                Ok(status) if status.state() == api::ContainerState::Running => {
                    let instance =
                        Instance { id: status.id, log_path: status.log_path, ..Instance::default() };
                    observer::mark_interrupted(&instance).await;
                }
                Ok(_) => {}
                Err(error) => failed(error.to_string()),
            }
        }
        let hook = |n: usize| async move {
            self.pre_stop(cri, &self.containers[n]).await.unwrap_or_else(|e| failed(e.to_string()))
        };
        let signal = |n: usize, left| async move {
            cri.stop_container(&self.containers[n].id, left).await.unwrap_or_else(|e| failed(e.to_string()));
        };
        let sidecars: Vec<_> =
            self.containers.iter().map(|c| annotation(c, cri::SIDECAR_ANNOTATION)).collect();
        stopping::in_order(&sidecars, self.grace(), hook, signal).await;
        // Now, while the pods that serve its volumes still run.
        if let Some(metadata) = &self.sandbox.metadata
            && let Err(error) = anonymous_volumes::save_pod(cri, &metadata.uid).await
        {
            failed(error.to_string());
        }
        self.flush().await.unwrap_or_else(|error| failed(format!("failed to flush its volumes: {error}")));
        report(Progress::Stopped { pod });
    }

    /// Writes out what is cached for the volumes that another pod may serve, while that pod still runs.
    async fn flush(&self) -> io::Result<()> {
        let Some(metadata) = &self.sandbox.metadata else { return Ok(()) };
        let parents =
            NETWORK_PLUGINS.map(|plugin| format!("{}/volumes/kubernetes.io~{plugin}", metadata.uid));
        let mut points: Vec<_> = MountTable::read()?.mounts().map(|mount| mount.point).collect();
        points.retain(|point| {
            point.ancestors().any(|above| parents.iter().any(|parent| above.ends_with(parent)))
        });
        if points.is_empty() {
            return Ok(());
        }

        // A program, because that can be given up.
        let sync = tokio::process::Command::new("sync").arg("-f").args(points).kill_on_drop(true).output();
        let output = tokio::time::timeout(FLUSH_TIMEOUT, sync).await??;
        if !output.status.success() {
            return Err(io::Error::other(String::from_utf8_lossy(&output.stderr).trim().to_owned()));
        }
        Ok(())
    }

    async fn pre_stop(&self, cri: &Cri, container: &api::Container) -> Result<(), lifecycle::Error> {
        let Some(hook) = annotation::<LifecycleHandler>(container, cri::PRE_STOP_ANNOTATION) else {
            return Ok(());
        };
        let status = cri.sandbox_status(&self.sandbox.id).await?;
        // A pod in the host's network has no address of its own.
        let of_host = || crate::host::machine::default_addresses().first().map(ToString::to_string);
        let ip = status.network.map(|network| network.ip).filter(|ip| !ip.is_empty()).or_else(of_host);
        let spec = Container { ports: annotation(container, cri::PORTS_ANNOTATION), ..Container::default() };
        lifecycle::run(cri, &container.id, &spec, ip.as_deref(), &hook).await
    }
}
