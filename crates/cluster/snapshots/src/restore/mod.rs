//! Restores a snapshot. It is unpacked and verified beside the present state, which is replaced only then.

mod checks;
mod objects;
mod protections;
mod saved_flags;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use data_dir::{Marker, Stage};
use membership::life;
use membership::token::{self, ServerToken};
use storage::{KeyRange, RangeResponse, Revision};

use crate::archive::{self, ENCRYPTION};
use crate::config::Config;
use crate::directory::Scratch;
pub use objects::{Edits, present_objects, saved_objects};
pub use protections::Protections;
use saved_flags::Names;

/// Where the store has the console's logins. No restore brings them back: some may have been revoked since, and a copy
/// of a cluster must not let in the browsers of the original.
pub const CONSOLE_LOGINS: &str = "/registry/isopod-console-logins/";

/// A rehearsal's default port, which leaves the usual one to a live server on the same machine.
const REHEARSAL_PORT: u16 = 16443;
const PORT_FLAG: &str = "https-listen-port";

#[derive(Clone, Copy, Debug, Default)]
pub struct RestoreOptions {
    /// Move existing state aside, instead of refusing to restore.
    pub force: bool,
    /// Mark the data directory as a copy that must not reach the live cluster: see [`Marker::rehearsal`].
    pub rehearse: bool,
}

#[derive(Debug)]
pub struct Restored {
    /// The directory that the previous state was moved to, if there was any.
    pub previous_state: Option<PathBuf>,
    /// Lines for the user about the names that the server keeps or lacks.
    pub notes: Vec<String>,
    pub protections: Protections,
}

/// Makes a snapshot the state of a stopped server. A snapshot that fails its checks changes nothing.
pub fn restore(path: &Path, config: &Config, options: RestoreOptions) -> Result<Restored> {
    restore_edited(path, config, options, &Edits::new())
}

/// Like [`restore`], with `edits` to the snapshot's objects.
pub fn restore_edited(
    path: &Path,
    config: &Config,
    options: RestoreOptions,
    edits: &Edits,
) -> Result<Restored> {
    let data_dir = &config.data_dir;
    // A marker that cannot be read is part of what is being replaced.
    let mut machine = Marker::read(data_dir).ok().flatten().unwrap_or_default();
    check_target(config, &machine, options)?;
    if matches!(machine.stage, Some(Stage::Replacing { .. })) {
        life::resume(data_dir)?;
    }

    let is_new_machine = machine.rehearsal || !life::has_cluster(data_dir);
    let staged = data_dir.join(data_dir::RESTORING);
    let Staged { marker: saved, protections, .. } = stage_beside_store(path, &staged, config, edits)?;

    if machine.rehearsal {
        machine
            .flags
            .retain(|name, _| config.shared_flags.contains_key(name) && saved.flags.contains_key(name));
    }
    let mut flags = saved_flags::merge(machine.flags, &saved.flags, config, staged.join(ENCRYPTION).exists());
    let mut notes = Vec::new();
    if options.rehearse {
        flags.insert(PORT_FLAG.into(), REHEARSAL_PORT.to_string());
    } else {
        let names = Names::read(&staged, &saved.flags)?;
        notes.extend(names.keep_node_name(&mut flags, config, is_new_machine));
        // Since 0.8.0, the API's names are among the shared protections.
        if !cluster_settings::protections::exist(&staged) {
            notes.extend(names.keep_tls_san(&mut flags, config));
        }
    }

    // The mark of a rehearsal is written before the state is moved in, so no interruption leaves a copy without it.
    let version = Some(config.version.clone());
    let marker = Marker { flags, version, rehearsal: options.rehearse, ..Marker::default() };
    Ok(Restored { previous_state: life::restore(data_dir, marker)?, notes, protections })
}

/// Fails if [`restore`] would refuse the data directory, whatever the snapshot.
pub fn check_restorable(config: &Config, options: RestoreOptions) -> Result<()> {
    check_target(config, &Marker::read(&config.data_dir).ok().flatten().unwrap_or_default(), options)
}

