//! Puts the server's state from a backup into the data directory, before the server starts.

use std::fs::{self, File};
use std::path::Path;

use anyhow::{Context, Result, ensure};
use data_dir::RESTORED_IMAGES;
use mounts::Space;
use recovery::server::make_private_directory;
use recovery::workloads::Workload;
use terminal::size;
use volume_copy::mounted::awaited_path;
use volume_copy::{HostPathState, awaited};

use super::machine::Machine;
use super::marker::{RestoreMarker, read_marker, set_local_hold};
use super::plan::host_paths;
use super::request::Request;
use super::source::Source;
use super::{images, survey};
use crate::cluster_archive::{self, FILES, SETTINGS, SNAPSHOT, USER_DIRECTORIES};
use crate::config::Config;
use crate::index::{CLUSTER_FILE, IMAGES_FILE};
use crate::settings::{self, Settings};

/// Puts the backup's snapshot, settings and server files into the data directory, and writes the [`RestoreMarker`]. It
/// does not start the server. Pods will wait for the `occupied_paths`, which have other files than the backup.
pub fn restore_server(
    config: &Config,
    machine: &dyn Machine,
    source: &Source<'_>,
    request: &Request,
    mut occupied_paths: Vec<String>,
) -> Result<()> {
    machine.check_restorable(request.replaces_cluster())?;

    // The paths that an abandoned restore has held must be released by this restore.
    occupied_paths.extend(read_marker(config)?.into_iter().flat_map(|earlier| earlier.occupied_paths));
    occupied_paths.extend(images::look_ahead(source, &config.node_name)?.held_paths);
    // Whether CSI and NFS volumes still have their files shows only once they are mounted.
    let unexamined =
        source.copies.iter().map(|copy| &copy.saved.volume).filter(|volume| volume.needs_mount());
    occupied_paths.extend(unexamined.map(|volume| awaited_path(volume.name()).display().to_string()));

    let existed = config.data_dir.exists();
    let state_dir = config.server().state_dir()?;
    let unpacked = state_dir.join("unpacked");
    let _ = fs::remove_dir_all(&unpacked);
    let outcome = unpack_and_verify(machine, source, request, &unpacked).and_then(|saved| {
        if unpacked.join(RESTORED_IMAGES).exists() {
            let _ = fs::remove_file(config.data_dir.join(RESTORED_IMAGES));
        }

        // These files must precede the snapshot: a server that started without its manifests would delete their
        // objects.
        for directory in USER_DIRECTORIES {
            move_missing(&unpacked.join(directory), &config.data_dir.join(directory))?;
        }
        move_missing(&unpacked.join(FILES), &state_dir.join(FILES))?;

        hold_unfilled_host_paths(config, source)?;
        machine.adopt(settings::portable(saved.clone(), &state_dir.join(FILES)))?;

        let authority = || fs::read(config.data_dir.join("pki/ca.crt")).ok();
        // An agent has the CA too, but is restored because other machines are lost. A repeated restore knows no more
        // about those machines than its first attempt did.
        let was_server =
            !machine.is_agent() && read_marker(config)?.is_none_or(|earlier| earlier.keeps_all_nodes);
        let earlier_authority = authority();
        machine.restore_snapshot(&unpacked.join(SNAPSHOT), &saved, request.replaces_cluster())?;

        let marker = RestoreMarker {
            backup: source.backup.name.clone(),
            kept_nodes: request.keep_node.clone(),
            keeps_all_nodes: was_server && authority() == earlier_authority,
            occupied_paths,
        };
        marker.save(config)?;
        marker
            .occupied_paths
            .iter()
            .try_for_each(|path| set_local_hold(config, path, awaited::Hold::UntilReleased))
    });

    let _ = fs::remove_dir_all(&unpacked);
    if fs::remove_dir(&state_dir).is_ok() && !existed {
        let _ = fs::remove_dir(&config.data_dir);
    }
    outcome
}

