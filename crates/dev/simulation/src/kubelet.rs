//! Simulated nodes. A kubelet reads the truth, and writes through the network as the real one does: it registers its
//! node, renews its lease, reports its pods' status and confirms their deletion.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU16, Ordering};
use std::time::Duration;

use apimachinery::user::UserInfo;
use jiff::Timestamp;
use serde_json::json;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};

use crate::network::Link;
use crate::object::{Object, items};
use crate::{chance, trace};

/// Both are longer than in a cluster, where heartbeats would be most of a run's writes.
const HEARTBEAT: Duration = Duration::from_secs(60);
pub const GRACE_PERIOD: Duration = Duration::from_secs(100);
const RETRY: Duration = Duration::from_secs(1);
const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases";

/// Pods of this image are not ready until [`mend_broken_image`].
pub const BROKEN_IMAGE: &str = "app:broken";

static IS_IMAGE_MENDED: AtomicBool = AtomicBool::new(false);
static ADDRESSES: AtomicU16 = AtomicU16::new(1);

pub fn mend_broken_image(admin: &Link) {
    IS_IMAGE_MENDED.store(true, Ordering::Relaxed);
    admin.world.changed.send_replace(());
}

/// What can happen to a node, or to a pod with this UID.
#[derive(Debug)]
pub enum Trouble {
    /// The API server is out of reach, and containers go on.
    Partition(Duration),
    /// The machine is gone for good.
    PowerOff,
    Unready(String, Duration),
    Killed(String),
}

struct Container {
    address: String,
    starts_at: Instant,
    ready_at: Instant,
    /// When it ends, and in which phase.
    ends: Option<(Instant, &'static str)>,
    is_stopping: bool,
    runs: bool,
}

impl Container {
    fn end_by(&mut self, at: Instant) {
        if self.ends.is_none_or(|(planned, _)| at < planned) {
            self.ends = Some((at, "Failed"));
        }
    }

    fn phase(&self, now: Instant) -> &'static str {
        match self.ends {
            Some((at, phase)) if at <= now => phase,
            _ if self.starts_at <= now => "Running",
            _ => "Pending",
        }
    }
}

struct Kubelet {
    link: Link,
    name: String,
    cpus: i64,
    /// By the pod's UID.
    containers: BTreeMap<String, Container>,
    reachable_at: Instant,
    heartbeat_at: Instant,
}

pub fn start(admin: &Link, name: &str, cpus: i64) -> mpsc::UnboundedSender<Trouble> {
    let user = UserInfo::new(format!("system:node:{name}"), &["system:nodes"]);
    let (link, now) = (admin.of(name, user, None), Instant::now());
    let (name, containers) = (name.to_owned(), BTreeMap::new());
    let (sender, troubles) = mpsc::unbounded_channel();
    tokio::spawn(
        Kubelet { link, name, cpus, containers, reachable_at: now, heartbeat_at: now }.run(troubles),
    );
    sender
}

fn now_in_seconds() -> String {
    apimachinery::clock::rfc3339_seconds(Timestamp::now())
}

impl Kubelet {
    async fn run(mut self, mut troubles: mpsc::UnboundedReceiver<Trouble>) {
        let mut changed = self.link.world.changed.subscribe();
        loop {
            let began = Instant::now();
            let next = match began < self.reachable_at {
                true => self.reachable_at,
                false if self.sync().await => self.next_change(began),
                false => Instant::now() + RETRY,
            };
            let trouble = tokio::select! {
                _ = changed.changed() => continue,
                () = sleep_until(next) => continue,
                Some(trouble) = troubles.recv() => trouble,
            };
            trace::line("fault", format_args!("{}: {trouble:.3?}", self.name));
            let now = Instant::now();
            match trouble {
                Trouble::Partition(time) => self.reachable_at = now + time,
                Trouble::PowerOff => break,
                Trouble::Unready(uid, time) => {
                    self.containers.entry(uid).and_modify(|container| container.ready_at = now + time);
                }
                Trouble::Killed(uid) => {
                    self.containers.entry(uid).and_modify(|container| container.end_by(now));
                }
            }
        }
        self.containers.keys().for_each(|uid| self.link.world.invariants.lock().ordinals.stopped(uid));
    }

    fn next_change(&self, after: Instant) -> Instant {
        let times =
            self.containers.values().flat_map(|c| [Some(c.starts_at), Some(c.ready_at), c.ends.map(|e| e.0)]);
        times.flatten().filter(|at| *at > after).fold(self.heartbeat_at, Instant::min)
    }

    /// Returns whether every write succeeded.
    async fn sync(&mut self) -> bool {
        let world = self.link.world.clone();
        let pods: Vec<Arc<Object>> =
            world.state.lock().all("Pod").filter(|pod| pod.node() == self.name).cloned().collect();
        let now = Instant::now();
        // The container of a pod that was removed by force is stopped like any other: not at once.
        self.containers.retain(|uid, container| {
            if pods.iter().any(|pod| pod.uid() == uid) {
                return true;
            }
            container.end_by(now + Duration::from_secs(2));
            let stays = container.phase(now) == "Running";
            if !stays {
                world.invariants.lock().ordinals.stopped(uid);
            }
            stays
        });
        let mut succeeded = self.sync_node().await;
        for pod in &pods {
            succeeded &= self.sync_pod(pod).await;
        }
        succeeded
    }

