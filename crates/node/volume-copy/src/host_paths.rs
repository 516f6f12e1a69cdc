//! Which paths of its machine a node lets a server read and write, besides its volumes.

use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::{fs, io};

use mounts::{Mount, MountTable};

use crate::content::{Hasher, Piece};
use crate::protocol::HostPathState;

/// The directory that records the admitted paths, within the data directory.
pub const RECORDS: &str = "backup-state/host-paths";
/// The extension of the directory beside a record that has an empty file for each project of that path.
const PROJECTS: &str = "projects";

/// NFS, SMB in three generations, Ceph, 9P and AFS.
const NETWORK_FILE_SYSTEMS: [u32; 7] =
    [0x6969, 0x517b, 0xff53_4d42, 0xfe53_4d42, 0x00c3_6400, 0x0102_1997, 0x6b41_4653];
const FUSE: u32 = 0x6573_5546;
/// How the kernel names the FUSE file systems that are known to be remote.
const REMOTE_FUSE: [&str; 6] =
    ["fuse.sshfs", "fuse.rclone", "fuse.s3fs", "fuse.glusterfs", "fuse.juicefs", "fuse.gcsfuse"];
/// The file systems that show memory, images or the kernel's state.
const WITHOUT_DATA: [&str; 9] =
    ["devpts", "devtmpfs", "nsfs", "overlay", "proc", "ramfs", "squashfs", "sysfs", "tmpfs"];

/// Follows the symbolic links in a path, whose end need not exist.
pub fn resolve(path: &Path) -> io::Result<PathBuf> {
    match (path.canonicalize(), path.parent(), path.file_name()) {
        (Err(error), Some(parent), Some(name)) if error.kind() == io::ErrorKind::NotFound => {
            match fs::read_link(path) {
                Ok(target) => resolve(&parent.join(target)),
                Err(_) => Ok(resolve(parent)?.join(name)),
            }
        }
        (resolved, ..) => resolved,
    }
}

/// Returns where `path` leads, provided that a pod mounts that or once did.
///
/// Pods are stopped for a restore, and those of a CronJob rarely run. So each admitted path leaves a file in `records`.
pub(crate) fn admit(path: &Path, mounted: &[PathBuf], records: &Path) -> io::Result<PathBuf> {
    let refusal = || io::Error::other(format!("no pod on the node mounts {}", path.display()));
    if !path.is_absolute() {
        return Err(refusal());
    }
    let resolved = resolve(path)?;

    if record_of(&resolved, records)?.exists() {
        return Ok(resolved);
    }

    // A link that a pod has planted must not lead out of its mount. Monitoring agents mount the whole machine.
    let mut above = mounted.iter().filter(|mount| path.starts_with(mount)).flat_map(|mount| resolve(mount));
    let is_within = above.any(|mount| mount.parent().is_some() && resolved.starts_with(mount));

    // A local PersistentVolume is known only by its bind mount in the pod's directory.
    let identity = |path: &Path| fs::metadata(path).ok().map(|found| (found.dev(), found.ino()));
    let own = identity(&resolved).filter(|_| resolved.parent().is_some());
    let is_bound = || own.is_some() && mounted.iter().any(|mount| identity(mount) == own);
    if !is_within && !is_bound() {
        return Err(refusal());
    }

    if let Err(error) = allow(&resolved, records) {
        tracing::warn!(
            path = %path.display(),
            %error,
            "failed to record a host path; it can be saved and restored only while a pod mounts it"
        );
    }
    Ok(resolved)
}

/// Admits a path from now on, whether or not a pod mounts it.
pub fn allow(path: &Path, records: &Path) -> io::Result<()> {
    let resolved = resolve(path)?;
    let record = record_of(&resolved, records)?;
    if record.exists() {
        return Ok(());
    }
    fs::DirBuilder::new().recursive(true).mode(0o700).create(records)?;
    fs::write(record, resolved.as_os_str().as_bytes())?;
    fs::File::open(records)?.sync_all()
}

