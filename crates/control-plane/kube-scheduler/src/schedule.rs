//! One scheduling attempt: selects a pod's node, or explains why it is unschedulable. Pure, except for caches that
//! speed up the next pod of the same shape.
//!
//! Designed for 5,000 nodes: per-node results ([`rows`](crate::plugins::rows)) and inter-pod constraints
//! ([`relations`](crate::plugins::relations)) are computed once per pod shape, and updated for the few nodes that
//! changed since. An attempt then scans a flat array of about 32 bytes per node.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use crate::cache::node::Node;
use crate::cache::snapshot::Snapshot;
pub use crate::plugins::Rejection;
use crate::plugins::devices::{self, PodDevices};
use crate::plugins::relations::{Limits, Relations, RelationsCache};
use crate::plugins::rows::{self, Row, Rows, RowsCache};
use crate::plugins::volumes::{self, PodVolumes};
use crate::pod::Pod;
use crate::profile::{Plugin, Profile};

/// The outcome of one scheduling attempt.
#[derive(Clone, Debug, PartialEq)]
pub enum Decision {
    /// The pod should be bound to the node with this name.
    Node(String),
    Unschedulable(Unschedulable),
}

/// Why no node is feasible: upstream's FitError.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Unschedulable {
    /// The number of nodes in the cluster.
    pub nodes: usize,
    /// The rejected nodes, each as its slot (its index in the snapshot) and the reason.
    pub rejections: Vec<(usize, Arc<Rejection>)>,
    /// Rejections for which the nodes are not listed, each with the number of nodes that it applies to. These nodes are
    /// not in `rejections`, and preemption need not visit them.
    pub counted: Vec<(Arc<Rejection>, usize)>,
    /// The rejection of the pod as a whole, before any node was filtered, such as for a missing claim.
    pub others: Option<Arc<Rejection>>,
    /// The end of the message, starting with `preemption:`. It names the node on which pods are preempted, or says why
    /// none are. Empty if preemption has no result.
    pub preemption: String,
    /// An error that aborted the attempt; it replaces the whole message.
    pub error: Option<String>,
}

impl Unschedulable {
    /// The message that explains why the pod is unschedulable, worded like upstream's FitError: `0/3 nodes are
    /// available: ...`.
    pub fn message(&self) -> String {
        if let Some(error) = &self.error {
            return error.clone();
        }
        if self.nodes == 0 {
            return "no nodes available to schedule pods".into();
        }

        let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
        for (rejection, n) in self.shared() {
            for reason in &rejection.reasons {
                *counts.entry(reason).or_default() += n;
            }
        }

        let mut number = itoa::Buffer::new();
        let mut reasons: Vec<String> =
            counts.iter().map(|(reason, n)| [number.format(*n), " ", reason].concat()).collect();
        reasons.sort();
        reasons.extend(self.others.iter().flat_map(|r| &r.reasons).map(Cow::to_string));

        let mut text = String::with_capacity(256);
        text.extend(["0/", number.format(self.nodes), " nodes are available:"]);
        for (i, reason) in reasons.iter().enumerate() {
            text.extend([" ", reason, if i + 1 < reasons.len() { "," } else { "." }]);
        }
        if !self.preemption.is_empty() {
            text.extend([" ", &self.preemption]);
        }
        text
    }

    /// The distinct rejections, each with the number of nodes that it applies to. Most rejections are shared by many
    /// nodes.
    fn shared(&self) -> Vec<(&Arc<Rejection>, usize)> {
        let mut shared: Vec<(&Arc<Rejection>, usize)> = Vec::new();
        let mut positions: HashMap<*const Rejection, usize> = HashMap::new();
        for (_, rejection) in &self.rejections {
            if let Some((last, n)) = shared.last_mut()
                && Arc::ptr_eq(last, rejection)
            {
                *n += 1;
                continue;
            }
            let position = *positions.entry(Arc::as_ptr(rejection)).or_insert(shared.len());
            match shared.get_mut(position) {
                Some((_, n)) => *n += 1,
                None => shared.push((rejection, 1)),
            }
        }
        shared.extend(self.counted.iter().filter(|(_, n)| *n > 0).map(|(rejection, n)| (rejection, *n)));
        shared
    }

