//! Creates the selected objects, and then completes them with their owners and field managers.

use std::time::{Duration, Instant};

use client::{ApiError, JsonApi};
use serde_json::{Value, json};

use super::clean::{for_creation, release_allocations, returning_status};
use super::managers::hand_back;
use super::select::{Stage, is_finished_job, stage};
use crate::error::Failure;
use crate::object::{
    CLAIM, Id, POD, SECRET, SERVICE, controller, copy, has_manager, has_reported_status, is_terminating,
    kind, name, namespace, owners, uid,
};
use crate::writes;

/// The field manager of a recreated object from its creation until it has its owners and earlier managers back. A
/// second run recognizes by this name the objects that an interrupted run has left incomplete.
pub const MANAGER: &str = "isopod-restore";

/// For how long after the last successful creation (or the start) a creation is retried, if its error may be transient:
/// an API that is not served yet, or HTTP 404, 409, 429 or 5xx. Other errors are not retried. A new
/// CustomResourceDefinition or webhook may need that long to take effect.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_INTERVAL: Duration = Duration::from_millis(250);
const ACCOUNT_FIELDS: [&str; 3] = ["secrets", "imagePullSecrets", "automountServiceAccountToken"];
const ACCOUNT_METADATA: [&str; 2] = ["labels", "annotations"];

/// The outcome of [`create`] for each object.
#[derive(Debug, Default)]
pub struct Report {
    /// The objects that were created, or completed after an interrupted run.
    pub created: Vec<Id>,
    /// The objects that existed already, and were left as they are.
    pub existing: Vec<Id>,
    pub failed: Vec<(Id, Failure)>,
    /// The workloads, custom resources, quotas and webhooks that were not created, because an object that they may need
    /// has failed.
    pub held_back: Vec<Id>,
    /// Sentences for the user about objects that were restored with differences, such as a Service with a new address.
    pub notes: Vec<String>,
}

/// Whether [`create`] has yet to complete `live`, the object that now has the name of `stored`. That is so if an
/// interrupted run has created `live`, or if `live` is a blank default service account.
pub fn is_unfinished(stored: &Value, live: &Value) -> bool {
    uid(stored) != uid(live)
        && (has_manager(live, MANAGER) || is_blank_account(live) && !is_blank_account(stored))
}

/// Whether the object is the service account `default`, unchanged since a controller put it into a new namespace.
fn is_blank_account(object: &Value) -> bool {
    kind(object) == ("", "ServiceAccount")
        && name(object) == "default"
        && ACCOUNT_FIELDS.iter().all(|field| object[field].is_null())
        && ACCOUNT_METADATA.iter().all(|field| object["metadata"][field].is_null())
}

/// Creates the objects of a [`Selection`](super::Selection) that do not exist. It goes on after a failure, but creates
/// no workload if something that workloads need has failed, such as a claim or a Secret, and no webhook after any
/// failure. It can be interrupted and repeated at any point.
pub async fn create(api: &JsonApi, objects: &[Value]) -> Report {
    let mut report = Report::default();
    let (webhooks, others): (Vec<&Value>, Vec<&Value>) =
        objects.iter().partition(|object| stage(object) == Stage::Webhook);
    let webhook_ids: Vec<Id> = webhooks.iter().copied().map(Id::of).collect();

    // A webhook may also refuse the updates that complete the other objects.
    let created = create_all(api, others, &mut report).await;
    let mut unfinished = complete_all(api, created, &webhook_ids, &mut report).await;

    if report.failed.is_empty() {
        unfinished.extend(create_all(api, webhooks, &mut report).await);
        unfinished = complete_all(api, unfinished, &[], &mut report).await;
    } else {
        report.held_back.extend(webhook_ids);
    }

    // These objects stay unfinished, so that the run which creates their owners completes them.
    report.created.extend(unfinished.iter().map(|(stored, _)| Id::of(stored)));
    report
}

/// Pairs of a stored object and its live counterpart, which has yet to get its owners and field managers back.
type Unfinished<'a> = Vec<(&'a Value, Value)>;

