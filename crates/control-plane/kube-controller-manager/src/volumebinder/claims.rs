//! Syncs a claim: binds it, or requests a volume from its provisioner.

use client::reference;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use kube::api::PostParams;

use super::fields::*;
use super::{BINDING_INDEX, Controller, plan};
use crate::support::pods;
use crate::support::status::update_status;
use crate::volume_metrics::{self, PROVISION};

const PROVISIONER: &str = "volume.kubernetes.io/storage-provisioner";
const PROVISIONER_BETA: &str = "volume.beta.kubernetes.io/storage-provisioner";
const SELECTED_NODE: &str = "volume.kubernetes.io/selected-node";
const NO_PROVISIONER: &str = "kubernetes.io/no-provisioner";

impl Controller {
    pub(super) async fn sync_claim(&self, key: &str) -> kube::Result<()> {
        let Some(mut claim) = self.claims.get_key_typed(key) else {
            self.operations.cancel(key);
            return Ok(());
        };
        let completed = annotation(&claim.metadata, BIND_COMPLETED).is_some();
        if !completed && claim.metadata.deletion_timestamp.is_some() {
            return Ok(());
        }
        let mut volume = self.volumes.get_typed("", volume_name(&claim));
        if completed
            && !volume_name(&claim).is_empty()
            && plan::binding_error(&claim, volume.as_ref()).is_some()
        {
            // The cache of volumes may lag behind that of claims, which must not mark a claim as lost.
            volume = self.ctx.client.all::<PersistentVolume>().get_opt(volume_name(&claim)).await?;
        }
        if !completed && volume_name(&claim).is_empty() {
            let class = self.classes.get_typed("", claim_class(&claim));
            let delayed = class
                .as_ref()
                .is_some_and(|class| text(&class.volume_binding_mode) == "WaitForFirstConsumer");
            volume = self.best_match(key, &claim, delayed);
            tracing::debug!(
                storage_class = claim_class(&claim),
                provisioner = class.as_ref().map(|class| class.provisioner.as_str()),
                wait_for_first_consumer = delayed,
                selected_node = annotation(&claim.metadata, SELECTED_NODE),
                found = volume.as_ref().map_or("none", |volume| text(&volume.metadata.name)),
                "looked for a PersistentVolume that matches the unbound claim"
            );

            if volume.is_none() {
                self.provision(key, &mut claim, class.as_ref(), delayed).await?;
            }
        } else if let Some((reason, message)) = plan::binding_error(&claim, volume.as_ref()) {
            if claim_phase(&claim) != "Lost" {
                self.recorder.warning(&reference(&claim), reason, message);
            }
            volume = None;
        }
        if let Some(volume) = &mut volume {
            self.bind(&mut claim, volume).await?;
            self.operations.succeeded(key);
        }
        let status = Some(plan::claim_status(&claim, volume.as_ref()));
        if claim.status != status {
            claim.status = status;
            update_status(&self.ctx, &claim).await?;
        }
        Ok(())
    }

    fn best_match(
        &self,
        key: &str,
        claim: &PersistentVolumeClaim,
        delayed: bool,
    ) -> Option<PersistentVolume> {
        // Locked first, so that a volume that is just being reserved is in at least one of the two sets.
        let free = self.free.lock();
        let reserved = self.volumes.by_index_typed(BINDING_INDEX, key);
        plan::find(claim, reserved.iter().chain(free.values().map(|volume| &**volume)), delayed).cloned()
    }

