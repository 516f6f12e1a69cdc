//! Variants of sorting and of spawning tasks that keep the binary small. They erase the caller's types, so their code
//! is compiled only once.
//!
//! The compiler copies all of `sort_by` for each closure, and all of `tokio::spawn` for each future. Hundreds of such
//! copies would add megabytes to the program. The functions here cost an allocation and indirect calls instead, so
//! code that runs for every request, packet or stored key keeps the originals.

#![forbid(unsafe_code)]

mod sort;
mod task;

pub use sort::Sort;
pub use task::{spawn, spawn_blocking};
