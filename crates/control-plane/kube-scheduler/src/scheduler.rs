//! The shell around the decision: informers feed snapshot and queue, bindings go out, outcomes are reported.

mod binding;
mod device_binding;
mod eviction;
mod failed_binding;
mod group_attempt;
mod group_preemption;
mod group_topology;
mod reporter;
mod state_lock;
mod status_patch;
#[cfg(test)]
mod tests;
mod volume_binding;
pub(crate) mod watch;
mod writes;

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use client::{Client, EventRecorder};
use hashbrown::HashMap;
use k8s_openapi::api::core::v1::Pod as ApiPod;
use k8s_openapi::api::resource::v1::ResourceClaim;
use tokio::sync::{Notify, OwnedSemaphorePermit};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::{Instrument, Span};

use self::binding::Placement;
use self::eviction::Eviction;
use self::group_attempt::Due;
use self::reporter::Reporter;
use self::state_lock::StateLock;
use self::writes::Writes;
use crate::cache::snapshot::Snapshot;
use crate::configuration::Configuration;
use crate::extender::{ExtenderError, Extenders, Filtered};
use crate::groups::{self, Groups};
use crate::metrics::{Ended, ExtensionPoint, Gauges, Metrics};
use crate::plugins::devices::{self, Allocations};
use crate::plugins::volumes::{self, Bindings};
use crate::pod::Pod;
use crate::preemption::{Budget, Candidate, Preemption, best, candidates};
use crate::profile::Profile;
use crate::queue::{Event, Queue};
use crate::schedule::{
    Context, Decision, Feasible, Memory, Rejection, Unschedulable, choose, decide, feasible, fits,
    reject_early,
};

/// Events that wait to be written. Pods are decided faster than that, and each pod of a burst should get its event.
const EVENTS_MAX: usize = 10_000;

#[derive(Default)]
pub(crate) struct Shared {
    pub(crate) state: StateLock,
    pub(crate) wake: Notify,
    /// Marked with every change of a claim, a volume or a node. Pods in PreBind wait for these.
    pub(crate) pre_bind_changes: tokio::sync::watch::Sender<()>,
    shutdown: CancellationToken,
    /// Held while the condition of a PodGroup is written, so that the last one stays.
    group_reports: tokio::sync::Mutex<()>,
}

/// A profile and its cached results.
struct ProfileState {
    profile: Arc<Profile>,
    memory: Memory,
}

#[derive(Default)]
pub(crate) struct State {
    pub(crate) snapshot: Snapshot,
    pub(crate) queue: Queue,
    /// Pods given a node that the API does not show yet.
    assumed: HashMap<String, String>,
    /// Interrupts the PreBind of an assumed pod, by its UID. The entry is removed before the binding is sent.
    in_pre_bind: HashMap<String, CancellationToken>,
    /// Where the API server has PodGroups.
    pub(crate) groups: Option<Groups>,
    /// By key.
    pub(crate) budgets: HashMap<String, Budget>,
    /// By scheduler name.
    profiles: HashMap<String, ProfileState>,
    /// How long the last decision looked for pods to evict, if it did.
    preemption_took: Option<Duration>,
}

impl State {
    pub(crate) fn pod_changed(&mut self, pod: Arc<Pod>) {
        if pod.finished || pod.deleting && pod.node_name.is_empty() {
            self.pod_gone(&pod.uid);
        } else if !pod.node_name.is_empty() {
            self.bound_pod_changed(pod);
        } else if self.profiles.contains_key(&pod.scheduler_name) {
            self.pending_pod_changed(pod);
        }
    }

