//! The pods of this node: a handle per pod, through which the rest of the kubelet reaches its worker.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Instant;

use apimachinery::object::Encoded;
use k8s_openapi::api::core::v1::Pod;
use parking_lot::{Mutex, RwLock};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use super::admission::{self, Claims, Refusal};
use super::mounted::Mounted;
use super::observed::{Instance, Observed};
use super::resize_request::Request;
use super::verdict::Verdict;

/// A pod as the rest of the kubelet sees it.
pub struct PodHandle {
    pub uid: String,
    pub namespace: String,
    pub name: String,
    pub is_static: bool,
    /// It was running before this kubelet saw it.
    pub ran_before: bool,
    /// When this kubelet first saw it.
    pub seen_since: Instant,
    state: Mutex<State>,
    wake: Notify,
    /// The pod's runtime state has changed.
    pub runtime_changed: AtomicBool,
    /// An API object that a volume projects has changed.
    pub volume_objects_changed: AtomicBool,
    /// The node has got something that a start of the pod may have lacked. See [`Pods::retry_starts`].
    pub has_arrival: AtomicBool,
    /// Counts both, so it is odd while a backup has frozen the pod.
    pub freezes_and_thaws: AtomicU32,
    /// Set once the pod has terminated and its volumes are removed.
    pub cleaned: CancellationToken,
    /// What its worker is doing, for reports.
    pub progress: pod_report::Progress,
}

#[derive(Clone)]
struct State {
    pod: Arc<Encoded>,
    /// The revision that the watch delivered last; the worker's own writes may be ahead of it.
    watched: u64,
    gone: bool,
    /// The pod is in the API again after it was gone, as after a restore.
    returned: Option<Arc<Encoded>>,
    verdict: Option<(Verdict, Option<i64>)>,
    observed: Arc<Observed>,
    /// The pod's status as last computed, as JSON.
    status: Option<Arc<serde_json::Value>>,
    /// The mirror pod of a static pod.
    mirror: Option<Arc<Encoded>>,
    ended: Vec<String>,
    /// The resources that the pod holds from admission to termination.
    claims: Option<Claims>,
    /// The worker has not yet decided whether the pod holds resources.
    awaits_admission: bool,
    deferred_resize: Option<Request>,
    resized: Option<Arc<Pod>>,
    /// Why the worker was woken to retry its deferred resize, as the label `retry_trigger`.
    resize_trigger: Option<&'static str>,
    /// Mounted volumes, by name in the pod's spec.
    volumes: Arc<HashMap<String, Mounted>>,
}

impl State {
    fn is_inactive(&self) -> bool {
        let phase = self.status.as_ref().and_then(|status| status["phase"].as_str());
        self.gone || matches!(phase, Some("Failed" | "Succeeded"))
    }

    fn active_claims(&self) -> Option<Claims> {
        self.claims.clone().filter(|_| !self.is_inactive())
    }
}

/// The input of a worker's sync.
pub struct Update {
    pub pod: Arc<Encoded>,
    pub gone: bool,
    pub verdict: Option<(Verdict, Option<i64>)>,
    pub mirror: Option<Arc<Encoded>>,
    /// Containers and sandboxes that the runtime reported as exited.
    pub ended: Vec<String>,
}

impl PodHandle {
    pub fn new(pod: Arc<Encoded>, is_static: bool) -> PodHandle {
        PodHandle {
            uid: pod.uid().to_owned(),
            namespace: pod.namespace().to_owned(),
            name: pod.name().to_owned(),
            is_static,
            ran_before: pod.to_value().is_ok_and(|pod| pod["status"]["phase"] == "Running"),
            seen_since: Instant::now(),
            state: Mutex::new(State {
                watched: pod.resource_version,
                pod,
                gone: false,
                returned: None,
                verdict: None,
                observed: Arc::default(),
                status: None,
                mirror: None,
                ended: vec![],
                claims: None,
                awaits_admission: true,
                deferred_resize: None,
                resized: None,
                resize_trigger: None,
                volumes: Arc::default(),
            }),
            wake: Notify::new(),
            runtime_changed: AtomicBool::new(true),
            volume_objects_changed: AtomicBool::new(false),
            has_arrival: AtomicBool::new(false),
            freezes_and_thaws: AtomicU32::new(0),
            cleaned: CancellationToken::new(),
            progress: Default::default(),
        }
    }

    pub fn notify(&self) {
        self.wake.notify_one();
    }

