//! The client of a container runtime.

#![forbid(unsafe_code)]

pub mod api;
mod client;
mod cni_cache;
pub mod ctr;
pub mod events;
mod exec_children;
pub mod image_store;
mod labels;
mod native;

pub use client::{Channel, CniDirectories, Cri, CriError, DEFAULT_TIMEOUT, Result};
pub use labels::*;
