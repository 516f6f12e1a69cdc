//! Lets an administrator run a server's `isopod` commands, such as saving a snapshot, from another machine. The
//! requests go through the API server, which authorizes and audits each one.
//!
//! A [`Call`] posts a [`Request`]. The server's [`Service`] starts the [`Work`] for the request, and answers with a
//! line of JSON for each event: the server's name, the output of the work, and the outcome. An answer without an
//! outcome is a failure.
//!
//! The work is done by `isopod admin-worker`, which calls the same functions as the local commands. The binary's
//! `cli/remote.rs` chooses between running a command locally and through this API. A request is encoded entirely in its
//! URL, and a command that changes something goes on if its caller disconnects.
//!
//! # Invariants
//!
//! - A request is one of a fixed set, and cannot name a file or a repository.

mod call;
mod event;
mod request;
mod service;
#[cfg(test)]
mod tests;
mod work;

pub use call::{Call, Error};
pub use event::{CONTENT_TYPE, Stream};
pub use request::{ROOT, Request};
pub use service::{Config, Service};
pub use work::Work;
