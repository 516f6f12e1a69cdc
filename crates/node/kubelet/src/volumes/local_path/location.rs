//! Finds the directory of a provisioned volume. The path in a PersistentVolume is immutable, so it is out of date once
//! the node's volumes have moved to another disk.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use k8s_openapi::api::core::v1::PersistentVolume;

use super::directories::directory;
use super::error::Error;
use super::trash::Trash;
use crate::host::bounded;
use crate::host::files::{at, is_same_file};
use crate::volumes::claims::annotation;

/// Whether the `local-path` provisioner made the volume.
pub fn is_provisioned(volume: &PersistentVolume) -> bool {
    annotation(volume, "pv.kubernetes.io/provisioned-by") == Some("rancher.io/local-path")
}

/// The directory of the volume that was made at `recorded`. It never creates one: the directory existed before its
/// PersistentVolume did, so without it the data is missing.
pub async fn locate(trash: &Arc<Trash>, recorded: &str) -> Result<PathBuf, Error> {
    let trash = trash.clone();
    bounded::call(Path::new(recorded), move |recorded| locate_blocking(&trash, recorded.to_owned())).await
}

fn locate_blocking(trash: &Trash, recorded: PathBuf) -> Result<PathBuf, Error> {
    let name = recorded.file_name().unwrap_or_default().to_string_lossy().into_owned();
    // Another program's provisioner may have chosen a name that is not unique.
    let current = directory(trash.volumes_dir(), &name).ok().filter(|_| name.starts_with("pvc-"));
    let current = current.unwrap_or_else(|| recorded.clone());

    let exists = |path: &Path| path.try_exists().map_err(at(path));
    match (exists(&recorded)?, exists(&current)?) {
        (true, true) if !is_same_file(&recorded, &current) => {
            Err(Error::Duplicate { original: recorded, copy: current })
        }
        (_, true) => Ok(current),
        (true, false) => Ok(recorded),
        (false, false) if trash.entries()?.iter().any(|entry| entry.name == name) => {
            Err(Error::InTrash(name))
        }
        (false, false) => Err(Error::Missing(recorded)),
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
        let trash = Trash::new(dir.path().join("new"), Duration::from_secs(60));
        let locate = || locate_blocking(&trash, old.clone());
        assert!(matches!(locate(), Err(Error::Missing(_))));

        fs::create_dir_all(&old).unwrap();
        assert_eq!(locate().unwrap(), old);

        fs::create_dir_all(&new).unwrap();
        assert!(matches!(locate(), Err(Error::Duplicate { .. })));

        fs::remove_dir(&old).unwrap();
        assert_eq!(locate().unwrap(), new);

        std::os::unix::fs::symlink(&new, &old).unwrap();
        assert_eq!(locate().unwrap(), new);

        trash.put("pvc-1").unwrap();
        assert!(matches!(locate(), Err(Error::InTrash(_))));
    }
}
