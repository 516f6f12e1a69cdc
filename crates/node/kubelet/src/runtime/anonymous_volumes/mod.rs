//! Keeps an image's `VOLUME` from hiding a part of a pod's volume.
//!
//! For each `VOLUME`, containerd mounts an anonymous volume: a copy of the image's files there, which is deleted with the
//! container. One that lies inside another mount is a [`Cover`], and [`uncover`] takes it out of a container's OCI spec
//! before the start.
//!
//! A container that was started with its covers has its data in them. Once such a container has stopped, [`save`]
//! copies the data to the pod's volume. It too removes the cover from the spec, which records that this is done.

mod cover;
#[cfg(test)]
mod tests;
mod transfer;

use std::collections::BTreeMap;
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use cri::api::{Any, Container, ContainerState};
use cri::{CONTAINER_NAME_LABEL, Cri, CriError, POD_UID_LABEL};
use erased::Sort;
use serde_json::Value;
use tracing::Instrument;

pub use self::cover::{Cover, all};
use crate::host::bounded;
use crate::host::files::{blocking, disk_usage};
use crate::host::locks::Locks;

/// By container ID, held while its data is saved. Taken before [`DIRECTORIES`].
static CONTAINERS: Locks = Locks::new();
/// By the identity of a hidden directory, held while it is filled.
static DIRECTORIES: Locks = Locks::new();

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("failed to copy the files of the image's VOLUME {} to the pod's volume: {error}", path.display())]
    Copy { path: PathBuf, error: io::Error },
    #[error("pod {0} keeps the volume's data in its image's VOLUME; waiting for that pod to end")]
    InUse(String),
    #[error("failed to read or change the mounts of a container: {0}")]
    Runtime(#[from] CriError),
    #[error("failed to parse the OCI spec of a container: {0}")]
    Spec(#[from] serde_json::Error),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Why a container's data is saved.
#[derive(Clone, Copy, PartialEq)]
pub enum Occasion {
    /// Another container is about to use the directory, and must not start without the data.
    Start,
    /// The pod is ending, and must be able to even if its volume is full or gone.
    End,
}

/// A container's covers; none if it is gone, or if the runtime is not containerd.
pub async fn covers(cri: &Cri, id: &str) -> Result<Vec<Cover>, Error> {
    match cri.oci_spec(id).await {
        Err(CriError::NotFound(_) | CriError::Unimplemented(_)) => Ok(Vec::new()),
        spec => Ok(cover::find(id, &serde_json::from_slice(&spec?.value)?)),
    }
}

async fn remove_from_spec(cri: &Cri, id: &str, cover: &Cover) -> Result<(), Error> {
    let stored = cri.oci_spec(id).await?;
    let mut spec: Value = serde_json::from_slice(&stored.value)?;
    cover::remove(&mut spec, cover);
    Ok(cri.replace_oci_spec(id, Any { value: serde_json::to_vec(&spec)?, ..stored }).await?)
}

/// See [`Cover::vacancy`].
pub async fn vacancy(cover: &Cover) -> io::Result<Option<String>> {
    let own = cover.clone();
    bounded::call(&cover.volume, move |_| Ok(own.vacancy())).await
}

/// A hidden directory that this process alone writes to.
struct Target {
    directory: OwnedFd,
    _lock: tokio::sync::OwnedMutexGuard<()>,
}

impl Target {
    async fn open(cover: &Cover) -> io::Result<Target> {
        let own = cover.clone();
        let open =
            move |_: &Path| own.open().and_then(|directory| Ok((transfer::identity(&directory)?, directory)));
        let (identity, directory) = bounded::call(&cover.volume, open).await?;
        Ok(Target { directory, _lock: DIRECTORIES.lock(&identity).await })
    }

    async fn write<T: Send + 'static>(
        self,
        cover: &Cover,
        work: fn(&Cover, &OwnedFd) -> io::Result<T>,
    ) -> io::Result<T> {
        let cover = cover.clone();
        blocking(move || {
            // The thread keeps the lock even if its caller is cancelled.
            let target = self;
            work(&cover, &target.directory)
        })
        .await
    }
}

/// Lets a container that has not started see its pod's volume in the place of `cover`.
pub async fn uncover(cri: &Cri, id: &str, cover: &Cover) -> Result<(), Error> {
    let failed = |error| Error::Copy { path: cover.destination.clone(), error };
    if !cover.is_volume_read_only {
        match Target::open(cover).await {
            Ok(target) => target.write(cover, Cover::seed).await.map_err(failed)?,
            Err(error) if error.kind() == io::ErrorKind::TimedOut => return Err(failed(error)),
            // The volume may have a file or a link there, which the container gets as it is.
            Err(error) => {
                tracing::info!(path = %cover.destination.display(), %error, "not copying the files of an image's VOLUME to the pod's volume");
            }
        }
    } else if vacancy(cover).await?.is_some() {
        // Nothing is hidden, and the image needs a place to write to.
        return Ok(());
    }
    remove_from_spec(cri, id, cover).await
}

/// The latest runs among `containers` that have data in covers. Those with the most come first: an init container or
/// sidecar with the same image has only the image's files.
pub async fn with_data(
    cri: &Cri,
    mut containers: Vec<Container>,
) -> Result<Vec<(Container, Vec<Cover>)>, Error> {
    containers.retain(|container| container.state() != ContainerState::Created);
    containers.order_by_key(|container| container.metadata.as_ref().map(|metadata| metadata.attempt));
    let mut latest = BTreeMap::new();
    for container in containers {
        latest.insert(
            [POD_UID_LABEL, CONTAINER_NAME_LABEL].map(|label| container.labels.get(label).cloned()),
            container,
        );
    }

    let mut found = Vec::new();
    for container in latest.into_values() {
        let covers = covers_with_data(cri, &container.id).await?;
        if !covers.is_empty() {
            found.push((container, covers));
        }
    }
    if found.len() < 2 {
        return Ok(found);
    }

    blocking(move || {
        let bytes = |covers: &[Cover]| covers.iter().map(|cover| disk_usage(&cover.source).0).sum::<u64>();
        found.order_by_key(|(_, covers)| std::cmp::Reverse(bytes(covers)));
        Ok(found)
    })
    .await
}

async fn covers_with_data(cri: &Cri, id: &str) -> Result<Vec<Cover>, Error> {
    let mut covers = covers(cri, id).await?;
    covers.retain(|cover| !cover.is_volume_read_only && cover.has_files().unwrap_or(true));
    Ok(covers)
}

/// Saves the data of a pod's stopped containers, before they are removed. Returns warnings as [`save`] does.
pub async fn save_pod(cri: &Cri, uid: &str) -> Result<Vec<String>, Error> {
    let mut warnings = Vec::new();
    for (container, _) in with_data(cri, cri.list_containers(Some(uid)).await?).await? {
        if container.state() != ContainerState::Running {
            warnings.extend(save(cri, &container.id, Occasion::End).await?);
        }
    }
    Ok(warnings)
}

/// Saves the data of a stopped container, even if the caller is cancelled. Logs and returns a warning for each directory
/// that is not where the next container will look for it.
pub async fn save(cri: &Cri, id: &str, occasion: Occasion) -> Result<Vec<String>, Error> {
    let cri = cri.clone();
    let id = id.to_owned();
    let work = async move {
        let _lock = CONTAINERS.lock(&id).await;
        let mut warnings = Vec::new();
        for cover in covers_with_data(&cri, &id).await? {
            if occasion == Occasion::End && cover.is_in_empty_dir() {
                continue;
            }
            let warning = save_cover(&cover, occasion).await?;
            warnings.extend(warning.inspect(|warning| tracing::warn!(container = id, "{warning}")));
            remove_from_spec(&cri, &id, &cover).await?;
        }
        Ok(warnings)
    };
    erased::spawn(work.in_current_span()).await.map_err(io::Error::other)?
}

async fn save_cover(cover: &Cover, occasion: Occasion) -> Result<Option<String>, Error> {
    let path = cover.destination.display().to_string();
    tracing::info!(path, volume = %cover.volume.display(), "copying a container's files from its image's VOLUME to the pod's volume");

    let saved = async { Target::open(cover).await?.write(cover, Cover::save).await };
    match saved.await {
        Ok(None) => Ok(None),
        Ok(Some(beside)) => Ok(Some(format!(
            "The pod's volume already has files at {path}. Those of the stopped container are in {} on that volume",
            beside.display()
        ))),
        Err(error) if occasion == Occasion::Start => {
            Err(Error::Copy { path: cover.destination.clone(), error })
        }
        Err(error) => Ok(Some(format!(
            "The container's files in {path} could not be copied to the pod's volume: {error}. They are in {} on the node",
            cover.set_aside()?.display()
        ))),
    }
}
