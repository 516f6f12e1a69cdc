//! Finds the directory of a provisioned volume. The path in a PersistentVolume is immutable, so it is out of date once
//! the node's volumes have moved to another disk.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use atomic_file::at;
use k8s_openapi::api::core::v1::PersistentVolume;
use mounts::is_same_file;

use super::directories::{PROVISIONED_PREFIX, directory};
use super::error::Error;
use super::roots::Roots;
use crate::host::bounded;
use crate::volumes::claims::annotation;

/// Whether the `local-path` provisioner made the volume.
pub fn is_provisioned(volume: &PersistentVolume) -> bool {
    annotation(volume, "pv.kubernetes.io/provisioned-by") == Some("rancher.io/local-path")
}

/// The directory of the volume that was made at `recorded`. It never creates one: the directory existed before its
/// PersistentVolume did, so without it the data is missing.
pub async fn locate(roots: &Arc<Roots>, recorded: &str) -> Result<PathBuf, Error> {
    let roots = roots.clone();
    bounded::call(Path::new(recorded), move |recorded| locate_blocking(&roots, recorded.to_owned())).await
}

/// As [`locate`], for a volume that a pod of this node mounts. Only that shows that the directory around it is this
/// node's: nodes that share a file system also find each other's volumes.
pub async fn locate_own(roots: &Arc<Roots>, recorded: &str) -> Result<PathBuf, Error> {
    let path = locate(roots, recorded).await?;

    let name = path.file_name().unwrap_or_default().to_string_lossy();
    if name.starts_with(PROVISIONED_PREFIX)
        && let Some(Err(error)) = path.parent().map(|root| roots.remember(root))
    {
        tracing::warn!(volume = %name, %error, "failed to record the directory that holds a volume");
    }
    Ok(path)
}

fn locate_blocking(roots: &Roots, recorded: PathBuf) -> Result<PathBuf, Error> {
    let name = recorded.file_name().unwrap_or_default().to_string_lossy().into_owned();
    // Another program's provisioner may have chosen a name that is not unique.
    let is_unique = name.starts_with(PROVISIONED_PREFIX);
    let current = directory(roots.default_dir(), &name).ok().filter(|_| is_unique);
    let current = current.unwrap_or_else(|| recorded.clone());

    let exists = |path: &Path| path.try_exists().map_err(at(path));
    match (exists(&recorded)?, exists(&current)?) {
        (true, true) if !is_same_file(&recorded, &current) => {
            Err(Error::Duplicate { original: recorded, copy: current })
        }
        (_, true) => Ok(current),
        (true, false) => Ok(recorded),
        (false, false) => {
            for trash in roots.all() {
                if trash.entries()?.iter().any(|entry| entry.name == name) {
                    return Err(Error::InTrash(name));
                }
            }
            Err(Error::Missing(recorded))
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_volume_is_followed_to_another_disk_and_neither_created_nor_guessed() {
        let dir = tempfile::tempdir().unwrap();
        let [old, new] = ["old/pvc-1", "new/pvc-1"].map(|path| dir.path().join(path));
        let roots = Roots::open(dir.path().join("new"), Duration::from_secs(60), dir.path());
        let locate = || locate_blocking(&roots, old.clone());
        std::assert_matches!(locate(), Err(Error::Missing(_)));

        fs::create_dir_all(&old).unwrap();
        assert_eq!(locate().unwrap(), old);
        assert!(roots.holding("pvc-1").unwrap().is_none());

        fs::create_dir_all(&new).unwrap();
        std::assert_matches!(locate(), Err(Error::Duplicate { .. }));

        fs::remove_dir(&old).unwrap();
        assert_eq!(locate().unwrap(), new);

        std::os::unix::fs::symlink(&new, &old).unwrap();
        assert_eq!(locate().unwrap(), new);

        roots.holding("pvc-1").unwrap().unwrap().put("pvc-1").unwrap();
        std::assert_matches!(locate(), Err(Error::InTrash(_)));
    }
}
