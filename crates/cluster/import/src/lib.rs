//! Converts the store and the keys of a k3s or kubeadm cluster into an Isopod store and key directory, for `isopod
//! adopt`.
//!
//! [`Cluster::read`] loads the old store into memory and decodes each object as the API server will.
//! [`Cluster::survey`] describes the cluster, [`Cluster::edit`] retires the add-ons that Isopod replaces, and
//! [`Cluster::write`] writes Isopod's store. An object that is neither edited nor converted keeps its bytes, and no
//! file of the old cluster is changed.
//!
//! `source` reads k3s' SQLite store or etcd, and `decode` and `unknown_fields` check that every object can be decoded
//! without loss. `keys` makes Isopod's key directory, and `later_writes` lists the writes that undoing the import would
//! lose.

#![forbid(unsafe_code)]

mod cluster;
mod decode;
mod edits;
mod keys;
mod later_writes;
mod object;
mod old_versions;
mod source;
mod survey;
#[cfg(test)]
mod tests;
mod unknown_fields;
mod volumes;
mod write;

pub use cluster::{Cluster, Config};
pub use edits::{Change, Edits, Patch};
pub use etcd::remote::Options as EtcdOptions;
pub use keys::Keys;
pub use later_writes::{Baseline, Write, written_since};
pub use source::Source;
pub use survey::{Node, Survey, Workload};
pub use volumes::Volume;