    async fn sync_node(&mut self) -> bool {
        let name = &self.name;
        let node = self.link.world.state.lock().named("Node", name).cloned();
        let is_ready = node.as_ref().is_some_and(|node| node.condition("Ready").is_some());
        if !is_ready {
            let resources = json!({"cpu": self.cpus.to_string(), "memory": "16Gi", "pods": "110"});
            let now = now_in_seconds();
            let ready = json!({"type": "Ready", "status": "True", "lastHeartbeatTime": now, "lastTransitionTime": now});
            let status = json!({"capacity": resources, "allocatable": resources, "conditions": [ready]});
            let reported = match node {
                Some(_) => {
                    self.link.merge(&format!("/api/v1/nodes/{name}/status"), json!({"status": status})).await
                }
                None => {
                    self.link
                        .post("/api/v1/nodes", json!({"metadata": {"name": name}, "status": status}))
                        .await
                }
            };
            if !reported {
                return false;
            }
        }
        if self.heartbeat_at <= Instant::now() {
            let lease = json!({"metadata": {"name": name}, "spec": {"renewTime": format!("{:.6}", Timestamp::now())}});
            if !self.link.merge(&format!("{LEASES}/{name}"), lease.clone()).await
                && !self.link.post(LEASES, lease).await
            {
                return false;
            }
            self.heartbeat_at = Instant::now() + HEARTBEAT;
        }
        true
    }

    /// The scheduler can bind a pod whose claim has just gone. It stays pending, and its StatefulSet makes another.
    fn waits_for_claim(&self, pod: &Object) -> bool {
        let state = self.link.world.state.lock();
        let mut claims = items(&pod.spec["volumes"])
            .iter()
            .filter_map(|volume| volume["persistentVolumeClaim"]["claimName"].as_str());
        pod.is_active()
            && !self.containers.contains_key(pod.uid())
            && claims.any(|claim| state.named("PersistentVolumeClaim", claim).is_none())
    }

    async fn sync_pod(&mut self, pod: &Object) -> bool {
        if self.waits_for_claim(pod) {
            return true;
        }
        let path = format!("/api/v1/namespaces/{}/pods/{}", pod.metadata.namespace, pod.name());
        let (phase, is_ready, address) = self.run_container(pod);
        if pod.has_ended() {
            let options = json!({"gracePeriodSeconds": 0, "preconditions": {"uid": pod.uid()}});
            return !pod.is_deleting()
                || pod.metadata.deletion_grace_period_seconds == 0 && !pod.metadata.finalizers.is_empty()
                || self.link.delete(&path, options).await;
        }
        if phase == pod.phase() && is_ready == pod.condition("Ready").is_some() {
            return true;
        }
        let status = if is_ready { "True" } else { "False" };
        let ready = json!({"type": "Ready", "status": status, "lastTransitionTime": now_in_seconds()});
        let status =
            json!({"phase": phase, "conditions": [ready], "podIP": address, "podIPs": [{"ip": address}]});
        let patch = json!({"metadata": {"uid": pod.uid()}, "status": status});
        self.link.merge_strategically(&format!("{path}/status"), patch).await
    }

    /// Brings the pod's container up to the present. Returns its phase, readiness and address.
    fn run_container(&mut self, pod: &Object) -> (&'static str, bool, String) {
        let (world, now) = (&self.link.world, Instant::now());
        let container = self.containers.entry(pod.uid().to_owned()).or_insert_with(|| {
            let starts_at = now + chance::within_millis([10, 300, 4_000]);
            let outcome = if world.happens(|faults| faults.task_fails) { "Failed" } else { "Succeeded" };
            let is_task = pod.spec["restartPolicy"] == "Never";
            let [high, low] = ADDRESSES.fetch_add(1, Ordering::Relaxed).to_be_bytes();
            Container {
                address: format!("10.1.{high}.{low}"),
                starts_at,
                ready_at: starts_at + chance::within_millis([0, 0, 3_000]),
                ends: is_task.then(|| (starts_at + chance::within_millis([500, 20_000, 90_000]), outcome)),
                is_stopping: false,
                runs: false,
            }
        });
        if !pod.is_active() && !std::mem::replace(&mut container.is_stopping, true) {
            container.end_by(now + chance::within_millis([0, 500, 10_000]));
        }
        let phase = container.phase(now);
        let runs = phase == "Running";
        match (std::mem::replace(&mut container.runs, runs), runs) {
            (false, true) => {
                world.invariants.lock().ordinals.started(pod).unwrap_or_else(|broken| trace::fail(broken))
            }
            (true, false) => world.invariants.lock().ordinals.stopped(pod.uid()),
            _ => {}
        }
        let works = pod.image() != BROKEN_IMAGE || IS_IMAGE_MENDED.load(Ordering::Relaxed);
        (phase, runs && works && container.ready_at <= now, container.address.clone())
    }
}
