//! Groups of pods that are bound to one topology domain, such as a rack: the whole group is tried in each domain, and goes
//! to the best of those where enough pods find a node.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tokio::time::Instant;

use super::group_attempt::{Attempt, UNSCHEDULABLE};
use super::{Outcome, Scheduler, State};
use crate::cache::snapshot::Snapshot;
use crate::groups::Verdict;
use crate::pod::Pod;
use crate::profile::{Plugin, Profile};
use crate::schedule::{Context, fits};

const MAX: i64 = 100;

/// A domain in which the group fits.
struct Candidate {
    /// How many pods of the group would run there.
    pods: i64,
    fullness: i64,
    attempt: Attempt,
}

/// Groups node slots by a label's value. If pods of the group already run, only their domain qualifies.
fn domains(
    snapshot: &Snapshot,
    label: &str,
    running: &[&Arc<Pod>],
) -> Result<BTreeMap<String, Vec<usize>>, String> {
    let mut settled: Option<&String> = None;
    for pod in running {
        let why = |what: &str| format!("cannot determine domain for already scheduled pods: {what}");
        let value = snapshot.node(&pod.node_name).and_then(|node| node.labels.get(label));
        let value = value.ok_or_else(|| why(&format!("no topology domain found for pod {}", pod.key())))?;
        if let Some(other) = settled.filter(|other| *other != value) {
            return Err(why(&format!("more than 1 domain found for pod group: {other}, {value}")));
        }
        settled = Some(value);
    }
    let mut domains: BTreeMap<String, Vec<usize>> = BTreeMap::new();
    for node in snapshot.nodes.iter().filter(|node| node.known) {
        if let Some(value) = node.labels.get(label).filter(|value| settled.is_none_or(|s| s == *value)) {
            domains.entry(value.clone()).or_default().push(node.slot);
        }
    }
    Ok(domains)
}

/// How much of the nodes' resources is in use, in percent.
fn fullness(profile: &Profile, snapshot: &Snapshot, slots: &[usize]) -> i64 {
    let (mut sum, mut weights) = (0, 0);
    for (name, weight) in &profile.fit {
        let nodes = || slots.iter().map(|slot| &snapshot.nodes[*slot]);
        let have: i64 = nodes().map(|node| node.allocatable.get(name)).sum();
        let used: i64 = nodes().map(|node| node.requested_nonzero.get(name)).sum();
        if have > 0 {
            sum += weight * (MAX * used.min(have) / have);
            weights += weight;
        }
    }
    if weights == 0 { 0 } else { sum / weights }
}

/// The best candidate; `tie` chooses among equals.
fn best(profile: &Profile, mut candidates: Vec<Candidate>, tie: u64) -> Option<Candidate> {
    let most = candidates.iter().map(|candidate| candidate.pods).max()?.max(1);
    let score = |candidate: &Candidate| -> i64 {
        let weights = profile.domain_weights.iter();
        weights
            .map(|(plugin, weight)| match plugin {
                Plugin::PodGroupPodsCount => weight * (MAX * candidate.pods / most),
                _ => weight * candidate.fullness,
            })
            .sum()
    };
    let highest = candidates.iter().map(score).max()?;
    candidates.retain(|candidate| score(candidate) == highest);
    let at = tie % candidates.len() as u64;
    Some(candidates.swap_remove(at as usize))
}

impl State {
    fn profile_of(&self, pods: &[Arc<Pod>]) -> Option<Arc<Profile>> {
        Some(self.profiles.get(&pods.first()?.scheduler_name)?.profile.clone())
    }

    /// Assumes the pod on its previously selected node, unless another pod has taken the capacity since.
    fn place_again(&mut self, pod: &Arc<Pod>, name: String) -> Outcome {
        let Some(cached) = self.profiles.get_mut(&pod.scheduler_name) else { return Outcome::Nothing };
        let profile = cached.profile.clone();
        let context = Context::new(&profile, pod, &self.snapshot, &mut cached.memory);
        let node = self.snapshot.node(&name).filter(|node| node.known);
        let has_room = match (&context, node) {
            (Ok(context), Some(node)) => fits(&profile, context, pod, node, &self.snapshot).is_ok(),
            _ => false,
        };
        match has_room {
            true => self.assume(&profile, pod, name),
            false => Outcome::Failed(format!("node {name} has no room any more")),
        }
    }
}

