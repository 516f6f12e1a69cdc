//! The cluster as the rollout and the way back see it. Tests replace it.

use std::collections::BTreeSet;
use std::time::Duration;

use client::ApiError;
use membership::members::Server;
use why::Overview;

use crate::remote::Answer;
use crate::waiting::Setback;

/// The machines of a cluster, by their names.
pub trait Fleet {
    /// A pod that shows that a machine can start one.
    type Probe;

    /// How long one step on one machine may take.
    fn timeout(&self) -> Duration;

    /// The members of the replicated store. A single server has none.
    async fn members(&self) -> Result<Vec<Server>, ApiError>;

    /// The names of the nodes that are not Ready.
    async fn unready_nodes(&self) -> Result<BTreeSet<String>, ApiError>;

    /// The cluster's problems. This asks every node.
    async fn problems(&self) -> Overview;

    /// Runs a verb of the machine's script that ends at once.
    async fn ask(&self, machine: &str, verb: &str, arguments: &[String]) -> Result<Answer, Setback>;

    /// Asks what the machine has installed, without a time limit.
    async fn inspect(&self, machine: &str) -> Result<Answer, Setback>;

    /// A probe that has not been started yet.
    fn new_probe(&self, machine: &str) -> Result<Self::Probe, Setback>;

    /// Succeeds if the probe runs, and then deletes it.
    async fn check_probe(&self, probe: &Self::Probe) -> Result<(), Setback>;

    /// Sets whether the machine is told now and then that its trial goes on, and forgets its last answer to that.
    fn set_kept(&self, machine: &str, is_kept: bool);

    /// The machine's latest answer to being told that its trial goes on. This costs no request.
    fn last_status(&self, machine: &str) -> Option<Answer>;
}
