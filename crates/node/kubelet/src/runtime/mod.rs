//! Finds, starts and stops the container runtime process.

pub mod containerd;
pub mod drain;
mod snapshotter;

use crate::cri::{self, Cri};

/// Kills and removes the pods with the chosen UIDs. Fails if listing fails; a failure to stop one is only logged.
pub async fn end_pods(endpoint: &str, chosen: impl Fn(&str) -> bool) -> cri::Result<()> {
    let cri = Cri::new(endpoint);
    let mut tasks = tokio::task::JoinSet::new();
    for sandbox in cri.list_sandboxes(None).await? {
        if !sandbox.metadata.as_ref().is_some_and(|metadata| chosen(&metadata.uid)) {
            continue;
        }
        let cri = cri.clone();
        tasks.spawn(async move {
            if let Err(error) = cri.stop_sandbox(&sandbox.id).await {
                tracing::warn!(sandbox = %sandbox.id, %error, "stopping");
            }
            if let Err(error) = cri.remove_sandbox(&sandbox.id).await {
                tracing::warn!(sandbox = %sandbox.id, %error, "removing");
            }
        });
    }
    while tasks.join_next().await.is_some() {}
    Ok(())
}
