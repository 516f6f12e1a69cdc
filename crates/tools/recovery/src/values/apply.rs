//! Reads the present Secrets and ConfigMaps, replaces their values, and restarts pods.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use api::value::Read;
use application::check::{Check, STEADY_FOR, Sample, Watch};
use application::{Workload, verdict};
use client::{ApiError, JsonApi};
use erased::Sort;
use serde_json::{Value, json};

use super::{
    COPY_OF, FIELDS, Live, READERS, Replacement, Values, can_restart, differ, has_started, reads,
    started_with,
};
use crate::error::{Error, Failure, cannot};
use crate::object::{Id, controller, copy, core, kind, name, namespace, remove};
use crate::recreate::managers::hand_back;
use crate::recreate::outcome::keeps_pods;
use crate::typed::Pod;
use crate::writes;
use crate::writes::UNDO_MANAGER;

/// How long a pod may take to disappear after its grace period has ended.
const STOP_MARGIN: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

impl Live {
    pub async fn read(api: &JsonApi, namespaces: BTreeSet<&str>) -> Result<Live, Error> {
        let mut live = Live::default();
        for scope in namespaces {
            for kind in ["Secret", "ConfigMap"] {
                live.objects.extend(list(api, kind, scope).await?.unwrap_or_default());
            }

            let pods = list(api, "Pod", scope).await?;
            live.hides_pods |= pods.is_none();
            live.pods.extend(Pod::among(&pods.unwrap_or_default())?);
        }
        Ok(live)
    }
}

/// Lists the objects of a core `kind` in the namespace `scope`. `None` if the user may not list them.
async fn list(api: &JsonApi, kind: &str, scope: &str) -> Result<Option<Vec<Value>>, Error> {
    match api.list(&api.collection_of(&core(kind, scope, "")).await?).await {
        Err(ApiError::Refused { code: 403, .. }) => Ok(None),
        answer => answer.map(Some).map_err(cannot(format!("list the {kind}s in {scope}"))),
    }
}

impl Values {
    /// Carries out the planned replacements: saves the present values of each Secret or ConfigMap in a new object of
    /// the same kind, and then overwrites them. Call this before restoring the files: once the files are restored, a
    /// repeated command has no reason to replace a Secret.
    pub async fn write(&self, api: &JsonApi) -> Result<(), Error> {
        for replacement in &self.replacements {
            let id = Id::of(&replacement.live);
            let mut readers = Pod::among(&list(api, "Pod", &id.namespace).await?.unwrap_or_default())?;
            readers.retain(|pod| has_started(pod) && reads(pod.json(), &id));

            replacement.keep_copy(api, &readers).await.map_err(cannot(format!("keep a copy of {id}")))?;
        }

        for replacement in &self.replacements {
            let id = Id::of(&replacement.live);
            replacement.write(api).await.map_err(cannot(format!("replace the values of {id}")))?;
        }
        Ok(())
    }

    /// Restarts the pods that have read replaced values. It deletes one pod of each workload at a time, and waits for
    /// the workload to be ready before it deletes a ready pod. The `check` must have recorded the health of their
    /// namespaces before the values changed.
    pub async fn restart(&self, api: &JsonApi, check: &Check) -> Result<(), Error> {
        let mut pods = self.stale_pods.clone();

        // More pods may have started while the user was reading the plan.
        let live = Live::read(api, self.copies.iter().map(|(id, _)| id.namespace.as_str()).collect()).await?;
        for (id, copy) in &self.copies {
            let Some(copy) = live.find(&Id { name: copy.clone(), ..id.clone() }) else { continue };
            pods.extend(live.pods.iter().filter(|pod| can_restart(pod) && started_with(pod, copy)).cloned());
        }
        pods.order_by(|one, other| one.uid().cmp(other.uid()));
        pods.dedup_by(|one, other| one.uid() == other.uid());

        // Unready pods serve nobody, so they go first.
        pods.order_by_key(Pod::is_ready);

        let mut groups: BTreeMap<Id, (Value, Vec<Pod>)> = BTreeMap::new();
        for pod in pods {
            let workload =
                workload_of(api, pod.json()).await.map_err(cannot(format!("restart pod/{}", pod.name())))?;
            groups.entry(Id::of(&workload)).or_insert((workload, Vec::new())).1.push(pod);
        }

        let restarts =
            groups.values().map(|(workload, pods)| restart_in_turn(api, workload, pods, check.timeout()));
        let outcomes = futures::future::join_all(restarts).await;
        for (id, outcome) in groups.keys().zip(outcomes) {
            outcome.map_err(cannot(format!("restart all pods of {id}")))?;
        }
        Ok(())
    }

    /// Fails if somebody has deleted one of this plan's Secrets or ConfigMaps, or changed its values, since
    /// [`Values::write`] restored them.
    pub async fn check(&self, api: &JsonApi) -> Result<(), Error> {
        for Replacement { saved, live } in &self.replacements {
            let id = Id::of(live);
            let present = api.live(live).await.map_err(cannot(format!("check {id}")))?;
            if present.is_none_or(|present| differ(&present, saved)) {
                return Err(Error::Overwritten(id.to_string()));
            }
        }
        Ok(())
    }
}

