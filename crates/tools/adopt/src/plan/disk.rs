//! Checks that volumes can move, and that everything fits.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use mounts::Space;

use super::draft::Plan;
use crate::files;
use crate::steps::{Step, store};

/// An image is there as an archive, as imported layers, and unpacked at about twice their size.
const IMAGE_COPIES: u64 = 4;
/// Below this share of free space, a kubelet with k3s' thresholds evicts pods.
const RESERVE_PERCENT: u64 = 5;

impl Plan<'_> {
    pub fn check_disks(&mut self) -> Result<()> {
        let old = self.facts.old.clone();
        let data_dir = &self.config.data_dir;
        let volumes_dir = self.facts.volumes_dir.clone();
        for directory in [data_dir, &volumes_dir] {
            if self.is_uninstalled(directory) || self.is_uninstalled(&files::nearest(directory)) {
                self.settings.refusals.push(format!(
                    "uninstalling {} would delete {}",
                    old.kind,
                    directory.display()
                ));
            }
        }

        if let Some(storage) = old.storage().filter(|storage| is_inside(&volumes_dir, storage)) {
            self.settings.refusals.push(format!(
                "the volumes in {} cannot move to {}, which is inside it. Choose a directory beside it",
                storage.display(),
                volumes_dir.display()
            ));
        }

        let mounts = mounts::mount_points_below(Path::new("/"))?;
        let mount_of = |path: &Path| {
            let real = files::nearest(path);
            mounts.iter().filter(|mount| real.starts_with(mount)).max().cloned().unwrap_or_else(|| "/".into())
        };

        let mut needs: BTreeMap<PathBuf, u64> = BTreeMap::new();
        let mut need = |place: &Path, bytes: u64| *needs.entry(mount_of(place)).or_default() += bytes;
        for step in &self.steps {
            match step {
                Step::ExportImages { .. } => {
                    let layers = old.directory.join("agent/containerd/io.containerd.content.v1.content");
                    need(data_dir, IMAGE_COPIES * size(&layers)?);
                }
                Step::Copy { from, to } => need(to, size(from)?),
                Step::ImportStore => need(data_dir, 2 * size(old.state())?),
                _ => {}
            }
        }
        for volume in store::empty_dirs(&old)?.iter().filter(|volume| mount_of(volume) != mount_of(data_dir))
        {
            need(data_dir, size(volume)?);
        }

        let mut copied = 0;
        for volume in store::volumes(&old)? {
            let target = volumes_dir.join(files::name(&volume));
            let real = mounts::as_mounted(&volume);
            if files::exists(&target)? {
                self.settings.refusals.push(format!("{} exists already. Move it away", target.display()));
            } else if let Some(mount) = mounts.iter().find(|mount| mount.starts_with(&real)) {
                self.settings
                    .refusals
                    .push(format!("a volume cannot move while {} is mounted", mount.display()));
            } else if mount_of(&volume) != mount_of(&volumes_dir) {
                copied += size(&volume)?;
            }
        }
        if copied > 0 {
            need(&volumes_dir, copied);
            self.settings.notes.push(format!(
                "{} of volumes are copied to another file system while the pods are stopped. To avoid that, make {} \
                 a link to a new directory on their present one",
                terminal::size(copied),
                volumes_dir.display()
            ));
        }

        needs.into_iter().try_for_each(|(mount, bytes)| self.check_space(&mount, bytes))
    }

    fn check_space(&mut self, mount: &Path, bytes: u64) -> Result<()> {
        let disk = Space::of(mount).with_context(|| format!("measure {}", mount.display()))?;
        let needed = bytes + disk.bytes / 100 * RESERVE_PERCENT;
        if disk.free_bytes < needed {
            let why = format!(
                "{} has {} free, and needs about {}",
                mount.display(),
                terminal::size(disk.free_bytes),
                terminal::size(needed)
            );
            self.settings.refuse("disk-space", why);
        }
        Ok(())
    }
}

/// Follows links. `path` need not exist yet.
fn is_inside(path: &Path, directory: &Path) -> bool {
    directory.canonicalize().is_ok_and(|directory| files::nearest(path).starts_with(directory))
}

/// The space that a tree takes. Its files may come and go meanwhile.
fn size(path: &Path) -> Result<u64> {
    let mut bytes = 0;
    let mut pending = vec![path.to_owned()];
    while let Some(path) = pending.pop() {
        let metadata = match path.symlink_metadata() {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => continue,
            metadata => metadata.with_context(|| format!("measure {}", path.display()))?,
        };
        bytes += metadata.blocks() * 512;
        if metadata.is_dir() {
            pending.extend(files::entries(&path)?);
        }
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_target_inside_the_old_storage_is_found_through_links() {
        let root = crate::testing::machine(&[("disk/new/a", "")]);
        let at = |name: &str| root.path().join(name);
        std::os::unix::fs::symlink("disk", at("storage")).unwrap();
        std::os::unix::fs::symlink("disk/new", at("volumes")).unwrap();

        for (target, storage, expected) in [
            ("volumes", "storage", true),
            ("disk/later", "storage", true),
            ("beside", "storage", false),
            ("volumes", "missing", false),
        ] {
            assert_eq!(super::is_inside(&at(target), &at(storage)), expected, "{target} in {storage}");
        }
    }
}
