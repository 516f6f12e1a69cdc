//! Holds [limited users](crate::authorization::limited) to the level `baseline`.
//!
//! Controllers create pods under their own names, so a limited user's pod templates are refused too, and not only
//! warned about. This is not a plugin, and cannot be disabled.

use api::core_v1::pod::annotations::APPARMOR_CONTAINER;
use api::value::Read;
use apimachinery::status::Status;
use serde_json::Value;

use super::checks::{LATEST, Level, describe, violations};
use super::{is_significant, template};
use crate::admission::{Context, items, name, object, refuse, writes};
use crate::authorization::limited::{self, ENFORCE_LABEL, Right};
use crate::authorization::rbac::{DELEGATED_LABEL, GROUP as RBAC};
use crate::interfaces::{AdmissionRequest, Operation};

const RESTARTED_AT: &str = "kubectl.kubernetes.io/restartedAt";
/// Part of the annotations with the commands that a backup runs in a pod.
const HOOK: &str = ".hook.backup.velero.io/";

/// How a request could lead beyond `baseline`.
#[derive(Clone, Copy)]
enum Way {
    Pod,
    /// An exec or attach.
    Session,
    /// A Binding, whose annotations are copied to its pod.
    Binding,
    Template,
    /// A ReplicaSet keeps an earlier template of its Deployment, so to scale it up is a rollback.
    ReplicaSetScale,
    Token,
    TokenSecret,
    Namespace,
}

impl Way {
    fn of(request: &AdmissionRequest<'_>) -> Option<Way> {
        if request.operation == Operation::Delete {
            return None;
        }

        Some(match (request.group, request.resource, request.subresource) {
            ("", "pods", "" | "ephemeralcontainers" | "status") => Way::Pod,
            ("", "pods", "exec" | "attach") => Way::Session,
            ("", "pods", "binding") | ("", "bindings", "") => Way::Binding,
            ("apps", "replicasets", "scale") => Way::ReplicaSetScale,
            ("", "serviceaccounts", "token") => Way::Token,
            ("", "secrets", "") if request.object["type"] == "kubernetes.io/service-account-token" => {
                Way::TokenSecret
            }
            ("", "namespaces", _) => Way::Namespace,
            (_, _, "") if pod_template(request, request.object).is_some() => Way::Template,
            _ => return None,
        })
    }
}

/// Metadata and spec of the pod template in `object`, which is of the request's resource.
fn pod_template<'a>(request: &AdmissionRequest<'_>, object: &'a Value) -> Option<(&'a Value, &'a Value)> {
    match (request.group, request.resource) {
        // A StatefulSet also makes pods from its earlier revisions.
        ("apps", "controllerrevisions") => template("apps", "statefulsets", &object["data"]),
        (group, resource) => template(group, resource, object),
    }
}

fn is_limited(context: &Context, request: &AdmissionRequest<'_>, namespace: &str) -> bool {
    let verbs: &[&str] =
        if request.operation == Operation::Update { &["update", "patch"] } else { &["create"] };
    let with_subresource;
    let resource = if request.subresource.is_empty() {
        request.resource
    } else {
        with_subresource = [request.resource, request.subresource].join("/");
        &with_subresource
    };

    let right = Right { verbs, group: request.group, resources: &[resource] };
    limited::is_limited(&context.authorizers.rbac, request.user, namespace, right)
}

/// Labels a Role or RoleBinding by which a limited user grants rights, so that their holders are limited too.
pub(in crate::admission) fn mark_delegation(context: &Context, request: &mut AdmissionRequest<'_>) {
    if !writes(request, RBAC, "roles") && !writes(request, RBAC, "rolebindings") {
        return;
    }

    let is_delegation = request.old_object.is_none_or(|old| {
        !old["metadata"]["labels"][DELEGATED_LABEL].is_null()
            || ["rules", "subjects"].iter().any(|field| old[*field] != request.object[*field])
    });
    if is_delegation && is_limited(context, request, request.namespace) {
        object(&mut request.object["metadata"], "labels").insert(DELEGATED_LABEL.to_owned(), "true".into());
    }
}

/// Refuses a limited user's request that would lead beyond `baseline`.
pub(in crate::admission) async fn check(
    context: &Context,
    request: &AdmissionRequest<'_>,
) -> Result<(), Status> {
    let Some(way) = Way::of(request) else { return Ok(()) };
    let namespace = if matches!(way, Way::Namespace) { name(request) } else { request.namespace };
    if !is_limited(context, request, namespace) || limited::is_lifted(&*context.objects, namespace) {
        return Ok(());
    }

    match Box::pin(objection(context, request, way)).await? {
        Some(why) => Err(refuse(request, format!("{why}. {}", limited::explain(request.user, namespace)))),
        None => Ok(()),
    }
}