    fn bound_pod_changed(&mut self, pod: Arc<Pod>) {
        let reported = self.queue.get(&pod.uid).map(|old| old.nominated_node.as_str());
        let nominated = self.snapshot.nomination(&pod.uid).or(reported);
        if nominated.is_some_and(|node| !node.is_empty() && node != pod.node_name) {
            self.nomination_released(&pod);
        }
        self.join_group(&pod);
        self.queue.remove(&pod.uid);
        self.snapshot.forget_nomination(&pod.uid);
        let assumed = self.forget_assumption(&pod.uid);

        // From now on, its spare may preempt.
        if pod.deleting && self.snapshot.placed(&pod.uid).is_some_and(|old| !old.deleting) {
            self.queue.cluster_changed_for(Event::Freed, Instant::now(), |other| other.is_spare_for(&pod));
        }

        let event = match self.snapshot.placed(&pod.uid) {
            None => Some(Event::Placed),
            Some(old) if old.node_name != pod.node_name || old.requests != pod.requests => Some(Event::Freed),
            Some(_) if assumed => Some(Event::Placed),
            // Terminating pods no longer count for topology spread.
            Some(old) => (old.labels != pod.labels || old.deleting != pod.deleting).then_some(Event::Placed),
        };
        self.snapshot.place(pod);
        if let Some(event) = event {
            self.queue.cluster_changed(event, Instant::now());
        }
    }

    fn pending_pod_changed(&mut self, pod: Arc<Pod>) {
        let old = self.queue.get(&pod.uid).cloned();
        let before = old.as_ref().map_or("", |old| old.nominated_node.as_str());
        if !self.assumed.contains_key(&pod.uid) {
            // What was decided here may not have reached the API yet; only a change there overrules it.
            let decided = self.snapshot.nomination(&pod.uid).unwrap_or_default().to_owned();
            let overrules =
                pod.nominated_node != before && (!pod.nominated_node.is_empty() || decided == before);
            self.snapshot.nominate(pod.clone(), if overrules { &pod.nominated_node } else { &decided });
        }
        if !before.is_empty() && before != pod.nominated_node {
            self.nomination_released(&pod);
        }

        // What the scheduler itself writes to the status is no reason to try again.
        let retry = old.is_none_or(|old| {
            old.labels != pod.labels
                || old.gates != pod.gates
                || old.tolerations != pod.tolerations
                || old.requests != pod.requests
                || old.device_claim_statuses != pod.device_claim_statuses
        });
        self.queue.put(pod.clone(), retry);
        self.join_group(&pod);
    }

    /// Requeues the pods that had to leave room for `pod` on the node that it was nominated to.
    fn nomination_released(&mut self, pod: &Pod) {
        // A group's nominations may move with each attempt, which must not cause its next one.
        let is_fellow =
            |other: &Pod| pod.group.is_some() && other.group == pod.group && other.namespace == pod.namespace;
        self.queue.cluster_changed_for(Event::Freed, Instant::now(), |other| {
            other.priority <= pod.priority && other.uid != pod.uid && !is_fellow(other)
        });
    }

    fn clear_nomination(&mut self, pod: &Pod) {
        if self.snapshot.forget_nomination(&pod.uid) {
            self.nomination_released(pod);
        }
    }

    fn gauges(&self) -> Gauges {
        let (nodes, pods) = self.snapshot.sizes();
        let (waiting, incoming) = (self.queue.waiting(), self.queue.incoming().clone());
        Gauges { waiting, incoming, nodes, pods, assumed: self.assumed.len() }
    }

    /// Whether a pod still looks for a node or is being bound to one.
    pub(crate) fn is_waiting(&self, uid: &str) -> bool {
        self.queue.contains(uid)
    }

    /// Returns whether the pod was assumed on a node. Its PreBind ends.
    fn forget_assumption(&mut self, uid: &str) -> bool {
        if let Some(interrupt) = self.in_pre_bind.remove(uid) {
            interrupt.cancel();
        }
        self.assumed.remove(uid).is_some()
    }

    /// The binding failed: the pod is retried, unless the informer shows that it is gone or on a node.
    fn not_bound(&mut self, uid: &str) {
        if self.forget_assumption(uid) && self.snapshot.displace(uid) {
            self.snapshot.evicted.remove(uid);
            self.queue.cluster_changed(Event::Freed, Instant::now());
        }
        self.queue.back_off(uid, Instant::now());
    }

    /// Drops the volumes and devices that were assumed for a pod. The caches show what has been written of them.
    fn forget_claims(&mut self, volumes: &Bindings, devices: &Allocations) {
        self.snapshot.storage.take_back(&volumes.found, &volumes.to_provision);
        for (claim, _) in devices.claims.iter().filter(|(_, allocation)| allocation.is_some()) {
            self.snapshot.devices.settle(claim);
        }
    }

