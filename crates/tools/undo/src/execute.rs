//! Carries out a plan. The user may have taken long to confirm the plan, so each step checks the state that it relies
//! on.

use api::value::Read;
use application::check::Check;
use client::JsonApi;
use client::pod_admission::PodRefusal;
use recovery::error::Failure;
use recovery::local_volumes::LocalVolumes;
use recovery::object::{Id, NAMESPACE, kind};
use recovery::recreate::managers::hand_back;
use recovery::recreate::outcome::is_workload;
use recovery::recreate::{self, Report};
use recovery::typed::PersistentVolume;
use recovery::values::has_values;
use recovery::writes::UNDO_MANAGER;
use recovery::{rollout, writes};
use serde_json::{Value, json};

use crate::error::{Error, cannot};
use crate::plan::volumes::Directory;
use crate::plan::{Plan, Revert};

/// Fails if Pod Security would refuse one of the plan's workloads, as it does to a user who is limited to a namespace.
/// Otherwise the undo would stop after it has removed or changed other objects. All other errors are left to the
/// writes.
pub async fn check_pod_security(api: &JsonApi, plan: &Plan) -> Result<(), Error> {
    let creations =
        plan.objects.iter().filter(|object| is_workload(object)).cloned().map(history::for_applying);
    let edits = plan.reverts.iter().filter(|revert| is_workload(&revert.live)).map(Revert::desired);
    let workloads: Vec<Value> = creations.chain(edits).collect();
    if workloads.is_empty() || api.may(json!({"verb": "create", "resource": "pods"})).await.unwrap_or(false) {
        return Ok(());
    }

    for workload in &workloads {
        if let Err(PodRefusal::PodSecurity(why)) = dry_run(api, workload).await.map_err(PodRefusal::from) {
            return Err(Error::Refused(format!("nothing was changed: in {}, {why}", Id::of(workload))));
        }
    }
    Ok(())
}

/// Tries the update of an object that has a UID, or else its creation.
async fn dry_run(api: &JsonApi, object: &Value) -> Result<Value, client::ApiError> {
    match object.has("metadata.uid") {
        true => api.put(&format!("{}?dryRun=All", api.path_of(object).await?), object).await,
        false => api.post(&format!("{}?dryRun=All", api.collection_of(object).await?), object).await,
    }
}

/// Recovers the plan's volumes, deletes, recreates and edits its objects, and restarts pods. Returns the report on the
/// recreated objects, and stops early, with `Ok`, if one of them has failed. `check` must cover the namespaces of the
/// plan.
pub async fn execute(api: &JsonApi, plan: &mut Plan, check: &Check) -> Result<Report, Error> {
    for (claim, directory) in &plan.directories {
        recover(api, directory, &mut plan.objects)
            .await
            .map_err(cannot(format!("recover the files of {claim}")))?;
    }
    for (claim, volume) in &plan.reservations {
        reserve(api, volume, claim).await.map_err(cannot(format!("reserve the volume {}", volume.name())))?;
    }

    // A renamed service must have left its volumes and ports before its predecessor starts.
    let is_in_the_way = |live: &&Value| {
        live.has("spec.template") || plan.objects.iter().any(|stored| Id::of(stored) == Id::of(live))
    };
    let (in_the_way, leftovers): (Vec<&Value>, Vec<&Value>) = plan.removals.iter().partition(is_in_the_way);
    rollout::remove(api, &in_the_way).await.map_err(cannot("remove what the change has added".into()))?;

    // Secrets, ConfigMaps and settings come first, because no pod may start with the values that are being undone.
    let failed =
        |planned: &Revert| cannot::<Failure>(format!("undo the change of {}", Id::of(&planned.live)));
    let (settings, others): (Vec<&Revert>, Vec<&Revert>) = plan
        .reverts
        .iter()
        .partition(|planned| has_values(&planned.live) || kind(&planned.live) == NAMESPACE);
    let mut reverted = Vec::new();
    for planned in settings {
        reverted.push((planned, revert(api, planned).await.map_err(failed(planned))?));
    }

    let mut report = recreate::create(api, &plan.objects).await;
    if !report.failed.is_empty() {
        report.held_back.extend(others.iter().map(|planned| Id::of(&planned.live)));
        return Ok(report);
    }

    for planned in others {
        reverted.push((planned, revert(api, planned).await.map_err(failed(planned))?));
    }

    // An object counts as unfinished until its pods have restarted.
    for (planned, live) in &reverted {
        rollout::replace_stuck_pods(api, &Id::of(live))
            .await
            .map_err(Failure::from)
            .map_err(failed(planned))?;
    }
    plan.values.restart(api, check).await?;
    rollout::remove(api, &leftovers).await.map_err(cannot("remove what the change has added".into()))?;
    for (planned, live) in reverted {
        release_fields(api, &planned.earlier, live).await.map_err(failed(planned))?;
    }
    Ok(report)
}

/// Takes a volume's directory out of the trash, and sets the path of that volume in `objects` to the restored
/// directory. The path can differ, because the node's data directory may have moved.
async fn recover(api: &JsonApi, directory: &Directory, objects: &mut [Value]) -> Result<(), Failure> {
    let restored = LocalVolumes::restore(api, &directory.node, &directory.name).await?;

    for object in objects {
        if let Some(mut volume) = PersistentVolume::of(object)?
            && Directory::of(&volume).as_ref() == Some(directory)
        {
            volume.set_path(&restored.path);
            *object = volume.into();
        }
    }
    Ok(())
}

async fn reserve(api: &JsonApi, volume: &PersistentVolume, claim: &Id) -> Result<(), Failure> {
    let edit = |object: &mut Value| {
        let mut live = PersistentVolume::new(object.clone())?;
        if live.spec != volume.spec || live.is_terminating() {
            return Err(Failure::Changed);
        }
        live.reserve_for((&claim.namespace, &claim.name));
        *object = live.into();
        Ok(())
    };
    let live = writes::update(api, volume.json().clone(), "", UNDO_MANAGER, edit).await?;
    release_fields(api, volume.json(), live).await
}

async fn revert(api: &JsonApi, planned: &Revert) -> Result<Value, Failure> {
    let edit = |live: &mut Value| {
        let actual = Revert { earlier: planned.earlier.clone(), live: live.clone() };
        if actual.changes() != planned.changes() {
            return Err(Failure::Changed);
        }
        *live = actual.desired();
        Ok(())
    };
    writes::update(api, planned.live.clone(), "", UNDO_MANAGER, edit).await
}

async fn release_fields(api: &JsonApi, earlier: &Value, live: Value) -> Result<(), Failure> {
    let edit = |live: &mut Value| {
        hand_back(earlier, live, UNDO_MANAGER);
        Ok(())
    };
    writes::update(api, live, "", UNDO_MANAGER, edit).await.map(drop)
}
