//! The integration tests of the store. They are one program, so that their helpers are compiled and linked once.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod cluster;
mod connections;
mod crash;
mod differential;
mod engine;
mod faults;
mod member;
mod permissions;
mod ports;
mod remote;
mod serving;
mod simulation;
mod support;
mod watch_guarantee;