async fn create_all<'a>(api: &JsonApi, objects: Vec<&'a Value>, report: &mut Report) -> Unfinished<'a> {
    let mut unfinished = Vec::new();
    let mut lacks_prerequisite = false;
    let mut last_creation = Instant::now();

    for stored in objects {
        let id = Id::of(stored);
        if lacks_prerequisite && stage(stored) > Stage::Other {
            report.held_back.push(id);
            continue;
        }

        let mut outcome = create_one(api, stored, &mut report.notes).await;
        while outcome.as_ref().is_err_and(is_transient) && last_creation.elapsed() < SETTLE_TIMEOUT {
            tokio::time::sleep(RETRY_INTERVAL).await;
            outcome = create_one(api, stored, &mut report.notes).await;
        }

        match outcome {
            Ok(Some(live)) => {
                last_creation = Instant::now();
                unfinished.push((stored, live));
            }
            Ok(None) => report.existing.push(id),
            // The role `edit` may create a StatefulSet, but not its revisions.
            Err(error @ Failure::Api(ApiError::Refused { code: 403, .. }))
                if stage(stored) == Stage::Revision && controller(stored).is_some() =>
            {
                report.notes.push(format!("{id} is missing from the rollout history: {error}"));
            }
            Err(error) => {
                lacks_prerequisite |= stage(stored) <= Stage::Prerequisite;
                report.failed.push((id, error));
            }
        }
    }
    unfinished
}

/// Gives the `unfinished` objects their owners and field managers back. Returns the objects that have to wait, because
/// one of their owners has failed, was held back, or is among the objects that are created `later`.
async fn complete_all<'a>(
    api: &JsonApi,
    unfinished: Unfinished<'a>,
    later: &[Id],
    report: &mut Report,
) -> Unfinished<'a> {
    let missing: Vec<Id> =
        report.failed.iter().map(|(id, _)| id).chain(&report.held_back).chain(later).cloned().collect();

    let mut waiting = Vec::new();
    for (stored, live) in unfinished {
        let awaits_owner = owners(stored)
            .iter()
            .any(|owner| missing.iter().any(|id| owner["kind"] == id.kind && owner["name"] == id.name));
        if awaits_owner {
            waiting.push((stored, live));
            continue;
        }

        let created_uid = uid(&live).to_owned();
        match complete(api, stored, live).await {
            Ok(()) => report.created.push(Id::of(stored)),
            Err(_) if is_left_to_owner(api, stored, &created_uid).await => {
                report.created.push(Id::of(stored))
            }
            Err(error) => report.failed.push((Id::of(stored), error)),
        }
    }
    waiting
}

/// Whether the object that was just created can be left to its operator: it has been deleted or replaced, and its saved
/// owner exists again. An operator that finds an object without an owner may prefer to make its own. A claim or a
/// Secret never counts, because a new claim lacks the files, and a new Secret lacks the password that the files need.
async fn is_left_to_owner(api: &JsonApi, stored: &Value, created_uid: &str) -> bool {
    let is_replaced =
        |live: Option<Value>| live.is_none_or(|live| uid(&live) != created_uid || is_terminating(&live));

    stage(stored) > Stage::Volume
        && ![CLAIM, SECRET].contains(&kind(stored))
        && api.live(stored).await.is_ok_and(is_replaced)
        && present_owners(api, stored).await.is_ok_and(|owners| !owners.is_empty())
}

fn is_transient(error: &Failure) -> bool {
    matches!(
        error,
        Failure::Api(ApiError::NotServed { .. } | ApiError::Refused { code: 404 | 409 | 429 | 500.., .. })
    )
}

/// Creates a stored object unless it exists. Returns the live object if that has yet to get its owners and field
/// managers back, and `None` if it is complete or is somebody else's.
async fn create_one(
    api: &JsonApi,
    stored: &Value,
    notes: &mut Vec<String>,
) -> Result<Option<Value>, Failure> {
    let live = match api.live(stored).await? {
        Some(live) => resume(api, stored, live).await?,
        None => Some(create_anew(api, stored, notes).await?),
    };

    let Some(live) = live else { return Ok(None) };
    restore_status(api, stored, live, notes).await.map(Some)
}

/// Gives a custom resource its status back, unless its operator has already written a status. This happens before any
/// object gets its owners, because an operator may rebuild a missing status only from objects that have no owners.
async fn restore_status(
    api: &JsonApi,
    stored: &Value,
    live: Value,
    notes: &mut Vec<String>,
) -> Result<Value, Failure> {
    let Some(status) = returning_status(stored) else { return Ok(live) };
    let edit = |live: &mut Value| {
        if !has_reported_status(live) {
            live["status"] = status.clone();
        }
        Ok(())
    };

    match writes::update(api, live.clone(), "/status", MANAGER, edit).await {
        // Without the subresource, the object was created with its status.
        Err(Failure::Api(ApiError::Refused { code: 404, .. })) => Ok(live),
        Err(error @ Failure::Api(ApiError::Refused { code: 400 | 403 | 422, .. })) => {
            notes.push(format!("{} is back without its status: {error}", Id::of(stored)));
            Ok(live)
        }
        outcome => outcome,
    }
}