    pub async fn woken(&self) {
        self.wake.notified().await;
    }

    pub fn take(&self) -> Update {
        let mut state = self.state.lock();
        Update {
            pod: state.pod.clone(),
            gone: state.gone,
            verdict: state.verdict.clone(),
            mirror: state.mirror.clone(),
            ended: std::mem::take(&mut state.ended),
        }
    }

    /// Stores the pod as its source has it, unless the worker has written a newer revision that the watch has yet to reach.
    pub fn update(&self, pod: Arc<Encoded>) {
        let mut state = self.state.lock();
        if state.gone && !self.is_static {
            state.returned = Some(pod);
            return;
        }
        // A watch goes back only when the cluster was restored.
        let went_back = pod.resource_version < std::mem::replace(&mut state.watched, pod.resource_version);
        if self.is_static || went_back || pod.resource_version >= state.pod.resource_version {
            state.pod = pod;
            drop(state);
            self.notify();
        }
    }

    /// The pod, if it came back to the API while it was being removed.
    pub fn take_returned(&self) -> Option<Arc<Encoded>> {
        self.state.lock().returned.take()
    }

    /// As [`Self::update`], for what the worker itself just wrote.
    pub fn written(&self, pod: Arc<Encoded>) {
        let mut state = self.state.lock();
        if self.is_static {
            state.mirror = Some(pod);
        } else if pod.resource_version >= state.pod.resource_version {
            state.pod = pod;
        }
    }

    pub fn set_mirror(&self, mirror: Option<Arc<Encoded>>) {
        self.state.lock().mirror = mirror;
        self.notify();
    }

    /// Whether the pod was admitted and has not terminated.
    pub fn is_admitted(&self) -> bool {
        self.state.lock().claims.is_some()
    }

    /// Whether the pod has finished or is gone from the API. The scheduler has then given its resources to others, so they
    /// must not count here either, although its sandbox may still be stopping.
    pub fn is_inactive(&self) -> bool {
        self.state.lock().is_inactive()
    }

    /// What the pod holds, or may turn out to hold: after a restart of the kubelet, running pods are admitted one by one.
    fn possible_claims(&self) -> Option<(Claims, Option<Request>)> {
        let state = self.state.lock();
        let expected = || {
            let pod: Pod = state.awaits_admission.then(|| state.pod.decode().ok())??;
            let phase = pod.status.as_ref().and_then(|status| status.phase.as_deref());
            (!matches!(phase, Some("Failed" | "Succeeded"))).then(|| admission::claims(&pod))
        };
        Some((state.active_claims().or_else(expected)?, state.deferred_resize.clone()))
    }

    /// The pod as of the last resize that was accepted. Operations under way may have an older one.
    pub fn resized(&self) -> Option<Arc<Pod>> {
        self.state.lock().resized.clone()
    }

    pub fn set_resized(&self, pod: Arc<Pod>) {
        self.state.lock().resized = Some(pod);
    }

