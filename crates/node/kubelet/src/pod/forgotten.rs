//! Stops the processes of containers that the runtime has forgotten or wrongly reports as exited, so that no container
//! runs beside its successor.

use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use tokio::time::{Instant, sleep};

use super::operations::{Error, PodContext};
use crate::model::observed::Observed;
use crate::model::spec;
use crate::resources::container_groups::ContainerGroup;

/// The pod is out of service meanwhile, so a longer grace period is cut short.
const GRACE_SECONDS_MAX: i64 = 10;
const KILL_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_PERIOD: Duration = Duration::from_millis(50);

fn is_known(group: &ContainerGroup, observed: &Observed) -> bool {
    observed.by_id(&group.id).is_some_and(|instance| !instance.exited())
        || observed.sandboxes.iter().any(|sandbox| sandbox.id == group.id && sandbox.ready)
}

impl PodContext {
    /// Fails while such a process remains.
    pub(super) async fn stop_forgotten(&self, observed: &Observed) -> Result<(), Error> {
        let Some(pod) = self.deps.resources.cgroups.pod_dir("memory", &self.pod) else { return Ok(()) };
        let mut groups = ContainerGroup::all_in(&pod);
        groups.retain(|group| !is_known(group, observed) && !group.processes().is_empty());
        if groups.is_empty() {
            return Ok(());
        }

        // Other containers may have started since the caller looked.
        let current = Box::pin(self.observe()).await?;
        groups.retain(|group| !is_known(group, &current) && !group.processes().is_empty());
        for group in &groups {
            tracing::warn!(
                container = group.id,
                "the runtime has lost a container that still runs; stopping it"
            );
            self.warn("Killing", format!("Stopping container {}, which the runtime has lost", group.id));
            self.thaw();
            signal(group, Signal::SIGTERM);
        }

        let grace = Duration::from_secs(spec::grace_seconds(&self.pod).clamp(0, GRACE_SECONDS_MAX) as u64);
        let began = Instant::now();
        while let Some(group) = groups.iter().find(|group| !group.processes().is_empty()) {
            if began.elapsed() >= grace {
                groups.iter().for_each(|group| signal(group, Signal::SIGKILL));
            }
            if began.elapsed() >= grace + KILL_TIMEOUT {
                let error = Error::StillRuns(group.id.clone());
                self.warn("FailedKillPod", error.to_string());
                return Err(error);
            }
            sleep(POLL_PERIOD).await;
        }
        Ok(())
    }
}

fn signal(group: &ContainerGroup, signal: Signal) {
    for pid in group.processes() {
        let _ = kill(pid, signal);
    }
}
