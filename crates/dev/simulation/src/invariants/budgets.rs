//! Evictions keep disruption budgets. A budget knows the pods through its controller, so pods that it may not have seen go
//! still count as healthy.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::ensure;
use jiff::Timestamp;
use tokio::time::Instant;

use super::Judged;
use crate::faults::{CACHE_LAG_MAX, STALE_FOR};
use crate::object::{Object, number};
use crate::state::{Change, State};

/// The longest time from an eviction's look at the budget to its deletion of the pod.
const EVICTION_TAKES: Duration = CACHE_LAG_MAX.saturating_mul(4);

#[derive(Default)]
pub struct Budgets {
    /// By UID.
    budgets: BTreeMap<String, Budget>,
    losses: Vec<Loss>,
}

struct Budget {
    /// When its status was last computed.
    computed: Instant,
    /// Since when it wants as many pods as now.
    wants_since: Instant,
}

/// A pod that ceased to be healthy.
struct Loss {
    at: Instant,
    app: String,
    /// The UID of the budget that has deducted it.
    known_to: Option<String>,
}

fn wanted(budget: &Object) -> i64 {
    budget.spec["minAvailable"].as_i64().unwrap_or(number(&budget.status["desiredHealthy"]))
}

impl Budgets {
    pub fn check(&mut self, state: &State, change: &Change<'_>, judged: &mut Judged) -> anyhow::Result<()> {
        let (object, now) = (change.object, Instant::now());
        if object.kind == "PodDisruptionBudget" {
            let new = Budget { computed: now, wants_since: now };
            let budget = self.budgets.entry(object.uid().to_owned()).or_insert(new);
            if change.actor == "disruption-controller" {
                budget.computed = now;
            }
            if change.old.is_some_and(|old| wanted(old) != wanted(object)) {
                budget.wants_since = now;
            }
        }
        let Some(pod) = change.old.filter(|old| old.kind == "Pod") else { return Ok(()) };
        let app = pod.label("app");
        if !change.ends(|pod| pod.is_healthy() && pod.label("app") == app) {
            return Ok(());
        }
        let mut loss = Loss { at: now, app: app.to_owned(), known_to: None };
        if change.actor == "eviction"
            && let Some(budget) = state.named("PodDisruptionBudget", app)
            && let Some(seen) =
                self.budgets.get(budget.uid()).filter(|b| b.wants_since.elapsed() > EVICTION_TAKES)
        {
            judged.count("evictions");
            let may_be_unseen = |loss: &&Loss| {
                loss.app == app
                    && loss.at + STALE_FOR > seen.computed
                    && loss.known_to.as_deref() != Some(budget.uid())
            };
            let unseen = self.losses.iter().filter(may_be_unseen).count();
            let healthy = state.selected_by(budget).iter().filter(|pod| pod.is_healthy()).count();
            let wanted = wanted(budget);
            ensure!(
                (healthy + unseen) as i64 >= wanted,
                "the eviction of {pod} leaves {healthy} healthy pods, and {budget} wants {wanted}"
            );
            // The controller drops the record of an evicted pod that its cache does not have yet.
            let is_cached =
                pod.metadata.creation_timestamp.is_some_and(|at| at + STALE_FOR < Timestamp::now());
            loss.known_to = is_cached.then(|| budget.uid().to_owned());
        }
        self.losses.push(loss);
        Ok(())
    }
}
