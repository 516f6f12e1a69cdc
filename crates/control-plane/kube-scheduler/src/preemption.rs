//! Selects the victims that make room for a pod of higher priority: upstream's DefaultPreemption. Pure.

use std::collections::BTreeSet;
use std::sync::Arc;

use apimachinery::object::Encoded;
use apimachinery::selector::LabelSelector;
use serde::Deserialize;

use crate::cache::node::Node;
use crate::cache::snapshot::Snapshot;
use crate::pod::Pod;
use crate::profile::Profile;
use crate::schedule::{Context, Memory, Rejection, Unschedulable, fits};

const NO_HELP: &str = "Preemption is not helpful for scheduling";

/// The remaining disruptions of a PodDisruptionBudget.
#[derive(Clone, Debug)]
pub struct Budget {
    pub namespace: String,
    pub selector: LabelSelector,
    pub disruptions_allowed: i32,
    /// Names of pods whose eviction is already counted.
    pub disrupted: BTreeSet<String>,
}

impl Budget {
    pub fn decode(object: &Encoded) -> Result<Budget, serde_json::Error> {
        let raw: RawBudget = apimachinery::object::read(&object.body)?;
        let selector = match raw.spec.selector {
            None => LabelSelector::nothing(),
            Some(value) => match LabelSelector::from_value(&value) {
                Ok(selector) if !selector.is_everything() => selector,
                // Here, unlike in other APIs, the empty selector selects nothing.
                _ => LabelSelector::nothing(),
            },
        };
        Ok(Budget {
            namespace: object.namespace().to_owned(),
            selector,
            disruptions_allowed: raw.status.disruptions_allowed,
            disrupted: raw.status.disrupted_pods.into_keys().collect(),
        })
    }

    fn covers(&self, pod: &Pod) -> bool {
        self.namespace == pod.namespace
            && !pod.labels.is_empty()
            && self.selector.matches_with(|k| pod.labels.get(k).map(String::as_str))
            && !self.disrupted.contains(&pod.name)
    }
}

/// Tracks each budget's remaining disruptions while victims are selected.
pub struct Allowances<'b> {
    budgets: &'b [Budget],
    left: Vec<i32>,
}