    pub(crate) fn pod_gone(&mut self, uid: &str) {
        self.queue.remove(uid);
        self.forget_assumption(uid);
        self.snapshot.evicted.remove(uid);
        if let Some(groups) = &mut self.groups {
            groups.leave(uid);
        }
        let had_room = self.snapshot.displace(uid);
        if self.snapshot.forget_nomination(uid) || had_room {
            self.queue.cluster_changed(Event::Freed, Instant::now());
        }
    }

    /// Takes a pod as running on a node until the API shows it, or the binding fails.
    fn assume(&mut self, profile: &Profile, pod: &Arc<Pod>, node: String) -> Outcome {
        if !self.is_waiting(&pod.uid) {
            return Outcome::Nothing;
        }
        let volumes = match volumes::of_pod(profile, pod, &self.snapshot) {
            Ok(Some(own)) => {
                let storage = &self.snapshot.storage;
                let node = self.snapshot.node(&node);
                node.and_then(|node| volumes::binding(storage, Some(&own), node).ok()).unwrap_or_default()
            }
            _ => Bindings::default(),
        };
        let devices = match devices::of_pod(profile, pod, &self.snapshot.devices) {
            Ok(Some(own)) => {
                let node = self.snapshot.node(&node);
                node.map(|node| devices::allocate(&self.snapshot.devices, &own, node))
            }
            _ => None,
        };
        let devices = match devices.transpose() {
            Ok(devices) => devices.unwrap_or_default(),
            // A search that has just succeeded may time out when it is repeated.
            Err(rejection) => return Outcome::Failed(rejection.reasons.join(", ")),
        };
        for (claim, allocation) in &devices.claims {
            if let Some(allocation) = allocation {
                let group = groups::key(pod).filter(|_| pod.member.is_some());
                self.snapshot.devices.assume_in_group(claim, allocation, group);
            }
        }
        self.snapshot.storage.assume(&volumes.found, &volumes.to_provision, &node);
        let assumed = Pod { node_name: node.clone(), ..(**pod).clone() };
        self.snapshot.forget_nomination(&pod.uid);
        self.snapshot.place(Arc::new(assumed.trimmed()));
        self.assumed.insert(pod.uid.clone(), node.clone());
        Outcome::Bind { node, volumes, devices }
    }

    fn decide(&mut self, pod: &Arc<Pod>) -> Outcome {
        let Some(cached) = self.profiles.get_mut(&pod.scheduler_name) else { return Outcome::Nothing };
        let profile = cached.profile.clone();
        if let Some(why) = reject_early(&profile, pod, &self.snapshot, &mut cached.memory) {
            return self.refused(&profile, pod, why, false);
        }
        match decide(&profile, pod, &self.snapshot, &mut cached.memory, rand::random()) {
            Decision::Node(node) => self.assume(&profile, pod, node),
            Decision::Unschedulable(why) => self.refused(&profile, pod, why, false),
        }
    }

    /// The nodes that a pod's extenders filter.
    fn feasible(&mut self, pod: &Arc<Pod>) -> Option<Feasible> {
        let cached = self.profiles.get_mut(&pod.scheduler_name)?;
        Some(feasible(&cached.profile, pod, &self.snapshot, &mut cached.memory))
    }

    /// What follows from the extenders' scores and refusals; they are `consulted` on victims too.
    fn select(&mut self, pod: &Arc<Pod>, found: Feasible, filtered: Filtered, consulted: bool) -> Outcome {
        let Some(cached) = self.profiles.get_mut(&pod.scheduler_name) else { return Outcome::Nothing };
        let profile = cached.profile.clone();
        if !self.queue.contains(&pod.uid) {
            return Outcome::Nothing;
        }
        let known = |name: &str| self.snapshot.node(name).filter(|n| n.known).map(|n| n.slot);
        let mut scores: Vec<(usize, i64)> =
            filtered.scores.iter().filter_map(|(name, score)| Some((known(name)?, *score))).collect();
        let nominated = self.snapshot.nomination(&pod.uid).and_then(known);
        if let Some((_, score)) = scores.iter_mut().find(|(slot, _)| Some(*slot) == nominated) {
            *score = i64::MAX;
        }

        // The cluster may have changed while the extenders were asked.
        let context = Context::new(&profile, pod, &self.snapshot, &mut cached.memory).map_err(Arc::new);
        let mut why = found.refused;
        while let Some(slot) = choose(&scores, rand::random()) {
            let node = &self.snapshot.nodes[slot];
            let context = context.as_ref().map_err(Arc::clone);
            let Err(rejection) =
                context.and_then(|context| fits(&profile, context, pod, node, &self.snapshot))
            else {
                let node = node.name.clone();
                return self.assume(&profile, pod, node);
            };
            why.rejections.push((slot, rejection));
            scores.retain(|(other, _)| *other != slot);
        }

        let refused = filtered.refused.into_iter();
        why.rejections.extend(refused.filter_map(|(name, why)| Some((known(&name)?, Arc::new(why)))));
        self.refused(&profile, pod, why, consulted)
    }

