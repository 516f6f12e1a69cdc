//! Converts a backup's records of volumes and host paths for [`volume_copy::occupant`], which decides whether the files
//! that a node has there may stay.

use recovery::roots::HostPath;
use volume_copy::occupant::SavedPath;
pub use volume_copy::occupant::{Occupant, Verdict, judge, path_receipt, volume_receipt};

use super::Saved;

impl<'a> From<&'a Saved<HostPath>> for SavedPath<'a> {
    fn from(saved: &'a Saved<HostPath>) -> SavedPath<'a> {
        SavedPath {
            identity: saved.identity.as_deref(),
            has_files: saved.bytes > 0,
            is_single_file: saved.is_single_file,
        }
    }
}
