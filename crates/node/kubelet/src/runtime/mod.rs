//! The container runtime: its process, and the containers, images and logs that it has. The crate `cri` is its client.

pub(crate) mod anonymous_volumes;
pub(crate) mod carried_files;
pub mod containerd;
pub mod drain;
pub(crate) mod exits;
pub(crate) mod images;
pub(crate) mod kept_files;
pub(crate) mod layer_sizes;
pub(crate) mod layers;
pub(crate) mod lifecycle;
pub(crate) mod log_links;
pub(crate) mod logs;
pub(crate) mod network_mounts;
pub(crate) mod observer;
pub mod pod_logs;
mod snapshotter;
pub(crate) mod stats;
pub(crate) mod stopping;
pub(crate) mod trial;

use cri::Cri;

/// What the kubelet has learned from the runtime.
#[derive(Default)]
pub(crate) struct RuntimeInfo {
    /// The prefix of container IDs, such as `containerd` or `cri-o`.
    pub name: String,
    /// It changes when the node restarts an updated containerd.
    pub version: parking_lot::Mutex<String>,
    /// Where it keeps images: often on another disk than the kubelet's own files.
    pub image_dir: std::path::PathBuf,
    pub layer_sizes: layer_sizes::LayerSizes,
}

/// Kills and removes the pods with the chosen UIDs. Fails if listing fails; a failure to stop one is only logged.
pub async fn end_pods(endpoint: &str, chosen: impl Fn(&str) -> bool) -> cri::Result<()> {
    let cri = Cri::new(endpoint);
    kept_files::detach_all(&cri).await;

    let mut tasks = tokio::task::JoinSet::new();
    for sandbox in cri.list_sandboxes(None).await? {
        if !sandbox.metadata.as_ref().is_some_and(|metadata| chosen(&metadata.uid)) {
            continue;
        }
        let cri = cri.clone();
        tasks.spawn(async move {
            let metadata = sandbox.metadata.unwrap_or_default();
            if let Err(error) = cri.stop_sandbox(&sandbox.id).await {
                tracing::warn!(namespace = metadata.namespace, pod = metadata.name, sandbox = %sandbox.id, %error, "failed to stop a pod's sandbox");
            }
            if let Err(error) = anonymous_volumes::save_pod(&cri, &metadata.uid).await {
                tracing::warn!(namespace = metadata.namespace, pod = metadata.name, %error, "failed to save a pod's files; keeping its containers");
                return;
            }
            if let Err(error) = cri.remove_sandbox(&sandbox.id).await {
                tracing::warn!(namespace = metadata.namespace, pod = metadata.name, sandbox = %sandbox.id, %error, "failed to remove a pod's sandbox");
            }
        });
    }
    while tasks.join_next().await.is_some() {}
    Ok(())
}
