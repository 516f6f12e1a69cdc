//! Keeps a restore from ending a protection: what was revoked stays revoked, and the destinations of backups and
//! notifications are paused instead of forgotten.

use std::fs::File;
use std::path::{Path, PathBuf};

use anyhow::Result;
use bytes::Bytes;
use cluster_settings::destinations;
use erased::Sort;
use flate2::read::GzDecoder;
use membership::token;
use pki::Pki;
use pki::authority::Authority;
use pki::revocations::{self, Credential, Kept, Kinship};
use storage::{KeyRange, RangeResponse, Revision};

use crate::config::Config;
use crate::directory::{self, Scratch};

/// Where the store has the Secrets of the tokens with which nodes join.
pub(super) fn join_tokens() -> KeyRange {
    KeyRange::prefix("/registry/secrets/kube-system/bootstrap-token-")
}

/// What a restore keeps in force.
#[derive(Debug, Default)]
pub struct Protections {
    kept: Kept,
    /// Whether this machine has a store of the snapshot's cluster.
    replaces_own_store: bool,
    /// What the cluster had sent to its destinations, such as `backups`.
    paused: Vec<&'static str>,
}

impl Protections {
    /// What a restore of the snapshot at `path` would keep. Nothing if the snapshot cannot be read in advance, as a pipe.
    pub fn foresee(path: &Path, config: &Config) -> Protections {
        let outcome = unpack_keys(path).and_then(|scratch| Protections::keep(&scratch.0, config));
        outcome
            .inspect_err(|error| tracing::debug!(%error, "cannot read the snapshot's keys"))
            .unwrap_or_default()
    }

    /// Carries the machine's revocations into the snapshot that is unpacked in `staged`, and pauses its destinations.
    pub(super) fn keep(staged: &Path, config: &Config) -> Result<Protections> {
        let restored = staged.join("pki");
        let is_same_cluster = revocations::compare(&config.pki_dir(), &restored)? != Kinship::Unrelated;
        let replaces_own_store = is_same_cluster && membership::store_version(&config.data_dir).is_some();

        let mut unpacked = None;
        let mut known = match is_same_cluster {
            true => Some(config.pki_dir()),
            false => keys_set_aside(&config.data_dir, &restored),
        };
        if known.is_none() {
            unpacked = keys_of_later_snapshot(config, &restored);
            known = unpacked.as_ref().map(|scratch| scratch.0.join("pki"));
        }

        let kept = known.as_ref().map(|known| revocations::keep(known, &restored)).transpose()?;
        destinations::pause(&restored, known.as_deref())?;
        drop(unpacked);

        // The file with the server token has the password and the CA's hash, and either may have changed.
        token::password(staged, &Pki::open(&restored)?)?;

        let paused = destinations::paused(&restored).iter().map(|paused| paused.kind.subject).collect();
        Ok(Protections { kept: kept.unwrap_or_default(), replaces_own_store, paused })
    }

    /// The join tokens to leave out of a snapshot of the revision `saved`. `present` are the tokens of the store that is
    /// replaced, if that can be read.
    pub(super) fn ended_join_tokens(
        &self,
        present: Option<&RangeResponse>,
        saved: Revision,
    ) -> Vec<KeyRange> {
        match present.filter(|present| self.replaces_own_store && present.revision >= saved) {
            Some(present) => {
                // A token that was created later may have the ID of a deleted one.
                let lasting = present.kvs.iter().filter(|token| token.create_revision <= saved);
                all_except(join_tokens(), lasting.map(|token| token.key.clone()))
            }
            // The rotation has ended the servers' own join tokens, which cannot be told from the others here.
            None if self.kept.rotated.contains(&Credential::ServerToken) => vec![join_tokens()],
            None => Vec::new(),
        }
    }

    /// Whether the cluster keeps its present CA, although the snapshot has another.
    pub fn keeps_ca(&self) -> bool {
        self.kept.rotated.contains(&Credential::Ca(Authority::Cluster))
    }

