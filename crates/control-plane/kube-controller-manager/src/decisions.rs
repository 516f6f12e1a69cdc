//! The controllers' pure decisions that `isopod why` explains.

pub use crate::deployment::progress::is_complete as rollout_is_complete;
pub use crate::volumebinder::plan::{binding_error, find as find_volume, mismatch as volume_mismatch};
pub use crate::volumeprotection::borrowed::borrows as borrows_claim;
pub use crate::volumeprotection::uses as keeps_claim;
