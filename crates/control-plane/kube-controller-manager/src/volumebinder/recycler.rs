//! The Recycle reclaim policy: runs a pod that empties a released volume, then unbinds the volume.

use std::time::Duration;

use client::{Api, reference};
use k8s_openapi::api::core::v1::{PersistentVolume, Pod};
use kube::api::{DeleteParams, PostParams, Preconditions};

use super::Controller;
use super::fields::*;
use super::plan::{self, VolumeAction};
use super::recycler_pod::{RecyclerError, has_succeeded};
use crate::support::errors::{self, ApiError};
use crate::support::pods;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_INTERVAL: Duration = Duration::from_secs(15);
const FAILED: &str = "VolumeFailedRecycle";

impl Controller {
    pub(super) async fn recycle(&self, name: &str) -> kube::Result<Option<Duration>> {
        let volumes = self.ctx.client.all::<PersistentVolume>();
        let Some(mut volume) = volumes.get_opt(name).await? else { return Ok(None) };
        let claim = self.claim_of(&volume).await?;
        if plan::volume_action(&volume, claim.as_ref()) != VolumeAction::Recycle {
            return Ok(None);
        }
        if let Some(users) = self.remaining_users(&volume) {
            self.recorder.normal(&reference(&volume), FAILED, format!("Volume is used by pods: {users}"));
            return Ok(Some(RETRY_INTERVAL));
        }
        let Some(pod) = self.templates.pod_for(&volume, &self.ctx.config.volumes) else {
            self.set_phase(&mut volume, "Failed", Some((FAILED, "No recycler plugin found for the volume!")))
                .await?;
            return Ok(None);
        };
        let api = self.ctx.client.namespaced::<Pod>(text(&pod.metadata.namespace));
        let pod_name = pods::name(&pod);
        let created = api.create(&PostParams::default(), &pod).await.map(|pod| pods::uid(&pod).to_owned());
        let result = match created {
            Ok(uid) => {
                let result = self.wait_for_pod(&api, pod_name, &uid, &mut volume).await;
                delete_pod(&api, pod_name, Some(uid)).await?;
                let Some(result) = result else { return Ok(None) };
                result.map_err(|why| format!("failed to recycle volume: {why}"))
            }
            // The result of a pod that was not created here proves nothing about the volume's present content.
            Err(error) if error.is_already_exists() => {
                delete_pod(&api, pod_name, None).await?;
                return Ok(Some(POLL_INTERVAL));
            }
            Err(error) => Err(format!("unexpected error creating recycler pod: {}", errors::message(&error))),
        };
        if let Err(why) = result {
            let message = format!("Recycle failed: {why}");
            self.set_phase(&mut volume, "Failed", Some((FAILED, message.as_str()))).await?;
            return Ok(Some(RETRY_INTERVAL));
        }
        self.unbind(&mut volume).await?;
        self.recorder.normal(&reference(&volume), "VolumeRecycled", "Volume recycled");
        Ok(None)
    }

    /// Lists the pods that still use the volume's deleted claim. If a new claim has its name, they use that one.
    fn remaining_users(&self, volume: &PersistentVolume) -> Option<String> {
        let claim = claim_ref(volume)?;
        let (namespace, name) = (text(&claim.namespace), text(&claim.name));
        let users = self.pods_using(namespace, name);
        let names: Vec<String> = users.iter().map(|pod| format!("{namespace}/{}", pods::name(pod))).collect();
        (!names.is_empty() && self.claims.get(namespace, name).is_none()).then(|| names.join(","))
    }

    /// Waits for the pod's result and keeps `volume` current. `None` if the volume is deleted or its spec changes,
    /// for example to another claim or policy.
    async fn wait_for_pod(
        &self,
        api: &Api<Pod>,
        name: &str,
        uid: &str,
        volume: &mut PersistentVolume,
    ) -> Option<Result<(), RecyclerError>> {
        let volumes = self.ctx.client.all::<PersistentVolume>();
        self.recorder.normal(&reference(&*volume), "RecyclerPod", format!("Recycler pod: created {name}"));
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let Ok(live) = volumes.get_opt(text(&volume.metadata.name)).await else { continue };
            *volume =
                live.filter(|live| live.metadata.uid == volume.metadata.uid && live.spec == volume.spec)?;
            let Ok(pod) = api.get_opt(name).await else { continue };
            match has_succeeded(pod.as_ref(), uid) {
                Ok(false) => {}
                result => return Some(result.map(drop)),
            }
        }
    }
}

async fn delete_pod(api: &Api<Pod>, name: &str, uid: Option<String>) -> kube::Result<()> {
    let params = DeleteParams {
        preconditions: Some(Preconditions { uid, resource_version: None }),
        ..DeleteParams::default()
    };
    match api.delete(name, &params).await {
        Err(error) if !error.is_not_found() && !error.is_conflict() => Err(error),
        _ => Ok(()),
    }
}
