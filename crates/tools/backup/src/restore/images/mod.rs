//! Keeps a restore from starting an image on files that do not suit it. A newer image may migrate the files, and an
//! older one may damage them.
//!
//! Each workload gets at most one [`ImageVerdict`](super::plan::ImageVerdict). `verdict` judges the saved workloads, by
//! the state of their files (`places`) and the images that have run since the backup (`later`). `running` judges the
//! workloads whose files are restored in place. `pins` and `live` carry the verdicts out, and `digests` warns afterwards
//! if another image runs after all.
//!
//! `import` gives nodes the saved images that are in no registry.

mod digests;
mod import;
mod later;
mod live;
mod outlook;
mod pins;
mod places;
mod running;
#[cfg(test)]
mod tests;
mod verdict;
mod workloads;

pub use digests::Digests;
pub use import::{import, import_for_pending};
pub use live::settle_live;
pub use outlook::look_ahead;
pub use pins::Pins;
pub use running::{judge_running, refuse_older};
pub use verdict::{judge_cluster, judge_created};
