//! Finds silent nodes whose heartbeats go on. To probes alone, a firewall that drops everything looks like a death.
//!
//! An agent may not read other nodes' Leases. But a Node stays Ready beyond the grace period only with heartbeats. The
//! reads are live, because without a quorum a cache shows a dead node as Ready for ever.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use client::Client;
use k8s_openapi::api::core::v1::Node;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::targets::is_ready;
use crate::verdicts::{Names, SilentNodes};

const READ_EVERY: Duration = Duration::from_secs(10);
/// So many steps outlast the default grace period together with a change of the controllers' leader.
const STEPS_TO_BELIEVE: u32 = 9;
/// Bounds the reads of a step. Further nodes take turns.
const NODES_AT_ONCE: usize = 8;

/// Sends such nodes to `beating`. Never returns, and has no timer while no node is silent.
pub async fn follow(client: &Client, mut silent: SilentNodes, beating: watch::Sender<Names>) {
    let cache = client.informer::<Node>();
    let nodes = client.all::<Node>();
    let mut streaks = Streaks::default();
    loop {
        while silent.current().is_empty() {
            streaks = Streaks::default();
            silent.changed().await;
        }
        sleep(READ_EVERY).await;

        let mut names = BTreeSet::clone(&silent.current());
        names.retain(|name| cache.get_typed("", name).is_some_and(|node| is_ready(&node)));

        let mut reads = Vec::new();
        for name in streaks.take_turns(&names) {
            let nodes = &nodes;
            reads.push(async move {
                let is_ready =
                    matches!(timeout(READ_EVERY, nodes.get(&name)).await, Ok(Ok(node)) if is_ready(&node));
                (name, is_ready)
            });
        }
        beating.send_replace(Names::new(streaks.note_reads(futures::future::join_all(reads).await)));
    }
}

/// Counts for how many steps each silent node has stayed Ready while the API answered. Pure.
#[derive(Default)]
struct Streaks {
    steps: BTreeMap<String, u32>,
    last_read: String,
}

impl Streaks {
    /// Returns the nodes to read in this step. `ready` are the silent nodes that the cache shows as Ready.
    fn take_turns(&mut self, ready: &BTreeSet<String>) -> Vec<String> {
        self.steps.retain(|name, _| ready.contains(name));

        let (earlier, later): (Vec<_>, Vec<_>) = ready.iter().partition(|name| **name <= self.last_read);
        let turns: Vec<String> = later.into_iter().chain(earlier).take(NODES_AT_ONCE).cloned().collect();
        self.last_read = turns.last().cloned().unwrap_or_default();
        turns
    }

    /// Takes the nodes of this step, each with whether it was read as Ready. Returns those whose heartbeats go on.
    fn note_reads(&mut self, reads: Vec<(String, bool)>) -> BTreeSet<String> {
        if !reads.iter().any(|(_, is_ready)| *is_ready) {
            self.steps.clear();
        }
        self.steps.values_mut().for_each(|steps| *steps = steps.saturating_add(1));

        let mut believed = BTreeSet::new();
        for (name, is_ready) in reads {
            if !is_ready {
                self.steps.remove(&name);
            } else if *self.steps.entry(name.clone()).or_insert(1) >= STEPS_TO_BELIEVE {
                believed.insert(name);
            }
        }
        believed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// How many of `nodes` silent nodes are believed in `steps` steps.
    fn believed_in(streaks: &mut Streaks, nodes: usize, steps: u32, has_api: bool) -> usize {
        let ready = (0..nodes).map(|number| format!("m{number}")).collect();
        let mut believed = BTreeSet::new();
        for _ in 0..steps {
            let turns = streaks.take_turns(&ready);
            assert_eq!(turns.len(), nodes.min(NODES_AT_ONCE));
            believed.extend(streaks.note_reads(turns.into_iter().map(|name| (name, has_api)).collect()));
        }
        believed.len()
    }

    #[test]
    fn any_number_of_nodes_is_believed_but_none_before_the_grace_period_is_over() {
        for (nodes, further_steps) in [(1, 1), (8, 1), (100, 18)] {
            let mut streaks = Streaks::default();
            assert_eq!(believed_in(&mut streaks, nodes, 8, true), 0);
            assert_eq!(believed_in(&mut streaks, nodes, further_steps, true), nodes);
        }
    }

    #[test]
    fn the_count_begins_again_after_a_step_without_the_api() {
        for nodes in [1, 100] {
            let mut streaks = Streaks::default();
            for (steps, has_api) in [(8, true), (1, false), (8, true)] {
                assert_eq!(believed_in(&mut streaks, nodes, steps, has_api), 0);
            }
        }
    }
}
