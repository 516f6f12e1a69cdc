//! The one rule for the files that a restore, an undo or the trash finds in its way: they stay only if they are provably
//! the requested volume or directory. A claim's name, a date or "not empty" proves nothing, because a fresh installation
//! has those too. Pure.

use crate::HostPathState;

/// What a node has in the place of the requested files.
pub enum Occupant<'a> {
    Volume {
        /// The name of the requested PersistentVolume.
        wanted: &'a str,
        /// The requested backup. Without one, the volume's own last files are requested, and no copy will do.
        backup: Option<&'a str>,
        /// The path or name of the directory that is there.
        directory: &'a str,
        /// Where that directory has got its files: the name of another one, or a [`volume_receipt`].
        receipt: Option<&'a str>,
    },
    HostPath {
        wanted: SavedPath<'a>,
        found: &'a HostPathState,
        /// The [`path_receipt`] of the last restore to this path.
        receipt: Option<&'a str>,
        /// Whether the running cluster has saved or restored this very path, and no restore of it is pending.
        is_in_service: bool,
        has_saved_content: bool,
    },
}

/// What a backup knows of a host path.
#[derive(Clone, Copy)]
pub struct SavedPath<'a> {
    pub identity: Option<&'a str>,
    pub has_files: bool,
    pub is_single_file: bool,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Verdict {
    /// No file is in the way.
    Vacant,
    /// It is the requested volume or directory, possibly in a later state.
    Same,
    /// It is a single file that was replaced while in service, which is how editors and Git change files.
    Edited,
    /// It is another one, but the backup has nothing to add to it.
    Equivalent,
    /// It must not stand in for the requested files, and must not be deleted.
    Foreign,
}

/// Decides whether the occupant may stay.
pub fn judge(occupant: Occupant<'_>) -> Verdict {
    match occupant {
        Occupant::Volume { wanted, backup, directory, receipt } => {
            let has_its_files = receipt.is_some_and(|receipt| match receipt.split_once('/') {
                Some((copied_from, volume)) => Some(copied_from) == backup && volume == wanted,
                None => is_directory_of(wanted, receipt),
            });
            if has_its_files || is_directory_of(wanted, directory) { Verdict::Same } else { Verdict::Foreign }
        }
        Occupant::HostPath { wanted, found, receipt, is_in_service, has_saved_content } => {
            let saved = wanted.identity;
            let is_same =
                |present: &str| saved == Some(present) || receipt == Some(&*path_receipt(saved, present));

            if !found.exists || found.is_empty && wanted.has_files {
                Verdict::Vacant
            } else if found.identity.as_deref().is_some_and(is_same) {
                Verdict::Same
            } else if has_saved_content || !wanted.has_files {
                Verdict::Equivalent
            } else if is_in_service && wanted.is_single_file && found.is_file {
                Verdict::Edited
            } else {
                Verdict::Foreign
            }
        }
    }
}

/// Whether `path` was made for the PersistentVolume of this unique name. Moves and restores add a suffix to the name.
pub fn is_directory_of(volume: &str, path: &str) -> bool {
    let directory = path.rsplit('/').next().unwrap_or_default();
    directory.strip_prefix(volume).is_some_and(|rest| rest.starts_with(['_', '-']))
}

/// States that the directory with the identity `present` has got the files of the one with the identity `saved`.
pub fn path_receipt(saved: Option<&str>, present: &str) -> String {
    format!("{present} from {}", saved.unwrap_or("unknown"))
}

/// States that a volume has got the files that this backup has of this PersistentVolume.
pub fn volume_receipt(backup: &str, volume: &str) -> String {
    format!("{backup}/{volume}")
}
