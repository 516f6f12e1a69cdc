//! When a pod deals with the [anonymous volumes](crate::runtime::anonymous_volumes) that would hide parts of its volumes.

use cri::api::{Container, ContainerState};
use cri::{CONTAINER_NAME_LABEL, POD_NAME_LABEL, POD_NAMESPACE_LABEL, POD_UID_LABEL};

use super::operations::PodContext;
use crate::model::observed::Observed;
use crate::model::spec;
use crate::runtime::anonymous_volumes::{self, Cover, Error, Occasion, vacancy};
use crate::runtime::drain::stop_for_restart;

const REASON: &str = "ImageVolumeHidesData";

impl PodContext {
    fn may_have_covers(&self) -> bool {
        self.deps.runtime.name == "containerd" && spec::spec(&self.pod).volumes.is_some()
    }

    /// Prepares the start of the container `id`, so that it sees all of its volumes, and its predecessor's data in them.
    pub(super) async fn uncover_volumes(&self, id: &str, name: &str) -> Result<(), Error> {
        if !self.may_have_covers() {
            return Ok(());
        }
        let cri = &self.deps.cri;
        let covers = anonymous_volumes::covers(cri, id).await?;
        // An earlier run may have had another image, with a VOLUME that this one lacks.
        let has_run_before =
            self.handle.observed().instances.iter().any(|run| run.name == name && run.id != id);
        if covers.is_empty() && !has_run_before {
            return Ok(());
        }

        let mut neighbours = cri.list_containers(None).await?;
        neighbours.retain(|other| label(other, POD_NAMESPACE_LABEL) == self.handle.namespace);
        neighbours.retain(|other| !covers.is_empty() || label(other, POD_UID_LABEL) == self.handle.uid);
        for (other, theirs) in anonymous_volumes::with_data(cri, neighbours).await? {
            let is_earlier_run = label(&other, POD_UID_LABEL) == self.handle.uid
                && label(&other, CONTAINER_NAME_LABEL) == name;
            if is_earlier_run || hide_same_empty_directory(&covers, &theirs).await? {
                self.take_data_of(other).await?;
            }
        }

        for cover in &covers {
            anonymous_volumes::uncover(cri, id, cover).await?;
        }
        Ok(())
    }

    /// In a rolling update the old container still runs, and would do so until the new one has begun without the data.
    /// So it is restarted, unless that would end its pod.
    async fn take_data_of(&self, other: Container) -> Result<(), Error> {
        let cri = &self.deps.cri;
        if matches!(other.state(), ContainerState::Running | ContainerState::Unknown) {
            let pod = self.deps.pods.get(label(&other, POD_UID_LABEL)).and_then(|handle| handle.decode());
            if pod.is_some_and(|pod| spec::spec(&pod).restart_policy.as_deref() == Some("Never")) {
                return Err(Error::InUse(label(&other, POD_NAME_LABEL).to_owned()));
            }

            tracing::info!(container = other.id, "restarting a container to move its data to its volume");
            stop_for_restart(cri, other.clone()).await?;
        }

        for warning in anonymous_volumes::save(cri, &other.id, Occasion::Start).await? {
            self.warn(REASON, warning);
        }
        Ok(())
    }

    /// Saves what the pod's stopped containers have in covers.
    pub(super) async fn save_covered_data(&self) -> Result<(), Error> {
        if self.may_have_covers() {
            for warning in anonymous_volumes::save_pod(&self.deps.cri, &self.handle.uid).await? {
                self.warn(REASON, warning);
            }
        }
        Ok(())
    }

    /// Tells the owner about running containers whose data is not in their volume yet.
    pub(super) async fn report_covers(&self, observed: &Observed) {
        if !self.may_have_covers() {
            return;
        }
        for instance in &observed.instances {
            if !instance.running() {
                continue;
            }
            let covers = anonymous_volumes::covers(&self.deps.cri, &instance.id).await.unwrap_or_default();
            for cover in covers.iter().filter(|cover| !cover.is_volume_read_only && !cover.is_in_empty_dir())
            {
                let text = format!(
                    "Container {} keeps {} outside the pod's volume, so backups lack those files. Restart the pod to move them there",
                    instance.name,
                    cover.destination.display()
                );
                self.warn(REASON, text);
            }
        }
    }
}

fn label<'a>(container: &'a Container, key: &str) -> &'a str {
    container.labels.get(key).map_or("", String::as_str)
}

async fn hide_same_empty_directory(ours: &[Cover], theirs: &[Cover]) -> Result<bool, Error> {
    for own in ours {
        let Some(directory) = vacancy(own).await? else { continue };
        for other in theirs {
            // A volume that hangs is not ours, which has just answered.
            if vacancy(other).await.is_ok_and(|found| found.as_ref() == Some(&directory)) {
                return Ok(true);
            }
        }
    }
    Ok(false)
}
