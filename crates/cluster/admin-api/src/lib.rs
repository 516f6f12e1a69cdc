//! Lets an administrator run a server's commands through its API server, which authorizes and audits each request.
//!
//! A [`Call`] posts a [`Request`]. The server's [`Service`] starts the [`Work`] for it, and answers with a line of JSON
//! for each event: its own name, what the work prints, and the outcome. An answer without an outcome is a failure.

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