impl Scheduler {
    /// Tries the group in every domain. `refusal` becomes the reason if it finds too few nodes in each.
    pub(super) async fn attempt_by_domain(
        &self,
        key: &str,
        pods: &[Arc<Pod>],
        label: &str,
        refusal: &mut String,
    ) -> Attempt {
        let (domains, profile, running) = {
            let state = self.shared.state.lock();
            let groups = state.groups.iter().flat_map(|groups| groups.pods(key));
            let running: Vec<&Arc<Pod>> = groups.filter_map(|uid| state.snapshot.placed(uid)).collect();
            (domains(&state.snapshot, label, &running), state.profile_of(pods), running.len() as i64)
        };
        let Some(profile) = profile else { return Attempt { decided: Vec::new(), error: None } };
        if !profile.topology {
            return self.attempt(pods, None).await;
        }
        let domains = match domains {
            Ok(domains) => domains,
            Err(error) => return Attempt::failed(pods, error),
        };
        let (mut candidates, mut first_refusal) = (Vec::new(), None);
        let mut refused_by = BTreeSet::from([Plugin::TopologyPlacementGenerator.name()]);
        for (domain, slots) in &domains {
            let mut attempt = self.attempt(pods, Some((label, domain))).await;
            if attempt.error.is_some() {
                return attempt;
            }
            let mut state = self.shared.state.lock();
            let fits = state.judge_group(key, &attempt.decided) == Verdict::Bind;
            let fullness = fullness(&profile, &state.snapshot, slots);
            state.take_back(&mut attempt.decided);
            if fits {
                let found = |(_, outcome): &&(Arc<Pod>, Outcome)| matches!(outcome, Outcome::Found { .. });
                let pods = running + attempt.decided.iter().filter(found).count() as i64;
                candidates.push(Candidate { pods, fullness, attempt });
                continue;
            }
            for (_, outcome) in &attempt.decided {
                if let Outcome::Wait { why, .. } = outcome {
                    refused_by.extend(why.plugins());
                }
            }
            first_refusal.get_or_insert(attempt);
        }
        let mut state = self.shared.state.lock();
        let Some(Candidate { mut attempt, .. }) = best(&profile, candidates, rand::random()) else {
            *refusal = format!("0/{} placements are available", domains.len());
            if first_refusal.is_some() {
                *refusal += &format!(", first placement status: {UNSCHEDULABLE}");
            }
            // A change in any domain may make the group schedulable.
            pods.iter()
                .for_each(|pod| state.queue.unschedulable(&pod.uid, refused_by.clone(), Instant::now()));
            let nothing = |pod: &Arc<Pod>| (pod.clone(), Outcome::Found { node: String::new() });
            return first_refusal
                .unwrap_or_else(|| Attempt { decided: pods.iter().map(nothing).collect(), error: None });
        };
        for (pod, outcome) in &mut attempt.decided {
            if let Outcome::Found { node } = outcome {
                *outcome = state.place_again(pod, std::mem::take(node));
            }
            if let (Outcome::Failed(why), None) = (&*outcome, &attempt.error) {
                attempt.error = Some(why.clone());
            }
        }
        attempt
    }
}

#[cfg(test)]
mod tests {
    use apimachinery::object::Encoded;
    use serde_json::json;

    use super::*;

    fn cluster(nodes: &[(&str, &str, i64)]) -> Snapshot {
        let mut snapshot = Snapshot::default();
        for (name, rack, used) in nodes {
            let body = json!({"metadata": {"name": name, "labels": {"rack": rack}},
                "status": {"allocatable": {"cpu": "1000m", "pods": "10"}}});
            let node = Encoded::new(body.to_string().into_bytes().into(), 1, |_| vec![]).unwrap();
            snapshot.set_node(&node).unwrap();
            let mut pod = Pod { uid: format!("on {name}"), node_name: (*name).to_owned(), ..Pod::default() };
            pod.requests_nonzero.milli_cpu = *used;
            snapshot.place(Arc::new(pod));
        }
        snapshot
    }

    #[test]
    fn running_pods_settle_the_domain() {
        let snapshot = cluster(&[("a", "1", 0), ("b", "1", 0), ("c", "2", 0)]);
        let running = |names: &[&str]| {
            let pods = names.iter().map(|name| snapshot.placed(&format!("on {name}")).unwrap());
            let domains = domains(&snapshot, "rack", &pods.collect::<Vec<_>>());
            domains.map(|domains| {
                domains.into_iter().map(|(name, nodes)| (name, nodes.len())).collect::<Vec<_>>()
            })
        };
        assert_eq!(running(&[]).unwrap(), [("1".to_owned(), 2), ("2".to_owned(), 1)]);
        assert_eq!(running(&["b", "a"]).unwrap(), [("1".to_owned(), 2)]);
        assert!(running(&["a", "c"]).unwrap_err().contains("more than 1 domain"));
        assert!(domains(&snapshot, "zone", &[]).unwrap().is_empty());
    }

    #[test]
    fn the_domain_that_holds_more_of_the_group_or_is_fuller_wins() {
        let snapshot = cluster(&[("a", "1", 500), ("b", "1", 0), ("c", "2", 750)]);
        let profile = Profile::default();
        let slots = |rack: &str| domains(&snapshot, "rack", &[]).unwrap()[rack].clone();
        assert_eq!(
            (fullness(&profile, &snapshot, &slots("1")), fullness(&profile, &snapshot, &slots("2"))),
            (25, 75)
        );
        let candidate = |pods, fullness| Candidate {
            pods,
            fullness,
            attempt: Attempt { decided: Vec::new(), error: None },
        };
        for (a, b, want) in [((4, 50), (4, 75), 75), ((4, 50), (2, 60), 50), ((4, 10), (3, 60), 60)] {
            let found = best(&profile, vec![candidate(a.0, a.1), candidate(b.0, b.1)], 7).unwrap();
            assert_eq!(found.fullness, want);
        }
        assert!(best(&profile, Vec::new(), 0).is_none());
    }
}