impl Replacement {
    /// Creates the copy that keeps the object's present values, and that lists `readers` as the pods which started with
    /// them. The copy has none of the original's labels or owners, so nothing prunes it.
    async fn keep_copy(&self, api: &JsonApi, readers: &[Pod]) -> Result<(), Failure> {
        let live = &self.live;
        if live.flag("immutable") && !live.list("metadata.finalizers").is_empty() {
            return Err(Failure::Occupied("it is immutable, and its finalizers prevent replacing it"));
        }

        let mut kept = core(live.text("kind"), namespace(live), &self.copy_name());
        let readers: Vec<&str> = readers.iter().map(Pod::uid).collect();
        kept["metadata"]["annotations"] = json!({COPY_OF: name(live), READERS: readers.join(",")});
        copy(live, &mut kept, "", &FIELDS);

        match api.live(&kept).await? {
            None => Ok(writes::create(api, &kept, UNDO_MANAGER).await.map(drop)?),
            Some(other) if differ(&other, live) => Err(Failure::Occupied("the copy's name is in use")),
            Some(_) => Ok(()),
        }
    }

    async fn write(&self, api: &JsonApi) -> Result<(), Failure> {
        let edit = |live: &mut Value| {
            if differ(live, &self.live) {
                return Err(Failure::Changed);
            }
            copy(&self.saved, live, "", &FIELDS);
            Ok(())
        };

        let written = if self.live.flag("immutable") {
            let mut successor = self.live.clone();
            edit(&mut successor)?;
            remove(
                &mut successor,
                "/metadata",
                &["uid", "resourceVersion", "creationTimestamp", "managedFields"],
            );
            api.delete_any(&self.live, Value::Null).await?;
            writes::create(api, &successor, UNDO_MANAGER).await?
        } else {
            writes::update(api, self.live.clone(), "", UNDO_MANAGER, edit).await?
        };

        let release = |live: &mut Value| {
            hand_back(&self.live, live, UNDO_MANAGER);
            Ok(())
        };
        writes::update(api, written, "", UNDO_MANAGER, release).await.map(drop)
    }
}

/// A stub of the object's controller, with just enough fields to fetch the controller.
fn owner_of(object: &Value) -> Value {
    let owner = controller(object).unwrap_or(&Value::Null);
    let metadata = json!({"namespace": namespace(object), "name": owner["name"]});
    json!({"apiVersion": owner["apiVersion"], "kind": owner["kind"], "metadata": metadata})
}

/// Restarts a workload's `pods` by deleting them one after another. Before it deletes a ready pod of a Deployment,
/// StatefulSet or DaemonSet, it waits up to `timeout` for the whole workload to be ready, so that bad values cannot
/// take down every replica.
async fn restart_in_turn(
    api: &JsonApi,
    workload: &Value,
    pods: &[Pod],
    timeout: Duration,
) -> Result<(), Failure> {
    for pod in pods {
        let Some(live) = api.refresh(pod).await? else { continue };
        if live.is_ready() && keeps_pods(workload) {
            await_readiness(api, workload, timeout).await?;
        }
        stop(api, pod).await?;
    }
    Ok(())
}

/// Waits until a workload is ready, and fails after `timeout`. The application's front page (its answer over HTTP) is
/// not tested, because that may fail until the application's last pod has the new values.
async fn await_readiness(api: &JsonApi, workload: &Value, timeout: Duration) -> Result<(), Failure> {
    let mut watch = Watch::new(Some(timeout), STEADY_FOR);
    loop {
        let live = Workload::decode(&api.live(workload).await?.ok_or(Failure::Changed)?)?;
        let mut sample = Sample::default();
        sample.faults.extend(verdict::workload_fault(&live));

        match watch.decide(sample) {
            Some(faults) if faults.is_empty() => return Ok(()),
            Some(_) => return Err(Failure::NotReady),
            None => tokio::time::sleep(POLL_INTERVAL).await,
        }
    }
}

/// Deletes the pod, and returns once it is gone.
async fn stop(api: &JsonApi, pod: &Pod) -> Result<(), Failure> {
    api.delete_object(pod, Value::Null).await?;

    let began = Instant::now();
    let grace = pod.spec().termination_grace_period_seconds.unwrap_or(0);
    let limit = Duration::from_secs(grace.unsigned_abs()) + STOP_MARGIN;
    while api.refresh(pod).await?.is_some() {
        if began.elapsed() > limit {
            return Err(Failure::NotStopped);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

async fn workload_of(api: &JsonApi, pod: &Value) -> Result<Value, Failure> {
    let owner = owner_of(pod);
    let replica_set = if kind(&owner) == ("apps", "ReplicaSet") { api.live(&owner).await? } else { None };
    Ok(replica_set.filter(|set| controller(set).is_some()).map_or(owner, |set| owner_of(&set)))
}
