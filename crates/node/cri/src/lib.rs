//! The client of a container runtime: the Container Runtime Interface (CRI) v1, by gRPC over a unix socket.
//!
//! [`Cri`] is a connection, with a method for each call, and [`api`] has the messages. They are generated from the
//! files in `proto/`, which list only the fields that Isopod uses. The constants are the keys of the labels and
//! annotations that a kubelet puts on its containers.
//!
//! For what the CRI does not offer, some methods call containerd's own API on the same socket, and fail with
//! [`CriError::Unimplemented`] on other runtimes. [`image_store`] has those about images, blobs and snapshots, and
//! [`writable_layers`] has those about containers' own files.
//! [`events`] reports containers that exit, and [`ctr`] runs containerd's command line client, to import and export
//! images.

#![forbid(unsafe_code)]

pub mod api;
mod client;
mod cni_cache;
pub mod ctr;
pub mod events;
mod exec_sync;
pub mod image_store;
mod labels;
mod native;
pub mod writable_layers;

pub use client::{Channel, CniDirectories, Cri, CriError, DEFAULT_TIMEOUT, Result};
pub use labels::*;