    /// Counts `rejection` as the reason for all nodes that have not been rejected yet, without listing these nodes.
    pub(crate) fn reject_remaining(&mut self, rejection: Rejection) {
        let rejected = self.rejections.len() + self.counted.iter().map(|(_, n)| n).sum::<usize>();
        self.counted.push((Arc::new(rejection), self.nodes.saturating_sub(rejected)));
    }

    /// Ends the attempt with a filter plugin's error, so that no node is feasible.
    fn abort(mut self, why: &Rejection) -> Feasible {
        self.error = Some(format!("running {:?} filter plugin: {}", why.plugin, why.reasons.join(", ")));
        Feasible { scores: Vec::new(), refused: self }
    }

    /// The names of the plugins that rejected the pod on some node, or as a whole.
    pub fn plugins(&self) -> BTreeSet<&'static str> {
        let shared = self.shared().into_iter().map(|(r, _)| r);
        shared.chain(self.counted.iter().map(|(r, _)| r)).chain(&self.others).map(|r| r.plugin).collect()
    }
}

/// The results that one scheduler profile caches between attempts, to speed up later pods with the same requirements.
#[derive(Debug, Default)]
pub struct Memory {
    rows: RowsCache,
    relations: RelationsCache,
}

/// The state that the filters need for one pod (upstream's PreFilter state). Simulations, such as preemption, add and
/// remove other pods in a copy of it with [`Context::move_pod`].
#[derive(Clone, Debug)]
pub struct Context {
    relations: Option<Relations>,
    limits: Limits,
    volumes: Option<PodVolumes>,
    devices: Option<PodDevices>,
}

impl Context {
    /// Computes the filter state for `pod`. Fails if the pod has a problem that rules out every node.
    pub fn new(
        profile: &Profile,
        pod: &Arc<Pod>,
        snapshot: &Snapshot,
        memory: &mut Memory,
    ) -> Result<Context, Rejection> {
        let volumes = volumes::of_pod(profile, pod, snapshot)?;
        let devices = devices::of_pod(profile, pod, &snapshot.devices)?;
        let relations = memory.relations.get(profile, pod, snapshot).map(Relations::simulation);
        let limits = relations.as_ref().map(|r| r.for_pod(pod, snapshot)).unwrap_or_default();
        Ok(Context { relations, limits, volumes, devices })
    }

    /// Makes later calls of [`Context::filter`] skip the allocation of the pod's devices.
    pub(crate) fn skip_devices(&mut self) {
        self.devices = None;
    }

    /// Updates the filter state of `pod`, the pod being scheduled, as if `other` were added to `node` (`sign` 1) or
    /// removed from it (-1). Changes neither `node` nor `snapshot`.
    pub fn move_pod(&mut self, pod: &Pod, other: &Pod, node: &Node, sign: i64, snapshot: &Snapshot) {
        if let Some(relations) = &mut self.relations {
            relations.count(other, node.slot, sign, snapshot);
            self.limits = relations.for_pod(pod, snapshot);
        }
        if let Some(volumes) = &mut self.volumes {
            volumes.count(pod, other, sign > 0);
        }
    }

    /// Runs the filters for `pod` on `node`, and returns the rejection if it does not fit. `node` may differ from the
    /// snapshot's, as in a simulation. Pods that are only nominated to the node are not counted; [`fits`] counts them.
    pub fn filter(
        &self,
        profile: &Profile,
        pod: &Pod,
        node: &Node,
        snapshot: &Snapshot,
    ) -> Result<(), Arc<Rejection>> {
        match rows::row(profile, pod, node).refused {
            Some(refusal) => Err(refusal),
            None => filter_others(
                profile,
                pod,
                node,
                snapshot,
                self.relations.as_ref(),
                &self.limits,
                self.volumes.as_ref(),
            ),
        }?;
        match &self.devices {
            Some(own) => devices::allocate(&snapshot.devices, own, node).map(drop).map_err(Arc::new),
            None => Ok(()),
        }
    }
}

