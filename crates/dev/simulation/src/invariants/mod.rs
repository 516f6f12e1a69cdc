//! What must hold after every write. Controllers act on caches, so some promises of Kubernetes have conditions; each
//! module states them.

mod budgets;
mod data;
mod jobs;
pub mod ledgers;
mod nodes;
mod ordinals;
mod rollouts;
mod services;

use std::collections::BTreeMap;

use crate::state::{Change, State};

pub use jobs::TRACKING;

#[derive(Default)]
pub struct Invariants {
    budgets: budgets::Budgets,
    data: data::Data,
    jobs: jobs::Jobs,
    rollouts: rollouts::Rollouts,
    pub ordinals: ordinals::Ordinals,
    pub judged: Judged,
}

/// How many writes of each sort were judged: an invariant that judges none holds for nothing.
#[derive(Default)]
pub struct Judged(pub BTreeMap<&'static str, u32>);

impl Judged {
    fn count(&mut self, what: &'static str) {
        *self.0.entry(what).or_default() += 1;
    }
}

impl Invariants {
    /// `state` includes the change.
    pub fn check(&mut self, state: &State, change: &Change<'_>) -> anyhow::Result<()> {
        let judged = &mut self.judged;
        self.data.check(state, change, judged)?;
        nodes::check(state, change, judged)?;
        services::check(state, change, judged)?;
        ledgers::check(change, judged)?;
        ordinals::check_members(change)?;
        self.budgets.check(state, change, judged)?;
        self.jobs.check(state, change, judged)?;
        self.rollouts.check(state, change, judged)
    }
}