impl<'b> Allowances<'b> {
    pub fn new(budgets: &'b [Budget]) -> Allowances<'b> {
        Allowances { budgets, left: budgets.iter().map(|budget| budget.disruptions_allowed).collect() }
    }

    /// Counts a pod's eviction and returns whether a budget forbids it.
    pub fn are_exceeded_by(&mut self, victim: &Pod) -> bool {
        let mut exceeded = false;
        for (_, left) in self.budgets.iter().zip(&mut self.left).filter(|(budget, _)| budget.covers(victim)) {
            *left -= 1;
            exceeded |= *left < 0;
        }
        exceeded
    }
}

#[derive(Deserialize)]
struct RawBudget {
    #[serde(default)]
    spec: RawBudgetSpec,
    #[serde(default)]
    status: RawBudgetStatus,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct RawBudgetSpec {
    selector: Option<serde_json::Value>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct RawBudgetStatus {
    disruptions_allowed: i32,
    disrupted_pods: std::collections::BTreeMap<String, serde::de::IgnoredAny>,
}

/// A node that could take the pod if the victims were gone.
#[derive(Clone, Debug)]
pub struct Candidate {
    pub node: String,
    /// Most important first; never empty.
    pub victims: Vec<Arc<Pod>>,
    /// The number of victims whose eviction violates a PodDisruptionBudget.
    pub violations: usize,
}

#[derive(Clone, Debug)]
pub enum Preemption {
    /// Evict the victims and nominate the pod to their node.
    Evict(Candidate),
    /// The pod may not preempt, or its victims are still terminating; it keeps its nominated node.
    NotEligible(&'static str),
    /// Why preemption does not help. The pod loses its nominated node.
    NoHelp(String),
}

/// As [`find_victims`], by the default profile.
pub fn preempt(
    pod: &Pod,
    snapshot: &Snapshot,
    refusal: &Unschedulable,
    budgets: &[Budget],
    offset: u64,
) -> Preemption {
    let pod = Pod::complete(Arc::new(pod.clone()));
    find_victims(&Profile::default(), &pod, snapshot, &mut Memory::default(), refusal, budgets, offset)
}

/// Selects victims for an unschedulable pod, starting at its nominated node, or else at the node at `offset`.
pub fn find_victims(
    profile: &Profile,
    pod: &Arc<Pod>,
    snapshot: &Snapshot,
    memory: &mut Memory,
    refusal: &Unschedulable,
    budgets: &[Budget],
    offset: u64,
) -> Preemption {
    match candidates(profile, pod, snapshot, memory, refusal, budgets, offset) {
        Ok(all) => best(all).map_or_else(|| Preemption::NoHelp(NO_HELP.into()), Preemption::Evict),
        Err(none) => none,
    }
}

/// The nodes that preemption would make feasible; never empty. The error explains why there are none.
pub fn candidates(
    profile: &Profile,
    pod: &Arc<Pod>,
    snapshot: &Snapshot,
    memory: &mut Memory,
    refusal: &Unschedulable,
    budgets: &[Budget],
    offset: u64,
) -> Result<Vec<Candidate>, Preemption> {
    if let Some(reason) = ineligible(pod, snapshot, refusal) {
        return Err(Preemption::NotEligible(reason));
    }
    let nobody =
        Arc::new(Rejection::new("DefaultPreemption", "No preemption victims found for incoming pod", false));
    let no_help = |rejections| {
        let without_victims = refusal.counted.iter().filter(|(r, _)| r.resolvable).map(|(_, n)| n).sum();
        let counted = vec![(nobody.clone(), without_victims)];
        let mut all = Unschedulable { nodes: refusal.nodes, rejections, counted, ..Unschedulable::default() };
        all.reject_remaining(Rejection::new("DefaultPreemption", NO_HELP, false));
        Preemption::NoHelp(all.message())
    };
    let potential: Vec<usize> =
        refusal.rejections.iter().filter(|(_, r)| r.resolvable).map(|(slot, _)| *slot).collect();
    let context = match potential.is_empty() {
        false => Context::new(profile, pod, snapshot, memory).ok(),
        true => None,
    };
    let Some(context) = context else { return Err(no_help(Vec::new())) };
    let share = potential.len() * profile.candidates_percent / 100;
    let enough = share.max(profile.candidates_least).min(potential.len());
    let (mut sparing, mut violating) = (Vec::new(), Vec::new());
    let mut rejections: Vec<(usize, Arc<Rejection>)> = Vec::new();

    // The nominated node comes first, so it wins ties. A nomination that moves requeues other preemptors, and they
    // would keep requeuing each other for as long as their victims terminate.
    let nominated = snapshot.nomination(&pod.uid).and_then(|name| snapshot.node(name));
    let first = nominated.and_then(|node| potential.iter().position(|slot| *slot == node.slot));
    let first = first.unwrap_or(offset as usize);
    for i in 0..potential.len() {
        let slot = potential[first.wrapping_add(i) % potential.len()];
        let node = &snapshot.nodes[slot];
        if !node.pods.iter().any(|p| p.priority < pod.priority) {
            rejections.push((slot, nobody.clone()));
            continue;
        }
        match victims_on(profile, pod, &context, node, snapshot, budgets) {
            Ok(candidate) if candidate.violations == 0 => sparing.push(candidate),
            Ok(candidate) => violating.push(candidate),
            Err(rejection) => rejections.push((slot, rejection)),
        }
        if !sparing.is_empty() && sparing.len() + violating.len() >= enough {
            break;
        }
    }
    sparing.append(&mut violating);
    sparing.retain(|candidate| !candidate.victims.is_empty());
    if sparing.is_empty() { Err(no_help(rejections)) } else { Ok(sparing) }
}

fn ineligible(pod: &Pod, snapshot: &Snapshot, refusal: &Unschedulable) -> Option<&'static str> {
    if !pod.preempts {
        return Some("not eligible due to preemptionPolicy=Never.");
    }

    // The original may be back in seconds, whereas the victims' files would be lost.
    let mut placed = snapshot.nodes.iter().flat_map(|node| node.pods.iter());
    if pod.spare_for.is_some() && placed.any(|other| pod.is_spare_for(other) && !other.deleting) {
        return Some("not eligible until the original of this spare is evicted.");
    }

    let nominated = snapshot.nomination(&pod.uid)?;
    let hopeless =
        |(slot, r): &(usize, Arc<Rejection>)| !r.resolvable && snapshot.nodes[*slot].name == nominated;
    if refusal.rejections.iter().any(hopeless) {
        return None;
    }
    let going = |other: &Arc<Pod>| {
        other.priority < pod.priority
            && (other.deleting && other.preempted || snapshot.evicted.contains(&other.uid))
    };
    snapshot
        .node(nominated)
        .filter(|node| node.known)?
        .pods
        .iter()
        .any(going)
        .then_some("not eligible due to a terminating pod on the nominated node.")
}

/// The fewest and least important victims on `node` that make room for `pod`; those that a budget protects are chosen last.
fn victims_on(
    profile: &Profile,
    pod: &Arc<Pod>,
    context: &Context,
    node: &Node,
    snapshot: &Snapshot,
    budgets: &[Budget],
) -> Result<Candidate, Arc<Rejection>> {
    let mut lesser: Vec<Arc<Pod>> = node.pods.iter().filter(|p| p.priority < pod.priority).cloned().collect();
    let (mut context, mut node) = (context.clone(), node.clone());
    for victim in &lesser {
        node.remove(&victim.uid);
        context.move_pod(pod, victim, &node, -1, snapshot);
    }
    fits(profile, &context, pod, &node, snapshot)?;
    // Victims free no devices, and a search that timed out must not make a pod a victim.
    context.skip_devices();

    lesser.sort_by(|a, b| importance(a).cmp(&importance(b)));
    let mut allowances = Allowances::new(budgets);
    let (protected, free): (Vec<_>, Vec<_>) =
        lesser.into_iter().partition(|victim| allowances.are_exceeded_by(victim));
    let mut victims = Vec::new();
    let mut violations = 0;
    for (victim, violating) in protected.into_iter().map(|v| (v, 1)).chain(free.into_iter().map(|v| (v, 0))) {
        context.move_pod(pod, &victim, &node, 1, snapshot);
        node.add(victim.clone());
        if fits(profile, &context, pod, &node, snapshot).is_err() {
            node.remove(&victim.uid);
            context.move_pod(pod, &victim, &node, -1, snapshot);
            violations += violating;
            victims.push(victim);
        }
    }
    victims.sort_by(|a, b| importance(a).cmp(&importance(b)));
    Ok(Candidate { node: node.name, victims, violations })
}

/// Orders pods, the most important first: higher priority, then longer running; one not started is the youngest.
pub(crate) fn importance(pod: &Pod) -> (std::cmp::Reverse<i32>, bool, &str) {
    (std::cmp::Reverse(pod.priority), pod.started.is_empty(), &pod.started)
}

/// Prefers the fewest budget violations, then the lowest maximum victim priority, the lowest sum of priorities, the
/// fewest victims, and the latest start time of the oldest highest-priority victim. Ties go to the first candidate.
pub fn best(candidates: Vec<Candidate>) -> Option<Candidate> {
    candidates.into_iter().filter(|c| !c.victims.is_empty()).min_by(|a, b| {
        let cost = |c: &Candidate| {
            let highest = c.victims[0].priority;
            // Offset to be non-negative, so that many pods of negative priority cost more than few.
            let sum: i64 = c.victims.iter().map(|p| i64::from(p.priority) + (1 << 31)).sum();
            (c.violations, highest, sum, c.victims.len())
        };
        let earliest = |c: &Candidate| {
            let first = &c.victims[0];
            (first.started.is_empty(), first.started.clone())
        };
        cost(a).cmp(&cost(b)).then_with(|| earliest(b).cmp(&earliest(a)))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pod::Resources;
    use crate::schedule::{Decision, schedule};

    fn pod(name: &str, priority: i32, cpu: i64, started: &str) -> Pod {
        Pod {
            namespace: "default".into(),
            name: name.into(),
            uid: name.into(),
            labels: [("app".to_owned(), name.to_owned())].into(),
            priority,
            preempts: true,
            requests: Resources { milli_cpu: cpu, ..Resources::default() },
            started: started.into(),
            ..Pod::default()
        }
    }

    fn cluster(nodes: &[(&str, i64, &[Pod])]) -> Snapshot {
        let mut snapshot = Snapshot::default();
        for (name, cpu, pods) in nodes {
            let body = serde_json::json!({
                "apiVersion": "v1", "kind": "Node",
                "metadata": {"name": name, "labels": {"kubernetes.io/hostname": name}},
                "status": {"allocatable": {"cpu": format!("{cpu}m"), "pods": "10"}},
            });
            snapshot.set_node(&encoded(&body)).unwrap();
            for pod in *pods {
                snapshot.place(Arc::new(Pod { node_name: (*name).into(), ..pod.clone() }));
            }
        }
        snapshot
    }

    fn encoded(value: &serde_json::Value) -> Encoded {
        Encoded::new(serde_json::to_vec(value).unwrap().into(), 1, |_| vec![]).unwrap()
    }

    fn budget(app: &str, allowed: i32) -> Budget {
        Budget {
            namespace: "default".into(),
            selector: LabelSelector::from_pairs([("app", app)]),
            disruptions_allowed: allowed,
            disrupted: BTreeSet::new(),
        }
    }

    fn run(snapshot: &Snapshot, pod: &Pod, budgets: &[Budget]) -> Preemption {
        match schedule(pod, snapshot, 0) {
            Decision::Node(node) => panic!("{} fits on {node}", pod.name),
            Decision::Unschedulable(why) => preempt(pod, snapshot, &why, budgets, 0),
        }
    }

    fn evicted(preemption: Preemption) -> String {
        match preemption {
            Preemption::Evict(c) => {
                let names: Vec<_> = c.victims.iter().map(|v| v.name.as_str()).collect();
                format!("{}: {}", c.node, names.join(" "))
            }
            Preemption::NotEligible(why) => why.into(),
            Preemption::NoHelp(why) => why,
        }
    }

    #[test]
    fn victims_are_few_and_unimportant() {
        let low = pod("low", 1, 400, "2026-01-01T00:00:00Z");
        let low_later = pod("low-later", 1, 400, "2026-01-01T01:00:00Z");
        let medium = pod("medium", 100, 400, "2026-01-01T00:00:00Z");
        let high = pod("high", 1000, 400, "");
        let cases: &[(&str, &[(&str, i64, &[Pod])], i64, &[Budget], &str)] = &[
            ("the lower of two", &[("a", 1000, &[low.clone(), medium.clone()])], 400, &[], "a: low"),
            (
                "as many as it takes",
                &[("a", 1000, &[low.clone(), medium.clone()])],
                900,
                &[],
                "a: medium low",
            ),
            (
                "the younger of equals",
                &[("a", 1000, &[low.clone(), low_later.clone()])],
                400,
                &[],
                "a: low-later",
            ),
            (
                "the node with the least important victim",
                &[("a", 500, std::slice::from_ref(&medium)), ("b", 500, std::slice::from_ref(&low))],
                400,
                &[],
                "b: low",
            ),
            (
                "the node whose victim started last",
                &[("a", 500, std::slice::from_ref(&low)), ("b", 500, std::slice::from_ref(&low_later))],
                400,
                &[],
                "b: low-later",
            ),
            (
                "a budget spares the less important",
                &[("a", 1000, &[low.clone(), medium.clone()])],
                400,
                &[budget("low", 0)],
                "a: medium",
            ),
            (
                "a budget is broken where nothing else helps",
                &[("a", 500, std::slice::from_ref(&low))],
                400,
                &[budget("low", 0)],
                "a: low",
            ),
            (
                "a node without broken budgets is better",
                &[("a", 500, std::slice::from_ref(&low)), ("b", 500, std::slice::from_ref(&medium))],
                400,
                &[budget("low", 0)],
                "b: medium",
            ),
            (
                "nobody is less important",
                &[("a", 500, std::slice::from_ref(&high))],
                400,
                &[],
                "0/1 nodes are available: 1 No preemption victims found for incoming pod.",
            ),
            (
                "the node is too small",
                &[("a", 500, std::slice::from_ref(&low))],
                600,
                &[],
                "0/1 nodes are available: 1 Preemption is not helpful for scheduling.",
            ),
        ];
        for (what, nodes, cpu, budgets, expected) in cases {
            let preemptor = pod("preemptor", 1000, *cpu, "");
            assert_eq!(evicted(run(&cluster(nodes), &preemptor, budgets)), *expected, "{what}");
        }
    }

    #[test]
    fn a_spare_preempts_only_once_its_original_is_evicted() {
        let first = pod("original", 1000, 400, "");
        let moved = Pod { spare_for: Some("original".into()), ..pod("moved", 1000, 400, "") };
        for (original, expected) in [
            (first.clone(), "not eligible"),
            (moved, "not eligible"),
            (Pod { deleting: true, ..first }, "low"),
        ] {
            let snapshot = cluster(&[("a", 500, &[pod("low", 1, 400, "")]), ("b", 500, &[original])]);
            let spare = Pod { spare_for: Some("original".into()), ..pod("spare", 1000, 400, "") };

            let outcome = evicted(run(&snapshot, &spare, &[]));
            assert!(outcome.contains(expected), "{outcome}");
        }
    }

    #[test]
    fn preemption_policy_never_evicts_nothing() {
        let snapshot = cluster(&[("a", 500, &[pod("low", 1, 400, "")])]);
        let preemptor = Pod { preempts: false, ..pod("polite", 1000, 400, "") };
        assert_eq!(evicted(run(&snapshot, &preemptor, &[])), "not eligible due to preemptionPolicy=Never.");
    }

    #[test]
    fn a_preemptor_does_not_wait_for_victims_on_a_deleted_node() {
        let going = Pod { deleting: true, preempted: true, ..pod("low", 1, 400, "") };
        let mut snapshot = cluster(&[("a", 500, &[going]), ("b", 500, &[pod("other", 1, 400, "")])]);
        let preemptor = pod("preemptor", 1000, 400, "");
        snapshot.nominate(Arc::new(preemptor.clone()), "a");
        snapshot.remove_node("a");

        let outcome = evicted(run(&snapshot, &preemptor, &[]));
        assert!(outcome.contains("other"), "{outcome}");
    }

    #[test]
    fn a_preemptor_waits_for_its_terminating_victims() {
        let going = Pod { deleting: true, preempted: true, ..pod("low", 1, 400, "") };
        let mut snapshot = cluster(&[("a", 500, &[going])]);
        let preemptor = pod("preemptor", 1000, 400, "");
        snapshot.nominate(Arc::new(preemptor.clone()), "a");
        assert_eq!(
            evicted(run(&snapshot, &preemptor, &[])),
            "not eligible due to a terminating pod on the nominated node."
        );
    }

    #[test]
    fn a_preemptor_keeps_its_nominated_node_among_equally_good_ones() {
        let going = |name: &str| Pod { deleting: true, ..pod(name, 1, 400, "") };
        let mut snapshot = cluster(&[("a", 500, &[going("one")]), ("b", 500, &[going("two")])]);
        let preemptor = pod("preemptor", 1000, 400, "");

        for (node, expected) in [("a", "a: one"), ("b", "b: two")] {
            snapshot.nominate(Arc::new(preemptor.clone()), node);
            assert_eq!(evicted(run(&snapshot, &preemptor, &[])), expected);
        }
    }

    #[test]
    fn lower_priority_pods_leave_room_for_nominated_ones() {
        let mut snapshot = cluster(&[("a", 500, &[])]);
        let first = pod("first", 100, 400, "");
        snapshot.nominate(Arc::new(first.clone()), "a");
        std::assert_matches!(schedule(&pod("lesser", 1, 400, ""), &snapshot, 0), Decision::Unschedulable(_));
        std::assert_matches!(schedule(&pod("equal", 100, 400, ""), &snapshot, 0), Decision::Unschedulable(_));
        assert_eq!(schedule(&first, &snapshot, 0), Decision::Node("a".into()));
        assert_eq!(schedule(&pod("greater", 1000, 400, ""), &snapshot, 0), Decision::Node("a".into()));
    }

    #[test]
    fn a_pod_prefers_its_nominated_node() {
        let mut snapshot = cluster(&[("a", 500, &[]), ("b", 5000, &[])]);
        let preemptor = pod("preemptor", 1000, 400, "");
        snapshot.nominate(Arc::new(preemptor.clone()), "a");
        assert_eq!(schedule(&preemptor, &snapshot, 0), Decision::Node("a".into()));
    }

    #[test]
    fn makes_room_by_anti_affinity() {
        let affinity = apimachinery::object::typed(&serde_json::json!({"podAntiAffinity": {
            "requiredDuringSchedulingIgnoredDuringExecution": [
                {"labelSelector": {"matchLabels": {"app": "low"}}, "topologyKey": "kubernetes.io/hostname"}]}}))
        .unwrap();
        let snapshot = cluster(&[("a", 1000, &[pod("low", 1, 100, ""), pod("other", 1, 100, "")])]);
        let preemptor = Pod { affinity: Some(affinity), ..pod("preemptor", 1000, 100, "") };
        assert_eq!(evicted(run(&snapshot, &preemptor, &[])), "a: low");
    }

    #[test]
    fn an_empty_selector_protects_nothing() {
        let object = encoded(&serde_json::json!({
            "apiVersion": "policy/v1", "kind": "PodDisruptionBudget",
            "metadata": {"name": "all", "namespace": "default"}, "spec": {"selector": {}},
            "status": {"disruptionsAllowed": 0, "disruptedPods": {"low": "2026-01-01T00:00:00Z"}},
        }));
        let budget = Budget::decode(&object).unwrap();
        assert!(!budget.covers(&pod("low", 1, 1, "")));
        assert!(budget.disrupted.contains("low"));
    }
}