/// Why a limited user may not make this request; `None` if it may.
async fn objection(
    context: &Context,
    request: &AdmissionRequest<'_>,
    way: Way,
) -> Result<Option<String>, Status> {
    let (new, old, namespace) = (&*request.object, request.old_object, request.namespace);
    let judge_pod = |pod: &Value| judge(context, namespace, &pod["metadata"], &pod["spec"]);
    let judge_template = |workload: &Value| {
        pod_template(request, workload).and_then(|(metadata, spec)| judge(context, namespace, metadata, spec))
    };

    Ok(match way {
        Way::Pod if old.is_some_and(|old| !changes_processes(new, old)) => None,
        Way::Pod => judge_pod(new),
        Way::Session => judge_pod(&read_stored(context, request).await?),
        Way::Binding => process_annotations(new)
            .first()
            .map(|(key, _)| format!("a binding may not set the annotation {key}")),
        Way::Template if old.is_some_and(|old| !changes_template(request, old)) => None,
        Way::Template => judge_template(new),
        Way::ReplicaSetScale => {
            let set = read_stored(context, request).await?;
            judge_template(&set).filter(|_| revives(new, &set))
        }
        Way::Token => judge_account(context, namespace, request.name),
        Way::TokenSecret => {
            let account = new["metadata"]["annotations"]["kubernetes.io/service-account.name"].as_str();
            judge_account(context, namespace, account.unwrap_or_default())
        }
        Way::Namespace => {
            changes_level(new, old).then(|| "only an administrator may set its Pod Security level".to_owned())
        }
    })
}

/// The object whose subresource the request names. The cache may still have an earlier object of that name.
async fn read_stored(context: &Context, request: &AdmissionRequest<'_>) -> Result<Value, Status> {
    let stored =
        context.writer.read(request.group, request.resource, request.namespace, request.name).await?;
    stored.to_value().map_err(Status::internal)
}

/// Why a limited user may not control a pod with this metadata and spec; `None` if it may.
fn judge(context: &Context, namespace: &str, metadata: &Value, spec: &Value) -> Option<String> {
    let found = violations(Level::Baseline, LATEST, metadata, spec);
    if !found.is_empty() {
        return Some(format!("violates PodSecurity \"baseline:latest\": {}", describe(&found)));
    }

    let mut sources = items(spec, "volumes").flat_map(|volume| items(&volume["projected"], "sources"));
    let has_token = spec["automountServiceAccountToken"] != false
        || sources.any(|source| !source["serviceAccountToken"].is_null());
    if !has_token {
        return None;
    }

    let named = [spec.text("serviceAccountName"), spec.text("serviceAccount")];
    judge_account(context, namespace, named.into_iter().find(|name| !name.is_empty()).unwrap_or("default"))
}

fn judge_account(context: &Context, namespace: &str, account: &str) -> Option<String> {
    limited::is_stronger_account(&context.authorizers.rbac, &*context.objects, namespace, account).then(|| {
        format!("violates PodSecurity \"baseline:latest\": the service account {account:?} has rights beyond that level")
    })
}

/// Whether an update of a pod changes what runs in it.
fn changes_processes(pod: &Value, old: &Value) -> bool {
    is_significant(pod, old) || process_annotations(pod) != process_annotations(old)
}

/// The annotations that run commands in a pod, or change its confinement.
fn process_annotations(object: &Value) -> Vec<(&String, &Value)> {
    let all = object["metadata"]["annotations"].as_object().into_iter().flatten();
    all.filter(|(key, _)| key.contains(HOOK) || key.starts_with(APPARMOR_CONTAINER)).collect()
}

/// Whether an update of a workload leads to other pods than `old` does. `kubectl rollout restart` does not.
fn changes_template(request: &AdmissionRequest<'_>, old: &Value) -> bool {
    let comparable = |workload: &Value| {
        let (metadata, spec) = pod_template(request, workload)?;
        let mut annotations = metadata["annotations"].as_object().cloned().unwrap_or_default();
        annotations.remove(RESTARTED_AT);
        Some((annotations, metadata["labels"].clone(), spec.clone()))
    };

    let new = &*request.object;
    comparable(new) != comparable(old) || request.resource == "replicasets" && revives(new, old)
}

/// Whether `new`, a ReplicaSet or its Scale, asks for pods where `old` has none.
fn revives(new: &Value, old: &Value) -> bool {
    old.int("spec.replicas") == 0 && new.int("spec.replicas") > 0
}

fn changes_level(namespace: &Value, old: Option<&Value>) -> bool {
    let labels = &namespace["metadata"]["labels"];
    let Some(old) = old else { return labels[ENFORCE_LABEL] == "privileged" };

    let version = format!("{ENFORCE_LABEL}-version");
    [ENFORCE_LABEL, &version].iter().any(|key| labels[*key] != old["metadata"]["labels"][*key])
}
