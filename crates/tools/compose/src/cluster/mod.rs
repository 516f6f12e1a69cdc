//! A project in its cluster. `survey` and `preflight` only read; `up` and `down` change only objects with the project's
//! label, and only `down --volumes` deletes a claim.

pub mod bind_sources;
pub mod down;
pub mod exec;
mod https;
pub mod logs;
pub mod namespace;
pub mod preflight;
pub mod ps;
mod state;
pub mod survey;
pub mod up;
pub mod volumes;
