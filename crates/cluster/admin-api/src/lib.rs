//! Lets an administrator run a server's commands through its API server, which authorizes and audits each request.
//!
//! A [`Call`] posts a [`Request`]. The server's [`Service`] starts the [`Work`] for it, and answers with a line of JSON
//! for each event: its own name, what the work prints, and the outcome. An answer without an outcome is a failure.
//!
//! The work is `isopod admin-worker`, which calls the same functions as the local commands. The binary's
//! `cli/remote.rs` chooses between the two ways. A request is all in its URL, and a change does not depend on its
//! caller.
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
