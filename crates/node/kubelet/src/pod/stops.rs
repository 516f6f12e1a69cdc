//! Stops a pod's containers and sandboxes, with their hooks and grace periods.

use std::time::Duration;

use cri::CriError;
use k8s_openapi::api::core::v1::ObjectReference;
use tokio::time::{Instant, sleep};

use super::operations::{Error, PodContext};
use crate::model::draining;
use crate::model::events::container_reference;
use crate::model::observed::{Instance, Observed};
use crate::model::spec::{self, Kind};
use crate::resources::container_groups;
use crate::runtime::observer::mark_interrupted;
use crate::runtime::{lifecycle, stopping};

/// The pause after a call that failed, and between looks at a container whose hook runs.
pub const PAUSE: Duration = Duration::from_secs(1);

impl PodContext {
    /// Stops a container before its work is done: preStop hook, stop signal, and finally SIGKILL.
    pub async fn kill(&self, instance: &Instance, message: &str, grace: Option<i64>) {
        mark_interrupted(instance).await;
        let grace = grace.unwrap_or_else(|| spec::grace_seconds(&self.pod));
        self.stop(&[instance], Some(message), grace).await;
    }

    /// Stops everything that runs in unusable sandboxes.
    pub async fn reset(&self) -> Result<(), Error> {
        self.starts.ended().await;
        let mut observed = self.observe().await?;
        self.mark_unusable_sandboxes(&mut observed).await;
        // A call that had timed out may have made a good one.
        if observed.current().is_some() {
            return Ok(());
        }
        for instance in observed.instances.iter().filter(|instance| instance.may_run()) {
            mark_interrupted(instance).await;
        }
        self.stop_all(&observed, spec::grace_seconds(&self.pod)).await
    }

    /// Terminates the pod: its containers, then the sandboxes.
    pub async fn terminate(&self, observed: &Observed, grace: i64) -> Result<(), Error> {
        self.stop_all(observed, grace).await?;
        // Its devices and volumes are taken away next, and its replacement may start.
        let remaining = self.observe().await?;
        self.stop_forgotten(&remaining).await?;
        if let Some(instance) = remaining.running().next() {
            let error = Error::StillRuns(instance.name.clone());
            self.warn("FailedKillPod", error.to_string());
            return Err(error);
        }
        Box::pin(self.save_covered_data()).await?;
        self.deps.resources.dra.unprepare(&self.handle.uid).await.map_err(|e| {
            tracing::warn!(pod = self.handle.name, error = %e, "failed to unprepare the pod's DRA devices");
            e.into()
        })
    }

    pub(super) fn thaw(&self) {
        if let Some(group) = self.deps.resources.cgroups.pod_dir("freezer", &self.pod) {
            container_groups::thaw(&group);
        }
    }

    async fn stop_all(&self, observed: &Observed, grace: i64) -> Result<(), Error> {
        let running: Vec<&Instance> =
            observed.instances.iter().filter(|i| i.may_run()).map(|i| &**i).collect();
        self.thaw();
        self.stop(&running, None, grace).await;

        let mut outcome = Ok(());
        for sandbox in &observed.sandboxes {
            match self.deps.cri.stop_sandbox(&sandbox.id).await.or_else(CriError::unless_not_found) {
                Ok(()) => drop(self.stopped_sandboxes.lock().insert(sandbox.id.clone())),
                Err(error) => outcome = outcome.and(Err(Error::Kill(error))),
            }
        }
        outcome.inspect_err(|error| self.warn("FailedKillPod", error.to_string()))
    }

    async fn stop(&self, instances: &[&Instance], message: Option<&str>, grace: i64) {
        for instance in instances {
            let text = message.map_or_else(|| format!("Stopping container {}", instance.name), str::to_owned);
            self.deps.events.normal(&self.reference(instance), "Killing", text);
        }
        let sidecars: Vec<_> = instances.iter().map(|i| spec::sidecar_position(&self.pod, &i.name)).collect();
        let signal = |n: usize, left| self.signal(&instances[n].id, left);
        let drain = self.drain_delay(grace);
        stopping::in_order(&sidecars, grace, |n| self.pre_stop(instances[n], drain), signal).await;
    }

    /// The pause that stands in for a missing preStop hook. It leaves a container its last seconds within `grace`.
    fn drain_delay(&self, grace: i64) -> Option<Duration> {
        let spare = u64::try_from(grace.saturating_sub(stopping::LAST_SECONDS)).ok()?;
        let services = || self.deps.services.list_typed(Some(spec::namespace(&self.pod)));
        let is_needed = self.deps.config.drains_endpoints && draining::is_needed(&self.pod, services);
        is_needed.then(|| draining::DELAY.min(Duration::from_secs(spare)))
    }

    fn reference(&self, instance: &Instance) -> ObjectReference {
        let kind = spec::find(&self.pod, &instance.name).map_or(Kind::Main, |(kind, _)| kind);
        container_reference(&self.pod, kind, &instance.name)
    }

    async fn pre_stop(&self, instance: &Instance, drain: Option<Duration>) {
        let Some((_, container)) = spec::find(&self.pod, &instance.name) else { return };
        let Some(hook) = container.lifecycle.as_ref().and_then(|l| l.pre_stop.as_ref()) else {
            if let Some(delay) = drain {
                tracing::debug!(container = instance.name, ?delay, "waiting for Services to drop the pod");
                sleep(delay).await;
            }
            return;
        };

        tracing::debug!(container = instance.name, "running the preStop hook");
        let ips = self.pod_ips(&self.handle.observed());
        let exited = async {
            while !self.handle.observed().by_id(&instance.id).is_some_and(|i| i.exited()) {
                sleep(PAUSE).await;
            }
        };
        let outcome = tokio::select! {
            biased;
            () = exited => return,
            outcome = lifecycle::run(&self.deps.cri, &instance.id, &container, ips.first().map(String::as_str), hook) => outcome,
        };
        if let Err(error) = outcome {
            tracing::info!(pod = self.handle.name, container = instance.name, %error, "preStop hook failed");
            self.deps.events.warning(&self.reference(instance), "FailedPreStopHook", "PreStopHook failed");
        }
    }

    /// Tries until the grace period is over: what follows, the stop of the sandbox, kills at once.
    pub async fn signal(&self, id: &str, grace: i64) {
        let (began, mut left) = (Instant::now(), grace);
        let stop = |left: i64| self.deps.cri.stop_container(id, left.max(stopping::LAST_SECONDS));
        while let Err(error) = stop(left).await.or_else(CriError::unless_not_found) {
            tracing::warn!(pod = self.handle.name, container = id, %error, "failed to stop a container");
            sleep(PAUSE).await;
            left = grace - began.elapsed().as_secs() as i64;
            if left <= 0 {
                break;
            }
        }
        self.handle.observe_again();
    }
}
