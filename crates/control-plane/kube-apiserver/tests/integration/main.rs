//! The integration tests of the API server. They are one program, so that their helpers are compiled and linked once.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod answers;
mod api;
mod audit;
mod authorizers;
mod common;
mod custom_resources;
mod encryption;
mod kms;
mod token_issuers;