    /// Writes both ends of a binding, the volume's first: only one claim can win that.
    async fn bind(
        &self,
        claim: &mut PersistentVolumeClaim,
        volume: &mut PersistentVolume,
    ) -> kube::Result<()> {
        if claim_uid(volume) != text(&claim.metadata.uid) {
            if volume.spec.get_or_insert_default().claim_ref.replace(reference(&*claim)).is_none() {
                annotate(&mut volume.metadata, BY_CONTROLLER, "yes");
            }
            self.update_volume(volume).await?;
        }
        self.set_phase(volume, "Bound", None).await?;
        if annotation(&claim.metadata, BIND_COMPLETED).is_some() {
            return Ok(());
        }
        if volume_name(claim).is_empty() {
            claim.spec.get_or_insert_default().volume_name.clone_from(&volume.metadata.name);
            annotate(&mut claim.metadata, BY_CONTROLLER, "yes");
        }
        annotate(&mut claim.metadata, BIND_COMPLETED, "yes");
        self.update_claim(claim).await
    }

    /// Names the provisioner for a claim that matches no volume, or reports what the claim waits for.
    async fn provision(
        &self,
        key: &str,
        claim: &mut PersistentVolumeClaim,
        class: Option<&StorageClass>,
        delayed: bool,
    ) -> kube::Result<()> {
        if requested_class(claim).is_none() {
            let classes = self.classes.list_typed(None);
            if let Some(name) = plan::default_class(&classes) {
                // The claim predates the default class; the update requeues it.
                claim.spec.get_or_insert_default().storage_class_name = Some(name.to_owned());
                let result = self.update_claim(claim).await;
                volume_metrics::count_default_class_assignments(
                    self.ctx.families(),
                    1,
                    result.is_err().into(),
                );
                return result;
            }
        }
        let regarding = reference(&*claim);
        match class.map(|class| class.provisioner.as_str()) {
            _ if delayed && annotation(&claim.metadata, SELECTED_NODE).is_none() => self.report_delay(claim),
            _ if claim_class(claim).is_empty() => {
                let message = "no persistent volumes available for this claim and no storage class is set";
                self.recorder.normal(&regarding, "FailedBinding", message);
            }
            _ if !self.ctx.config.volumes.enable_dynamic_provisioning => {}
            None => {
                let message = format!("storageclass.storage.k8s.io {:?} not found", claim_class(claim));
                self.recorder.warning(&regarding, "ProvisioningFailed", message);
            }
            Some(NO_PROVISIONER) => {
                let message = "no volume plugin matched name: kubernetes.io/no-provisioner";
                self.recorder.warning(&regarding, "ProvisioningFailed", message);
            }
            Some(provisioner) => {
                self.operations.start(key, PROVISION, provisioner);
                if annotation(&claim.metadata, PROVISIONER) != Some(provisioner) {
                    annotate(&mut claim.metadata, PROVISIONER, provisioner);
                    annotate(&mut claim.metadata, PROVISIONER_BETA, provisioner);
                    self.update_claim(claim).await?;
                }
                let message = format!(
                    "Waiting for a volume to be created either by the external provisioner '{provisioner}' or manually by the system administrator. If volume creation is delayed, please verify that the provisioner is running and correctly registered."
                );
                self.recorder.normal(&regarding, "ExternalProvisioning", message);
            }
        }
        Ok(())
    }

    fn report_delay(&self, claim: &PersistentVolumeClaim) {
        let users = self.pods_using(text(&claim.metadata.namespace), text(&claim.metadata.name));
        let names: Vec<&str> =
            users.iter().filter(|pod| pods::node_name(pod).is_empty()).map(pods::name).collect();
        let (reason, message) = match names.as_slice() {
            [] => {
                ("WaitForFirstConsumer", "waiting for first consumer to be created before binding".to_owned())
            }
            [pod] => ("WaitForPodScheduled", format!("waiting for pod {pod} to be scheduled")),
            _ => ("WaitForPodScheduled", format!("waiting for pods {} to be scheduled", names.join(","))),
        };
        self.recorder.normal(&reference(claim), reason, message);
    }

    async fn update_claim(&self, claim: &mut PersistentVolumeClaim) -> kube::Result<()> {
        let api = self.ctx.client.namespaced::<PersistentVolumeClaim>(text(&claim.metadata.namespace));
        *claim = api.replace(text(&claim.metadata.name), &PostParams::default(), &*claim).await?;
        Ok(())
    }
}
