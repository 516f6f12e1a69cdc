//! Syncs a volume: updates its phase, and releases or unbinds it.

use client::reference;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::api::PostParams;

use super::Controller;
use super::fields::*;
use super::plan::{self, VolumeAction};
use crate::volume_metrics::DELETE;

impl Controller {
    pub(super) async fn sync_volume(&self, name: &str) -> kube::Result<()> {
        let Some(mut volume) = self.volumes.get_typed("", name) else {
            self.operations.succeeded(name);
            return Ok(());
        };
        let claim = self.claim_of(&volume).await?;
        let action = plan::volume_action(&volume, claim.as_ref());
        if let Some(phase) = plan::next_phase(&volume, action) {
            tracing::debug!(
                ?action,
                phase,
                claim_exists = claim.is_some(),
                reclaim_policy = reclaim_policy(&volume),
                "decided the PersistentVolume's phase"
            );

            let message =
                "error getting deleter volume plugin for volume: no deletable volume plugin matched";
            let failure = (action == VolumeAction::FailDeletion).then_some(("VolumeFailedDelete", message));
            self.set_phase(&mut volume, phase, failure).await?;
        }
        match (action, &claim) {
            (VolumeAction::Unbind, _) => self.unbind(&mut volume).await?,
            (VolumeAction::Release, _) if reclaim_policy(&volume) == "Delete" => {
                // The class names the provisioner: the volume's annotation may differ for each node.
                let class = self.classes.get_typed("", volume_class(&volume));
                self.operations.start(name, DELETE, class.as_ref().map_or("N/A", |class| &class.provisioner));
            }
            (VolumeAction::FailDeletion, _) => {
                self.operations.start(name, DELETE, "N/A");
                self.operations.failed(name);
            }
            (VolumeAction::Recycle, _) => self.recycle_queue.add(name.to_owned()),
            (VolumeAction::ReportModeMismatch, Some(claim)) => {
                let (to, why) = ("to requested PersistentVolumeClaim", "due to incompatible volumeMode.");
                let message =
                    format!("Cannot bind PersistentVolume {to} {:?} {why}", text(&claim.metadata.name));
                self.recorder.warning(&reference(&volume), "VolumeMismatch", message);
                let message = format!("Cannot bind PersistentVolume {name:?} {to} {why}");
                self.recorder.warning(&reference(claim), "VolumeMismatch", message);
            }
            _ => {}
        }
        Ok(())
    }

    /// The claim whose UID a volume refers to. Its absence is confirmed by the API server, since releasing a volume
    /// can destroy data.
    pub(super) async fn claim_of(
        &self,
        volume: &PersistentVolume,
    ) -> kube::Result<Option<PersistentVolumeClaim>> {
        let Some(target) = claim_ref(volume).filter(|r| !text(&r.uid).is_empty()) else { return Ok(None) };
        let (namespace, name) = (text(&target.namespace), text(&target.name));
        if let Some(claim) =
            self.claims.get_typed(namespace, name).filter(|claim| claim.metadata.uid == target.uid)
        {
            return Ok(Some(claim));
        }
        let live = self.ctx.client.namespaced::<PersistentVolumeClaim>(namespace).get_opt(name).await?;
        Ok(live.filter(|claim| claim.metadata.uid == target.uid))
    }

    /// Removes a binding; a user's reservation by name remains. The volume's next sync marks it available.
    pub(super) async fn unbind(&self, volume: &mut PersistentVolume) -> kube::Result<()> {
        let by_controller = volume.metadata.annotations.as_mut().and_then(|all| all.remove(BY_CONTROLLER));
        let spec = volume.spec.get_or_insert_default();
        if by_controller.is_some() {
            spec.claim_ref = None;
        } else if let Some(claim) = &mut spec.claim_ref {
            claim.uid = None;
        }
        self.update_volume(volume).await
    }

    pub(super) async fn update_volume(&self, volume: &mut PersistentVolume) -> kube::Result<()> {
        let api = self.ctx.client.all::<PersistentVolume>();
        *volume = api.replace(text(&volume.metadata.name), &PostParams::default(), &*volume).await?;
        Ok(())
    }

    /// `failure` is the reason and message of a warning, which is recorded only if the phase changes.
    pub(super) async fn set_phase(
        &self,
        volume: &mut PersistentVolume,
        phase: &str,
        failure: Option<(&str, &str)>,
    ) -> kube::Result<()> {
        if volume_phase(volume) == phase {
            return Ok(());
        }
        let status = volume.status.get_or_insert_default();
        status.phase = Some(phase.to_owned());
        status.message = failure.map(|(_, message)| message.to_owned());
        status.last_phase_transition_time = Some(Time(self.ctx.clock.now()));
        let api = self.ctx.client.all::<PersistentVolume>();
        *volume = api.replace_status(text(&volume.metadata.name), &PostParams::default(), &*volume).await?;
        if let Some((reason, message)) = failure {
            self.recorder.warning(&reference(&*volume), reason, message);
        }
        Ok(())
    }
}