    /// Sentences for the user about the credentials.
    pub fn describe_credentials(&self) -> Vec<String> {
        let Kept { revoked_users, has_revoked_admin, rotated, reverted } = &self.kept;
        let names = |credentials: &[Credential]| {
            credentials.iter().map(|credential| credential.name()).collect::<Vec<_>>().join(", ")
        };

        let mut lines = Vec::new();
        if !revoked_users.is_empty() {
            lines.push(format!("The kubeconfigs of {} stay revoked.", revoked_users.join(", ")));
        }
        if *has_revoked_admin {
            lines.push("The administrator's earlier kubeconfigs stay revoked.".to_owned());
        }
        if !rotated.is_empty() {
            lines.push(format!(
                "These have changed since the snapshot, and do not go back: {}.",
                names(rotated)
            ));
        }
        if !reverted.is_empty() {
            lines.push(format!(
                "These come from the snapshot, because this machine's are damaged or do not descend from them: {}. \
                 If you have replaced one since, do so again.",
                names(reverted)
            ));
        }
        if self.replaces_own_store {
            lines.push("Join tokens that were deleted stay deleted.".to_owned());
        }
        lines
    }

    /// A sentence for the user about the cluster's destinations, if it had any.
    pub fn describe_destinations(&self) -> Option<String> {
        (!self.paused.is_empty()).then(|| {
            format!(
                "These are paused unless this machine has their settings: {}. isopod status then shows how to resume them.",
                self.paused.join(", ")
            )
        })
    }
}

/// The parts of `range` without the keys `spared`, which are within it and in ascending order.
fn all_except(range: KeyRange, spared: impl Iterator<Item = Bytes>) -> Vec<KeyRange> {
    let mut parts = Vec::new();
    let mut start = range.start;
    for key in spared {
        let next = [&key[..], &[0]].concat().into();
        parts.push(KeyRange { start: std::mem::replace(&mut start, next), end: Some(key) });
    }

    parts.push(KeyRange { start, end: range.end });
    parts
}

/// The newest key directory of the `restored` cluster that an earlier restore has moved aside.
fn keys_set_aside(data_dir: &Path, restored: &Path) -> Option<PathBuf> {
    let mut entries: Vec<PathBuf> =
        std::fs::read_dir(data_dir).ok()?.flatten().map(|entry| entry.path()).collect();
    entries.retain(|path| directory::file_name(path).starts_with(data_dir::BEFORE_RESTORE));
    entries.order_by(|a, b| b.cmp(a));

    let mut directories = entries.into_iter().map(|path| path.join("pki"));
    directories
        .find(|keys| revocations::compare(keys, restored).is_ok_and(|kinship| kinship != Kinship::Unrelated))
}

/// The keys of this machine's newest snapshot of the `restored` cluster, if they are newer. A purge keeps the snapshots.
fn keys_of_later_snapshot(config: &Config, restored: &Path) -> Option<Scratch> {
    for snapshot in directory::list(&config.directory()).ok()?.iter().rev() {
        let Ok(scratch) = unpack_keys(&snapshot.path) else { continue };
        if let Ok(Kinship::Newer) = revocations::compare(&scratch.0.join("pki"), restored) {
            return Some(scratch);
        }
    }
    None
}

/// Unpacks the key directory of a snapshot, without its store, as `pki` among the temporary files.
fn unpack_keys(path: &Path) -> Result<Scratch> {
    anyhow::ensure!(path.is_file(), "{} can be read only once", path.display());
    let scratch = Scratch::create()?;

    let mut archive = tar::Archive::new(GzDecoder::new(File::open(path)?));
    for entry in archive.entries()? {
        let mut entry = entry?;
        if entry.path()?.starts_with("pki") && entry.header().entry_type().is_file() {
            entry.unpack_in(&scratch.0)?;
        }
    }

    // The checksum that covers the keys is at the very end.
    std::io::copy(&mut archive.into_inner(), &mut std::io::sink())?;
    Ok(scratch)
}
