//! The shell around the decision: informers feed snapshot and queue, bindings go out, outcomes are reported.

mod device_binding;
mod failed_binding;
mod group_attempt;
mod group_preemption;
mod group_topology;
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
use k8s_openapi::api::core::v1::{Binding, ObjectReference, Pod as ApiPod};
use k8s_openapi::api::resource::v1::ResourceClaim;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::api::{DeleteParams, Patch, PatchParams, PostParams, Preconditions};
use parking_lot::Mutex;
use serde_json::json;
use tokio::sync::{Notify, OwnedSemaphorePermit};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use self::group_attempt::Due;
use self::status_patch::NotScheduled;
use self::writes::Writes;
use crate::cache::snapshot::Snapshot;
use crate::configuration::Configuration;
use crate::extender::{Extender, ExtenderError, Extenders, Filtered};
use crate::groups::{self, Groups};
use crate::metrics::{Ended, ExtensionPoint, Gauges, Metrics};
use crate::plugins::devices::{self, Allocations};
use crate::plugins::volumes::{self, Bindings};
use crate::pod::Pod;
use crate::preemption::{Budget, Candidate, Preemption, best, candidates};
use crate::profile::Profile;
use crate::queue::{Event, Queue};
use crate::schedule::{
    Decision, Feasible, Memory, Rejection, Unschedulable, choose, decide, feasible, reject_early,
};

/// Events that wait to be written. Pods are decided faster than that, and each pod of a burst should get its event.
const EVENTS_MAX: usize = 10_000;
/// No event of the cluster opens a gate.
const GATED: [&str; 1] = ["SchedulingGates"];

#[derive(Default)]
pub(crate) struct Shared {
    pub(crate) state: Mutex<State>,
    pub(crate) wake: Notify,
    /// Marked with every change of a claim, of storage or of devices, and of a volume.
    pub(crate) storage_changed: tokio::sync::watch::Sender<()>,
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
        if pod.finished {
            self.pod_gone(&pod.uid);
        } else if !pod.node_name.is_empty() {
            self.join_group(&pod);
            self.queue.remove(&pod.uid);
            let assumed = self.assumed.remove(&pod.uid).is_some();
            self.snapshot.forget_nomination(&pod.uid);
            let event = match self.snapshot.placed(&pod.uid) {
                None => Some(Event::Placed),
                Some(_) if assumed => Some(Event::Placed),
                Some(old) if old.node_name != pod.node_name || old.requests != pod.requests => {
                    Some(Event::Freed)
                }
                // Terminating pods no longer count for topology spread.
                Some(old) => {
                    (old.labels != pod.labels || old.deleting != pod.deleting).then_some(Event::Placed)
                }
            };
            self.snapshot.place(pod);
            if let Some(event) = event {
                self.queue.cluster_changed(event, Instant::now());
            }
        } else if pod.deleting {
            self.pod_gone(&pod.uid);
        } else if self.profiles.contains_key(&pod.scheduler_name) && !self.assumed.contains_key(&pod.uid) {
            let old = self.queue.get(&pod.uid).cloned();
            // What was decided here may not have reached the API yet; only a change there overrules it.
            if old.as_ref().is_none_or(|old| old.nominated_node != pod.nominated_node) {
                self.snapshot.nominate(pod.clone(), &pod.nominated_node);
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

    /// The binding failed: the pod is where it was before, unless it is gone or the API shows it on a node.
    fn not_bound(&mut self, uid: &str, gone: bool) {
        if self.assumed.remove(uid).is_some() && self.snapshot.displace(uid) {
            self.queue.cluster_changed(Event::Freed, Instant::now());
        }
        if gone {
            self.queue.remove(uid);
        } else {
            self.queue.back_off(uid, Instant::now());
        }
    }

    /// The pod's claims of devices are written, or will not be. Returns whether the pod is gone.
    fn devices_done(&mut self, uid: &str, devices: &Allocations, bound: bool) -> bool {
        for (claim, _) in devices.claims.iter().filter(|(_, allocation)| allocation.is_some()) {
            self.snapshot.devices.settle(claim);
        }
        self.queue.cluster_changed(Event::Devices, Instant::now());
        let gone = !self.is_waiting(uid);
        if !bound {
            self.not_bound(uid, gone);
        }
        gone
    }

    /// The pod's volumes are bound, or will not be. Returns whether the pod is gone.
    fn volumes_done(&mut self, uid: &str, volumes: &Bindings, bound: bool) -> bool {
        self.snapshot.storage.take_back(&volumes.found, &volumes.to_provision);
        let gone = !self.is_waiting(uid);
        if !bound {
            self.not_bound(uid, gone);
        }
        gone
    }

    pub(crate) fn pod_gone(&mut self, uid: &str) {
        self.queue.remove(uid);
        self.assumed.remove(uid);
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
                node.and_then(|node| devices::allocate(&self.snapshot.devices, &own, node).ok())
            }
            _ => None,
        };
        let devices = devices.unwrap_or_default();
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
        let Some(profile) = self.profiles.get(&pod.scheduler_name).map(|j| j.profile.clone()) else {
            return Outcome::Nothing;
        };
        if !self.queue.contains(&pod.uid) {
            return Outcome::Nothing;
        }
        let known = |name: &str| self.snapshot.node(name).filter(|n| n.known).map(|n| n.slot);
        let scores: Vec<(usize, i64)> =
            filtered.scores.iter().filter_map(|(name, score)| Some((known(name)?, *score))).collect();
        if let Some(slot) = choose(&scores, rand::random()) {
            let node = self.snapshot.nodes[slot].name.clone();
            return self.assume(&profile, pod, node);
        }
        let mut why = found.refused;
        let refused = filtered.refused.into_iter();
        why.rejections.extend(refused.filter_map(|(name, why)| Some((known(&name)?, Arc::new(why)))));
        self.refused(&profile, pod, why, consulted)
    }

