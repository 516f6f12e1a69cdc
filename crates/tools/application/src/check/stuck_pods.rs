//! Replaces the pods that a restore or an undo has repaired, but that would not notice it soon.
//!
//! A site whose database has lost a table crashes again and again, and its kubelet waits up to five minutes between two
//! starts. A new pod starts at once. If that is too early, because the database is still starting, the pod is replaced
//! again when the database is ready.

use std::collections::BTreeSet;

use client::{ApiError, JsonApi};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{ContainerStatus, Pod, PodCondition};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use serde_json::{Value, json};

use crate::dependencies::{Settings, settings_among, uses};
use crate::listing::Listing;
use crate::model::Application;
use crate::object_ref::{ObjectRef, annotation, name_of, namespace_of};
use crate::verdict::{IGNORE, ignores};
use crate::workload::Workload;

/// The kinds of controllers that replace a deleted pod by an equal one, and count no failure for it.
const REPLACING_CONTROLLERS: [&str; 3] = ["ReplicaSet", "StatefulSet", "DaemonSet"];

/// Decides from a series of pod lists which pods are stuck. Pure.
///
/// A pod in a crash loop is stuck if it has crashed before the latest improvement: the end of the command's work, or the
/// moment at which another workload became ready. Each workload counts as one improvement, so a pod that keeps crashing
/// is replaced only a few times.
pub(super) struct StuckPods {
    command_began: Timestamp,
    /// The UIDs of the controllers that have been seen with a ready pod. `None` before the first list.
    ready_controllers: Option<BTreeSet<String>>,
    /// The UIDs of the pods that had crashed before the latest improvement.
    crashed: BTreeSet<String>,
    /// Whether the pods that run without being ready have had their one replacement.
    has_replaced_unready: bool,
}

impl StuckPods {
    pub fn new(command_began: Timestamp) -> StuckPods {
        StuckPods {
            command_began,
            ready_controllers: None,
            crashed: BTreeSet::new(),
            has_replaced_unready: false,
        }
    }

    /// Returns the `pods` that have become stuck since the last call.
    pub fn among<'a>(&mut self, pods: &'a [Pod]) -> Vec<&'a Pod> {
        let mut pods: Vec<&Pod> = pods.iter().filter(|pod| is_lasting(pod)).collect();
        self.note_improvement(&pods);

        // A program that looks at its database only when it starts must find the database ready.
        let is_starting = |pod: &&Pod| !is_ready(pod) && !has_crashed(pod) && !self.was_unready_before(pod);
        let replaces_unready = !self.has_replaced_unready && !pods.iter().any(is_starting);
        self.has_replaced_unready |= replaces_unready;

        pods.retain(|pod| match is_in_crash_loop(pod) {
            true => self.crashed.remove(uid(pod)),
            false => replaces_unready && has_started(pod) && self.was_unready_before(pod),
        });
        pods.retain(|pod| is_replaceable(pod));
        pods
    }

    fn note_improvement(&mut self, pods: &[&Pod]) {
        let is_first = self.ready_controllers.is_none();
        let known = self.ready_controllers.get_or_insert_default();
        let mut improved = BTreeSet::new();
        for pod in pods.iter().filter(|pod| is_ready(pod)) {
            if known.insert(controller_uid(pod).to_owned()) {
                improved.insert(controller_uid(pod));
            }
        }

        // A container without a probe is ready between two crashes, which does nothing for its own workload.
        let may_work_now = |pod: &Pod| is_first || improved.iter().any(|other| *other != controller_uid(pod));
        let crashed = pods.iter().filter(|pod| has_crashed(pod) && may_work_now(pod));
        self.crashed.extend(crashed.map(|pod| uid(pod).to_owned()));
    }

    fn was_unready_before(&self, pod: &Pod) -> bool {
        let changed = ready_condition(pod).and_then(|condition| condition.last_transition_time.as_ref());
        let since = changed.or(pod.metadata.creation_timestamp.as_ref());
        !is_ready(pod) && since.is_some_and(|since| since.0 < self.command_began)
    }
}

/// Returns the namespaces with a pod that may be stuck. Empty if the user may not list the pods of all namespaces.
pub(super) async fn namespaces_with_unready_pods(api: &JsonApi) -> BTreeSet<String> {
    let pods = crate::Objects::read_thinned(api, None).await.map(|objects| objects.pods).unwrap_or_default();
    let unready = pods.iter().filter(|pod| is_lasting(pod) && is_replaceable(pod) && !is_ready(pod));
    unready.map(|pod| namespace_of(&pod.metadata).to_owned()).collect()
}

