//! Plans the next steps for a StatefulSet. Pure.
//!
//! Ordered sets take one step at a time and wait for it; parallel ones take all steps that are due.

use std::collections::BTreeMap;

use erased::Sort;
use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{StatefulSet, StatefulSetSpec, StatefulSetStatus};
use k8s_openapi::api::core::v1::{
    PersistentVolumeClaim, PersistentVolumeClaimVolumeSource, Pod, PodTemplateSpec, Volume,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use crate::deployment::math::scaled;
use crate::support::ownership::Owner;
use crate::support::pods;
use crate::support::revisions::POD_REVISION;

const POD_NAME: &str = "statefulset.kubernetes.io/pod-name";
const POD_INDEX: &str = "apps.kubernetes.io/pod-index";
/// Maximum number of pods created per sync.
const BURST: usize = 500;

/// A revision by name, with its template.
pub(super) struct Revision<'a> {
    pub(super) name: &'a str,
    pub(super) template: PodTemplateSpec,
}

#[derive(Clone, Debug, PartialEq)]
pub(super) enum Step {
    Create(Box<Pod>),
    Delete(Box<Pod>),
    /// Makes sure that a pending pod's claims exist.
    Claims(Box<Pod>),
    /// Gives an adopted or edited pod the labels of its ordinal.
    Label(Box<Pod>),
}

pub(super) struct Plan {
    pub(super) steps: Vec<Step>,
    pub(super) status: StatefulSetStatus,
    /// Whether surplus pods are due. An ordered set keeps them while one of its other pods is unavailable.
    pub(super) shrinks: bool,
}

/// The ordinal in a pod's name, if it is one of `set`.
pub(super) fn ordinal(set: &str, pod: &str) -> Option<i32> {
    let text = pod.strip_prefix(set)?.strip_prefix('-')?;
    let number: i32 = text.parse().ok()?;
    (number >= 0 && number.to_string() == text).then_some(number)
}

/// Whether the set's replicas include a pod of this name.
pub(super) fn is_wanted(set: &StatefulSet, pod: &str) -> bool {
    let spec = &set.spec;
    let start = spec.ordinals.as_ref().and_then(|o| o.start).unwrap_or(0);
    let ordinal = ordinal(set.metadata.name.as_deref().unwrap_or_default(), pod);
    ordinal.is_some_and(|n| n >= start && n - start < spec.replicas.unwrap_or(1))
}

/// The labels by which Services select one pod of a set.
pub(super) fn identity(pod: &str, ordinal: i32) -> BTreeMap<String, String> {
    [(POD_NAME.to_owned(), pod.to_owned()), (POD_INDEX.to_owned(), ordinal.to_string())].into()
}

fn revision(pod: &Pod) -> &str {
    let labels = pod.metadata.labels.as_ref();
    labels.and_then(|l| l.get(POD_REVISION)).map(String::as_str).unwrap_or_default()
}

fn runs_ready(pod: &Pod) -> bool {
    pods::phase(pod) == "Running" && pods::is_ready(pod)
}

/// The claim that a template makes for a pod.
pub(super) fn claims(set: &StatefulSet, pod: &Pod) -> Vec<PersistentVolumeClaim> {
    let spec = &set.spec;
    let matching = spec.selector.match_labels.clone().unwrap_or_default();
    spec.volume_claim_templates
        .iter()
        .flatten()
        .cloned()
        .map(|mut claim| {
            let template = claim.metadata.name.take().unwrap_or_default();
            claim.metadata.name = Some(format!("{template}-{}", pods::name(pod)));
            claim.metadata.namespace = set.metadata.namespace.clone();
            claim.metadata.labels.get_or_insert_default().extend(matching.clone());
            claim.status = None;
            claim
        })
        .collect()
}

