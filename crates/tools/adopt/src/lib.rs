//! `isopod adopt`: takes over the k3s or kubeadm cluster of this machine, and gives it back.
//!
//! `old` reads the installation and translates its settings. `plan` checks them and lists the steps; neither changes
//! anything. `journal` records which of the `steps` have run, so that a killed command can go on or back.
//!
//! # Invariants
//!
//! - Nothing changes before the plan is complete.
//! - Each step can be repeated or undone.

mod command;
mod config;
mod files;
mod journal;
mod old;
mod plan;
mod program;
mod settings;
mod steps;
#[cfg(test)]
mod testing;
mod workloads;

pub use command::{adopt, check_may_start, revert};
pub use config::{Config, Host, Join, KubeletSettings, PodFilter};
pub use settings::Flags;
