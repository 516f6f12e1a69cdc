//! The rules of cluster-wide policies. Pure.
//!
//! The effect of such a policy depends on the later tiers: a rule that passes leads to the NetworkPolicies of the pod, or to
//! the baseline where it has none. So these rules are inlined in the chains of the pods' groups, not in chains of their own.

use std::collections::BTreeMap;

use nftables::Part;

use crate::cluster_policy::{self, Action, ClusterPolicy, Stage};
use crate::conditions::{conditions, declare_sets};
use crate::model::{Direction, Labels, Pod};

pub struct Entry {
    policy: ClusterPolicy,
    /// Each rule's conditions, any of which is enough.
    ingress: Vec<(Action, String)>,
    egress: Vec<(Action, String)>,
    /// The sets that they name.
    part: Part,
}

impl Entry {
    fn new(policy: ClusterPolicy) -> Entry {
        let mut part = Part::default();
        let mut lines = |direction| {
            let mut lines = vec![];
            for rule in policy.rules(direction) {
                let any = conditions(&rule.rule, direction, &mut part.sets);
                lines.extend(any.into_iter().map(|condition| (rule.action, condition)));
            }
            lines
        };
        let (ingress, egress) = (lines(Direction::Ingress), lines(Direction::Egress));
        declare_sets(policy.all_rules(), &mut part);
        Entry { policy, ingress, egress, part }
    }
}

#[derive(Default)]
pub struct Tiers {
    policies: BTreeMap<String, Entry>,
}

impl Tiers {
    /// Returns the policy that had the key.
    pub fn set(&mut self, key: &str, policy: Option<ClusterPolicy>) -> Option<ClusterPolicy> {
        let old = match policy {
            Some(policy) => self.policies.insert(key.to_owned(), Entry::new(policy)),
            None => self.policies.remove(key),
        };
        old.map(|entry| entry.policy)
    }

    pub fn is_empty(&self) -> bool {
        self.policies.is_empty()
    }

    pub fn get(&self, key: &str) -> Option<&ClusterPolicy> {
        self.policies.get(key).map(|entry| &entry.policy)
    }

    pub fn part(&self, key: &str) -> Option<Part> {
        self.policies.get(key).map(|entry| entry.part.clone())
    }

    pub fn stages(
        &self,
        pod: (&Pod, &Labels),
        direction: Direction,
        is_selected: bool,
    ) -> Vec<Stage<'_, Entry>> {
        cluster_policy::stages(self.policies.values(), |entry| &entry.policy, pod, direction, is_selected)
    }
}

/// The rules of a stage. `next` is the verdict for traffic that it does not decide.
pub fn rules(entries: &[&Entry], direction: Direction, next: &str) -> Vec<String> {
    let lines = entries.iter().flat_map(|entry| match direction {
        Direction::Ingress => &entry.ingress,
        Direction::Egress => &entry.egress,
    });
    let deny = format!("goto deny-{}", direction.name());
    let verdict = |action| match action {
        Action::Allow => direction.allowed(),
        Action::Deny => deny.as_str(),
        Action::Pass => next,
    };
    let mut rules: Vec<String> =
        lines.map(|(action, condition)| format!("{condition}{}", verdict(*action))).collect();
    rules.push(next.to_owned());
    rules
}