/// Admits a file of the Compose project in `namespace`. An annotation names such files too, but proves nothing.
pub fn declare(file: &Path, namespace: &str, records: &Path) -> io::Result<()> {
    if Path::new(namespace).file_name().is_none_or(|name| name != namespace) {
        return Err(io::Error::other(format!("{namespace:?} is not the name of a namespace")));
    }
    allow(file, records)?;

    let projects = record_of(&resolve(file)?, records)?.with_extension(PROJECTS);
    fs::create_dir_all(&projects)?;
    fs::File::create(projects.join(namespace))?;
    [&*projects, records].iter().try_for_each(|directory| fs::File::open(directory)?.sync_all())
}

/// The namespaces for which a file has been declared.
pub(crate) fn projects_of(resolved: &Path, records: &Path) -> io::Result<Vec<String>> {
    match fs::read_dir(record_of(resolved, records)?.with_extension(PROJECTS)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        entries => entries?.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect(),
    }
}

/// Only a record's name counts, which is the SHA-256 of the path. Its content is for people.
pub(crate) fn record_of(resolved: &Path, records: &Path) -> io::Result<PathBuf> {
    let mut hasher = Hasher::default();
    hasher.add(Piece::Data(resolved.as_os_str().as_bytes()))?;
    Ok(records.join(hex::encode(hasher.finish())))
}

/// What the file system says about a path.
pub fn examine(path: &Path) -> io::Result<HostPathState> {
    let missing = HostPathState { real_path: resolve(path)?, ..HostPathState::default() };
    let metadata = match fs::metadata(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(missing),
        metadata => metadata?,
    };
    let file_system = rustix::fs::statfs(path)?.f_type as u32;
    Ok(HostPathState {
        exists: true,
        is_file: metadata.is_file(),
        is_special: !metadata.is_file() && !metadata.is_dir(),
        is_network: NETWORK_FILE_SYSTEMS.contains(&file_system)
            || (file_system == FUSE && is_remote_fuse(&metadata)?),
        is_empty: metadata.is_dir() && is_empty(path)?,
        identity: Some(identity(path, &metadata)?),
        inner_mounts: mounts_below(&missing.real_path, &MountTable::read()?),
        ..missing
    })
}

/// Whether a directory has no more than a new file system has, and the directories that pods' mounts create.
/// The files of another disk within it do not count.
pub fn is_empty(directory: &Path) -> io::Result<bool> {
    is_empty_without(directory, &mounts_below(&resolve(directory)?, &MountTable::read()?))
}

fn is_empty_without(directory: &Path, inner_mounts: &[String]) -> io::Result<bool> {
    let mut pending = vec![directory.to_owned()];
    while let Some(next) = pending.pop() {
        let entries = match fs::read_dir(&next) {
            Err(error) if error.kind() == io::ErrorKind::NotFound && next != directory => continue,
            entries => entries?,
        };
        for entry in entries {
            let entry = entry?;
            if !entry.file_type()?.is_dir() {
                return Ok(false);
            }
            let is_disk = inner_mounts.iter().any(|inner| directory.join(inner) == entry.path());
            let is_skipped =
                ["lost+found", crate::replaced::DIRECTORY].iter().any(|name| entry.file_name() == *name);
            pending.extend((!is_disk && !is_skipped).then(|| entry.path()));
        }
    }
    Ok(true)
}

/// Device numbers can change with a reboot, and all disks have the same inode number at their top.
fn identity(path: &Path, metadata: &fs::Metadata) -> io::Result<String> {
    let birth = metadata.created().ok().and_then(|time| time.duration_since(std::time::UNIX_EPOCH).ok());
    let origin = match birth.filter(|birth| !birth.is_zero()) {
        Some(birth) => birth.as_nanos(),
        None => rustix::fs::statvfs(path)?.f_fsid.into(),
    };
    Ok(format!("{}-{origin}", metadata.ino()))
}

pub(crate) fn mounts_below(directory: &Path, table: &MountTable) -> Vec<String> {
    let below = |mount: Mount<'_>| {
        let inner = mount.point.strip_prefix(directory).ok()?.to_string_lossy();

        // ZFS mounts a snapshot whenever someone looks into it.
        let has_data =
            !is_of_type(&mount, &WITHOUT_DATA) && !mount.point.to_string_lossy().contains("/.zfs/");
        (has_data && !inner.is_empty()).then(|| inner.into_owned())
    };
    table.mounts().filter_map(below).collect()
}

