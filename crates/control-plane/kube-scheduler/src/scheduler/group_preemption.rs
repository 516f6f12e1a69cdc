//! Group preemption: selects victims across the cluster for all pods of a group at once. Groups that can only be
//! evicted together count as one victim.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::eviction::Eviction;
use super::group_attempt::AWAITS_EVICTIONS;
use super::{Outcome, State};
use crate::cache::snapshot::Snapshot;
use crate::groups::{self, Verdict};
use crate::pod::Pod;
use crate::preemption::{Allowances, Budget};
use crate::schedule::{Decision, decide};

const NOBODY: &str = "No preemption victims found for incoming preemptor";
const BOUND_TO_DOMAIN: &str =
    "workload aware preemption is not supported for pod groups with scheduling constraints";

/// Pods that are evicted together, or one alone.
#[derive(Debug)]
struct Victim {
    priority: i32,
    pods: Vec<Arc<Pod>>,
}

impl Victim {
    /// The most important first: higher priority, then groups, the larger before the smaller, then the longer running.
    fn importance(&self) -> (Reverse<i32>, bool, Reverse<usize>, bool, String) {
        let alone = self.pods.iter().all(|pod| pod.group.is_none());
        let started = self.pods.iter().map(|pod| &pod.started).filter(|time| !time.is_empty()).min();
        let started = started.cloned().unwrap_or_default();
        (Reverse(self.priority), alone, Reverse(self.pods.len()), started.is_empty(), started)
    }

    fn is_going(&self, snapshot: &Snapshot) -> bool {
        self.pods.iter().all(|pod| pod.deleting || snapshot.evicted.contains(&pod.uid))
    }
}

impl State {
    /// The victims for a group that found too few nodes. There are none unless they make room for all pods that it needs;
    /// `refusal` then says why.
    pub(super) fn make_room(
        &mut self,
        key: &str,
        decided: &mut [(Arc<Pod>, Outcome)],
        refusal: &mut String,
    ) -> Option<Eviction> {
        let spec = self.groups.as_ref()?.spec(key)?.clone();
        let priority = spec.priority?;
        let members: Vec<Arc<Pod>> = decided.iter().map(|(pod, _)| pod.clone()).collect();
        if !self.profile_says(members.first()?, |profile| profile.preempts) {
            return None;
        }
        self.take_back(decided);
        let found = if spec.topology.is_some() {
            Err(BOUND_TO_DOMAIN)
        } else if members.iter().any(|pod| !pod.preempts) {
            Err("not eligible due to preemptionPolicy=Never.")
        } else {
            self.find_victims(key, priority, &members)
        };
        let (victims, nodes) = match found {
            Ok(found) => found,
            Err(why) => {
                if !why.is_empty() {
                    *refusal += &format!(", {why}");
                }
                return None;
            }
        };
        let mut refused_by = BTreeSet::new();
        for ((pod, outcome), node) in decided.iter_mut().zip(nodes) {
            if self.is_waiting(&pod.uid) {
                self.snapshot.nominate(pod.clone(), &node);
            }
            *outcome = match std::mem::replace(outcome, Outcome::Nothing) {
                Outcome::Wait { why, misplaced, .. } => {
                    refused_by.extend(why.plugins());
                    Outcome::Wait { why, nominated: Some(node), misplaced }
                }
                _ => Outcome::Held { message: AWAITS_EVICTIONS, nominated: node },
            };
        }
        Some(Eviction {
            kind: "podgroup",
            uid: spec.uid.clone(),
            place: "cluster".into(),
            preemptors: members,
            victims,
            refused_by,
        })
    }