    /// Nominates the pod to the candidate's node, whose victims are to be evicted.
    fn evict(&mut self, pod: &Arc<Pod>, why: Unschedulable, candidate: Candidate) -> Outcome {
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
        self.snapshot.forget_nomination(&pod.uid);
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
            self.queue.back_off(&pod.uid, Instant::now());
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
        if why.nodes == 0 || !profile.preempts {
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

/// Runs until `shutdown`.
pub async fn run(
    configuration: Configuration,
    client: Client,
    metrics: Arc<Metrics>,
    shutdown: CancellationToken,
) -> Result<()> {
    let mut recorders = HashMap::new();
    let shared = Arc::new(Shared::default());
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
    watch::start(&client, &shared).await;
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
        loop {
            let (next, deadline) = {
                let mut state = self.shared.state.lock();
                (state.next(Instant::now()), state.queue.deadline())
            };
            if let Some(next) = next {
                match next {
                    Due::Pod(pod) => self.decide(pod, &mut writes).await,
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
        let pod = devices::extended::with_classes(pod, &self.shared.state.lock().snapshot.devices);
        let Some(this) = self.reporter(&pod) else { return };
        if !pod.gates.is_empty() && this.profile.gates {
            let message = format!("Scheduling is blocked due to non-empty scheduling gates: {:?}", pod.gates);
            self.shared.state.lock().queue.unschedulable(&pod.uid, GATED.into(), Instant::now());
            writes.spawn(async move {
                this.condition(&pod, "SchedulingGated", &message, None).await;
                drop(permit);
            });
            return;
        }
        if devices::awaits_generated_claim(&this.profile, &pod) {
            // Every such pod waits briefly, which is no failure to report. Its next status update requeues it.
            self.shared.state.lock().queue.unschedulable(&pod.uid, [devices::NAME].into(), Instant::now());
            return;
        }
        let outcome = self.find_node(&pod).await;
        self.carry_out(this, pod, outcome, began, permit, writes);
    }

    async fn find_node(&self, pod: &Arc<Pod>) -> Outcome {
        let began = Instant::now();
        let outcome = match self.extenders.interested(pod) {
            false => {
                let mut state = self.shared.state.lock();
                match state.queue.contains(&pod.uid) {
                    true => state.decide(pod),
                    false => return Outcome::Nothing,
                }
            }
            true => self.decide_with_extenders(pod).await.unwrap_or_else(|error| {
                self.shared.state.lock().queue.back_off(&pod.uid, Instant::now());
                Outcome::Failed(error.to_string())
            }),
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
        if matches!(outcome, Outcome::Nothing) {
            return;
        }
        if let Outcome::Wait { why, nominated, misplaced } = outcome {
            self.metrics.ended(&pod.scheduler_name, Ended::Unschedulable, began.elapsed());
            // This task does not hold the pod, so that the queue can update it in place when the new condition comes back.
            let report = this.unschedulable(&pod, &why, nominated.as_deref());
            writes.spawn(async move {
                if let Some(claim) = misplaced {
                    Box::pin(device_binding::deallocate(&this.client, &claim)).await;
                }
                report.await;
                drop(permit);
            });
            return;
        }
        let (shared, metrics) = (self.shared.clone(), self.metrics.clone());
        let (attempts, flushed) = {
            let queue = &shared.state.lock().queue;
            (queue.attempts(&pod.uid), queue.was_flushed(&pod.uid))
        };
        // The task is as large as its largest branch, so the large ones are boxed.
        writes.spawn(async move {
            let ended = |ended: Ended| metrics.ended(&pod.scheduler_name, ended, began.elapsed());
            let point = |point: ExtensionPoint, succeeded: bool, since: Instant| {
                let status = if succeeded { "Success" } else { "Error" };
                metrics.extension_point(point, status, &pod.scheduler_name, since.elapsed());
            };
            match outcome {
                Outcome::Nothing | Outcome::Wait { .. } | Outcome::Consult { .. } | Outcome::Found { .. } => {
                }
                Outcome::Failed(message) => {
                    ended(Ended::Error);
                    this.failed(&pod, "SchedulerError", &message, None).await;
                    drop(permit);
                }
                Outcome::Bind { node, volumes, devices } => {
                    let mut permit = Some(permit);
                    let since = Instant::now();
                    if !volumes.is_empty() {
                        // Other pods are bound while volumes are provisioned.
                        permit = None;
                        let bound = volume_binding::bind(
                            &this.client,
                            &shared,
                            &pod,
                            &node,
                            &volumes,
                            this.profile.volume_binding_timeout,
                        );
                        let bound = Box::pin(bound).await;
                        let gone = shared.state.lock().volumes_done(&pod.uid, &volumes, bound.is_ok());
                        if let Err(error) = bound {
                            point(ExtensionPoint::PreBind, false, since);
                            shared.wake.notify_one();
                            ended(Ended::Error);
                            if !gone {
                                this.failed(&pod, "SchedulerError", &error.to_string(), None).await;
                            }
                            shared.state.lock().devices_done(&pod.uid, &devices, true);
                            return;
                        }
                    }
                    if !devices.is_empty() {
                        permit = None;
                        let regarding = reference(&pod);
                        let wait_limit = this.profile.device_binding_timeout;
                        let recorder = (&this.recorder, &regarding);
                        let bound = device_binding::bind(
                            &this.client,
                            &shared,
                            &metrics,
                            recorder,
                            &pod,
                            &node,
                            &devices,
                            wait_limit,
                        );
                        let bound = Box::pin(bound).await;
                        let gone = shared.state.lock().devices_done(&pod.uid, &devices, bound.is_ok());
                        shared.wake.notify_one();
                        if let Err(error) = bound {
                            point(ExtensionPoint::PreBind, false, since);
                            ended(Ended::Error);
                            Box::pin(device_binding::release(&this.client, &shared, &pod, &devices)).await;
                            if !gone {
                                this.failed(&pod, "SchedulerError", &error.to_string(), None).await;
                            }
                            return;
                        }
                    }
                    if permit.is_none() {
                        point(ExtensionPoint::PreBind, true, since);
                    }
                    let since = Instant::now();
                    let bound = Box::pin(this.bind(&pod, &node)).await;
                    point(ExtensionPoint::Bind, bound.is_ok(), since);
                    ended(if bound.is_ok() { Ended::Scheduled } else { Ended::Error });
                    if let (Ok(()), Some((attempts, since))) = (&bound, attempts) {
                        metrics.bound(attempts, since.elapsed(), flushed);
                    }
                    if let Err(error) = bound {
                        if !devices.is_empty() {
                            Box::pin(device_binding::release(&this.client, &shared, &pod, &devices)).await;
                        }
                        let gone = matches!(&error, kube::Error::Api(s) if s.code == 404);
                        shared.state.lock().not_bound(&pod.uid, gone);
                        shared.wake.notify_one();
                        if !gone {
                            let message = format!("binding rejected: {error}");
                            this.failed(&pod, "SchedulerError", &message, None).await;
                        }
                    }
                    drop(permit);
                }
                Outcome::Held { message, nominated } => {
                    ended(Ended::Unschedulable);
                    this.failed(&pod, "Unschedulable", message, Some(&nominated)).await;
                    drop(permit);
                }
                Outcome::Evict { why, candidate, displaced } => {
                    ended(Ended::Unschedulable);
                    metrics.preempted(candidate.victims.len());
                    this.unschedulable(&pod, &why, Some(&candidate.node)).await;
                    for other in displaced {
                        this.nominate(&other, "").await;
                    }
                    let preemptor = Preemptor {
                        kind: "pod",
                        uid: &pod.uid,
                        scheduler: &pod.scheduler_name,
                        place: &candidate.node,
                    };
                    let evicted = Box::pin(this.evict(&preemptor, &candidate.victims)).await;
                    let mut state = shared.state.lock();
                    // Until here the pod was in flight, so that it did not look for more victims.
                    match evicted {
                        Ok(()) => state.queue.unschedulable(&pod.uid, why.plugins(), Instant::now()),
                        Err(_) => state.queue.back_off(&pod.uid, Instant::now()),
                    }
                    drop(state);
                    shared.wake.notify_one();
                    drop(permit);
                }
            }
        });
    }

    /// As [`State::decide`], with what extenders have to say.
    async fn decide_with_extenders(&self, pod: &Arc<Pod>) -> Result<Outcome, ExtenderError> {
        let (found, names) = {
            let mut state = self.shared.state.lock();
            if !state.queue.contains(&pod.uid) {
                return Ok(Outcome::Nothing);
            }
            let Some(found) = state.feasible(pod) else { return Ok(Outcome::Nothing) };
            let name = |(slot, score): &(usize, i64)| (state.snapshot.nodes[*slot].name.clone(), *score);
            let names: Vec<(String, i64)> = found.scores.iter().map(name).collect();
            (found, names)
        };
        let object = self.client.informer::<ApiPod>().get(&pod.namespace, &pod.name);
        let nodes = self.client.informer::<k8s_openapi::api::core::v1::Node>();
        let filtered = self.extenders.filter_and_score(pod, object.as_deref(), names, nodes.raw()).await?;
        let outcome = self.shared.state.lock().select(pod, found, filtered, self.extenders.preempt(pod));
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
            Some(candidate) => state.evict(pod, why, candidate),
            None => state.no_help(pod, why, "no extender found victims"),
        })
    }

    fn reporter(&self, pod: &Pod) -> Option<Reporter> {
        let state = self.shared.state.lock();
        Some(Reporter {
            client: self.client.clone(),
            recorder: self.recorders.get(&pod.scheduler_name)?.clone(),
            profile: state.profiles.get(&pod.scheduler_name)?.profile.clone(),
            binder: self.extenders.binder(pod),
        })
    }
}

/// The pod or pod group that victims are preempted for.
struct Preemptor<'a> {
    /// `pod` or `podgroup`.
    kind: &'static str,
    uid: &'a str,
    scheduler: &'a str,
    /// The node that others have to leave.
    place: &'a str,
}

/// Reports decisions to the API.
struct Reporter {
    client: Arc<Client>,
    recorder: EventRecorder,
    profile: Arc<Profile>,
    /// The extender that binds in the scheduler's place.
    binder: Option<Arc<Extender>>,
}

impl Reporter {
    async fn bind(&self, pod: &Pod, node: &str) -> Result<(), kube::Error> {
        if let Err(error) = self.send_binding(pod, node).await {
            let pods = self.client.namespaced(&pod.namespace);
            if !Box::pin(failed_binding::took_effect(&pods, pod, node, &error)).await {
                return Err(error);
            }
        }
        let message = format!("Successfully assigned {} to {node}", pod.key());
        self.recorder.normal(&reference(pod), "Scheduled", message);
        Ok(())
    }

    async fn send_binding(&self, pod: &Pod, node: &str) -> Result<(), kube::Error> {
        if let Some(binder) = &self.binder {
            binder.bind(pod, node).await?;
            return Ok(());
        }
        let binding = Binding {
            metadata: ObjectMeta {
                name: Some(pod.name.clone()),
                namespace: Some(pod.namespace.clone()),
                uid: Some(pod.uid.clone()),
                ..ObjectMeta::default()
            },
            target: ObjectReference {
                kind: Some("Node".into()),
                name: Some(node.into()),
                ..ObjectReference::default()
            },
        };
        let body = serde_json::to_vec(&binding).map_err(kube::Error::SerdeError)?;
        let pods = kube::core::Request::new(["/api/v1/namespaces/", &pod.namespace, "/pods"].concat());
        let request = pods.create_subresource("binding", &pod.name, &PostParams::default(), body);
        self.client.write(request.map_err(kube::Error::BuildRequest)?).await
    }

    fn unschedulable(
        &self,
        pod: &Pod,
        why: &Unschedulable,
        nominated: Option<&str>,
    ) -> impl Future<Output = ()> + use<> {
        self.failed(pod, "Unschedulable", &why.message(), nominated)
    }

    fn failed(
        &self,
        pod: &Pod,
        reason: &str,
        message: &str,
        nominated: Option<&str>,
    ) -> impl Future<Output = ()> + use<> {
        self.recorder.warning(&reference(pod), "FailedScheduling", message);
        self.condition(pod, reason, message, nominated)
    }

    /// Writes the PodScheduled condition and the nominated node, where they changed.
    fn condition(
        &self,
        pod: &Pod,
        reason: &str,
        message: &str,
        nominated: Option<&str>,
    ) -> impl Future<Output = ()> + use<> {
        let changed = pod.unschedulable_reason != reason || pod.unschedulable_message != message;
        let condition = changed.then(|| NotScheduled::new(pod, reason, message));
        self.patch_status(pod, condition, nominated.filter(|node| *node != pod.nominated_node))
    }

    async fn nominate(&self, pod: &Pod, node: &str) {
        self.patch_status(pod, None, Some(node)).await;
    }

    fn patch_status(
        &self,
        pod: &Pod,
        condition: Option<NotScheduled<'_>>,
        nominated: Option<&str>,
    ) -> impl Future<Output = ()> + use<> {
        let request = (condition.is_some() || nominated.is_some())
            .then(|| status_patch::request(pod, condition, nominated).map(Box::new));
        let (client, pod) = (self.client.clone(), pod.key());
        async move {
            let Some(request) = request else { return };
            if let Err(error) = async { client.write(*request?).await }.await {
                tracing::debug!(pod, %error, "could not write the status");
            }
        }
    }

    /// Marks and deletes all victims; the least important go first and the attempt ends with the first failure.
    async fn evict(&self, preemptor: &Preemptor<'_>, victims: &[Arc<Pod>]) -> Result<(), kube::Error> {
        let Preemptor { kind, uid, place, .. } = preemptor;
        for victim in victims.iter().rev().filter(|victim| !victim.deleting) {
            match self.evict_one(preemptor, victim).await {
                Ok(()) => {
                    let message = format!("Preempted by {kind} {uid} on node {place}");
                    self.recorder.normal(&reference(victim), "Preempted", message);
                }
                Err(kube::Error::Api(status)) if status.code == 404 => {}
                Err(error) => {
                    tracing::warn!(preemptor = uid, victim = victim.key(), %error, "could not be preempted");
                    return Err(error);
                }
            }
        }
        Ok(())
    }

    async fn evict_one(&self, preemptor: &Preemptor<'_>, victim: &Pod) -> Result<(), kube::Error> {
        let pods = self.client.namespaced::<ApiPod>(&victim.namespace);
        let Preemptor { kind, scheduler, .. } = preemptor;
        let message = format!("{scheduler}: preempting to accommodate a higher priority {kind}");
        let patch = json!({"metadata": {"uid": victim.uid}, "status": {"conditions": [{
            "type": "DisruptionTarget", "status": "True", "reason": "PreemptionByScheduler", "message": message,
            "lastProbeTime": null, "lastTransitionTime": apimachinery::clock::Clock::system().now_rfc3339(),
            "observedGeneration": victim.generation,
        }]}});
        pods.patch_status(&victim.name, &PatchParams::default(), &Patch::Strategic(patch)).await?;
        let same = Preconditions { uid: Some(victim.uid.clone()), ..Preconditions::default() };
        let params = DeleteParams { preconditions: Some(same), ..DeleteParams::default() };
        pods.delete(&victim.name, &params).await.map(drop)
    }
}

fn reference(pod: &Pod) -> ObjectReference {
    ObjectReference {
        api_version: Some("v1".into()),
        kind: Some("Pod".into()),
        name: Some(pod.name.clone()),
        namespace: Some(pod.namespace.clone()),
        uid: Some(pod.uid.clone()),
        ..ObjectReference::default()
    }
}
