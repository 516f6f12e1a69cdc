//! The one rule for the files that a restore finds: they stay only if they are provably the requested volume or
//! directory. A claim's name, a date or "not empty" proves nothing, because a fresh installation has those too.

use volume_copy::HostPathState;

use super::Saved;
use crate::roots::HostPath;
use crate::volumes::{Volume, is_directory_of};

/// What a node has where a restore looks for the requested files.
pub enum Occupant<'a> {
    /// A directory among the node's volumes.
    Volume { wanted: &'a Volume, path: &'a str },
    HostPath {
        wanted: &'a Saved<HostPath>,
        found: &'a HostPathState,
        /// The [`receipt`] of the last restore to this path.
        receipt: Option<&'a str>,
        /// Whether the running cluster has saved or restored this very path, and no restore of it is pending.
        is_in_service: bool,
        has_saved_content: bool,
    },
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

pub fn judge(occupant: Occupant<'_>) -> Verdict {
    match occupant {
        Occupant::Volume { wanted, path } => {
            let is_same =
                path.rsplit('/').next() == Some(wanted.directory()) || is_directory_of(wanted.name(), path);
            if is_same { Verdict::Same } else { Verdict::Foreign }
        }
        Occupant::HostPath { wanted, found, receipt: recorded, is_in_service, has_saved_content } => {
            let saved = wanted.identity.as_deref();
            let is_same =
                |present: &str| saved == Some(present) || recorded == Some(&*receipt(saved, present));

            if !found.exists || found.is_empty && wanted.bytes > 0 {
                Verdict::Vacant
            } else if found.identity.as_deref().is_some_and(is_same) {
                Verdict::Same
            } else if has_saved_content || wanted.bytes == 0 {
                Verdict::Equivalent
            } else if is_in_service && wanted.is_single_file && found.is_file {
                Verdict::Edited
            } else {
                Verdict::Foreign
            }
        }
    }
}

/// States that the directory with the identity `present` has got the files of the one with the identity `saved`.
pub fn receipt(saved: Option<&str>, present: &str) -> String {
    format!("{present} from {}", saved.unwrap_or("unknown"))
}