/// Fails if [`restore`] would refuse the snapshot. It is unpacked among the temporary files.
pub fn check_unpacks(path: &Path, config: &Config) -> Result<()> {
    let scratch = Scratch::create()?;
    stage(path, &scratch.0.join("unpacked"), None, config).map(drop)
}

/// Whether a snapshot is known to share no CA with the cluster in `data_dir`.
pub fn has_other_authority(path: &Path, data_dir: &Path) -> bool {
    const AUTHORITIES: &str = "pki/ca.crt";
    // A renewed CA keeps its key.
    let keys = |bundle: &str| -> Vec<Vec<u8>> {
        pki::certificate::blocks(bundle)
            .iter()
            .filter_map(|block| pki::certificate::public_key(block))
            .collect()
    };

    let own = keys(&std::fs::read_to_string(data_dir.join(AUTHORITIES)).unwrap_or_default());
    // A pipe can be read only once, and the restore needs it.
    if own.is_empty() || !path.is_file() {
        return false;
    }
    archive::read_entry(path, AUTHORITIES)
        .is_some_and(|saved| keys(&saved).iter().all(|key| !own.contains(key)))
}

/// Fails if the data directory must not be restored into.
fn check_target(config: &Config, marker: &Marker, options: RestoreOptions) -> Result<()> {
    let data_dir = &config.data_dir;
    ensure!(
        !config.has_external_datastore,
        "this server uses an external datastore; restore that with its tools"
    );

    // The user purges a rehearsal afterwards, which would delete whatever volumes its directory has.
    ensure!(
        !options.rehearse || marker.rehearsal || is_unused(data_dir)?,
        "{} is in use, and a rehearsal needs a data directory of its own. Choose one with --data-dir",
        data_dir.display()
    );

    let was_interrupted = matches!(marker.stage, Some(Stage::Replacing { restore: true, .. }));
    ensure!(
        options.force || was_interrupted || !life::has_cluster(data_dir),
        "{} holds the state of a cluster. Stop its server, and restore with --force, which moves that state aside",
        data_dir.display()
    );
    Ok(())
}

/// Whether no server or node has left anything in a directory.
fn is_unused(data_dir: &Path) -> Result<bool> {
    for name in data_dir::ENTRIES.iter().filter(|name| **name != data_dir::RESTORING) {
        match data_dir.join(name).symlink_metadata() {
            Ok(_) => return Ok(false),
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) => return Err(error).with_context(|| format!("read {}", data_dir.display())),
        }
    }
    Ok(true)
}

/// A snapshot that has been made the complete state of a server, in a directory of its own.
struct Staged {
    marker: Marker,
    /// The revision of the snapshot.
    revision: Revision,
    protections: Protections,
}

/// What a restore needs to know of the store that it replaces.
#[derive(Default)]
struct Replaced {
    /// The revision of that store, and the Secrets of its join tokens. `None` if it is missing or unreadable.
    join_tokens: Option<RangeResponse>,
    edits: Edits,
}

/// Stages a snapshot within the data directory, and cleans up if that fails.
fn stage_beside_store(path: &Path, staged: &Path, config: &Config, edits: &Edits) -> Result<Staged> {
    let data_dir = &config.data_dir;

    // The lock fails if a server with another run directory uses the store.
    let store =
        data_dir.join(life::STORE).exists().then(|| life::lock_store(data_dir)).transpose()?.map(Arc::new);
    let readable = store.clone().filter(|_| membership::store_version(data_dir).is_some());
    let join_tokens = readable.and_then(|store| etcd::read_range(store, protections::join_tokens()).ok());

    let existed = data_dir.exists();
    std::fs::create_dir_all(data_dir).with_context(|| format!("create {}", data_dir.display()))?;
    let outcome = stage(path, staged, Some(&Replaced { join_tokens, edits: edits.clone() }), config)
        .inspect_err(|_| {
            let _ = std::fs::remove_dir_all(staged);
            if !existed {
                let _ = std::fs::remove_dir(data_dir);
            }
        })?;

    keep_token(data_dir, staged)?;
    keep_shared_settings(data_dir, staged)?;
    Ok(outcome)
}

