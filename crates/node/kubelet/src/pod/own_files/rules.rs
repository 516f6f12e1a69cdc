//! Which pods keep their files, who gets a kept layer, and when a layer is obsolete. Pure.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Namespace, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use pod_options::{FilesRecord, GROUP_LABEL, ONE_OFF};

use crate::model::{options, spec};
use crate::runtime::kept_files::{Claim, Layer, Owner};

/// What the namespace of a group says about its members' files.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Group {
    pub uid: String,
    records: BTreeMap<String, FilesRecord>,
}

impl Group {
    pub fn of(namespace: &Namespace) -> Group {
        let records = namespace.metadata.annotations.as_ref().map(FilesRecord::all_in);
        Group {
            uid: namespace.metadata.uid.clone().unwrap_or_default(),
            records: records.unwrap_or_default(),
        }
    }

    pub fn generation(&self, member: &str) -> i64 {
        self.records.get(member).map_or(0, |record| record.generation)
    }

    /// Whether the containers of one owner may have the files of the other.
    fn are_alike(&self, one: &Owner, other: &Owner) -> bool {
        let shares_files = |owner: &Owner| {
            self.records.get(&owner.member).is_some_and(|record| record.revisions.contains(&owner.revision))
        };
        let differ_only_in_revision = *one == Owner { revision: one.revision.clone(), ..other.clone() };
        one == other || differ_only_in_revision && shares_files(one) && shares_files(other)
    }

    /// Whether the member or replica with these files has been recreated or removed.
    fn has_discarded(&self, claim: &Claim) -> bool {
        self.uid != claim.owner.namespace_uid
            || self.records.get(&claim.owner.member).is_some_and(|record| {
                record.generation > claim.generation || record.removed_pods.contains(&claim.pod_uid)
            })
    }
}

/// How a layer is used by the pod that had it last.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Use {
    /// The pod runs, or will run again.
    Held,
    /// The pod is ending, and its container may still have the layer mounted.
    Leaving,
    /// The pod has completed, while the other replicas of its Job may not have started.
    Completed,
    Free,
}

pub struct Kept {
    pub layer: Layer,
    pub usage: Use,
}

#[derive(Debug, PartialEq)]
pub enum Choice<'a> {
    Take(&'a Layer),
    /// Wait for the pod that has this layer to end.
    Await(&'a Layer),
    BeginEmpty,
}

fn controller(pod: &Pod) -> Option<&OwnerReference> {
    pod.metadata.owner_references.iter().flatten().find(|owner| owner.controller == Some(true))
}

pub fn is_controlled_by(pod: &Pod, kind: &str) -> bool {
    controller(pod).is_some_and(|owner| owner.kind == kind)
}

/// The member whose files the pod keeps. A pod that merely has a member's labels, such as a copy, keeps none. Nor does a
/// one-off pod, which is never started again.
pub fn member(pod: &Pod) -> Option<&str> {
    let (member, controller) = (options::member(pod)?, controller(pod)?);
    let workload = match controller.kind.as_str() {
        "ReplicaSet" => controller.name.rsplit_once('-')?.0,
        "StatefulSet" | "Job" => &controller.name,
        _ => return None,
    };

    let is_in_group = options::label(pod, GROUP_LABEL) == Some(spec::namespace(pod));
    (workload == member && is_in_group && options::label(pod, ONE_OFF).is_none()).then_some(member)
}

/// How the pods of a member's replicas are told apart.
#[derive(Clone, Copy)]
pub enum Replicas {
    /// By their names, as in a StatefulSet.
    Named,
    /// By their names without the random end, as in an indexed Job.
    Indexed,
    /// Not at all, so each takes any layer that is left.
    Alike,
}

impl Replicas {
    pub fn of(pod: &Pod) -> Replicas {
        if is_controlled_by(pod, "StatefulSet") {
            Replicas::Named
        } else if options::label(pod, "batch.kubernetes.io/job-completion-index").is_some() {
            Replicas::Indexed
        } else {
            Replicas::Alike
        }
    }

    /// The part of a pod's name that the other pods of its replica have too.
    fn replica_in(self, pod: &str) -> &str {
        match self {
            Replicas::Named => pod,
            Replicas::Indexed => pod.rsplit_once('-').map_or(pod, |(replica, _)| replica),
            Replicas::Alike => "",
        }
    }
}

/// Chooses the layer for the first container of a new pod, whose claim would be `wanted`.
pub fn choose<'a>(kept: &'a [Kept], wanted: &Claim, group: &Group, replicas: Replicas) -> Choice<'a> {
    let fitting = kept.iter().filter(|Kept { layer: Layer { claim, .. }, .. }| {
        group.are_alike(&claim.owner, &wanted.owner)
            && !group.has_discarded(claim)
            && replicas.replica_in(&claim.pod) == replicas.replica_in(&wanted.pod)
    });
    let newest = |usage: Use| {
        let layers = fitting.clone().filter(|kept| kept.usage == usage).map(|kept| &kept.layer);
        layers.max_by_key(|layer| layer.claim.used_at)
    };

    match (newest(Use::Free), newest(Use::Leaving)) {
        (Some(free), _) => Choice::Take(free),
        (None, Some(leaving)) => Choice::Await(leaving),
        (None, None) => Choice::BeginEmpty,
    }
}