fn new_pod(set: &StatefulSet, owner: &Owner, from: &Revision<'_>, ordinal: i32) -> Pod {
    let spec = &set.spec;
    let name = format!("{}-{ordinal}", owner.name);
    let meta = from.template.metadata.clone().unwrap_or_default();
    let mut labels = meta.labels.unwrap_or_default();
    labels.extend(identity(&name, ordinal));
    labels.insert(POD_REVISION.to_owned(), from.name.to_owned());
    let mut pod = Pod {
        metadata: ObjectMeta {
            name: Some(name.clone()),
            generate_name: Some(format!("{}-", owner.name)),
            namespace: Some(owner.namespace.clone()),
            labels: Some(labels),
            annotations: meta.annotations,
            finalizers: meta.finalizers,
            owner_references: Some(vec![owner.reference()]),
            ..ObjectMeta::default()
        },
        spec: from.template.spec.clone(),
        status: None,
    };
    if let Some(pod_spec) = &mut pod.spec {
        pod_spec.hostname = Some(name.clone());
        pod_spec.subdomain = spec.service_name.clone().filter(|s| !s.is_empty());
        let templates = spec.volume_claim_templates.as_deref().unwrap_or_default();
        let own: BTreeMap<String, Volume> = templates
            .iter()
            .map(|t| {
                let template = t.metadata.name.clone().unwrap_or_default();
                let claim = PersistentVolumeClaimVolumeSource {
                    claim_name: format!("{template}-{name}"),
                    read_only: None,
                };
                let volume = Volume {
                    name: template.clone(),
                    persistent_volume_claim: Some(claim),
                    ..Volume::default()
                };
                (template, volume)
            })
            .collect();
        let given = pod_spec.volumes.take().unwrap_or_default();
        let mut volumes: Vec<Volume> = own.values().cloned().collect();
        volumes.extend(given.into_iter().filter(|v| !own.contains_key(&v.name)));
        pod_spec.volumes = Some(volumes).filter(|v| !v.is_empty());
    }
    pod
}

pub(super) fn plan(
    set: &StatefulSet,
    current: &Revision<'_>,
    update: &Revision<'_>,
    pods_all: &[Pod],
    collisions: Option<i32>,
    now: Timestamp,
    pace: Pace,
) -> Plan {
    let owner = Owner::of(set);
    let spec = &set.spec;
    let wanted = spec.replicas.unwrap_or(1).max(0);
    let start = spec.ordinals.as_ref().and_then(|o| o.start).unwrap_or(0);
    let rolling = spec.update_strategy.as_ref().and_then(|s| s.rolling_update.as_ref());
    let partition = rolling.and_then(|r| r.partition).unwrap_or(0);
    let on_delete = spec.update_strategy.as_ref().and_then(|s| s.type_.as_deref()) == Some("OnDelete");

    let mut replicas = Replicas { wanted, present: BTreeMap::new() };
    let mut condemned: Vec<(i32, &Pod)> = Vec::new();
    for pod in pods_all {
        match ordinal(&owner.name, pods::name(pod)) {
            Some(n) if n >= start && n - start < wanted => {
                replicas.present.insert(n - start, pod);
            }
            Some(n) => condemned.push((n, pod)),
            None => {}
        }
    }
    condemned.order_by_key(|(n, _)| -n);

    let (mut steps, mut shrinks) = (Vec::new(), false);
    // Without `rollingUpdate`, a pod that the rollout has not reached comes back as it was.
    let unreached = match (&spec.update_strategy, rolling) {
        (Some(_), None) => set.status.as_ref().and_then(|status| status.current_replicas).unwrap_or(0),
        _ => partition,
    };
    if set.metadata.deletion_timestamp.is_none() {
        let revision_of = |n: i32| {
            let keep = !on_delete && n - start < unreached;
            if keep { current } else { update }
        };
        let pod_at = |i: i32| {
            let n = start.saturating_add(i);
            new_pod(set, &owner, revision_of(n), n)
        };
        let view = View { spec, now, ordered: spec.pod_management_policy.as_deref() != Some("Parallel") };
        let room = pods::room_to_wait(pods_all).min(BURST);
        shrinks = !view.fill(&replicas, pod_at, room, &mut steps);
        let blocked = !shrinks || view.shrink(&replicas, &condemned, &mut steps);
        if !blocked && !on_delete {
            view.update(&replicas, partition, update.name, pace, &mut steps);
        }
    }
    let status = status(set, current, update, pods_all, &steps, collisions, now);
    Plan { steps, status, shrinks }
}

/// The pods of a set by ordinal. Missing pods are not listed, because `replicas` may be two billion.
struct Replicas<'a> {
    wanted: i32,
    present: BTreeMap<i32, &'a Pod>,
}