    /// Nominates the pod to the candidate's node, whose victims are to be evicted.
    fn evict(&mut self, pod: &Arc<Pod>, mut why: Unschedulable, candidate: Candidate) -> Outcome {
        why.preemption = format!(
            "preemption: found a potential placement for pod on node {}, preempting {} victims",
            candidate.node,
            candidate.victims.len()
        );

        // Those of less priority may find another place sooner than this one.
        let lesser = self.snapshot.nominated_to(&candidate.node);
        let displaced: Vec<_> = lesser.filter(|p| p.priority < pod.priority).cloned().collect();
        for other in &displaced {
            self.snapshot.forget_nomination(&other.uid);
            self.queue.retry(&other.uid);
        }
        self.snapshot.nominate(pod.clone(), &candidate.node);
        Outcome::Evict { why, candidate, displaced }
    }

    /// Preemption does not help.
    fn no_help(&mut self, pod: &Arc<Pod>, mut why: Unschedulable, reason: &str) -> Outcome {
        self.queue.unschedulable(&pod.uid, why.plugins(), Instant::now());
        self.clear_nomination(pod);
        why.preemption = format!("preemption: {reason}");
        Outcome::Wait { why, nominated: Some(String::new()), misplaced: None }
    }

    /// No node is feasible: tries preemption, in which extenders take part if they are to be `consulted`.
    fn refused(
        &mut self,
        profile: &Profile,
        pod: &Arc<Pod>,
        mut why: Unschedulable,
        consulted: bool,
    ) -> Outcome {
        if let Some(error) = why.error {
            return Outcome::Failed(error);
        }
        let devices = devices::of_pod(profile, pod, &self.snapshot.devices).ok().flatten();
        let misplaced = devices.as_ref().and_then(|own| {
            let reasons: Vec<&Rejection> = why.rejections.iter().map(|(_, r)| &**r).collect();
            devices::misplaced(own, pod, &reasons).cloned()
        });
        if let Some(reason) = pod.member.as_ref().and_then(|member| member.spares_others) {
            // What the pod waits for depends on the rest of its group.
            if profile.preempts && why.nodes > 0 {
                why.preemption = format!("preemption: {reason}");
            }
            return Outcome::Wait { why, nominated: None, misplaced };
        }
        if why.nodes == 0 {
            self.queue.unschedulable(&pod.uid, why.plugins(), Instant::now());
            self.clear_nomination(pod);
            return Outcome::Wait { why, nominated: Some(String::new()), misplaced };
        }
        if !profile.preempts {
            self.queue.unschedulable(&pod.uid, why.plugins(), Instant::now());
            return Outcome::Wait { why, nominated: None, misplaced };
        }
        let budgets: Vec<Budget> = self.budgets.values().cloned().collect();
        let Some(cached) = self.profiles.get_mut(&pod.scheduler_name) else { return Outcome::Nothing };
        let memory = &mut cached.memory;
        let began = Instant::now();
        let found = candidates(profile, pod, &self.snapshot, memory, &why, &budgets, rand::random());
        self.preemption_took = Some(began.elapsed());
        match found {
            Ok(candidates) if consulted => Outcome::Consult { why, candidates },
            Ok(candidates) => match best(candidates) {
                Some(candidate) => self.evict(pod, why, candidate),
                None => Outcome::Nothing,
            },
            Err(Preemption::NotEligible(reason)) => {
                self.queue.unschedulable(&pod.uid, why.plugins(), Instant::now());
                why.preemption = format!("preemption: {reason}");
                Outcome::Wait { why, nominated: None, misplaced }
            }
            Err(Preemption::NoHelp(reason)) => match self.no_help(pod, why, &reason) {
                Outcome::Wait { why, nominated, .. } => Outcome::Wait { why, nominated, misplaced },
                other => other,
            },
            Err(Preemption::Evict(candidate)) => self.evict(pod, why, candidate),
        }
    }
}