/// Unpacks the server's files into `unpacked`, and checks that the saved volumes that this machine may have to take
/// over are readable and fit on the disk. Returns the saved settings.
fn unpack_and_verify(
    machine: &dyn Machine,
    source: &Source<'_>,
    request: &Request,
    unpacked: &Path,
) -> Result<Settings> {
    let Source { restic, backup, index, .. } = source;
    make_private_directory(&unpacked.join("images"))?;
    cluster_archive::unpack(restic.read(backup.snapshot(CLUSTER_FILE)?)?, unpacked)
        .with_context(|| format!("cannot unpack {CLUSTER_FILE} of backup {}", backup.name))?;
    ensure!(
        unpacked.join(SNAPSHOT).exists(),
        "this cluster had an external datastore. Restore that with its tools, start the server, and repeat the command"
    );

    machine.check_snapshot(&unpacked.join(SNAPSHOT), request.replaces_cluster())?;
    let saved =
        serde_json::from_slice(&fs::read(unpacked.join(SETTINGS))?).context("read the backup's settings")?;

    // An image archive that an earlier restore left in the backup is out of date, and would be imported over newer
    // images of the same names.
    let images = unpacked.join(RESTORED_IMAGES);
    let _ = fs::remove_file(&images);
    if let Some(bytes) = index.images_bytes
        && request.tolerate(backup.copy(restic, IMAGES_FILE, bytes, &mut File::create(&images)?))?.is_none()
    {
        fs::remove_file(&images)?;
    }

    for (backup, images) in source.images.iter().filter(|(_, images)| images.file != IMAGES_FILE) {
        request.tolerate(backup.copy(restic, &images.file, images.bytes, &mut std::io::sink()))?;
    }

    let volumes_dir = machine.volumes_dir(&saved);
    let needed = source.copies.iter().filter(|copy| {
        let volume = &copy.saved.volume;
        !request.keep_node.iter().any(|node| node == volume.node())
            && !volume.needs_mount()
            && !volumes_dir.join(volume.directory()).exists()
    });

    if request.to.is_none() {
        request
            .tolerate(check_space(&volumes_dir, needed.clone().map(|copy| copy.saved.content.bytes).sum()))?;
    }
    for copy in needed {
        source.verify(copy, request)?;
    }
    Ok(saved)
}

/// Fails unless the disk of `directory`, which need not exist yet, has room for volumes of this many `bytes`.
fn check_space(directory: &Path, bytes: u64) -> Result<()> {
    let disk = Space::of(directory.ancestors().find(|path| path.exists()).unwrap_or(directory))?;
    // By default, a node evicts pods below 5 %, and takes no volume that would leave it less than 7 %.
    let room = disk.free_bytes.saturating_sub(disk.bytes / 100 * 7);
    ensure!(
        bytes <= room,
        "not enough space in {}: the volumes need {}, and there is room for {}",
        directory.display(),
        size(bytes),
        size(room)
    );
    Ok(())
}

/// Moves the files of the tree `from` to `to`, except for files that exist in `to` already.
fn move_missing(from: &Path, to: &Path) -> Result<()> {
    if from.is_dir() {
        make_private_directory(to)?;
        for entry in fs::read_dir(from)? {
            let name = entry?.file_name();
            move_missing(&from.join(&name), &to.join(&name))?;
        }
        File::open(to)?.sync_all()?;
    } else if from.exists() && to.symlink_metadata().is_err() {
        let unfinished = to.with_file_name(".restoring");
        let moved = fs::rename(from, &unfinished)
            .or_else(|_| fs::copy(from, &unfinished).map(drop))
            .and_then(|()| File::open(&unfinished)?.sync_all())
            .and_then(|()| fs::rename(&unfinished, to));
        moved.with_context(|| format!("write {}", to.display()))?;
    }
    Ok(())
}

/// Makes pods wait for the saved workloads' host paths that are missing on this machine, or empty although the backup
/// has files. This must precede the server's start, because the machine's pods start with the server, before a plan can
/// have the node hold them back.
fn hold_unfilled_host_paths(config: &Config, source: &Source<'_>) -> Result<()> {
    let contents = survey::contents(source);
    let mut paths = host_paths::used_by(source.workloads()?.iter().filter_map(Workload::pod_with_files));
    paths.extend(source.index.host_paths.iter().map(|path| recovery::volumes::normalized(path)));

    for path in &paths {
        let is_empty = volume_copy::host_paths::is_empty(Path::new(path)).unwrap_or(false);
        let found = HostPathState { exists: Path::new(path).exists(), is_empty, ..HostPathState::default() };
        if let Some(hold) = host_paths::hold_for(&contents, path, &found) {
            set_local_hold(config, path, hold)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restored_files_replace_none_that_the_machine_has() {
        let directory = tempfile::tempdir().unwrap();
        let path = |name: &str| directory.path().join(name);
        for name in ["saved/both", "saved/inner/lost", "present/both"] {
            fs::create_dir_all(path(name).parent().unwrap()).unwrap();
            fs::write(path(name), name).unwrap();
        }

        move_missing(&path("saved"), &path("present")).unwrap();
        assert_eq!(fs::read_to_string(path("present/both")).unwrap(), "present/both");
        assert_eq!(fs::read_to_string(path("present/inner/lost")).unwrap(), "saved/inner/lost");
    }

    #[test]
    fn volumes_that_cannot_fit_are_refused_before_their_directory_exists() {
        let directory = tempfile::tempdir().unwrap();
        let refusal = check_space(&directory.path().join("data/volumes"), u64::MAX).unwrap_err();
        assert!(refusal.to_string().starts_with("not enough space"));
    }
}