struct View<'a> {
    spec: &'a StatefulSetSpec,
    now: Timestamp,
    ordered: bool,
}

impl View<'_> {
    fn is_available(&self, pod: &Pod) -> bool {
        runs_ready(pod) && pods::is_available(pod, self.spec.min_ready_seconds.unwrap_or(0), self.now)
    }

    fn is_healthy(&self, pod: &Pod) -> bool {
        self.is_available(pod) && !pods::is_deleting(pod)
    }

    /// Creates up to `room` missing pods; the rest follow in the next sync. Returns whether the set must wait
    /// before any other step.
    fn fill(
        &self,
        replicas: &Replicas<'_>,
        pod_at: impl Fn(i32) -> Pod,
        mut room: usize,
        steps: &mut Vec<Step>,
    ) -> bool {
        let mut next = 0;
        while next < replicas.wanted {
            let i = next;
            next += 1;
            let Some(pod) = replicas.present.get(&i) else {
                if room == 0 {
                    // Only existing pods matter from here on.
                    match replicas.present.range(i..).next() {
                        Some((present, _)) => next = *present,
                        None => return false,
                    }
                    continue;
                }
                room -= 1;
                steps.push(Step::Create(Box::new(pod_at(i))));
                if self.ordered {
                    return true;
                }
                continue;
            };
            if pods::is_terminal(pod) {
                if !pods::is_deleting(pod) {
                    steps.push(Step::Delete(Box::new((*pod).clone())));
                }
                if self.ordered {
                    return true;
                }
                continue;
            }
            if pods::phase(pod) == "Pending" {
                steps.push(Step::Claims(Box::new((*pod).clone())));
            }
            if self.ordered && (pods::is_deleting(pod) || !self.is_available(pod)) {
                tracing::debug!(
                    pod = pods::name(pod),
                    phase = pods::phase(pod),
                    terminating = pods::is_deleting(pod),
                    "the OrderedReady policy is waiting for this pod to become available"
                );

                return true;
            }
            let labelled = pod.metadata.labels.as_ref().and_then(|labels| labels.get(POD_NAME));
            if labelled != pod.metadata.name.as_ref() {
                steps.push(Step::Label(Box::new((*pod).clone())));
            }
        }
        false
    }

    /// Deletes surplus pods, highest ordinal first.
    fn shrink(&self, replicas: &Replicas<'_>, condemned: &[(i32, &Pod)], steps: &mut Vec<Step>) -> bool {
        let lowest_condemned = condemned.iter().rev().map(|(_, p)| *p);
        let first_unhealthy =
            replicas.present.values().copied().chain(lowest_condemned).find(|p| !self.is_healthy(p));
        let mut blocked = false;
        for (_, pod) in condemned {
            if pods::is_deleting(pod) {
                if self.ordered {
                    return true;
                }
                continue;
            }
            let is_first = first_unhealthy.is_some_and(|p| pods::uid(p) == pods::uid(pod));
            if self.ordered && !self.is_available(pod) && !is_first {
                return true;
            }
            steps.push(Step::Delete(Box::new((*pod).clone())));
            blocked = true;
            if self.ordered {
                return true;
            }
        }
        blocked
    }

    /// Replaces pods of other revisions, highest ordinal first, never more than may be unavailable.
    fn update(
        &self,
        replicas: &Replicas<'_>,
        partition: i32,
        update: &str,
        pace: Pace,
        steps: &mut Vec<Step>,
    ) {
        let rolling = self.spec.update_strategy.as_ref().and_then(|s| s.rolling_update.as_ref());
        let limit = rolling.and_then(|r| r.max_unavailable.as_ref());
        let mut room = limit.map_or(1, |l| scaled(Some(l), replicas.wanted, false)).max(1);
        let is_outdated = |pod: &Pod| revision(pod) != update && pods::is_active(pod);

        // Without `rollingUpdate`, a pod that is deleted out of turn would come back in its old revision.
        if pace == Pace::MaxUnavailable && rolling.is_some() {
            // Unavailable pods count wherever they are. Replacing one of them makes nothing worse.
            let healthy = replicas.present.values().filter(|pod| self.is_healthy(pod)).count() as i32;
            room -= replicas.wanted - healthy;
            let outdated = replicas.present.range(partition..).rev().filter(|(_, pod)| is_outdated(pod));
            for (_, pod) in outdated {
                if self.is_healthy(pod) {
                    if room <= 0 {
                        continue;
                    }
                    room -= 1;
                }
                steps.push(Step::Delete(Box::new((*pod).clone())));
            }
            return;
        }

        for i in (partition..replicas.wanted).rev() {
            let Some(pod) = replicas.present.get(&i) else { return };
            if is_outdated(pod) {
                steps.push(Step::Delete(Box::new((*pod).clone())));
                return;
            }
            if !self.is_healthy(pod) {
                return;
            }
        }
    }
}