/// What became of one attempt.
enum Outcome {
    /// The pod has left the queue.
    Nothing,
    /// An error aborted the attempt.
    Failed(String),
    Bind {
        node: String,
        volumes: Bindings,
        devices: Allocations,
    },
    /// `nominated` is the nominated node to report, empty to clear it.
    Wait {
        why: Unschedulable,
        nominated: Option<String>,
        /// A claim of the pod whose devices are where the pod cannot go.
        misplaced: Option<Arc<ResourceClaim>>,
    },
    /// Extenders choose among those who might go.
    Consult {
        why: Unschedulable,
        candidates: Vec<Candidate>,
    },
    /// A node is feasible. Whether the pod gets it depends on its group.
    Found {
        node: String,
    },
    /// A node is feasible, but the pod's group cannot be scheduled.
    Held {
        message: &'static str,
        /// The nominated node to report, empty to clear it.
        nominated: String,
    },
    /// Victims are evicted for the pod; the `displaced` pods lose their nomination.
    Evict {
        why: Unschedulable,
        candidate: Candidate,
        displaced: Vec<Arc<Pod>>,
    },
}

/// The span of a pod's scheduling attempt. At error level, so that every warning names the pod.
fn attempt_span(pod: &Pod) -> Span {
    tracing::error_span!("schedule", pod = %format_args!("{}/{}", pod.namespace, pod.name))
}

/// Runs until `shutdown`.
pub async fn run(
    configuration: Configuration,
    client: Client,
    metrics: Arc<Metrics>,
    shutdown: CancellationToken,
) -> Result<()> {
    let mut recorders = HashMap::new();
    let shared = Arc::new(Shared { shutdown: shutdown.clone(), ..Shared::default() });
    let running = Arc::downgrade(&shared);
    metrics.follow(move || {
        let shared = running.upgrade()?;
        let gauges = shared.state.lock().gauges();
        Some(gauges)
    });
    {
        let mut state = shared.state.lock();
        state.queue = Queue::new(configuration.backoff).retrying_after(configuration.unschedulable_max);
        for profile in configuration.profiles {
            let recorder = client.recorder_with_capacity(&*profile.name, "", EVENTS_MAX);
            recorders.insert(profile.name.clone(), recorder);
            let cached = ProfileState { profile: Arc::new(profile), memory: Memory::default() };
            state.profiles.insert(cached.profile.name.clone(), cached);
        }
    }
    let extenders = Extenders::connect(configuration.extenders).await?;
    shutdown.run_until_cancelled(watch::start(&client, &shared)).await;
    let scheduler =
        Scheduler { client: Arc::new(client), shared, metrics, recorders, extenders: Arc::new(extenders) };
    scheduler.decide_until(shutdown).await;
    Ok(())
}

struct Scheduler {
    client: Arc<Client>,
    shared: Arc<Shared>,
    metrics: Arc<Metrics>,
    /// By profile.
    recorders: HashMap<String, EventRecorder>,
    extenders: Arc<Extenders>,
}

