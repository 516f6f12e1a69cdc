//! Collects metrics and encodes them for Prometheus: families of counters, gauges and histograms, and the metrics of
//! the process itself.

#![forbid(unsafe_code)]

mod families;
mod histogram;
mod native;
mod page;
mod process;
mod protobuf;
mod samples;
mod text;
mod timer;

pub use families::{Bounds, Families, Family, hash};
pub use histogram::Histogram;
pub use page::Page;
pub use process::Process;
pub use samples::Samples;
pub use text::{FamilyWriter, Label, Quoted};
pub use timer::Timer;
