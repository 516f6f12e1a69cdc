//! The two types of CSI volumes: inline and persistent.

use async_trait::async_trait;
use k8s_openapi::api::core::v1::{CSIPersistentVolumeSource, CSIVolumeSource};

use super::{expansion, volumes};
use crate::model::mounted::{Measure, Mounted};
use crate::volumes::block;
use crate::volumes::claims::is_block;
use crate::volumes::setup::{Outcome, Persistent, Setup, VolumeType};

#[async_trait]
impl VolumeType for CSIVolumeSource {
    fn plugin(&self) -> String {
        format!("csi:{}", self.driver)
    }

    async fn set_up(&self, setup: &mut Setup<'_>, name: &str) -> Outcome {
        let path = volumes::inline(&setup.deps.csi, setup.pod, name, self, setup.fs_group()).await?;
        setup.resync_later();
        let (driver, handle) = (self.driver.clone(), volumes::inline_handle(setup.pod, name));
        let read_only = self.read_only.unwrap_or(false);
        // Labels cannot be written to a read-only file system.
        let mounted = Mounted { relabel: !read_only, ..Mounted::new(path, read_only) };
        Ok(mounted.measured(Measure::Driver { driver, handle }))
    }
}

#[async_trait]
impl VolumeType for Persistent<'_, CSIPersistentVolumeSource> {
    fn plugin(&self) -> String {
        format!("csi:{}", self.source.driver)
    }

    async fn set_up(&self, setup: &mut Setup<'_>, name: &str) -> Outcome {
        let (deps, pod, block) = (setup.deps, setup.pod, is_block(self.volume));
        let path = volumes::persistent(&deps.csi, pod, self.volume, setup.fs_group()).await?;
        setup.resync_later();
        if block {
            setup.link_device(&block::CSI, name, &path)?;
        }
        // The pod can run on the unexpanded volume; the next sync retries.
        if let Err(error) = expansion::expand(&deps.csi, pod, self.claim.clone(), self.volume, &path).await {
            setup.report_failed_expansion(name, &error);
        }
        let (driver, handle) = (self.source.driver.clone(), self.source.volume_handle.clone());
        // Labels cannot be written to a volume that is published read-only.
        let relabel = self.source.read_only != Some(true) && !volumes::is_claimed_read_only(pod, self.volume);
        let mounted = Mounted { block, relabel, ..Mounted::new(path, false) };
        Ok(mounted.measured(Measure::Driver { driver, handle }))
    }

    /// A driver publishes a device as it does a directory.
    async fn set_up_device(&self, setup: &mut Setup<'_>, name: &str) -> Outcome {
        self.set_up(setup, name).await
    }
}