async fn create_anew(api: &JsonApi, stored: &Value, notes: &mut Vec<String>) -> Result<Value, Failure> {
    let mut object = for_creation(stored);
    match writes::create(api, &object, MANAGER).await {
        Err(ApiError::Refused { code: 422, message }) if kind(stored) == SERVICE => {
            release_allocations(&mut object);
            let live = writes::create(api, &object, MANAGER).await?;
            notes.push(format!("{} has a new address and new node ports: {message}", Id::of(stored)));
            Ok(live)
        }
        answer => Ok(answer?),
    }
}

async fn resume(api: &JsonApi, stored: &Value, live: Value) -> Result<Option<Value>, Failure> {
    let volume = &stored["spec"]["volumeName"];
    if kind(stored) == CLAIM && !volume.is_null() && live["spec"]["volumeName"] != *volume {
        return Err(Failure::Occupied("it exists, with another volume"));
    }
    if is_terminating(&live) {
        return Err(Failure::Occupied("it is still being deleted"));
    }
    if !is_unfinished(stored, &live) {
        return Ok(None);
    }

    let fill_account = |live: &mut Value| {
        if is_blank_account(live) {
            copy(stored, live, "", &ACCOUNT_FIELDS);
            copy(stored, live, "/metadata", &ACCOUNT_METADATA);
        }
        Ok(())
    };
    writes::update(api, live, "", MANAGER, fill_account).await.map(Some)
}

async fn complete(api: &JsonApi, stored: &Value, mut live: Value) -> Result<(), Failure> {
    if is_finished_job(stored) {
        let finish = |live: &mut Value| {
            copy(stored, live, "", &["status"]);
            Ok(())
        };
        live = writes::update(api, live, "/status", MANAGER, finish).await?;
    }

    let present_owners = present_owners(api, stored).await?;
    let attach = |live: &mut Value| {
        add_owners(live, &present_owners);
        if is_finished_job(stored) && is_finished_job(live) {
            copy(stored, live, "/spec", &["suspend"]);
        }
        Ok(())
    };
    let release = |live: &mut Value| {
        hand_back(stored, live, MANAGER);
        Ok(())
    };

    let outcome = match writes::update(api, live, "", MANAGER, attach).await {
        Ok(live) => writes::update(api, live, "", MANAGER, release).await,
        failed => failed,
    };

    match outcome {
        // Controllers remove old revisions and expired Jobs at once.
        Err(_) if stage(stored) > Stage::Other && api.live(stored).await?.is_none() => Ok(()),
        outcome => outcome.map(drop),
    }
}

/// The owner references of `stored`, with the UIDs that the owners have now. Owners that are gone or being deleted are
/// left out, because the garbage collector would delete the object again.
async fn present_owners(api: &JsonApi, stored: &Value) -> Result<Vec<Value>, Failure> {
    let mut references = Vec::new();
    // A pod owns a claim only so that the claim is deleted with the pod.
    for reference in owners(stored).iter().filter(|owner| kind(stored) != CLAIM || kind(owner) != POD) {
        let wanted = json!({
            "apiVersion": reference["apiVersion"],
            "kind": reference["kind"],
            "metadata": {"namespace": namespace(stored), "name": reference["name"]},
        });
        let owner = match api.live(&wanted).await {
            Err(ApiError::NotServed { .. }) => None,
            answer => answer?,
        };

        if let Some(owner) = owner.filter(|owner| !is_terminating(owner)) {
            let mut reference = reference.clone();
            reference["uid"] = uid(&owner).into();
            references.push(reference);
        }
    }
    Ok(references)
}

/// Adds owner references to `live`. It skips a reference that `live` already has, and a second controller, because a
/// controller may have adopted the object already.
fn add_owners(live: &mut Value, references: &[Value]) {
    for reference in references {
        let is_listed = owners(live).iter().any(|owner| owner["uid"] == reference["uid"]);
        let is_second_controller = reference["controller"] == true && controller(live).is_some();
        if !is_listed && !is_second_controller {
            live["metadata"]["ownerReferences"] = owners(live).iter().chain([reference]).cloned().collect();
        }
    }
}
