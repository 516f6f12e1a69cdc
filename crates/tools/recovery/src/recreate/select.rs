//! Which stored objects are created again, and in which order. Pure.

use std::cmp::Reverse;
use std::collections::{BTreeSet, HashMap};

use api::value::Read;
use erased::Sort;
use serde_json::Value;

use crate::object::{
    CLAIM, DEFINITION, Id, JOB, NAMESPACE, POD, SECRET, SERVICE, VOLUME, annotation, controller, is_custom,
    is_terminating, kind, name, namespace, owners, uid,
};

/// The most owners that are followed in a chain of owner references, since a chain may be a cycle.
const OWNER_DEPTH_MAX: usize = 16;

/// Why an object is not created again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reason {
    /// The cluster creates such objects itself, as it does the pods of a Deployment.
    Generated,
    /// The pod or Job had done its work, and would do the work a second time.
    Finished,
    /// The object was already being deleted when it was stored.
    Terminating,
}

/// Stored objects, divided into the objects to create again and the objects to skip.
#[derive(Clone, Debug, Default)]
pub struct Selection {
    /// The objects to create, as they were stored, in the order in which they must be created.
    pub objects: Vec<Value>,
    pub skipped: Vec<(Id, Reason)>,
}

/// The stages in which stored objects are created again, in order. Owners come after the objects that they own: an
/// operator that missed its Secret or its claim would make a new password or an empty volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stage {
    /// The first stage: Namespaces and CustomResourceDefinitions, which other objects need in order to exist.
    Scope,
    /// Service accounts and roles.
    Account,
    Volume,
    /// Claims, Secrets, ConfigMaps and NetworkPolicies. If an object of this or an earlier stage fails, no workload is
    /// created.
    Prerequisite,
    Other,
    /// ReplicaSets and ControllerRevisions.
    Revision,
    Workload,
    Custom,
    /// ResourceQuotas. They come late, because a quota refuses everything until its usage is counted, and may be lower
    /// than the usage that existed.
    Quota,
    /// Admission webhook configurations. They come last, because a webhook refuses requests until its server runs,
    /// including the requests that would restore that server.
    Webhook,
}

pub fn stage(object: &Value) -> Stage {
    match kind(object) {
        NAMESPACE | DEFINITION => Stage::Scope,
        ("", "ServiceAccount") => Stage::Account,
        VOLUME => Stage::Volume,
        CLAIM | SECRET | ("", "ConfigMap") | ("networking.k8s.io", "NetworkPolicy") => Stage::Prerequisite,
        // Binding a role that does not exist takes more rights.
        ("rbac.authorization.k8s.io", "Role" | "ClusterRole") => Stage::Account,
        ("apps", "ReplicaSet" | "ControllerRevision") => Stage::Revision,
        POD | ("", "ReplicationController") | ("apps" | "batch", _) => Stage::Workload,
        ("", "ResourceQuota") => Stage::Quota,
        (
            "admissionregistration.k8s.io",
            "MutatingWebhookConfiguration" | "ValidatingWebhookConfiguration",
        ) => Stage::Webhook,
        _ if is_custom(object) => Stage::Custom,
        _ => Stage::Other,
    }
}

fn has_condition(object: &Value, types: [&str; 2]) -> bool {
    object
        .list("status.conditions")
        .iter()
        .any(|condition| condition["status"] == "True" && types.contains(&condition.text("type")))
}

/// Whether the object is a Job that has completed or failed. Such a Job is restored with its finished status, and does
/// not run. If it were left out, the next `kubectl apply` would run it again.
pub fn is_finished_job(object: &Value) -> bool {
    kind(object) == JOB && has_condition(object, ["Complete", "Failed"])
}

/// Whether a Job or a pod has run to its end.
pub fn has_finished(object: &Value) -> bool {
    is_finished_job(object) || matches!(object.text("status.phase"), "Succeeded" | "Failed")
}

fn reason_to_skip(object: &Value, services_with_selectors: &BTreeSet<Id>) -> Option<Reason> {
    let controller = controller(object).map(kind);
    let is_generated = match kind(object) {
        ("" | "events.k8s.io", "Event") | ("coordination.k8s.io", _) => true,
        ("", "ConfigMap")
            if name(object) == "kube-root-ca.crt" || application::OWN_CONFIG_MAPS.contains(&name(object)) =>
        {
            true
        }
        ("", "Endpoints") => {
            services_with_selectors.contains(&Id::new(SERVICE, namespace(object), name(object)))
        }
        ("discovery.k8s.io", "EndpointSlice") => controller.is_some(),
        // `isopod update` pulls its images with these pods, and nothing would delete such a pod once it is restored.
        POD if object["metadata"]["labels"]["isopod.io/update"].is_string() => true,
        POD => controller.is_some() || annotation(object, "kubernetes.io/config.mirror").is_some(),
        JOB => controller == Some(("batch", "CronJob")),
        // The claim of an ephemeral volume is named after its pod. A claim that a StatefulSet gave up is not.
        CLAIM => owners(object)
            .iter()
            .any(|owner| kind(owner) == POD && name(object).starts_with(&format!("{}-", owner.text("name")))),
        _ => controller == Some(POD),
    };
    if is_generated {
        return Some(Reason::Generated);
    }

    match kind(object) {
        // These stay in use long after a request to delete them.
        CLAIM | VOLUME | NAMESPACE => None,
        _ if is_terminating(object) => Some(Reason::Terminating),
        POD if has_finished(object) => Some(Reason::Finished),
        JOB if !is_finished_job(object) && has_condition(object, ["SuccessCriteriaMet", "FailureTarget"]) => {
            Some(Reason::Finished)
        }
        _ => None,
    }
}

/// Picks the stored objects to create again, and orders them. Each object needs its `apiVersion` and `kind`, and should
/// have its status.
pub fn select(stored: Vec<Value>) -> Selection {
    let services_with_selectors: BTreeSet<Id> = stored
        .iter()
        .filter(|object| kind(object) == SERVICE && object["spec"]["selector"].is_object())
        .map(Id::of)
        .collect();
    let owner_of: HashMap<String, String> = stored
        .iter()
        .filter_map(|object| Some((uid(object).to_owned(), owners(object).first()?.text("uid").to_owned())))
        .collect();

    let mut selection = Selection::default();
    for object in stored {
        match reason_to_skip(&object, &services_with_selectors) {
            Some(reason) => selection.skipped.push((Id::of(&object), reason)),
            None => selection.objects.push(object),
        }
    }

    selection.objects.order_by_key(|object| {
        let chain = std::iter::successors(owner_of.get(uid(object)), |owner| owner_of.get(*owner));
        (stage(object), Reverse(chain.take(OWNER_DEPTH_MAX).count()), Id::of(object))
    });
    selection
}