/// A server keeps the settings that it has from the others, as it keeps its configuration. A restore repairs damaged ones.
fn keep_shared_settings(data_dir: &Path, staged: &Path) -> Result<()> {
    let file = Path::new("pki").join(pki::files::CLUSTER_SETTINGS);
    match std::fs::read_to_string(data_dir.join(&file)) {
        Ok(text) if serde_json::from_str::<serde_json::Value>(&text).is_ok() => {
            pki::write_private(&staged.join(file), &text)
        }
        _ => Ok(()),
    }
}

/// Restores a snapshot among the temporary files, and reads it as a server would. Returns its revision.
///
/// Unlike this check, a restore does not insist on the keys of every object: the rest of a cluster is better than none.
pub async fn verify(path: &Path, config: &Config) -> Result<Revision> {
    let scratch = Scratch::create()?;
    let staged = scratch.0.join("unpacked");
    let Staged { marker, revision, .. } = stage(path, &staged, None, config)?;

    let checked = checks::check_store(&staged, &marker, config).await;
    checked.with_context(|| format!("{} is not complete", path.display()))?;
    Ok(revision)
}

/// Makes `staged` a complete state. If it is to take the place of this machine's, `replaced` is set: the state then keeps
/// the machine's [`Protections`], and repeats none of its revisions.
fn stage(path: &Path, staged: &Path, replaced: Option<&Replaced>, config: &Config) -> Result<Staged> {
    if staged.exists() {
        std::fs::remove_dir_all(staged).with_context(|| format!("delete {}", staged.display()))?;
    }
    pki::make_directory(staged)?;

    let file = archive::unpack(path, staged)?;
    let unusable = || format!("{} cannot be restored", path.display());
    migrations::snapshot::migrate(staged).with_context(unusable)?;
    let marker = Marker::read(staged)?.unwrap_or_default();
    checks::check_files(staged, &marker, config).with_context(unusable)?;

    let protections = match replaced {
        Some(_) => Protections::keep(staged, config)?,
        None => Protections::default(),
    };

    let revision = etcd::backup::last_revision(&file)?;
    let join_tokens = replaced.and_then(|replaced| replaced.join_tokens.as_ref());
    let used_revision = join_tokens.map_or(0, |tokens| tokens.revision);
    let mut left_out = protections.ended_join_tokens(join_tokens, revision);
    left_out.push(KeyRange::prefix(CONSOLE_LOGINS));

    let mut values = BTreeMap::new();
    for (key, object) in replaced.iter().flat_map(|replaced| &replaced.edits) {
        match object {
            Some(object) => drop(values.insert(key.clone().into(), serde_json::to_vec(object)?.into())),
            None => left_out.push(KeyRange::key(key.clone())),
        }
    }

    let options = etcd::backup::RestoreOptions {
        bump_revision: (etcd::leap::revision_after(revision.max(used_revision)) - revision) as u64,
        // Forces clients to list again.
        mark_compacted: true,
        left_out,
        values,
        ..etcd::backup::RestoreOptions::default()
    };
    let directory = staged.join(life::STORE);
    let disk = etcd::Directory::open(&directory).with_context(|| format!("open {}", directory.display()))?;
    etcd::backup::restore(&file, &disk, &options).context("restore the store")?;

    std::fs::remove_file(&file).with_context(|| format!("delete {}", file.display()))?;
    data_dir::sync(&staged.join("pki"))?;
    data_dir::sync(staged)?;
    Ok(Staged { marker, revision, protections })
}

/// Adds this machine's server token to an unpacked snapshot from before the cluster had one. The token is kept only if
/// it is of the same cluster, whose other servers rejoin with it.
fn keep_token(data_dir: &Path, staged: &Path) -> Result<()> {
    let own = std::fs::read_to_string(token::file(data_dir)).unwrap_or_default();
    let authorities = std::fs::read_to_string(staged.join("pki/ca.crt")).unwrap_or_default();

    if !token::file(staged).exists() && ServerToken::parse(&own).is_ok_and(|own| own.is_for(&authorities)) {
        pki::write_private(&token::file(staged), &own)?;
    }
    Ok(())
}