/// Runs the filters whose results are not cached per node: volumes, inter-pod constraints, and the node's declared
/// features.
fn filter_others(
    profile: &Profile,
    pod: &Pod,
    node: &Node,
    snapshot: &Snapshot,
    relations: Option<&Relations>,
    limits: &Limits,
    volumes: Option<&PodVolumes>,
) -> Result<(), Arc<Rejection>> {
    if volumes.is_some() || !pod.disks.is_empty() {
        volumes::filter(profile, &snapshot.storage, pod, volumes, node).map_err(Arc::new)?;
    }
    if let Some(relations) = relations {
        relations.filter(limits, node.slot).map_err(Arc::clone)?;
    }
    // This is upstream's last filter. Testing the pod first keeps most attempts from reading the node's memory.
    let plugin = Plugin::NodeDeclaredFeatures;
    if !pod.required_features.is_empty()
        && profile.filters(plugin)
        && !node.features.include(pod.required_features)
    {
        return Err(Arc::new(Rejection::new(
            plugin.name(),
            "node(s) didn't match Pod's required features",
            false,
        )));
    }
    Ok(())
}

/// Checks that `pod` fits on `node`, both with and without the pods of equal or higher priority that are nominated to
/// that node. The pod must not take the capacity that was freed for them, and must not rely on their being scheduled
/// there.
pub fn fits(
    profile: &Profile,
    context: &Context,
    pod: &Pod,
    node: &Node,
    snapshot: &Snapshot,
) -> Result<(), Arc<Rejection>> {
    let nominated = snapshot.nominated_to(&node.name);
    let mut nominated = nominated.filter(|n| n.priority >= pod.priority && n.uid != pod.uid).peekable();
    if nominated.peek().is_some() {
        let (mut context, mut node) = (context.clone(), node.clone());
        for other in nominated {
            context.move_pod(pod, other, &node, 1, snapshot);
            node.add(other.clone());
        }
        context.filter(profile, pod, &node, snapshot)?;
    }
    context.filter(profile, pod, node, snapshot)
}

/// The result of filtering and scoring all nodes for a pod.
#[derive(Clone, Debug, PartialEq)]
pub struct Feasible {
    /// The feasible nodes, each as its slot (its index in the snapshot) and its total score, in the order of the slots.
    pub scores: Vec<(usize, i64)>,
    /// Why the other nodes were rejected.
    pub refused: Unschedulable,
}

/// Schedules one pod with the default profile and no caching: returns its node, or why none fits, and binds nothing.
/// `tie` breaks ties between equally good nodes.
pub fn schedule(pod: &Pod, snapshot: &Snapshot, tie: u64) -> Decision {
    let pod = Pod::complete(Arc::new(pod.clone()));
    decide(&Profile::default(), &pod, snapshot, &mut Memory::default(), tie)
}

/// Chooses a node for one pod, or says why none fits. `tie` breaks ties between equally good nodes.
pub fn decide(
    profile: &Profile,
    pod: &Arc<Pod>,
    snapshot: &Snapshot,
    memory: &mut Memory,
    tie: u64,
) -> Decision {
    // Prefer the node on which preemption has made room for this pod.
    if let Some(node) = feasible_nominated_node(profile, pod, snapshot, memory) {
        return Decision::Node(node);
    }

    // The cached results for earlier pods with the same requirements often avoid a visit to every node.
    if let Some(slot) = choose_from_caches(profile, pod, snapshot, memory, tie) {
        return Decision::Node(snapshot.nodes[slot].name.clone());
    }

    let feasible = feasible(profile, pod, snapshot, memory);
    tracing::debug!(
        nodes = feasible.refused.nodes,
        feasible = feasible.scores.len(),
        rejected_by = ?feasible.refused.plugins(),
        "filtered the nodes"
    );

    match choose(&feasible.scores, tie) {
        Some(slot) => Decision::Node(snapshot.nodes[slot].name.clone()),
        None => Decision::Unschedulable(feasible.refused),
    }
}

