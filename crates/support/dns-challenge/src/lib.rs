//! Adds and removes the TXT records by which ACME's challenge DNS-01 proves control of a domain.
//!
//! A [`Solver`] is made from the entries of a Secret, which `credentials` reads. `authorities` finds the [`Place`] in
//! DNS where the CA will look for a [`Record`], and checks whether the zone's name servers have that record yet.
//! `provider` changes records through the library `dns-update`, so adding a DNS provider takes one line there.
//!
//! The crate stores nothing, and knows neither ACME nor Kubernetes.
//!
//! # Invariants
//!
//! - The crate implements no provider's protocol.
//! - No error repeats a credential.

#![forbid(unsafe_code)]

mod authorities;
mod credentials;
mod provider;
mod query;
mod solver;
#[cfg(test)]
mod tests;

pub use authorities::Place;
pub use provider::CHANGE_TIMEOUT;
pub use reqwest::{Sending, Transport};
pub use solver::{Config, Record, Solver};