    pub fn take_resize_trigger(&self) -> Option<&'static str> {
        self.state.lock().resize_trigger.take()
    }

    pub fn is_gone(&self) -> bool {
        self.state.lock().gone
    }

    pub fn set_gone(&self) {
        let mut state = self.state.lock();
        (state.gone, state.returned) = (true, None);
        self.notify();
    }

    pub fn set_verdict(&self, verdict: Verdict, grace: Option<i64>) {
        self.state.lock().verdict.get_or_insert((verdict, grace));
        self.notify();
    }

    /// Whether the pod is being terminated for an external reason.
    pub fn has_verdict(&self) -> bool {
        self.state.lock().verdict.is_some()
    }

    /// Whether this kubelet, or one before it, evicted the pod.
    pub fn is_evicted(&self) -> bool {
        let reason = self.state.lock().verdict.as_ref().map(|(verdict, _)| verdict.reason.clone());
        reason.or_else(|| self.decode()?.status?.reason).is_some_and(|reason| reason == "Evicted")
    }

    /// Whether this kubelet has evicted the pod for its own limit, and not for the node's pressure.
    pub fn has_exceeded_own_limit(&self) -> bool {
        let state = self.state.lock();
        state.verdict.as_ref().is_some_and(|(verdict, _)| verdict.reason == "Evicted" && !verdict.disruption)
    }

    /// The resources that the pod holds.
    pub fn claims(&self) -> Option<Claims> {
        self.state.lock().active_claims()
    }

    pub fn runtime_event(&self, id: &str) {
        self.state.lock().ended.push(id.to_owned());
        self.observe_again();
    }

    /// The pod's containers have to be read from the runtime again.
    pub fn observe_again(&self) {
        self.runtime_changed.store(true, Ordering::Release);
        self.notify();
    }

    pub fn objects_changed(&self) {
        self.volume_objects_changed.store(true, Ordering::Release);
        self.notify();
    }

    pub fn set_volumes(&self, volumes: &HashMap<String, Mounted>) {
        let mut state = self.state.lock();
        if *state.volumes != *volumes {
            state.volumes = Arc::new(volumes.clone());
        }
    }

    pub fn volumes(&self) -> Arc<HashMap<String, Mounted>> {
        self.state.lock().volumes.clone()
    }

    pub fn set_observed(&self, observed: Arc<Observed>) {
        self.state.lock().observed = observed;
    }

    pub fn observed(&self) -> Arc<Observed> {
        self.state.lock().observed.clone()
    }

    /// Returns the previous status.
    pub fn set_status(&self, status: Arc<serde_json::Value>) -> Option<Arc<serde_json::Value>> {
        self.state.lock().status.replace(status)
    }

    pub fn status(&self) -> Option<Arc<serde_json::Value>> {
        self.state.lock().status.clone()
    }

    /// A container's status as last computed, as JSON.
    pub fn container_status(&self, container: &str) -> Option<serde_json::Value> {
        let status = self.status()?;
        container_statuses(&status).find(|status| status["name"] == container).cloned()
    }

    fn has_waiting_container(&self) -> bool {
        let Some(status) = self.status() else { return false };
        container_statuses(&status).any(|container| container["state"]["waiting"].is_object())
    }

    /// The instance whose log is asked for. The previous one is that of the status' `lastState`.
    pub fn logged_instance(&self, container: &str, previous: bool) -> Option<Arc<Instance>> {
        let observed = self.observed();
        if !previous {
            return observed.instances.iter().find(|i| i.name == container && i.was_started()).cloned();
        }
        let status = self.container_status(container)?;
        let (_, id) = status["lastState"]["terminated"]["containerID"].as_str()?.split_once("://")?;
        observed.by_id(id).cloned()
    }

    pub fn encoded(&self) -> Arc<Encoded> {
        self.state.lock().pod.clone()
    }

    pub fn decode(&self) -> Option<Pod> {
        self.encoded().decode().ok()
    }
}

/// The statuses of all kinds of containers in a pod's status.
fn container_statuses(status: &serde_json::Value) -> impl Iterator<Item = &serde_json::Value> {
    let lists = ["containerStatuses", "initContainerStatuses", "ephemeralContainerStatuses"];
    lists.into_iter().flat_map(|list| status[list].as_array().into_iter().flatten())
}

/// All pods by UID, and an index from container IDs to pods.
#[derive(Default)]
pub struct Pods {
    by_uid: RwLock<BTreeMap<String, Arc<PodHandle>>>,
    owners: RwLock<HashMap<String, Arc<PodHandle>>>,
    /// Exited IDs without a known pod: a container can exit before its creation is recorded.
    strays: Mutex<VecDeque<String>>,
    /// Serializes pod admission.
    admission: Mutex<()>,
    /// Signals that a pod was added or removed, or that its status was computed.
    pub changes: tokio::sync::watch::Sender<()>,
}

const STRAYS_MAX: usize = 512;

impl Pods {
    pub fn get(&self, uid: &str) -> Option<Arc<PodHandle>> {
        self.by_uid.read().get(uid).cloned()
    }

    pub fn find(&self, namespace: &str, name: &str) -> Option<Arc<PodHandle>> {
        let pods = self.by_uid.read();
        let mut found = pods.values().filter(|p| p.namespace == namespace && p.name == name);
        // A deleted pod may still be terminating while its replacement runs.
        let first = found.next()?;
        let live = std::iter::once(first).chain(found).find(|p| !p.state.lock().gone);
        Some(live.unwrap_or(first).clone())
    }

    pub fn list(&self) -> Vec<Arc<PodHandle>> {
        self.by_uid.read().values().cloned().collect()
    }

    /// Has the pods with a waiting container repeat their failed starts at once, because the node has got something
    /// that they may have lacked.
    pub fn retry_starts(&self) {
        for pod in self.list().iter().filter(|pod| pod.has_waiting_container()) {
            pod.has_arrival.store(true, Ordering::Release);
            pod.notify();
        }
    }

