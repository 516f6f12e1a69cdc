//! The web console: a page in the browser that shows a cluster's applications, objects and resource usage.
//!
//! The console is served in two ways. `server` listens on loopback for `isopod console`, with that user's credentials
//! and behind `guard`. `published` runs in every server of the cluster, for the browsers that have one of the
//! [`logins`]. Both pass a request to `route`, which serves a file from `assets`, answers one of the few read-only
//! queries in `api`, or carries out a restart. The browser never names a path or a method of the API server. The page
//! itself is in `web/`.
//!
//! `applications`, `last_change`, `map`, `usage`, `storage`, `sites` and `manifest` answer the queries. The page is
//! plain JavaScript with JSDoc types and no build step: `cluster` holds the objects, `layout` links and places them
//! (pure), and the other files each draw one part. Only `dom.js` makes elements, and never from markup.
//!
//! # Invariants
//!
//! - The browser gets no Secret's values.
//! - A login's requests reach the API server only as the client certificate of the user who made the login.
//! - A request without a login causes no request to the API server or the store.

#![forbid(unsafe_code)]

mod api;
mod applications;
mod assets;
mod guard;
mod last_change;
pub mod logins;
mod logs;
mod manifest;
mod map;
mod objects;
mod published;
mod reply;
mod restart;
mod route;
mod server;
mod sites;
mod storage;
mod usage;

pub use published::serve_published;
pub use restart::OwnCommand;
pub use server::Console;
