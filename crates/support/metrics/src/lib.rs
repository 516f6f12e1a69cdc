//! Metrics in Prometheus' text form: families of counters, gauges and histograms, and those of the process itself.

#![forbid(unsafe_code)]

mod families;
mod process;
mod samples;
mod text;

pub use families::{Bounds, Families, Family, Timer, hash};
pub use process::Process;
pub use samples::Samples;
pub use text::{FamilyWriter, Label, Quoted};
