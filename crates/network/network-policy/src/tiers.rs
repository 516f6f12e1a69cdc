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
    ingress: Vec<Line>,
    egress: Vec<Line>,
    /// The sets that they name.
    part: Part,
}

/// One of a rule's conditions, any of which is enough.
struct Line {
    action: Action,
    condition: String,
    names_other_pods: bool,
}

impl Entry {
    fn new(policy: ClusterPolicy) -> Entry {
        let mut part = Part::default();
        let mut lines = |direction| {
            let mut lines = vec![];
            for rule in policy.rules(direction) {
                let any = conditions(&rule.rule, direction, &mut part.sets);
                let (action, names_other_pods) = (rule.action, rule.rule.names_other_pods(direction));
                lines.extend(any.into_iter().map(|condition| Line { action, condition, names_other_pods }));
            }
            lines
        };
        let (ingress, egress) = (lines(Direction::Ingress), lines(Direction::Egress));
        declare_sets(policy.all_rules(), &mut part);
        Entry { policy, ingress, egress, part }
    }

    fn lines(&self, direction: Direction) -> &[Line] {
        match direction {
            Direction::Ingress => &self.ingress,
            Direction::Egress => &self.egress,
        }
    }

    pub fn names_other_pods(&self, direction: Direction) -> bool {
        self.lines(direction).iter().any(|line| line.names_other_pods)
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
///
/// Without other nodes' pods, a rule that denies or passes them would miss, and a later rule might allow their
/// traffic. So until `has_other_pods`, the stage ends at the first such rule, and denies the rest.
pub fn rules(entries: &[&Entry], direction: Direction, next: &str, has_other_pods: bool) -> Vec<String> {
    let deny = format!("goto deny-{}", direction.name());
    let mut rules = vec![];
    for line in entries.iter().flat_map(|entry| entry.lines(direction)) {
        if line.names_other_pods && !has_other_pods && line.action != Action::Allow {
            rules.push(deny);
            return rules;
        }

        let verdict = match line.action {
            Action::Allow => direction.allowed(),
            Action::Deny => deny.as_str(),
            Action::Pass => next,
        };
        rules.push(format!("{}{verdict}", line.condition));
    }
    rules.push(next.to_owned());
    rules
}
