//! `isopod adopt`: takes over the k3s or kubeadm cluster of this machine. `isopod adopt --revert` undoes that.
//!
//! The module `old` reads the existing installation, and translates its settings into Isopod's. `plan` checks those
//! settings, and lists the steps of the takeover. Neither of the two changes anything. `steps` runs or undoes each
//! step, and `journal` records which steps have run, so that a killed command can be continued or undone.
//!
//! The binary implements [`Host`], through which this crate reaches Isopod's flags, processes and kubelet.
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