/// Whether no new pod will get these files. `group` is `None` if their namespace is gone. An update or an undo changes a
/// member without a record, so a later container with another image or configuration counts too.
pub fn is_obsolete(claim: &Claim, group: Option<&Group>, kept: &[Kept]) -> bool {
    let Some(group) = group else { return true };
    let is_replaced = kept.iter().any(|Kept { layer: Layer { claim: other, .. }, usage }| {
        other.owner.namespace_uid == claim.owner.namespace_uid
            && other.owner.member == claim.owner.member
            && !group.are_alike(&other.owner, &claim.owner)
            && other.used_at > claim.used_at
            && *usage != Use::Free
    });
    is_replaced || group.has_discarded(claim)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn claim(pod: &str) -> Claim {
        let owner = Owner { namespace_uid: "blog".into(), member: "web".into(), ..Owner::default() };
        Claim { owner, generation: 5, pod: pod.into(), pod_uid: pod.into(), used_at: 1 }
    }

    fn kept(claim: Claim, usage: Use) -> Kept {
        Kept { layer: Layer { claim, ..Layer::default() }, usage }
    }

    fn group(record: &str) -> Group {
        let metadata = json!({"uid": "blog", "annotations": {FilesRecord::key("web"): record}});
        Group::of(&apimachinery::object::typed(&json!({"metadata": metadata})).unwrap())
    }

    #[test]
    fn only_the_pods_of_a_members_own_workload_keep_files() {
        for (case, kind, name, project, is_one_off, keeps) in [
            ("a Deployment's", "ReplicaSet", "web-5d8f", "blog", false, true),
            ("a StatefulSet's", "StatefulSet", "web", "blog", false, true),
            ("a Job's", "Job", "web", "blog", false, true),
            ("another Deployment's", "ReplicaSet", "web-copy-5d8f", "blog", false, false),
            ("a CronJob's", "Job", "web-2931", "blog", false, false),
            ("a DaemonSet's", "DaemonSet", "web", "blog", false, false),
            ("restored into another namespace", "Job", "web", "shop", false, false),
            ("one-off", "Job", "web", "blog", true, false),
        ] {
            let mut labels = json!({GROUP_LABEL: project, pod_options::MEMBER_LABEL: "web"});
            if is_one_off {
                labels[ONE_OFF] = json!("web");
            }
            let owner =
                json!({"apiVersion": "v1", "kind": kind, "name": name, "uid": "1", "controller": true});
            let pod =
                json!({"metadata": {"namespace": "blog", "labels": labels, "ownerReferences": [owner]}});

            assert_eq!(member(&apimachinery::object::typed(&pod).unwrap()).is_some(), keeps, "{case}");
        }
    }

    #[test]
    fn a_new_pod_takes_the_files_that_a_replica_has_left() {
        use Replicas::*;
        use Use::*;
        for (case, first, second, replicas, expected) in [
            ("the free layer", Held, Free, Alike, "take web-1"),
            ("no wait while one is free", Leaving, Free, Alike, "take web-1"),
            ("a predecessor that still stops", Held, Leaving, Alike, "await web-1"),
            ("one more replica", Held, Completed, Alike, "empty"),
            ("its own name", Free, Free, Named, "take web-0"),
            ("not another name", Leaving, Free, Named, "await web-0"),
        ] {
            let layers = [kept(claim("web-0"), first), kept(claim("web-1"), second)];
            let chosen = match choose(&layers, &claim("web-0"), &group("{}"), replicas) {
                Choice::Take(layer) => format!("take {}", layer.claim.pod),
                Choice::Await(layer) => format!("await {}", layer.claim.pod),
                Choice::BeginEmpty => "empty".into(),
            };
            assert_eq!(chosen, expected, "{case}");
        }
    }

    #[test]
    fn a_pod_of_an_indexed_job_takes_the_files_of_its_index() {
        let layers = [kept(claim("web-0-abcde"), Use::Free), kept(claim("web-1-fghij"), Use::Free)];
        let chosen = choose(&layers, &claim("web-0-klmno"), &group("{}"), Replicas::Indexed);
        assert_eq!(chosen, Choice::Take(&layers[0].layer));
    }

    #[test]
    fn no_pod_gets_the_files_of_another_namespace_member_configuration_or_image() {
        let layers = [kept(claim("web-0"), Use::Free)];
        let own = claim("web-0").owner;
        for owner in [
            Owner { namespace: "other".into(), ..own.clone() },
            Owner { namespace_uid: "other".into(), ..own.clone() },
            Owner { member: "other".into(), ..own.clone() },
            Owner { revision: "other".into(), ..own.clone() },
            Owner { image_id: "other".into(), ..own.clone() },
        ] {
            let wanted = Claim { owner, ..claim("web-0") };
            assert_eq!(
                choose(&layers, &wanted, &group("{}"), Replicas::Alike),
                Choice::BeginEmpty,
                "{wanted:?}"
            );
        }
    }

    #[test]
    fn revisions_share_their_files_only_if_the_record_lists_both() {
        let of = |revision: &str| Claim {
            owner: Owner { revision: revision.into(), ..claim("").owner },
            ..claim("")
        };
        let layers = [kept(of("old"), Use::Free)];

        for (revisions, is_taken) in
            [(json!(["new", "old"]), true), (json!(["new"]), false), (json!(["old"]), false)]
        {
            let group = group(&json!({"revisions": revisions}).to_string());
            assert_eq!(
                choose(&layers, &of("new"), &group, Replicas::Alike) != Choice::BeginEmpty,
                is_taken,
                "{revisions}"
            );
        }
    }

    #[test]
    fn files_are_obsolete_only_once_their_member_or_replica_is_recreated_or_removed() {
        let layers = [kept(claim("web-0"), Use::Free)];
        for (case, group, expected) in [
            ("unchanged", Some(group(r#"{"generation":5}"#)), false),
            ("an unreadable record", Some(group("{")), false),
            ("a restored record", Some(group(r#"{"generation":4}"#)), false),
            ("an undone removal", Some(group(r#"{"generation":5,"removed":true}"#)), false),
            ("another replica removed", Some(group(r#"{"removedPods":["web-1"]}"#)), false),
            ("this replica removed", Some(group(r#"{"removedPods":["web-0"]}"#)), true),
            ("recreated", Some(group(r#"{"generation":6}"#)), true),
            ("a new namespace of that name", Some(Group { uid: "new".into(), ..group("{}") }), true),
            ("no namespace", None, true),
        ] {
            assert_eq!(is_obsolete(&claim("web-0"), group.as_ref(), &layers), expected, "{case}");
            if let Some(group) = group {
                let is_refused =
                    choose(&layers, &claim("web-0"), &group, Replicas::Alike) == Choice::BeginEmpty;
                assert_eq!(is_refused, expected, "{case}");
            }
        }
    }

    #[test]
    fn a_later_container_of_another_image_makes_files_obsolete() {
        for (member, used_at, expected) in [("web", 2, true), ("web", 0, false), ("db", 2, false)] {
            let owner = Owner { member: member.into(), image_id: "new".into(), ..claim("").owner };
            let layers = [kept(Claim { owner, used_at, ..claim("web-1") }, Use::Held)];

            assert_eq!(
                is_obsolete(&claim("web-0"), Some(&group("{}")), &layers),
                expected,
                "{member} {used_at}"
            );
        }
    }
}
