//! `isopod console`: a read-only page about a cluster, served on loopback with the user's own credentials.
//!
//! A request passes `guard`, and is then answered from `assets` or by one of the few questions in `api`. The browser never
//! names a path or a method of the API server. The page itself is in `web/`.
//!
//! `applications`, `map`, `usage`, `storage`, `sites` and `manifest` answer the questions. The page is
//! plain JavaScript with JSDoc types and no build step: `cluster` holds the objects, `layout` links and places them
//! (pure), and the other files each draw one part. Only `dom.js` makes elements, and never from markup.
//!
//! # Invariants
//!
//! - The browser gets no Secret's values.

#![forbid(unsafe_code)]

mod api;
mod applications;
mod assets;
mod guard;
mod manifest;
mod map;
mod objects;
mod reply;
pub mod restart;
mod server;
mod sites;
mod storage;
mod usage;

pub use api::{Viewer, ViewerLogin};
pub use server::Console;