/// Chooses a node from cached results alone, and returns its slot (its index in the snapshot). This fast path for
/// [`choose`] collects no rejections, and visits only the nodes that can win if the cached ranking has the final
/// scores. Returns `None` if the pod needs a filter that is not cached or names its nodes, if any pod is nominated to a
/// node, or if no node is feasible.
fn choose_from_caches(
    profile: &Profile,
    pod: &Arc<Pod>,
    snapshot: &Snapshot,
    memory: &mut Memory,
    tie: u64,
) -> Option<usize> {
    let cached = pod.disks.is_empty()
        && pod.required_features.is_empty()
        && snapshot.nominated_nodes().is_empty()
        && named_nodes(pod).is_none()
        && matches!(volumes::of_pod(profile, pod, snapshot), Ok(None))
        && matches!(devices::of_pod(profile, pod, &snapshot.devices), Ok(None));
    if !cached {
        return None;
    }

    let rows = memory.rows.get(profile, pod, snapshot);
    let relations = memory.relations.get(profile, pod, snapshot);
    tracing::debug!(
        nodes = snapshot.known_nodes(),
        feasible = rows.feasible_slots().len(),
        "filtered the nodes, before pod affinity and topology spread"
    );

    let Some(relations) = relations else {
        return rows
            .choose(tie)
            .or_else(|| choose(&cached_totals(profile, &rows.feasible_slots(), rows, None), tie));
    };

    let limits = relations.for_pod(pod, snapshot);
    // Usually one of the highest-scoring nodes passes, and then no other can win.
    if let Some(ranking) = rows.final_ranking().filter(|_| relations.only_filter()) {
        let mut best = ranking.best_slots();
        relations.retain_feasible(&limits, &mut best);
        if let Some(at) = tie.checked_rem(best.len() as u64) {
            return Some(best[at as usize]);
        }
    }

    let mut slots = rows.feasible_slots();
    relations.retain_feasible(&limits, &mut slots);
    choose(&cached_totals(profile, &slots, rows, Some(relations)), tie)
}

/// Explains why a pod is unschedulable without visiting every node, in the common case that per-node filters reject all
/// nodes and preemption has no candidates. In any other case this returns `None`, and the caller must use [`decide`].
pub fn reject_early(
    profile: &Profile,
    pod: &Arc<Pod>,
    snapshot: &Snapshot,
    memory: &mut Memory,
) -> Option<Unschedulable> {
    let applies = snapshot.nominated_nodes().is_empty()
        && named_nodes(pod).is_none()
        && pod.claims.is_empty()
        && pod.device_claims.is_empty()
        && pod.offered_by_classes.is_empty();
    let counted = applies.then(|| memory.rows.get(profile, pod, snapshot).all_rejected())??;
    let may_preempt = snapshot.has_priority_below(pod.priority) && counted.iter().any(|(r, _)| r.resolvable);
    (!may_preempt).then(|| Unschedulable {
        nodes: snapshot.known_nodes(),
        counted,
        ..Unschedulable::default()
    })
}

/// Returns the slot (index in the snapshot) of a node with the highest score, from pairs of slot and score. `tie`
/// selects among equal nodes. `None` if `scores` is empty.
pub fn choose(scores: &[(usize, i64)], tie: u64) -> Option<usize> {
    let best = scores.iter().map(|(_, score)| *score).max()?;
    let ties = scores.iter().filter(|(_, score)| *score == best);
    let at = tie % ties.clone().count() as u64;
    ties.map(|(slot, _)| *slot).nth(at as usize)
}

/// The name of the node that the pod is nominated to, if the pod fits there now.
fn feasible_nominated_node(
    profile: &Profile,
    pod: &Arc<Pod>,
    snapshot: &Snapshot,
    memory: &mut Memory,
) -> Option<String> {
    let node = snapshot.nomination(&pod.uid).and_then(|name| snapshot.node(name)).filter(|n| n.known)?;
    let context = Context::new(profile, pod, snapshot, memory).ok()?;
    fits(profile, &context, pod, node, snapshot).is_ok().then(|| node.name.clone())
}

