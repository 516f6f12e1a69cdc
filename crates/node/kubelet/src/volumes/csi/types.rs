//! The two types of CSI volumes: inline and persistent.

use std::path::PathBuf;

use async_trait::async_trait;
use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::{CSIPersistentVolumeSource, CSIVolumeSource};

use super::{Error, expansion, refresh, volumes};
use crate::model::mounted::{Measure, Mounted};
use crate::volumes::block;
use crate::volumes::claims::is_block;
use crate::volumes::setup::{Outcome, Persistent, Setup, VolumeType};

/// Waits for `work` only if the pod does not have the volume yet.
async fn publish(
    setup: &Setup<'_>,
    name: &str,
    block: bool,
    work: BoxFuture<'static, Result<PathBuf, Error>>,
) -> Result<PathBuf, Error> {
    let Some(path) = volumes::published(&setup.deps.csi, setup.pod, name, block)? else { return work.await };
    refresh::start(&setup.deps.csi, setup.pod, name, work);
    Ok(path)
}

#[async_trait]
impl VolumeType for CSIVolumeSource {
    fn plugin(&self) -> String {
        format!("csi:{}", self.driver)
    }

    async fn set_up(&self, setup: &mut Setup<'_>, name: &str) -> Outcome {
        let (csi, pod, group) = (setup.deps.csi.clone(), setup.pod.clone(), setup.fs_group());
        let (source, volume) = (self.clone(), name.to_owned());
        let work = async move { volumes::inline(&csi, &pod, &volume, &source, group).await };
        let path = publish(setup, name, false, Box::pin(work)).await?;
        setup.resync_later();
        let (driver, handle) = (self.driver.clone(), volumes::inline_handle(setup.pod, name));
        let read_only = self.read_only.unwrap_or(false);
        // Labels cannot be written to a read-only file system.
        let relabel = !read_only && setup.deps.mounter.table()?.has_labels(&path);
        let mounted = Mounted { relabel, ..Mounted::new(path, read_only) };
        Ok(mounted.measured(Measure::Driver { driver, handle }))
    }
}

#[async_trait]
impl VolumeType for Persistent<'_, CSIPersistentVolumeSource> {
    fn plugin(&self) -> String {
        format!("csi:{}", self.source.driver)
    }

    async fn set_up(&self, setup: &mut Setup<'_>, name: &str) -> Outcome {
        let (pod, block, group) = (setup.pod, is_block(self.volume), setup.fs_group());
        let work = {
            let (csi, pod, name) = (setup.deps.csi.clone(), pod.clone(), name.to_owned());
            let (claim, volume) = (self.claim.clone(), self.volume.clone());
            async move {
                let path = volumes::persistent(&csi, &pod, &volume, group).await?;
                // The pod can run on the unexpanded volume; the next sync retries.
                if let Err(error) = expansion::expand(&csi, &pod, claim, &volume, &path).await {
                    expansion::report_failure(&csi, &pod, &name, &error);
                }
                Ok(path)
            }
        };
        let path = publish(setup, name, block, Box::pin(work)).await?;
        setup.resync_later();
        if block {
            setup.link_device(&block::CSI, name, &path)?;
        }
        let (driver, handle) = (self.source.driver.clone(), self.source.volume_handle.clone());
        // Labels cannot be written to a volume that is published read-only.
        let relabel = self.source.read_only != Some(true)
            && !volumes::is_claimed_read_only(pod, self.volume)
            && setup.deps.mounter.table()?.has_labels(&path);
        let mounted = Mounted { block, relabel, ..Mounted::new(path, false) };
        Ok(mounted.measured(Measure::Driver { driver, handle }))
    }

    /// A driver publishes a device as it does a directory.
    async fn set_up_device(&self, setup: &mut Setup<'_>, name: &str) -> Outcome {
        self.set_up(setup, name).await
    }
}