/// Deletes the `stuck` pods that belong to a repaired application, or to an application that uses one. Returns the
/// workloads of the deleted pods, as they were before.
pub(super) async fn replace(
    api: &JsonApi,
    namespaces: &BTreeSet<String>,
    stuck: &[&Pod],
    is_repaired: impl Fn(&Application) -> bool,
) -> Result<Vec<Workload>, ApiError> {
    let mut applications = Vec::new();
    for namespace in namespaces {
        let Listing { applications: found, .. } = crate::list(api, Some(namespace)).await?;
        applications.extend(found);
    }
    let (repaired, others): (Vec<&Application>, Vec<&Application>) =
        applications.iter().partition(|application| is_repaired(application));
    if repaired.is_empty() {
        return Ok(Vec::new());
    }

    let settings = read_settings(api, &others).await;
    let related = with_clients(repaired, others, &settings);

    let mut replaced = Vec::new();
    for pod in stuck {
        let mut workloads = related.iter().flat_map(|application| &application.workloads);
        let owner = workloads.find(|workload| workload.restarts.contains_key(uid(pod)));
        let Some(workload) = owner.filter(|own| is_in_crash_loop(pod) || !is_unready_on_purpose(own)) else {
            continue;
        };

        // Without a grace period, the pod's object would be removed before its containers have ended.
        let grace = pod.spec.as_ref().and_then(|spec| spec.termination_grace_period_seconds);
        api.delete_object(*pod, json!({"gracePeriodSeconds": (grace == Some(0)).then_some(1)})).await?;
        terminal::note!(
            "note: restarting the pod {}/{}, which is not ready",
            namespace_of(&pod.metadata),
            name_of(&pod.metadata)
        );
        replaced.push(workload.clone());
    }
    Ok(replaced)
}

/// Adds to the `servers` each of the `others` that uses one of them, directly or through further applications.
fn with_clients<'a>(
    mut servers: Vec<&'a Application>,
    mut others: Vec<&'a Application>,
    settings: &Settings,
) -> Vec<&'a Application> {
    let mut next = 0;
    while let Some(server) = servers.get(next).copied() {
        servers.extend(others.extract_if(.., |client| uses(client, server, settings)));
        next += 1;
    }
    servers
}

/// Reads the values of the applications' ConfigMaps and Secrets, as far as the user may.
async fn read_settings(api: &JsonApi, applications: &[&Application]) -> Settings {
    let parts: BTreeSet<&ObjectRef> =
        applications.iter().flat_map(|application| &application.parts).collect();

    let mut objects: Vec<Value> = Vec::new();
    for ObjectRef { kind, namespace, name } in parts {
        if matches!(kind.as_str(), "ConfigMap" | "Secret") {
            let object =
                json!({"apiVersion": "v1", "kind": kind, "metadata": {"namespace": namespace, "name": name}});
            objects.extend(api.live(&object).await.ok().flatten());
        }
    }
    settings_among(&objects)
}

fn is_unready_on_purpose(workload: &Workload) -> bool {
    ignores(annotation(&workload.metadata, IGNORE).unwrap_or_default(), "readiness-probe")
}

fn uid(pod: &Pod) -> &str {
    pod.metadata.uid.as_deref().unwrap_or_default()
}

fn controller(pod: &Pod) -> Option<&OwnerReference> {
    pod.metadata.owner_references.iter().flatten().find(|owner| owner.controller == Some(true))
}

/// The UID of the pod's controller, or of the pod if it has none.
fn controller_uid(pod: &Pod) -> &str {
    controller(pod).map_or(uid(pod), |owner| &owner.uid)
}

fn is_replaceable(pod: &Pod) -> bool {
    controller(pod).is_some_and(|owner| REPLACING_CONTROLLERS.contains(&owner.kind.as_str()))
}

/// Whether the pod is meant to go on running, unlike a Job's pod or a pod that is being deleted.
fn is_lasting(pod: &Pod) -> bool {
    let policy = pod.spec.as_ref().and_then(|spec| spec.restart_policy.as_deref());
    let phase = pod.status.as_ref().and_then(|status| status.phase.as_deref());
    pod.metadata.deletion_timestamp.is_none()
        && matches!(policy, None | Some("Always"))
        && !matches!(phase, Some("Failed" | "Succeeded"))
}

fn ready_condition(pod: &Pod) -> Option<&PodCondition> {
    pod.status.as_ref()?.conditions.iter().flatten().find(|condition| condition.type_ == "Ready")
}

fn is_ready(pod: &Pod) -> bool {
    ready_condition(pod).is_some_and(|condition| condition.status == "True")
}

fn containers(pod: &Pod) -> impl Iterator<Item = &ContainerStatus> {
    let lists =
        pod.status.iter().flat_map(|status| [&status.init_container_statuses, &status.container_statuses]);
    lists.flatten().flatten()
}

fn has_crashed(pod: &Pod) -> bool {
    containers(pod).any(|container| container.restart_count > 0)
}

fn is_in_crash_loop(pod: &Pod) -> bool {
    let mut waiting = containers(pod).filter_map(|container| container.state.as_ref()?.waiting.as_ref());
    waiting.any(|waiting| waiting.reason.as_deref() == Some("CrashLoopBackOff"))
}