impl Scheduler {
    async fn decide_until(&self, shutdown: CancellationToken) {
        let mut writes = Writes::new();
        while !shutdown.is_cancelled() {
            let (next, deadline) = {
                let mut state = self.shared.state.lock();
                (state.next(Instant::now()), state.queue.deadline())
            };
            if let Some(next) = next {
                match next {
                    Due::Pod(pod) => {
                        let span = attempt_span(&pod);
                        self.decide(pod, &mut writes).instrument(span).await;
                    }
                    Due::Group(group, pods) => self.decide_group(&group, pods, &mut writes).await,
                }
                continue;
            }
            let timer = async {
                match deadline {
                    Some(at) => tokio::time::sleep_until(at).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                () = shutdown.cancelled() => break,
                () = self.shared.wake.notified() => {}
                () = timer => {}
                Some(_) = writes.join_next() => {}
            }
        }
        while writes.join_next().await.is_some() {}
    }

    async fn decide(&self, pod: Arc<Pod>, writes: &mut Writes) {
        let Some(permit) = writes.permit().await else { return };
        let began = Instant::now();
        let pod = {
            // The pod may have changed during the wait for the permit.
            let state = self.shared.state.lock();
            let Some(pod) = state.queue.get(&pod.uid) else { return };
            devices::extended::with_classes(pod.clone(), &state.snapshot.devices)
        };
        let Some(this) = self.reporter(&pod) else { return };

        if !pod.gates.is_empty() && this.profile.gates {
            tracing::debug!(
                gates = ?pod.gates,
                "not scheduling the pod until its scheduling gates are removed"
            );

            let message = format!("Scheduling is blocked due to non-empty scheduling gates: {:?}", pod.gates);
            self.shared.state.lock().queue.hold(&pod.uid, "SchedulingGates", Instant::now());
            writes.report(&pod.uid, this.condition(&pod, "SchedulingGated", &message, None), permit);
            return;
        }
        if devices::awaits_generated_claim(&this.profile, &pod) {
            tracing::debug!("not scheduling the pod until its ResourceClaims are created");
            // Every such pod waits briefly, which is no failure to report. Its next status update requeues it.
            self.shared.state.lock().queue.hold(&pod.uid, devices::NAME, Instant::now());
            return;
        }

        let outcome = self.find_node(&pod).await;
        self.carry_out(this, pod, outcome, began, permit, writes);
    }

    async fn find_node(&self, pod: &Arc<Pod>) -> Outcome {
        let began = Instant::now();
        if !pod.device_claims.is_empty() {
            self.shared.state.lock().snapshot.devices.now = jiff::Timestamp::now();
        }
        let outcome = match self.extenders.interested(pod) {
            false => match self.shared.run_step(pod, State::decide).await {
                Some(outcome) => outcome,
                None => return Outcome::Nothing,
            },
            true => self
                .decide_with_extenders(pod)
                .await
                .unwrap_or_else(|error| Outcome::Failed(error.to_string())),
        };
        let took = began.elapsed();
        self.metrics.decided(took);
        self.measure_decision(pod, &outcome, took);
        outcome
    }

    fn measure_decision(&self, pod: &Pod, outcome: &Outcome, took: Duration) {
        let profile = &*pod.scheduler_name;
        let status = match outcome {
            Outcome::Bind { .. } | Outcome::Found { .. } => "Success",
            Outcome::Failed(_) => "Error",
            _ => "Unschedulable",
        };
        let is_refused = !matches!(outcome, Outcome::Bind { .. } | Outcome::Found { .. });
        let preemption = if is_refused { self.shared.state.lock().preemption_took.take() } else { None };
        let filtering = took.saturating_sub(preemption.unwrap_or_default());
        self.metrics.extension_point(ExtensionPoint::Filter, status, profile, filtering);
        if let Some(took) = preemption {
            let status = if matches!(outcome, Outcome::Evict { .. }) { "Success" } else { "Unschedulable" };
            self.metrics.extension_point(ExtensionPoint::PostFilter, status, profile, took);
        }
    }

    /// Binds the pod, makes room for it or reports why it has no node. Others are decided meanwhile.
    fn carry_out(
        &self,
        this: Reporter,
        pod: Arc<Pod>,
        outcome: Outcome,
        began: Instant,
        permit: OwnedSemaphorePermit,
        writes: &mut Writes,
    ) {
        let ended = |ended: Ended| self.metrics.ended(&pod.scheduler_name, ended, began.elapsed());
        match outcome {
            Outcome::Nothing | Outcome::Consult { .. } | Outcome::Found { .. } => {}
            Outcome::Bind { node, volumes, devices } => {
                tracing::debug!(node, "chose a node for the pod");
                let placement = Placement::new(&self.shared, pod.clone(), node, volumes, devices);
                writes.spawn_for(&pod.uid, this.bind(placement, began, permit));
            }
            Outcome::Failed(message) => {
                ended(Ended::Error);
                self.shared.state.lock().queue.back_off(&pod.uid, Instant::now());
                self.shared.state.lock().clear_nomination(&pod);
                writes.report(&pod.uid, this.failed(&pod, "SchedulerError", &message, Some("")), permit);
            }
            Outcome::Held { message, nominated } => {
                ended(Ended::Unschedulable);
                writes.report(
                    &pod.uid,
                    this.failed(&pod, "Unschedulable", message, Some(&nominated)),
                    permit,
                );
            }
            Outcome::Wait { why, nominated, misplaced } => {
                ended(Ended::Unschedulable);
                let report = this.failed(&pod, "Unschedulable", &why.message(), nominated.as_deref());
                let Some(claim) = misplaced else { return writes.report(&pod.uid, report, permit) };
                let uid = pod.uid.clone();
                writes.spawn_for(&pod.uid, async move {
                    device_binding::deallocate(&this.client, &this.shared, &uid, &claim).await;
                    report.send().await;
                    drop(permit);
                });
            }
            Outcome::Evict { why, candidate, displaced } => {
                tracing::debug!(
                    node = candidate.node,
                    priority = pod.priority,
                    victims = ?candidate.victims.iter().map(|victim| victim.key()).collect::<Vec<_>>(),
                    "preempting pods of lower priority to make room"
                );

                ended(Ended::Unschedulable);
                for other in displaced {
                    writes.spawn_for(&other.uid, this.nominate(&other, "").send());
                }
                let report = this.failed(&pod, "Unschedulable", &why.message(), Some(&candidate.node));
                let eviction = Eviction {
                    kind: "pod",
                    uid: pod.uid.clone(),
                    place: candidate.node,
                    preemptors: vec![pod.clone()],
                    victims: candidate.victims,
                    refused_by: why.plugins(),
                };
                writes.spawn_for(&pod.uid, async move {
                    report.send().await;
                    this.evict(eviction).await;
                    drop(permit);
                });
            }
        }
    }

    /// As [`State::decide`], with what extenders have to say.
    async fn decide_with_extenders(&self, pod: &Arc<Pod>) -> Result<Outcome, ExtenderError> {
        let filter = |state: &mut State, pod: &Arc<Pod>| {
            let found = state.feasible(pod)?;
            let name = |(slot, score): &(usize, i64)| (state.snapshot.nodes[*slot].name.clone(), *score);
            let names: Vec<(String, i64)> = found.scores.iter().map(name).collect();
            Some((found, names))
        };
        let Some((found, names)) = self.shared.run_step(pod, filter).await.flatten() else {
            return Ok(Outcome::Nothing);
        };

        let object = self.client.informer::<ApiPod>().get(&pod.namespace, &pod.name);
        let nodes = self.client.informer::<k8s_openapi::api::core::v1::Node>();
        let filtered = self.extenders.filter_and_score(pod, object.as_deref(), names, nodes.raw()).await?;

        let consulted = self.extenders.preempt(pod);
        let select = move |state: &mut State, pod: &Arc<Pod>| state.select(pod, found, filtered, consulted);
        let outcome = self.shared.run_step(pod, select).await.unwrap_or(Outcome::Nothing);
        self.consult(pod, object.as_deref(), outcome).await
    }

    /// Lets the extenders that take part in preemption choose among the candidates.
    async fn consult(
        &self,
        pod: &Arc<Pod>,
        object: Option<&apimachinery::object::Encoded>,
        outcome: Outcome,
    ) -> Result<Outcome, ExtenderError> {
        let Outcome::Consult { why, candidates } = outcome else { return Ok(outcome) };
        let pods = self.client.informer::<ApiPod>();
        let left = self.extenders.process_preemption(pod, object, candidates, pods.raw()).await?;
        let mut state = self.shared.state.lock();
        Ok(match best(left) {
            _ if !state.is_waiting(&pod.uid) => Outcome::Nothing,
            Some(candidate) => state.evict(pod, why, candidate),
            None => state.no_help(pod, why, "no extender found victims"),
        })
    }

    fn reporter(&self, pod: &Pod) -> Option<Reporter> {
        let state = self.shared.state.lock();
        Some(Reporter {
            client: self.client.clone(),
            shared: self.shared.clone(),
            metrics: self.metrics.clone(),
            recorder: self.recorders.get(&pod.scheduler_name)?.clone(),
            profile: state.profiles.get(&pod.scheduler_name)?.profile.clone(),
            binder: self.extenders.binder(pod),
        })
    }
}