/// How many pods a rolling update replaces at once.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Pace {
    MaxUnavailable,
    OneAtATime,
}

/// Takes a pod out of a planned status, because it could not be created.
pub(super) fn leave_out(status: &mut StatefulSetStatus, pod: &Pod) {
    status.replicas -= 1;
    for (name, count) in [
        (&status.current_revision, &mut status.current_replicas),
        (&status.update_revision, &mut status.updated_replicas),
    ] {
        if name.as_deref() == Some(revision(pod)) {
            *count = count.map(|count| count - 1);
        }
    }
}

fn status(
    set: &StatefulSet,
    current: &Revision<'_>,
    update: &Revision<'_>,
    pods_all: &[Pod],
    steps: &[Step],
    collisions: Option<i32>,
    now: Timestamp,
) -> StatefulSetStatus {
    let spec = &set.spec;
    let min_ready = spec.min_ready_seconds.unwrap_or(0);
    let of_revision = |name: &str| {
        let counts = |p: &&Pod| !pods::is_deleting(p) && revision(p) == name;
        pods_all.iter().filter(counts).count() as i32
    };
    let created = |name: &str| {
        let of = |s: &&Step| matches!(s, Step::Create(p) if revision(p) == name);
        steps.iter().filter(of).count() as i32
    };
    let deleted = |name: &str| {
        let of = |s: &&Step| matches!(s, Step::Delete(p) if !pods::is_deleting(p) && revision(p) == name);
        steps.iter().filter(of).count() as i32
    };
    let made = steps.iter().filter(|s| matches!(s, Step::Create(_))).count() as i32;
    let ready = pods_all.iter().filter(|p| runs_ready(p));
    let available = ready.clone().filter(|p| pods::is_available(p, min_ready, now)).count() as i32;
    let count = |name: &str| of_revision(name) + created(name) - deleted(name);
    let mut status = StatefulSetStatus {
        observed_generation: set.metadata.generation,
        replicas: pods_all.len() as i32 + made,
        ready_replicas: Some(ready.count() as i32),
        available_replicas: Some(available),
        current_revision: Some(current.name.to_owned()),
        update_revision: Some(update.name.to_owned()),
        current_replicas: Some(count(current.name)),
        updated_replicas: Some(count(update.name)),
        collision_count: Some(collisions.unwrap_or(0)),
        conditions: set.status.as_ref().and_then(|s| s.conditions.clone()),
    };
    let wanted = spec.replicas.unwrap_or(1);
    if status.updated_replicas == Some(wanted)
        && status.ready_replicas == Some(wanted)
        && status.replicas == wanted
    {
        status.current_revision = status.update_revision.clone();
        status.current_replicas = status.updated_replicas;
    }
    status
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn set(replicas: i32, extra: Value) -> StatefulSet {
        let mut spec = json!({"replicas": replicas, "serviceName": "s", "selector": {"matchLabels": {"a": "b"}},
            "updateStrategy": {"type": "RollingUpdate", "rollingUpdate": {"partition": 0}},
            "template": {"metadata": {"labels": {"a": "b"}}, "spec": {"containers": []}}});
        for (k, v) in extra.as_object().unwrap() {
            spec[k] = v.clone();
        }
        apimachinery::object::typed(
            &json!({"metadata": {"name": "w", "namespace": "n", "uid": "u"}, "spec": spec}),
        )
        .unwrap()
    }

    /// `ordinal:revision:state`, state being r(eady), p(ending), d(eleting) or f(ailed).
    fn pods_of(text: &str) -> Vec<Pod> {
        let one = |t: &str| -> Pod {
            let parts: Vec<&str> = t.split(':').collect();
            let (phase, ready) = match parts[2] {
                "p" => ("Pending", "False"),
                "f" => ("Failed", "False"),
                _ => ("Running", "True"),
            };
            let mut pod = json!({"metadata": {"name": format!("w-{}", parts[0]), "uid": parts[0],
                "labels": {POD_REVISION: parts[1]}}, "status": {"phase": phase, "conditions": [
                    {"type": "Ready", "status": ready, "lastTransitionTime": "2026-01-01T00:00:00Z"}]}});
            if parts[2] == "d" {
                pod["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
            }
            apimachinery::object::typed(&pod).unwrap()
        };
        text.split_whitespace().map(one).collect()
    }

    fn run(set: &StatefulSet, pods: &str) -> (String, StatefulSetStatus) {
        run_at(Pace::MaxUnavailable, set, pods)
    }

    fn run_at(pace: Pace, set: &StatefulSet, pods: &str) -> (String, StatefulSetStatus) {
        let template = set.spec.template.clone();
        let old = Revision { name: "1", template: template.clone() };
        let new = Revision { name: "2", template };
        let plan = plan(set, &old, &new, &pods_of(pods), None, Timestamp::now(), pace);
        let text = |s: &Step| match s {
            Step::Create(p) => Some(format!("+{}:{}", pods::name(p), revision(p))),
            Step::Delete(p) => Some(format!("-{}", pods::name(p))),
            Step::Claims(_) | Step::Label(_) => None,
        };
        let steps: Vec<String> = plan.steps.iter().filter_map(text).collect();
        (steps.join(" "), plan.status)
    }

    #[test]
    fn ordered_sets_take_one_step_at_a_time() {
        for (replicas, pods, want) in [
            (3, "", "+w-0:2"),
            (3, "0:2:p", ""),
            (3, "0:2:r", "+w-1:2"),
            (3, "0:2:r 2:2:r", "+w-1:2"),
            (3, "0:2:f 1:2:r 2:2:r", "-w-0"),
            (1, "0:2:r 1:2:r 2:2:r", "-w-2"),
            (1, "0:2:r 1:2:r 2:2:d", ""),
            (1, "0:2:p 1:2:r 2:2:r", ""),
            (3, "0:1:r 1:1:r 2:1:r", "-w-2"),
            (3, "0:1:r 1:1:r 2:1:d", ""),
            (3, "0:1:r 1:1:r 2:2:r", "-w-1"),
            (3, "0:2:r 1:2:r 2:2:r", ""),
        ] {
            assert_eq!(run(&set(replicas, json!({})), pods).0, want, "{replicas} {pods}");
        }
    }

    #[test]
    fn a_stored_max_unavailable_counts_only_with_its_gate() {
        let strategy = json!({"type": "RollingUpdate", "rollingUpdate": {"maxUnavailable": 2}});
        let set = set(3, json!({"podManagementPolicy": "Parallel", "updateStrategy": strategy}));

        assert_eq!(run_at(Pace::MaxUnavailable, &set, "0:1:r 1:1:r 2:1:r").0, "-w-2 -w-1");
        assert_eq!(run_at(Pace::OneAtATime, &set, "0:1:r 1:1:r 2:1:r").0, "-w-2");
    }

    #[test]
    fn parallel_sets_take_all_steps() {
        let parallel = |n| set(n, json!({"podManagementPolicy": "Parallel"}));
        for (replicas, pods, want) in [
            (3, "", "+w-0:2 +w-1:2 +w-2:2"),
            (3, "1:2:p", "+w-0:2 +w-2:2"),
            (1, "0:2:p 1:2:r 2:2:p", "-w-2 -w-1"),
            (1, "0:2:f 1:2:r", "-w-0 -w-1"),
            (1, "0:1:f", "-w-0"),
        ] {
            let (steps, _) = run(&parallel(replicas), pods);
            assert_eq!(steps, want, "{replicas} {pods}");
        }
    }

    #[test]
    fn huge_sets_are_created_in_batches() {
        for policy in ["Parallel", "OrderedReady"] {
            let set = set(
                i32::MAX,
                json!({"podManagementPolicy": policy, "ordinals": {"start": 5},
                "updateStrategy": {"type": "RollingUpdate", "rollingUpdate": {"maxUnavailable": "50%"}}}),
            );
            let (steps, status) = run(&set, "5:2:r 900000005:1:r");
            let made = if policy == "Parallel" { BURST } else { 1 };
            assert_eq!(steps.matches('+').count(), made);
            assert_eq!(status.replicas, 2 + made as i32);
        }
        let waiting: Vec<String> = (0..5000).map(|i| format!("{i}:2:p")).collect();
        let set = set(1_000_000_000, json!({"podManagementPolicy": "Parallel"}));
        assert_eq!(run(&set, &waiting.join(" ")).0, "");
    }

    #[test]
    fn updates_respect_partition_and_on_delete() {
        let split =
            set(3, json!({"updateStrategy": {"type": "RollingUpdate", "rollingUpdate": {"partition": 2}}}));
        assert_eq!(run(&split, "0:1:r 1:1:r 2:1:r").0, "-w-2");
        assert_eq!(run(&split, "0:1:r 1:1:r 2:2:r").0, "");
        assert_eq!(run(&split, "0:1:r 2:2:r").0, "+w-1:1");
        let (_, status) = run(&split, "0:1:r 1:1:r 2:2:r");
        assert_eq!((status.current_replicas, status.updated_replicas), (Some(2), Some(1)));
        let manual = set(2, json!({"updateStrategy": {"type": "OnDelete"}}));
        assert_eq!(run(&manual, "0:1:r 1:1:r").0, "");
        assert_eq!(run(&manual, "0:1:r").0, "+w-1:2");
    }

    #[test]
    fn a_finished_update_becomes_current() {
        let (_, status) = run(&set(2, json!({})), "0:2:r 1:2:r");
        assert_eq!((status.current_revision.as_deref(), status.current_replicas), (Some("2"), Some(2)));
        let (_, status) = run(&set(2, json!({})), "0:2:r 1:2:p");
        assert_eq!(status.current_revision.as_deref(), Some("1"));
    }

    #[test]
    fn max_unavailable_counts_lower_ordinals_too() {
        let strategy = json!({"type": "RollingUpdate", "rollingUpdate": {"maxUnavailable": 2}});
        let set = set(4, json!({"podManagementPolicy": "Parallel", "updateStrategy": strategy}));
        for (pods, want) in [
            ("0:1:r 1:1:r 2:1:r 3:1:r", "-w-3 -w-2"),
            ("0:1:p 1:1:r 2:1:r 3:1:r", "-w-3 -w-0"),
            ("0:1:p 1:1:d 2:1:r 3:1:r", "-w-0"),
            ("0:1:p 1:1:p 2:2:r 3:2:r", "-w-1 -w-0"),
        ] {
            assert_eq!(run(&set, pods).0, want, "{pods}");
        }
    }

    #[test]
    fn without_rolling_update_settings_a_lost_pod_keeps_its_revision_until_the_rollout_reaches_it() {
        let mut set = set(3, json!({"updateStrategy": {"type": "RollingUpdate"}}));
        for (current, pods, want) in [(1, "1:1:r 2:2:p", "+w-0:1"), (2, "0:1:r 1:1:r", "+w-2:2")] {
            set.status.get_or_insert_default().current_replicas = Some(current);
            assert_eq!(run(&set, pods).0, want);
        }
    }

    #[test]
    fn an_update_by_deletion_becomes_current_with_its_last_pod() {
        let manual = set(2, json!({"updateStrategy": {"type": "OnDelete"}}));
        for (pods, want) in [("0:1:r 1:2:r", "1"), ("0:2:r 1:2:r", "2")] {
            assert_eq!(run(&manual, pods).1.current_revision.as_deref(), Some(want), "{pods}");
        }
    }

    #[test]
    fn a_parallel_rollout_replaces_a_broken_pod_before_it_stops_a_healthy_one() {
        let strategy = json!({"type": "RollingUpdate", "rollingUpdate": {"partition": 0}});
        let set = set(2, json!({"podManagementPolicy": "Parallel", "updateStrategy": strategy}));
        for (pods, want) in [("0:1:p 1:1:r", "-w-0"), ("0:2:p 1:1:r", ""), ("0:2:r 1:1:r", "-w-1")] {
            assert_eq!(run(&set, pods).0, want, "{pods}");
        }
    }
}
