//! The integration tests of the scheduler. They are one program, so that their helpers are compiled and linked once.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod decisions;
mod devices;
mod upstream;