    /// Returns the victims and each member's resulting node (empty if it gets none).
    fn find_victims(
        &mut self,
        key: &str,
        priority: i32,
        members: &[Arc<Pod>],
    ) -> Result<(Vec<Arc<Pod>>, Vec<String>), &'static str> {
        let mut lesser = self.possible_victims(key);
        lesser.retain(|victim| victim.priority < priority);
        if lesser.is_empty() {
            return Err(NOBODY);
        }
        for pod in lesser.iter().flat_map(|victim| &victim.pods) {
            self.snapshot.displace(&pod.uid);
        }
        let Some(mut nodes) = self.find_nodes(key, members) else {
            self.put_back(&lesser);
            return Err("");
        };
        lesser.sort_by_key(Victim::importance);
        let budgets: Vec<Budget> = self.budgets.values().cloned().collect();
        let mut allowances = Allowances::new(&budgets);
        // Terminating pods make room in any case.
        let (mut victims, lesser): (Vec<_>, Vec<_>) =
            lesser.into_iter().partition(|victim| victim.is_going(&self.snapshot));
        let (protected, free): (Vec<_>, Vec<_>) = lesser
            .into_iter()
            .partition(|victim| victim.pods.iter().any(|pod| allowances.are_exceeded_by(pod)));
        for spared in [protected, free] {
            self.spare_most(key, members, spared, &mut victims, &mut nodes);
        }
        self.put_back(&victims);
        victims.sort_by_key(Victim::importance);
        Ok((victims.into_iter().flat_map(|victim| victim.pods).collect(), nodes))
    }

    /// All assigned pods outside this group, grouped into eviction units.
    fn possible_victims(&self, key: &str) -> Vec<Victim> {
        let mut victims: BTreeMap<String, Victim> = BTreeMap::new();
        for pod in self.snapshot.nodes.iter().filter(|node| node.known).flat_map(|node| &node.pods) {
            let group = groups::key(pod);
            if group.as_deref() == Some(key) {
                continue;
            }
            let spec = group.as_deref().and_then(|key| self.groups.as_ref()?.spec(key));
            let (unit, priority) = match (group, spec.filter(|spec| spec.evicted_together)) {
                (Some(group), Some(spec)) => (group, spec.priority.unwrap_or(0)),
                _ => (pod.uid.clone(), pod.priority),
            };
            victims.entry(unit).or_insert(Victim { priority, pods: Vec::new() }).pods.push(pod.clone());
        }
        victims.into_values().collect()
    }

    fn put_back(&mut self, victims: &[Victim]) {
        for pod in victims.iter().flat_map(|victim| &victim.pods) {
            self.snapshot.place(pod.clone());
        }
    }

    /// Reprieves victims in order while the group still fits. Works in batches, because most can stay.
    fn spare_most(
        &mut self,
        key: &str,
        members: &[Arc<Pod>],
        mut lesser: Vec<Victim>,
        victims: &mut Vec<Victim>,
        nodes: &mut Vec<String>,
    ) {
        if lesser.is_empty() {
            return;
        }
        self.put_back(&lesser);
        if let Some(found) = self.find_nodes(key, members) {
            *nodes = found;
            return;
        }
        for pod in lesser.iter().flat_map(|victim| &victim.pods) {
            self.snapshot.displace(&pod.uid);
        }
        if lesser.len() == 1 {
            victims.append(&mut lesser);
            return;
        }
        let second = lesser.split_off(lesser.len() / 2);
        self.spare_most(key, members, lesser, victims, nodes);
        self.spare_most(key, members, second, victims, nodes);
    }

    /// The nodes that the group would get now, if they are enough for it.
    fn find_nodes(&mut self, key: &str, members: &[Arc<Pod>]) -> Option<Vec<String>> {
        let mut decided = Vec::with_capacity(members.len());
        for pod in members {
            let cached = self.profiles.get_mut(&pod.scheduler_name)?;
            let profile = cached.profile.clone();
            let decision = decide(&profile, pod, &self.snapshot, &mut cached.memory, rand::random());
            let outcome = match decision {
                Decision::Node(node) => self.assume(&profile, pod, node),
                Decision::Unschedulable(_) => Outcome::Nothing,
            };
            decided.push((pod.clone(), outcome));
        }
        let fits = self.judge_group(key, &decided) == Verdict::Bind;
        self.take_back(&mut decided);
        let node = |(_, outcome)| match outcome {
            Outcome::Found { node } => node,
            _ => String::new(),
        };
        fits.then(|| decided.into_iter().map(node).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_least_important_go_first() {
        let pod = |group: Option<&str>, started: &str| {
            Arc::new(Pod { group: group.map(Arc::from), started: started.to_owned(), ..Pod::default() })
        };
        let victim = |priority, pods| Victim { priority, pods };
        let mut victims = [
            victim(0, vec![pod(None, "")]),
            victim(0, vec![pod(None, "2026-01-02")]),
            victim(0, vec![pod(None, "2026-01-01")]),
            victim(0, vec![pod(Some("a"), "2026-01-03")]),
            victim(0, vec![pod(Some("b"), "2026-01-05"), pod(Some("b"), "2026-01-04")]),
            victim(1, vec![pod(None, "2026-01-06")]),
        ];
        victims.sort_by_key(Victim::importance);
        let order: Vec<(i32, usize, &str)> =
            victims.iter().map(|v| (v.priority, v.pods.len(), v.pods[0].started.as_str())).collect();
        let want = [
            (1, 1, "2026-01-06"),
            (0, 2, "2026-01-05"),
            (0, 1, "2026-01-03"),
            (0, 1, "2026-01-01"),
            (0, 1, "2026-01-02"),
            (0, 1, ""),
        ];
        assert_eq!(order, want);
    }
}