fn is_remote_fuse(metadata: &fs::Metadata) -> io::Result<bool> {
    let device = metadata.dev();
    let device = format!("{}:{}", rustix::fs::major(device), rustix::fs::minor(device));
    let table = MountTable::read()?;
    Ok(table.mounts().any(|mount| mount.device == device.as_bytes() && is_of_type(&mount, &REMOTE_FUSE)))
}

fn is_of_type(mount: &Mount<'_>, types: &[&str]) -> bool {
    types.iter().any(|name| name.as_bytes() == mount.fs_type)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_surviving_inner_disk_does_not_hide_the_loss_of_the_files_around_it() {
        let data = tempfile::tempdir().unwrap();
        fs::create_dir(data.path().join("photos")).unwrap();
        fs::write(data.path().join("photos/a.jpg"), "").unwrap();

        assert!(!is_empty(data.path()).unwrap());
        assert!(is_empty_without(data.path(), &["photos".into()]).unwrap());
    }

    #[test]
    fn only_the_disks_below_a_directory_are_its_inner_mounts() {
        let mounts =
            [("/srv", "ext4"), ("/srv/my\\040photos", "zfs"), ("/srv/cache", "tmpfs"), ("/srv2/a", "xfs")];
        let table =
            mounts.map(|(point, kind)| format!("2 1 8:0 / {point} rw shared:1 - {kind} a rw\n")).concat();

        assert_eq!(mounts_below(Path::new("/srv"), &MountTable(table.into())), ["my photos"]);
    }

    #[test]
    fn the_first_format_of_the_records_is_read() {
        let file = Path::new("/absent/shop/.env");
        let data_dir = tempfile::tempdir().unwrap();
        let stored =
            "backup-state/host-paths/004296fecb842bc2c1e0ea287052190d0ccb7c956af66462f5a681680e532b94";
        fs::create_dir_all(data_dir.path().join(format!("{stored}.projects"))).unwrap();
        fs::write(data_dir.path().join(format!("{stored}.projects/shop")), "").unwrap();
        fs::write(data_dir.path().join(stored), "/absent/shop/.env").unwrap();

        let records = data_dir.path().join(RECORDS);
        assert_eq!(admit(file, &[], &records).unwrap(), file);
        assert_eq!(projects_of(file, &records).unwrap(), ["shop"]);
    }

    #[test]
    fn a_declared_file_is_served_without_a_pod_and_a_mounted_one_belongs_to_no_project() {
        let records = tempfile::tempdir().unwrap();
        let [declared, mounted] = ["/absent/.env", "/absent/other"].map(Path::new);
        declare(declared, "shop", records.path()).unwrap();
        assert!(declare(mounted, "../shop", records.path()).is_err());

        admit(declared, &[], records.path()).unwrap();
        admit(mounted, &["/absent".into()], records.path()).unwrap();
        assert_eq!(projects_of(declared, records.path()).unwrap(), ["shop"]);
        assert!(projects_of(mounted, records.path()).unwrap().is_empty());
    }

    #[test]
    fn an_emptied_directory_keeps_its_identity_and_a_new_disk_is_empty_with_another() {
        let machine = tempfile::tempdir().unwrap();
        let data = machine.path().join("data");
        fs::create_dir(&data).unwrap();
        fs::write(data.join("mail"), "").unwrap();
        let filled = examine(&data).unwrap();

        fs::remove_file(data.join("mail")).unwrap();
        let emptied = examine(&data).unwrap();
        fs::rename(&data, machine.path().join("old")).unwrap();
        fs::create_dir_all(data.join("lost+found")).unwrap();
        let replaced = examine(&data).unwrap();

        assert_eq!([filled.is_empty, emptied.is_empty, replaced.is_empty], [false, true, true]);
        assert_eq!(emptied.identity, filled.identity);
        assert_ne!(replaced.identity, filled.identity);
    }

    #[test]
    fn a_link_leads_to_its_lost_target_but_not_out_of_a_mount() {
        let project = tempfile::tempdir().unwrap();
        let link = project.path().join("media");
        std::os::unix::fs::symlink("/absent/media", &link).unwrap();

        assert_eq!(resolve(&link.join("films")).unwrap(), Path::new("/absent/media/films"));
        assert!(admit(&link, &[project.path().into()], &project.path().join(RECORDS)).is_err());
    }
}
