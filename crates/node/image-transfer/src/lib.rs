//! Distributes container images that are in no registry to every node, through the API server, for `isopod images`.
//!
//! A command reads an [`Archive`], sends each node the blobs that it lacks, and then binds the image's name to its
//! digests in the servers' [`Catalog`]. Before a container is created, its [`Node`] looks the image's name up in the
//! catalog. If the node has a different image by that name, or none, it fetches the blobs of the right image from
//! another node, through a server.
//!
//! Only administrators may write the catalog, and servers pass on only the blobs that it lists. Nodes check each blob
//! against its digest, so they need not trust each other.
//!
//! # Invariants
//!
//! - Nothing watches or polls.

#![forbid(unsafe_code)]

mod accounts;
mod archive;
mod catalog;
mod commands;
mod image;
mod inspection;
mod node;
mod protocol;
mod run_ctr;
mod runtime;
#[cfg(test)]
mod tests;

pub use accounts::Accounts;
pub use archive::Archive;
pub use archive::compression::unpacked;
pub use catalog::Catalog;
pub use commands::{Cluster, Sockets, import_here};
pub use inspection::{NodeImages, read_configuration};
pub use node::{Config, Node};
pub use protocol::CATALOG_PATH;
