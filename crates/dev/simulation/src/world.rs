//! What all parts of a run share: the truth, the invariants over it, and the faults.

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::faults::Faults;
use crate::invariants::Invariants;
use crate::object::Object;
use crate::state::{Change, State};
use crate::{chance, os, trace};

/// Several times what any seed needs.
const WRITES_MAX: u64 = 20_000;
/// Renewed for ever.
const HEARTBEATS: [&str; 2] = ["/registry/leases/", "/registry/masterleases/"];
/// Locks and much of what the API server makes at its start: nothing that the invariants read.
const UNREAD: [&str; 5] = [
    "/registry/clusterrole",
    "/registry/role",
    "/registry/flowschemas/",
    "/registry/apiregistration",
    "/registry/isopod-locks/",
];

#[derive(Default)]
pub struct World {
    pub state: Mutex<State>,
    pub invariants: Mutex<Invariants>,
    pub faults: Mutex<Faults>,
    /// Marked with each change of the state.
    pub changed: watch::Sender<()>,
    pub activity: Mutex<Activity>,
    /// Those that are ready.
    pub api_servers: Mutex<Vec<ApiServer>>,
}

/// One life of an API server.
#[derive(Clone)]
pub struct ApiServer {
    pub number: u8,
    pub handle: kube_apiserver::Handle,
    pub life: CancellationToken,
}

#[derive(Clone, Default)]
pub struct Activity {
    /// Requests other than reads, and writes to the store; heartbeats are left out of both.
    pub requests: u64,
    pub writes: u64,
    pub last: String,
    /// Of the time, actor and key of every write: equal in equal runs.
    pub digest: crc32fast::Hasher,
}

impl World {
    /// Chooses a server as a load balancer does.
    pub fn any_api_server(&self) -> ApiServer {
        chance::any(self.api_servers.lock().iter()).expect("only one of the servers crashes").clone()
    }

    pub fn happens(&self, rate: impl FnOnce(&Faults) -> f64) -> bool {
        rand::random_bool(rate(&self.faults.lock()))
    }

    pub fn requested(&self, actor: &str, request: &str) {
        let mut activity = self.activity.lock();
        activity.requests += 1;
        activity.last = format!("{actor}: {request}");
    }

    /// Takes a write of the store, and ends the run if it breaks an invariant.
    pub fn written(&self, actor: &str, key: &Bytes, value: Option<&Bytes>) {
        let is_in = |prefixes: &[&str]| prefixes.iter().any(|prefix| key.starts_with(prefix.as_bytes()));
        if is_in(&HEARTBEATS) {
            return;
        }
        self.count(actor, key);
        if is_in(&UNREAD) {
            return;
        }
        let new = value.map(|value| match serde_json::from_slice::<Object>(value) {
            Ok(object) => Arc::new(object),
            Err(error) => trace::fail(format_args!("{key:?} is unreadable: {error}")),
        });
        let mut state = self.state.lock();
        let old = state.set(key, new.clone());
        let (old, new) = (old.as_deref(), new.as_deref());
        let Some(object) = new.or(old) else { return };
        let change = Change { actor, old, new, object };
        if trace::is_enabled() {
            trace::line(actor, describe(&change));
        }
        if let Err(broken) = self.invariants.lock().check(&state, &change) {
            trace::fail(broken);
        }
        self.changed.send_replace(());
    }

    fn count(&self, actor: &str, key: &[u8]) {
        let mut activity = self.activity.lock();
        activity.writes += 1;
        for part in [&os::elapsed().as_millis().to_le_bytes(), actor.as_bytes(), key] {
            activity.digest.update(part);
        }
        if activity.writes > WRITES_MAX {
            trace::fail(format_args!("the writes do not end; the last request was by {}", activity.last));
        }
    }
}

fn describe(change: &Change<'_>) -> String {
    let object = change.object;
    match (change.old, change.new) {
        (_, None) => format!("removed {object}"),
        (None, _) if object.spec["replicas"].is_null() => format!("created {object}"),
        (None, _) => format!("created {object} with {} replicas of {}", object.replicas(), object.image()),
        (Some(old), _) => {
            let [old, new] = [old, object].map(|object| serde_json::to_value(object).unwrap_or_default());
            let mut text = format!("changed {object}");
            trace::differences("", &old, &new, &mut text);
            text
        }
    }
}
