//! Volumes that show an image's files. The runtime's snapshotter has them unpacked already; a read-only view of them
//! is mounted.

use std::fs;
use std::os::fd::OwnedFd;
use std::path::Path;

use async_trait::async_trait;
use atomic_file::at;
use cri::api;
use k8s_openapi::api::core::v1::{Container, ImageVolumeSource, Pod};
use mounts::path_of;
use nix::mount::MsFlags;

use super::Dependencies;
use super::mounter::Mounter;
use super::setup::{Outcome, Setup, VolumeType};
use crate::model::mounted::{Measure, Mounted};

/// Leaves room in a page for the other mount options.
const LAYER_LIST_BYTES_MAX: usize = 3800;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("image volumes need containerd")]
    NeedsContainerd,
    #[error("{}: {}", .0.reason, .0.message)]
    Pull(crate::runtime::images::ImageError),
    #[error("mounting an image: {0}")]
    Mount(nix::Error),
    #[error(transparent)]
    Runtime(#[from] cri::CriError),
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
    let read = |namespace, name| deps.objects.pull_secret(namespace, name);
    let credentials = crate::runtime::images::credentials::of(pod, name, read).await;
    let image = deps
        .images
        .ensure(pod, &wanted, &reference, credentials, api::PodSandboxConfig::default())
        .await
        .map_err(Error::Pull)?;
    let chain = deps.cri.image_chain(&image.id).await?;
    let key = key(crate::model::spec::uid(pod), volume);
    let mounts = deps.cri.view_snapshot(&key, &chain).await?;
    mount(&deps.mounter, &mounts, path)
}

fn mount(mounter: &Mounter, mounts: &[api::SnapshotMount], path: &Path) -> Result<(), Error> {
    fs::create_dir_all(path)?;
    for m in mounts {
        let bind = m.options.iter().any(|o| o == "bind" || o == "rbind");
        let (kind, flags) = if bind {
            (None, MsFlags::MS_BIND | MsFlags::MS_REC)
        } else {
            (Some(m.r#type.as_str()), MsFlags::MS_RDONLY)
        };
        let mut layers = Vec::new();
        let options: Vec<String> = m
            .options
            .iter()
            .map(String::as_str)
            .filter(|o| !matches!(*o, "ro" | "rw" | "bind" | "rbind"))
            .map(|option| shorten(option, &mut layers))
            .collect::<std::io::Result<_>>()?;
        let options = options.join(",");
        let data = (!options.is_empty()).then_some(options.as_str());
        mounter.mount(Some(Path::new(&m.source)), path, kind, flags, data).map_err(Error::Mount)?;
        if bind {
            let again = MsFlags::MS_BIND | MsFlags::MS_REMOUNT | MsFlags::MS_RDONLY;
            mounter.mount(None, path, None, again, None).map_err(Error::Mount)?;
        }
    }
    Ok(())
}

/// The kernel cuts mount options off after one page. A long list of layers names them by descriptors instead, which
/// must stay `open` until they are mounted.
fn shorten(option: &str, open: &mut Vec<OwnedFd>) -> std::io::Result<String> {
    let Some(layers) = option.strip_prefix("lowerdir=").filter(|list| list.len() > LAYER_LIST_BYTES_MAX)
    else {
        return Ok(option.to_owned());
    };
    for layer in layers.split(':').map(Path::new) {
        open.push(fs::File::open(layer).map_err(at(layer))?.into());
    }
    let list = open.iter().map(|layer| path_of(layer).display().to_string()).collect::<Vec<_>>().join(":");
    if list.len() > LAYER_LIST_BYTES_MAX {
        return Err(std::io::Error::other(format!("an image with {} layers cannot be mounted", open.len())));
    }
    Ok(format!("lowerdir={list}"))
}

/// Gives the view back, once it is unmounted.
pub async fn release(deps: &Dependencies, uid: &str, volume: &str) {
    if let Err(error) = deps.cri.remove_snapshot(&key(uid, volume)).await
        && !error.is_not_found()
    {
        tracing::warn!(volume, %error, pod_uid = uid, "failed to remove the containerd snapshot of a pod's image volume; it still uses disk space");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_image_with_many_layers_is_mounted_whole() {
        const LAYERS: usize = 127;
        if !prerequisites::root() {
            return;
        }
        let (mounter, directory) = (Mounter::default(), tempfile::tempdir().unwrap());
        let layer = |n: usize| {
            let path =
                directory.path().join(format!("io.containerd.snapshotter.v1.overlayfs/snapshots/{n}/fs"));
            fs::create_dir_all(&path).unwrap();
            fs::write(path.join(n.to_string()), "").unwrap();
            path.display().to_string()
        };
        let options = vec![format!("lowerdir={}", (0..LAYERS).map(layer).collect::<Vec<_>>().join(":"))];
        let view = api::SnapshotMount {
            r#type: "overlay".into(),
            source: "overlay".into(),
            options,
            ..Default::default()
        };
        let path = directory.path().join("volume");
        mount(&mounter, &[view], &path).unwrap();
        let files = mounts::entries(&path);
        mounter.detach(&path, false).unwrap();
        assert_eq!(files.unwrap().len(), LAYERS);
    }
}