/// Filters and scores all nodes for a pod. Returns the feasible nodes with their scores, and why the others were
/// rejected.
pub fn feasible(profile: &Profile, pod: &Arc<Pod>, snapshot: &Snapshot, memory: &mut Memory) -> Feasible {
    let mut refused = Unschedulable { nodes: snapshot.known_nodes(), ..Unschedulable::default() };
    let reject_pod = |rejection: Rejection, mut refused: Unschedulable| {
        refused.others = Some(Arc::new(rejection));
        Feasible { scores: Vec::new(), refused }
    };

    let names = named_nodes(pod).filter(|_| profile.filters(Plugin::NodeAffinity));
    if names.as_ref().is_some_and(BTreeSet::is_empty) {
        return reject_pod(Rejection::new("NodeAffinity", "pod affinity terms conflict", false), refused);
    }

    let volumes = match volumes::of_pod(profile, pod, snapshot) {
        Ok(volumes) => volumes,
        Err(rejection) => return reject_pod(rejection, refused),
    };
    let devices = match devices::of_pod(profile, pod, &snapshot.devices) {
        Ok(devices) => devices,
        Err(rejection) => return reject_pod(rejection, refused),
    };

    let mut device_scores: BTreeMap<usize, i64> = BTreeMap::new();
    let Memory { rows, relations } = memory;
    let relations = relations.get(profile, pod, snapshot);
    let limits = relations.map(|r| r.for_pod(pod, snapshot)).unwrap_or_default();
    let needs_other_filters = relations.is_some()
        || volumes.is_some()
        || !pod.disks.is_empty()
        || !pod.required_features.is_empty();

    let nominated_nodes = snapshot.nominated_nodes();
    let mut filter = |slot: usize, row: &Row| {
        let node = &snapshot.nodes[slot];
        // Nominated pods are rare, and on few nodes.
        if !nominated_nodes.is_empty() && nominated_nodes.contains(node.name.as_str()) {
            let context = Context {
                relations: relations.map(Relations::simulation),
                limits: limits.clone(),
                volumes: volumes.clone(),
                // Nominated pods hold no devices yet.
                devices: None,
            };
            fits(profile, &context, pod, node, snapshot)?;
        }
        match &row.refused {
            Some(refusal) => return Err(refusal.clone()),
            None if needs_other_filters => {
                filter_others(profile, pod, node, snapshot, relations, &limits, volumes.as_ref())?;
            }
            None => {}
        }
        if let Some(devices) = &devices {
            let found = devices::allocate(&snapshot.devices, devices, node).map_err(Arc::new)?;
            device_scores.insert(slot, found.score());
        }
        Ok(())
    };

    let mut candidates = Vec::new();
    // A pod that names its nodes, as daemon pods do, is not filtered against the others.
    if let Some(names) = names {
        let nodes = names.iter().filter_map(|name| snapshot.node(name)).filter(|n| n.known);
        let named: BTreeMap<usize, Row> =
            nodes.map(|node| (node.slot, rows::row(profile, pod, node))).collect();
        for (slot, row) in &named {
            match filter(*slot, row) {
                Ok(()) => candidates.push(*slot),
                Err(refusal) if refusal.aborts => return refused.abort(&refusal),
                Err(refusal) => refused.rejections.push((*slot, refusal)),
            }
        }

        let reason = "node(s) didn't satisfy plugin(s) [NodeAffinity]";
        refused
            .counted
            .push((Arc::new(Rejection::new("NodeAffinity", reason, false)), refused.nodes - named.len()));
        let image_score = |slot| rows::image_score(pod, slot, snapshot);
        let mut scores = totals(profile, &candidates, |slot| &named[&slot], Some(image_score), relations);
        add_device_scores(profile, &mut scores, &device_scores);
        add_storage_scores(profile, &mut scores, volumes.as_ref(), snapshot);
        return Feasible { scores, refused };
    }

    let rows = rows.get(profile, pod, snapshot);
    for (slot, row) in rows.rows.iter().enumerate().filter(|(_, row)| row.known) {
        match filter(slot, row) {
            Ok(()) => candidates.push(slot),
            Err(refusal) if refusal.aborts => return refused.abort(&refusal),
            Err(refusal) => refused.rejections.push((slot, refusal)),
        }
    }

    let mut scores = cached_totals(profile, &candidates, rows, relations);
    add_device_scores(profile, &mut scores, &device_scores);
    add_storage_scores(profile, &mut scores, volumes.as_ref(), snapshot);
    Feasible { scores, refused }
}

/// Adds the weighted VolumeBinding score to each node's total. `totals` has pairs of slot (the node's index in the
/// snapshot) and score.
fn add_storage_scores(
    profile: &Profile,
    totals: &mut [(usize, i64)],
    volumes: Option<&PodVolumes>,
    snapshot: &Snapshot,
) {
    let weight = profile.weight(Plugin::VolumeBinding);
    let Some(volumes) = volumes.filter(|_| weight > 0) else { return };
    for (slot, total) in totals {
        *total += weight * volumes::score(profile, &snapshot.storage, volumes, &snapshot.nodes[*slot]);
    }
}