/// Whether all main containers run, and have passed their startup probes.
fn has_started(pod: &Pod) -> bool {
    let statuses = pod.status.as_ref().and_then(|status| status.container_statuses.as_ref());
    statuses.is_some_and(|all| all.iter().all(|container| container.started == Some(true)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::{object, workload};

    const BEGAN: &str = "2027-01-01T12:00:00Z";

    /// A pod from a description such as `site-1 looping`. Its name up to the hyphen names its controller.
    fn pod(description: &str) -> Pod {
        let (name, state) = description.split_once(' ').unwrap();
        let owner = name.split('-').next().unwrap();
        let kind = match owner {
            "job" => "Job",
            "operated" => "Database",
            _ => "ReplicaSet",
        };
        let owners = json!([{"apiVersion": "v1", "kind": kind, "name": owner, "uid": owner, "controller": owner != "bare"}]);

        let is_ready = matches!(state, "ready" | "retrying");
        let since = if matches!(state, "starting" | "disturbed") {
            "2027-01-01T12:00:05Z"
        } else {
            "2027-01-01T11:00:00Z"
        };
        let container = json!({
            "name": "main", "image": "", "imageID": "", "ready": is_ready,
            "started": !matches!(state, "looping" | "starting" | "migrating"),
            "restartCount": if matches!(state, "looping" | "retrying") { 5 } else { 0 },
            "state": {"waiting": (state == "looping").then(|| json!({"reason": "CrashLoopBackOff"}))},
        });
        let condition = json!({"type": "Ready", "status": if is_ready { "True" } else { "False" }, "lastTransitionTime": since});
        let fields = json!({"metadata": {"uid": name, "ownerReferences": owners},
            "status": {"conditions": [condition], "containerStatuses": [container]}});
        client::view(&object(&format!("v1 Pod home/{name}"), fields)).unwrap()
    }

    #[test]
    fn a_pod_is_replaced_if_something_has_improved_since_it_failed() {
        // Each list of pods is followed by the names of its stuck pods.
        let cases: [(&str, &[(&str, &str)]); 8] = [
            ("a crash loop", &[("db-1 ready, site-1 looping", "site-1"), ("db-1 ready, site-2 looping", "")]),
            (
                "the database starts slowly",
                &[
                    ("db-1 starting, site-1 looping", "site-1"),
                    ("db-1 starting, site-2 looping", ""),
                    ("db-1 ready, site-2 looping", "site-2"),
                    ("db-1 ready, site-3 looping", ""),
                ],
            ),
            ("between two crashes", &[("site-1 retrying", ""), ("site-1 looping", "site-1")]),
            (
                "the new pod is ready for a moment",
                &[("site-1 looping", "site-1"), ("site-2 retrying", ""), ("site-2 looping", "")],
            ),
            (
                "running, but unready",
                &[
                    ("db-1 starting, site-1 unready", ""),
                    ("db-1 ready, site-1 unready", "site-1"),
                    ("db-1 ready, site-1 unready", ""),
                ],
            ),
            ("unready only since the command stopped the database", &[("db-1 ready, site-1 disturbed", "")]),
            ("still within its startup probe", &[("db-1 ready, site-1 migrating", "")]),
            (
                "no controller replaces it",
                &[("bare-1 looping, job-1 looping, operated-1 looping, bare-2 unready", "")],
            ),
        ];

        for (case, looks) in cases {
            let mut stuck = StuckPods::new(BEGAN.parse().unwrap());
            for (listed, expected) in looks {
                let pods: Vec<Pod> = listed.split(", ").map(pod).collect();
                let names: Vec<&str> = stuck.among(&pods).into_iter().map(uid).collect();
                assert_eq!(names.join(" "), *expected, "{case}: {listed}");
            }
        }
    }

    #[test]
    fn only_the_direct_and_indirect_clients_of_a_repaired_application_are_related() {
        let mut objects = Vec::new();
        for (name, server) in [("web", "api"), ("api", "db"), ("db", "mail"), ("mail", ""), ("wiki", "mail")]
        {
            let spec = json!({"containers": [{"name": name, "env": [{"name": "HOST", "value": server}]}]});
            objects.push(workload(&format!("Deployment home/{name}"), json!({}), spec));
            objects.push(object(
                &format!("v1 Service home/{name}"),
                json!({"spec": {"selector": {"app": name}}}),
            ));
        }
        let listing = crate::derive(&crate::Objects::from_values(&objects));
        let (repaired, others) =
            listing.applications.iter().partition(|application| application.name == "db");

        let related = with_clients(repaired, others, &Settings::new());
        assert_eq!(related.iter().map(|own| own.name.as_str()).collect::<Vec<_>>(), ["db", "api", "web"]);
    }
}
