//! Volumes that show an image's files. The runtime's snapshotter has them unpacked already; a read-only view of them
//! is mounted.

use std::fs;
use std::path::Path;

use async_trait::async_trait;
use k8s_openapi::api::core::v1::{Container, ImageVolumeSource, Pod};
use nix::mount::MsFlags;

use super::Dependencies;
use super::setup::{Outcome, Setup, VolumeType};
use crate::model::mounted::{Measure, Mounted};
use crate::runtime::cri::api;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("image volumes need containerd")]
    NeedsContainerd,
    #[error("{}: {}", .0.reason, .0.message)]
    Pull(crate::runtime::images::ImageError),
    #[error("mounting an image: {0}")]
    Mount(nix::Error),
    #[error(transparent)]
    Runtime(#[from] crate::runtime::cri::CriError),
    #[error(transparent)]
    Io(#[from] std::io::Error),
}

fn key(uid: &str, volume: &str) -> String {
    format!("isopod-volume-{uid}-{volume}")
}

#[async_trait]
impl VolumeType for ImageVolumeSource {
    fn plugin(&self) -> String {
        "image".into()
    }

    async fn set_up(&self, setup: &mut Setup<'_>, name: &str) -> Outcome {
        let path = setup.dir(&self.plugin(), name);
        set_up(setup.deps, setup.pod, name, self, &path).await?;
        Ok(Mounted::new(path, true).measured(Measure::Nothing).keeping_labels())
    }
}

async fn set_up(
    deps: &Dependencies,
    pod: &Pod,
    volume: &str,
    source: &ImageVolumeSource,
    path: &Path,
) -> Result<(), Error> {
    if deps.mounter.is_mount_point(path)? {
        return Ok(());
    }
    if deps.runtime.name != "containerd" {
        return Err(Error::NeedsContainerd);
    }
    let wanted = Container {
        name: volume.to_owned(),
        image: source.reference.clone(),
        image_pull_policy: source.pull_policy.clone(),
        ..Container::default()
    };
    let reference = crate::model::events::pod_reference(pod);
    let name = source.reference.as_deref().unwrap_or_default();
    let credentials = crate::runtime::images::credentials::of(&deps.images, pod, name).await;
    let image = deps
        .images
        .ensure(pod, &wanted, &reference, credentials, api::PodSandboxConfig::default())
        .await
        .map_err(Error::Pull)?;
    let chain = deps.cri.image_chain(&image.id).await?;
    let key = key(crate::model::spec::uid(pod), volume);
    let mounts = deps.cri.view_snapshot(&key, &chain).await?;
    fs::create_dir_all(path)?;
    for m in mounts {
        let bind = m.options.iter().any(|o| o == "bind" || o == "rbind");
        let (kind, flags) = if bind {
            (None, MsFlags::MS_BIND | MsFlags::MS_REC)
        } else {
            (Some(m.r#type.as_str()), MsFlags::MS_RDONLY)
        };
        let options: Vec<&str> = m
            .options
            .iter()
            .map(String::as_str)
            .filter(|o| !matches!(*o, "ro" | "rw" | "bind" | "rbind"))
            .collect();
        let options = options.join(",");
        let data = (!options.is_empty()).then_some(options.as_str());
        deps.mounter.mount(Some(Path::new(&m.source)), path, kind, flags, data).map_err(Error::Mount)?;
        if bind {
            let again = MsFlags::MS_BIND | MsFlags::MS_REMOUNT | MsFlags::MS_RDONLY;
            deps.mounter.mount(None, path, None, again, None).map_err(Error::Mount)?;
        }
    }
    Ok(())
}

/// Gives the view back, once it is unmounted.
pub async fn release(deps: &Dependencies, uid: &str, volume: &str) {
    if let Err(error) = deps.cri.remove_snapshot(&key(uid, volume)).await
        && !error.is_not_found()
    {
        tracing::warn!(volume, %error, "failed to release an image volume");
    }
}