    pub fn insert(&self, handle: Arc<PodHandle>) {
        self.by_uid.write().insert(handle.uid.clone(), handle);
        self.changes.send_replace(());
    }

    pub fn remove(&self, uid: &str) {
        self.by_uid.write().remove(uid);
        self.owners.write().retain(|_, h| h.uid != uid);
        self.changes.send_replace(());
    }

    /// Admits a pod if it fits alongside the admitted pods. A pod that has already run is always admitted.
    pub fn admit(
        &self,
        handle: &PodHandle,
        pod: &Pod,
        runs: bool,
        allocatable: &super::quantity::Resources,
        node: Option<pod_rules::placement::NodeView<'_>>,
    ) -> Result<(), Refusal> {
        let _guard = self.admission.lock();
        let wanted = admission::claims(pod);
        if !runs {
            let others: Vec<Claims> = self
                .list()
                .iter()
                .filter(|other| other.uid != handle.uid)
                .filter_map(|other| other.state.lock().active_claims())
                .collect();
            admission::admit(pod, &wanted, &others, allocatable, node)?;
        }
        handle.state.lock().claims = Some(wanted);
        Ok(())
    }

    /// Gives a pod its resources if `find_room` returns something. No other pod is admitted or resized meanwhile.
    pub fn reserve<T>(
        &self,
        handle: &PodHandle,
        pod: &Pod,
        find_room: impl FnOnce() -> Option<T>,
    ) -> Option<T> {
        let _guard = self.admission.lock();
        let found = find_room()?;
        handle.state.lock().claims = Some(admission::claims(pod));
        Some(found)
    }

    /// Whether pods from before the kubelet's start have yet to claim their resources again.
    pub fn are_being_adopted(&self) -> bool {
        self.list().iter().any(|pod| pod.ran_before && pod.state.lock().awaits_admission)
    }

    /// The pod has been admitted or rejected, or needs no admission.
    pub fn admission_ended(&self, handle: &PodHandle) {
        handle.state.lock().awaits_admission = false;
        self.retry_deferred_resizes("pods_added");
    }

    /// Changes what an admitted pod holds. Without room the request waits, and the pod's worker is woken to try again.
    pub fn resize(
        &self,
        handle: &PodHandle,
        request: Request,
        allocatable: &super::quantity::Resources,
    ) -> Result<(), admission::InsufficientResource> {
        let _guard = self.admission.lock();
        // Recorded first, so that a pod that frees resources during the check wakes this one.
        let before = handle.state.lock().deferred_resize.replace(request.clone());
        let held = handle.state.lock().claims.clone().unwrap_or_default();
        let pods = self.list();
        let others = pods.iter().filter(|other| other.uid != handle.uid);
        let result =
            request.check(&held, others.filter_map(|other| other.possible_claims()).collect(), allocatable);
        if result.is_ok() {
            let mut state = handle.state.lock();
            (state.claims, state.deferred_resize) = (Some(request.claims.clone()), None);
        }
        // Others may have left room for the previous request.
        if result.is_ok() || before.is_some_and(|before| before.claims != request.claims) {
            self.retry_deferred_resizes("pod_resized");
        }
        result
    }

    pub fn withdraw_resize(&self, handle: &PodHandle) {
        let withdrawn = handle.state.lock().deferred_resize.take();
        if withdrawn.is_some() {
            self.retry_deferred_resizes("pod_updated");
        }
    }

    /// Releases the resources that the pod held.
    pub fn release(&self, handle: &PodHandle) {
        let is_deleted = {
            let mut state = handle.state.lock();
            (state.claims, state.deferred_resize) = (None, None);
            state.gone || state.pod.attributes.deleting
        };
        self.retry_deferred_resizes(if is_deleted { "pods_removed" } else { "pod_terminated" });
    }

    fn retry_deferred_resizes(&self, trigger: &'static str) {
        for handle in self.list() {
            let mut state = handle.state.lock();
            if state.deferred_resize.is_some() {
                state.resize_trigger = Some(trigger);
                handle.notify();
            }
        }
    }

