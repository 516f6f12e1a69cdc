//! Converts the stored data of earlier releases, so that all other code knows only the current form.
//!
//! Each kind of data has a module with a list of [`Step`]s, and stores its [`Progress`] through that list.
//!
//! - A step's number is its position in the list, from 1. Steps are only ever appended.
//! - A step may be interrupted anywhere and repeated, and leaves data of the current form as it is. It meets such data
//!   whenever the progress is lost, as when Isopod 0.7.0 rewrites the file that holds it.
//! - A step spells out the names and forms that it converts, because the types of other crates go on changing.

mod certificate;
pub mod data_directory;
pub mod journal;
pub mod kubelet_directory;
mod progress_file;
#[cfg(test)]
mod samples;
pub mod snapshot;
mod steps;

pub use steps::{Outcome, Progress, Readers, Step, run};
