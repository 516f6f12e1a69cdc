//! Finds the anonymous volumes that hide a part of another mount in an OCI spec. Pure.

use std::path::{Path, PathBuf};

use erased::Sort;
use serde_json::Value;

/// An anonymous volume that is mounted over a directory of a pod's volume.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Cover {
    /// The image's `VOLUME`.
    pub destination: PathBuf,
    /// containerd's directory for it.
    pub source: PathBuf,
    /// The pod's volume on the host.
    pub volume: PathBuf,
    /// The hidden directory, relative to `volume`.
    pub part: PathBuf,
    pub is_volume_read_only: bool,
    /// The mounts below it, relative to `destination`. The container never saw what `source` has there.
    pub nested: Vec<PathBuf>,
}

fn path(mount: &Value, field: &str) -> PathBuf {
    Path::new("/").join(mount[field].as_str().unwrap_or_default()).components().collect()
}

fn is_anonymous(id: &str, mount: &Value) -> bool {
    let own_directory = Path::new("containers").join(id).join("volumes");
    path(mount, "source").parent().is_some_and(|parent| parent.ends_with(own_directory))
}

pub struct AnonymousVolume {
    /// The image's `VOLUME`.
    pub destination: PathBuf,
    /// containerd's directory for it.
    pub source: PathBuf,
}

/// The anonymous volumes of the container `id`, whether they cover anything or not.
pub fn all(id: &str, spec: &Value) -> Vec<AnonymousVolume> {
    let mounts = spec["mounts"].as_array().into_iter().flatten().filter(|mount| is_anonymous(id, mount));
    mounts
        .map(|mount| AnonymousVolume {
            destination: path(mount, "destination"),
            source: path(mount, "source"),
        })
        .collect()
}

/// The covers of the container `id`, outer ones first.
pub fn find(id: &str, spec: &Value) -> Vec<Cover> {
    let is_anonymous = |mount: &&Value| is_anonymous(id, mount);
    let mounts = spec["mounts"].as_array().into_iter().flatten();
    let binds: Vec<&Value> = mounts.filter(|mount| mount["type"] == "bind").collect();

    let cover = |anonymous: &Value| {
        let destination = path(anonymous, "destination");
        let volumes = binds.iter().copied().filter(|mount| !is_anonymous(mount));
        let above = volumes
            .filter_map(|mount| Some((mount, destination.strip_prefix(path(mount, "destination")).ok()?)));
        let (volume, part) = above.min_by_key(|(_, part)| part.iter().count())?;

        let below =
            |mount: &&Value| Some(path(mount, "destination").strip_prefix(&destination).ok()?.to_owned());
        Some(Cover {
            source: path(anonymous, "source"),
            volume: path(volume, "source"),
            part: Path::new(".").join(part),
            is_volume_read_only: volume["options"]
                .as_array()
                .into_iter()
                .flatten()
                .any(|o| o == "ro" || o == "rro"),
            nested: binds.iter().filter_map(below).filter(|path| !path.as_os_str().is_empty()).collect(),
            destination: destination.clone(),
        })
    };

    let mut covers: Vec<Cover> = binds.iter().copied().filter(is_anonymous).filter_map(cover).collect();
    covers.order_by(|a, b| a.destination.cmp(&b.destination));
    covers
}

pub fn remove(spec: &mut Value, cover: &Cover) {
    if let Some(mounts) = spec["mounts"].as_array_mut() {
        mounts.retain(|mount| path(mount, "source") != cover.source);
    }
}