    /// Remembers the containers and sandboxes of a pod, so that the runtime's events reach it.
    pub fn own(&self, handle: &Arc<PodHandle>, observed: &Observed) {
        let ids = || observed.sandboxes.iter().map(|s| &s.id).chain(observed.instances.iter().map(|i| &i.id));
        let mut owners = self.owners.write();
        let known = owners.values().filter(|h| h.uid == handle.uid).count();
        if known == ids().count() && ids().all(|id| owners.contains_key(id)) {
            return;
        }
        owners.retain(|_, h| h.uid != handle.uid);
        for id in ids() {
            owners.insert(id.clone(), handle.clone());
        }
        drop(owners);
        let mut strays = self.strays.lock();
        strays.retain(|stray| {
            let found = ids().any(|id| id == stray);
            if found {
                handle.runtime_event(stray);
            }
            !found
        });
    }

    /// Handles the exit event of a container or sandbox.
    pub fn ended(&self, id: String) {
        if let Some(handle) = self.owner(&id) {
            handle.runtime_event(&id);
            return;
        }
        let mut strays = self.strays.lock();
        // The owner may have been recorded between the two lookups.
        if let Some(handle) = self.owner(&id) {
            handle.runtime_event(&id);
            return;
        }
        if strays.len() >= STRAYS_MAX {
            strays.pop_front();
        }
        strays.push_back(id);
    }

    fn owner(&self, id: &str) -> Option<Arc<PodHandle>> {
        self.owners.read().get(id).cloned()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Adds a pod that requests 3 of the node's 4 CPUs.
    fn admit(pods: &Pods, uid: &str) -> Result<Arc<PodHandle>, String> {
        let pod = json!({"metadata": {"name": uid, "uid": uid},
            "spec": {"containers": [{"name": "a", "resources": {"requests": {"cpu": "3"}}}]}});
        let encoded = Encoded::new(pod.to_string().into(), 1, |_| vec![]).unwrap();
        let handle = Arc::new(PodHandle::new(Arc::new(encoded), false));
        pods.insert(handle.clone());
        let allocatable = apimachinery::object::typed(&json!({"cpu": "4"})).unwrap();
        let admitted = pods.admit(&handle, &handle.decode().unwrap(), false, &allocatable, None);
        admitted.map(|()| handle).map_err(|refusal| refusal.reason)
    }

    #[test]
    fn pods_that_the_scheduler_no_longer_counts_leave_their_room_to_others() {
        for (phase, gone, refusal) in [
            ("Running", false, Some("OutOfcpu")),
            ("Running", true, None),
            ("Succeeded", false, None),
            ("Failed", false, None),
        ] {
            let pods = Pods::default();
            let first = admit(&pods, "first").unwrap();
            first.set_status(Arc::new(json!({"phase": phase})));
            if gone {
                first.set_gone();
            }
            assert_eq!(admit(&pods, "second").err().as_deref(), refusal, "{phase}, gone: {gone}");
        }
    }

    #[test]
    fn the_previous_log_is_that_of_the_last_state() {
        use cri::api::ContainerState::{Created, Exited, Running};
        let handle = admit(&Pods::default(), "p").unwrap();
        // The newest instance's state, the last state's instance, and the current and previous logs.
        for (state, last, want) in [
            (Running, "old", ["new", "old"]),
            (Exited, "new", ["new", "new"]),
            (Created, "old", ["old", "old"]),
        ] {
            let instance = |(id, state): (&str, _)| {
                Arc::new(Instance { id: id.into(), name: "a".into(), state, ..Instance::default() })
            };
            let instances = [("new", state), ("old", Exited)].map(instance).into();
            handle.set_observed(Arc::new(Observed { instances, ..Observed::default() }));
            let last = json!({"terminated": {"containerID": format!("runtime://{last}")}});
            handle.set_status(Arc::new(json!({"containerStatuses": [{"name": "a", "lastState": last}]})));
            assert_eq!(
                [false, true].map(|previous| handle.logged_instance("a", previous).unwrap().id.clone()),
                want
            );
        }
    }

    #[test]
    fn a_pod_follows_its_watch_back_in_time_but_not_behind_its_own_writes() {
        let at = |revision| {
            Arc::new(Encoded::new(r#"{"metadata":{"name":"p"}}"#.into(), revision, |_| vec![]).unwrap())
        };
        let handle = PodHandle::new(at(10), false);
        handle.written(at(13));
        for (watched, want) in [(12, 13), (13, 13), (11, 11), (12, 12)] {
            handle.update(at(watched));
            assert_eq!(handle.encoded().resource_version, want);
        }
        handle.set_gone();
        handle.update(at(11));
        assert_eq!(handle.take_returned().map(|pod| pod.resource_version), Some(11));
    }
}
