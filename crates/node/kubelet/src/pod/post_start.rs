//! Runs containers' postStart hooks, each to its end.
//!
//! The runtime kills a hook's command when the kubelet stops. So a marker file is written before a container with a hook
//! starts, and is deleted when the hook has succeeded. The hook is run for every running container that has a marker,
//! whichever kubelet has started that container. Markers are not synced, because no container outlasts a power cut.

use std::io::{self, ErrorKind};
use std::path::PathBuf;
use std::sync::Arc;

use cri::api::ContainerState;

use super::operations::{PodContext, RETRY, StartError, write_file};
use super::stops::PAUSE;
use crate::host::clock;
use crate::host::files::blocking;
use crate::model::events::container_reference;
use crate::model::observed::{Instance, Observed};
use crate::model::spec;
use crate::runtime::lifecycle;
use crate::volumes;

impl PodContext {
    /// The empty file which says that the hook of the container instance `id` has yet to succeed.
    fn post_start_marker(&self, id: &str) -> PathBuf {
        volumes::pod_dir(&self.deps.config.root_dir, &self.handle.uid).join("post-start").join(id)
    }

    /// Records that the container instance `id`, which is about to start, needs its hook.
    pub(super) async fn write_post_start_marker(&self, id: &str) -> io::Result<()> {
        write_file(self.post_start_marker(id), Vec::new(), 0o600).await
    }

    pub(super) async fn remove_post_start_marker(&self, id: &str) -> io::Result<()> {
        let marker = self.post_start_marker(id);
        match blocking(move || std::fs::remove_file(marker)).await {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            outcome => outcome,
        }
    }

    /// Sets [`Instance::awaits_post_start`] for the running containers that have a marker.
    pub(super) fn note_post_start_markers(&self, observed: &mut Observed) {
        for instance in observed.instances.iter_mut().filter(|instance| instance.running()) {
            if self.post_start_marker(&instance.id).exists() {
                Arc::make_mut(instance).awaits_post_start = true;
            }
        }
    }

    /// Runs the hook of a running container. If the hook fails, the container is killed.
    pub(super) async fn post_start(
        &self,
        instance: &Instance,
        observed: &Observed,
    ) -> Result<(), StartError> {
        let deps = &self.deps;
        if let Some((kind, container)) = spec::find(&self.pod, &instance.name)
            && let Some(hook) = container.lifecycle.as_ref().and_then(|hooks| hooks.post_start.as_ref())
        {
            let ip = self.pod_ips(observed).into_iter().next();
            let retry_at = clock::now() + RETRY;
            if let Err(failure) =
                lifecycle::run(&deps.cri, &instance.id, &container, ip.as_deref(), hook).await
            {
                let (reason, message) = ("PostStartHookError", failure.to_string());
                tracing::info!(container = instance.name, error = message, "postStart hook failed");
                let reference = container_reference(&self.pod, kind, &instance.name);
                deps.events.warning(&reference, "FailedPostStartHook", "PostStartHook failed");
                deps.metrics.container_failed_to_start(kind, reason);

                self.kill_after_failed_hook(instance).await;
                return Err(StartError { reason, message, retry_at });
            }
        }

        // Ending with the marker in place would run the hook again.
        while let Err(error) = self.remove_post_start_marker(&instance.id).await {
            tracing::warn!(container = instance.name, %error, "failed to record the end of the postStart hook; will retry");
            tokio::time::sleep(RETRY.unsigned_abs()).await;
        }
        Ok(())
    }

    async fn kill_after_failed_hook(&self, instance: &Instance) {
        // A hook also fails when its container exits first, which the runtime shows a moment later.
        tokio::time::sleep(PAUSE).await;
        let status = self.deps.cri.container_status(&instance.id).await;
        if !status.is_ok_and(|status| status.state() == ContainerState::Exited) {
            self.kill(instance, "FailedPostStartHook", None).await;
        }
    }
}