/// Adds the weighted DynamicResources score to each node's total, normalized so that the best node has 100. `totals`
/// and `scores`, the raw device scores, are by slot (the node's index in the snapshot).
fn add_device_scores(profile: &Profile, totals: &mut [(usize, i64)], scores: &BTreeMap<usize, i64>) {
    let weight = profile.weight(Plugin::DynamicResources);
    let greatest = totals.iter().filter_map(|(slot, _)| scores.get(slot)).max().copied().unwrap_or(0);
    if greatest > 0 {
        for (slot, total) in totals {
            *total += weight * 100 * scores.get(slot).copied().unwrap_or(0) / greatest;
        }
    }
}

/// The names of the only nodes that the pod's required node affinity allows, if every term selects nodes by
/// `metadata.name`, as a DaemonSet's pods do. Otherwise `None`.
fn named_nodes(pod: &Pod) -> Option<BTreeSet<&str>> {
    let affinity = pod.affinity.as_ref()?.node_affinity.as_ref()?;
    let terms = &affinity.required_during_scheduling_ignored_during_execution.as_ref()?.node_selector_terms;
    let mut all = BTreeSet::new();
    for term in terms {
        let mut names: Option<BTreeSet<&str>> = None;
        let fields = term.match_fields.iter().flatten();
        for field in fields.filter(|f| f.key == "metadata.name" && f.operator == "In") {
            let listed: BTreeSet<&str> = field.values.iter().flatten().map(String::as_str).collect();
            // One term's requirements must all hold.
            names = Some(match names {
                Some(known) => known.intersection(&listed).copied().collect(),
                None => listed,
            });
        }
        all.extend(names?);
    }
    (!terms.is_empty()).then_some(all)
}

/// Like [`totals`], with the per-node results from the cached `rows`.
fn cached_totals(
    profile: &Profile,
    slots: &[usize],
    rows: &Rows,
    relations: Option<&Relations>,
) -> Vec<(usize, i64)> {
    let image_score = rows.knows_images().then_some(|slot| rows.image_score(slot));
    totals(profile, slots, |slot| &rows.rows[slot], image_score, relations)
}

/// The weighted total score of each feasible node in `slots` (indices in the snapshot), as pairs of slot and score,
/// without the volume and device scores. `row` gives a node's own scores, and `relations` the inter-pod scores.
fn totals<'a>(
    profile: &Profile,
    slots: &[usize],
    row: impl Fn(usize) -> &'a Row,
    image_score: Option<impl Fn(usize) -> i64>,
    relations: Option<&Relations>,
) -> Vec<(usize, i64)> {
    const MAX: i64 = 100;
    // The taint and node affinity scores are normalized to their maximum among the candidates.
    let (taints, preferred) = slots
        .iter()
        .map(|slot| row(*slot))
        .fold((0, 0), |(taints, preferred), row| (row.soft_taints.max(taints), row.preferred.max(preferred)));
    let (taint_weight, affinity_weight) =
        (profile.weight(Plugin::TaintToleration), profile.weight(Plugin::NodeAffinity));
    let share = |score: i32, greatest: i32| {
        if greatest == 0 { 0 } else { MAX * i64::from(score) / i64::from(greatest) }
    };

    let mut totals: Vec<(usize, i64)> = slots
        .iter()
        .map(|slot| {
            let row = row(*slot);
            let score = i64::from(row.score)
                + taint_weight * (MAX - share(row.soft_taints, taints))
                + affinity_weight * share(row.preferred, preferred);
            (*slot, score)
        })
        .collect();

    let images = profile.weight(Plugin::ImageLocality);
    if let Some(image_score) = image_score.filter(|_| images > 0) {
        totals.iter_mut().for_each(|(slot, total)| *total += images * image_score(*slot));
    }

    let Some(relations) = relations.filter(|_| slots.len() > 1) else { return totals };
    let mut add = |weight: i64, scores: Option<Vec<i64>>| {
        for ((_, total), score) in totals.iter_mut().zip(scores.unwrap_or_default()) {
            *total += weight * score;
        }
    };
    let weight = profile.weight(Plugin::PodTopologySpread);
    if weight > 0 {
        add(weight, relations.score_spread(slots));
    }
    let weight = profile.weight(Plugin::InterPodAffinity);
    if weight > 0 {
        add(weight, relations.score_affinity(slots));
    }
    totals
}
