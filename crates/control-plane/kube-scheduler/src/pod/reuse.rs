//! Decodes a pod from one that is decoded already: its previous revision, or another replica of its template.

use std::sync::{Arc, LazyLock};

use apimachinery::codec::partial;
use apimachinery::object::{Encoded, read};
use memchr::memmem::{Finder, find};

use super::{Pod, RawStatus};

/// A change of a pod's status that does not affect scheduling. The scheduler's own updates of pending pods come back so.
pub(crate) struct ConditionUpdate {
    old_version: u64,
    new_version: u64,
    status: RawStatus,
}

/// The JSON of the old and new status of the last [`ConditionUpdate`], and the new one decoded. Replicas get the same update.
#[derive(Default)]
pub(crate) struct StatusCache(Option<([Vec<u8>; 2], RawStatus)>);

impl StatusCache {
    /// The new status, if the change does not affect scheduling.
    fn decode(&mut self, old: &[u8], new: &[u8]) -> Option<RawStatus> {
        if let Some((_, status)) = self.0.as_ref().filter(|(json, _)| *json == [old, new]) {
            return Some(status.clone());
        }
        let (before, status): (RawStatus, RawStatus) = (read(old).ok()?, read(new).ok()?);
        let same = !before.has_resources()
            && !status.has_resources()
            && before.phase == status.phase
            && before.nominated_node_name == status.nominated_node_name
            && before.resource_claim_statuses == status.resource_claim_statuses;
        same.then(|| self.0.insert(([old.to_vec(), new.to_vec()], status)).1.clone())
    }
}

impl ConditionUpdate {
    pub(crate) fn between(old: &Encoded, new: &Encoded, cache: &mut StatusCache) -> Option<ConditionUpdate> {
        if old.attributes != new.attributes {
            return None;
        }
        let ([old_spec, old_status], [spec, status]) = (spec_and_status(old)?, spec_and_status(new)?);
        if old_spec != spec {
            return None;
        }
        Some(ConditionUpdate {
            old_version: old.resource_version,
            new_version: new.resource_version,
            status: cache.decode(old_status, status)?,
        })
    }

    /// False if the pod was not decoded from the old revision.
    pub(crate) fn apply(self, pod: &mut Arc<Pod>) -> bool {
        let follows = pod.resource_version == self.old_version;
        if follows {
            Arc::make_mut(pod).set_status(self.status, self.new_version);
        }
        follows
    }
}

impl Pod {
    /// Decodes only the identity of `new`, if nothing else differs from `other`, from which this pod was decoded.
    pub(crate) fn decode_replica(&self, other: &Encoded, new: &Encoded) -> Option<Pod> {
        let (a, b) = (&other.attributes, &new.attributes);
        let same_metadata = (&a.namespace, &a.labels, &a.owners, a.deleting)
            == (&b.namespace, &b.labels, &b.owners, b.deleting);
        // Ephemeral claims are named after their pod.
        if !same_metadata || self.claims.iter().any(|claim| claim.ephemeral) {
            return None;
        }
        let ([other_spec, other_status], [spec, status]) = (spec_and_status(other)?, spec_and_status(new)?);
        if other_status != status || !same_but_token_volume(other_spec, spec) {
            return None;
        }
        let mut pod = self.clone();
        new.name().clone_into(&mut pod.name);
        new.uid().clone_into(&mut pod.uid);
        pod.created = read(new.metadata_field("creationTimestamp")?).ok()?;
        pod.generation = read(new.metadata_field("generation")?).ok()?;
        pod.resource_version = new.resource_version;
        Some(pod)
    }

    /// Decodes only what a binding changes, if this is the pod `old` as it was assumed on the node of `new`.
    pub(crate) fn decode_bound(&self, old: &Encoded, new: &Encoded) -> Option<Pod> {
        let (a, b) = (&old.attributes, &new.attributes);
        let applies = self.resource_version == old.resource_version
            && (&a.uid, &a.owners, a.deleting) == (&b.uid, &b.owners, b.deleting)
            && (a.field("spec.nodeName")?, b.field("spec.nodeName")?) == ("", &self.node_name);
        if !applies {
            return None;
        }
        let ([old_spec, old_status], [spec, status]) = (spec_and_status(old)?, spec_and_status(new)?);
        // Spread constraints may refer to the pod's labels, and a binding adds those of the node's topology.
        if !self.spread.is_empty() && a.labels != b.labels && find(spec, b"matchLabelKeys").is_some() {
            return None;
        }
        let added = [r#","nodeName":""#, &self.node_name, "\""].concat();
        let at = find(spec, added.as_bytes())?;
        if old_spec.split_at_checked(at)? != (&spec[..at], &spec[at + added.len()..]) {
            return None;
        }
        let (before, status): (RawStatus, RawStatus) = (read(old_status).ok()?, read(status).ok()?);
        if before.has_resources() || status.has_resources() {
            return None;
        }
        let mut pod = self.clone();
        for (key, value) in b.labels.iter().filter(|(key, value)| a.label(key) != Some(value)) {
            pod.labels.insert((**key).to_owned(), (**value).to_owned());
        }
        pod.labels.retain(|key, _| b.label(key).is_some());
        (pod.offered_by_classes, pod.member) = Default::default();
        pod.generation = read(new.metadata_field("generation")?).ok()?;
        pod.set_status(status, new.resource_version);
        Some(pod)
    }
}

fn spec_and_status(pod: &Encoded) -> Option<[&[u8]; 2]> {
    Some(partial::spec_and_status(&pod.body)?.map(|range| &pod.body[range]))
}

/// Compares the JSON of two specs. Admission gives the token volume of each pod a random name, which the scheduler does not read.
fn same_but_token_volume(a: &[u8], b: &[u8]) -> bool {
    const SUFFIX_LENGTH: usize = 5;
    // Only a volume and a mount go on like this; in a label selector the name would matter.
    const FOLLOWED_BY: [&[u8]; 2] = [br#"","projected":{"#, br#"","readOnly":true"#];
    static NAME: LazyLock<Finder<'_>> = LazyLock::new(|| Finder::new(r#""name":"kube-api-access-"#));
    if a.len() != b.len() {
        return false;
    }
    let mut compared = 0;
    for suffix in NAME.find_iter(a).map(|start| start + NAME.needle().len()) {
        let end = suffix + SUFFIX_LENGTH;
        if a.get(end..).is_some_and(|rest| FOLLOWED_BY.iter().any(|text| rest.starts_with(text))) {
            if a[compared..suffix] != b[compared..suffix] {
                return false;
            }
            compared = end;
        }
    }
    a[compared..] == b[compared..]
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn decoding_only_the_status_equals_decoding_the_pod() {
        let encode = |pod: &Value, version| Encoded::with_value(pod.to_string().into(), version, pod, vec![]);
        let pod = json!({"metadata": {"name": "p", "annotations": {"a": ",\"spec\":{,\"status\":{}"}},
            "spec": {"containers": [{"name": "c"}]}, "status": {"nominatedNodeName": "n"}});
        let old = encode(&pod, 1);
        let known = Arc::new(Pod::decode(&old).unwrap());
        let mut cache = StatusCache::default();
        let mut updated = |old: &Encoded, new: &Encoded| {
            let mut pod = known.clone();
            ConditionUpdate::between(old, new, &mut cache)?.apply(&mut pod).then_some(pod)
        };
        let condition = json!([{"type": "PodScheduled", "status": "False", "reason": "r", "message": "m"}]);
        let resized = json!([{"name": "c", "resources": {"requests": {"cpu": "1"}}}]);
        for (part, field, value, only_status) in [
            ("status", "conditions", condition, true),
            ("status", "nominatedNodeName", json!(""), false),
            ("status", "phase", json!("Failed"), false),
            ("status", "resourceClaimStatuses", json!([{"name": "c"}]), false),
            ("status", "containerStatuses", resized, false),
            ("spec", "nodeName", json!("n"), false),
            ("spec", "status", json!({}), false),
            ("metadata", "labels", json!({"a": "b"}), false),
            ("metadata", "deletionTimestamp", json!("2026-01-01T00:00:00Z"), false),
        ] {
            let mut changed = pod.clone();
            changed[part][field] = value;
            let new = encode(&changed, 3);
            let want = only_status.then(|| Pod::decode(&new).unwrap());
            for attempt in ["decoded", "cached"] {
                assert_eq!(format!("{:?}", updated(&old, &new)), format!("{want:?}"), "{field}, {attempt}");
            }
            let mut other = pod.clone();
            other["status"]["phase"] = "Running".into();
            assert!(updated(&encode(&other, 1), &new).is_none(), "the same new status after another old one");
            assert!(updated(&encode(&pod, 2), &new).is_none(), "a revision was missed");
        }
    }

    #[test]
    fn decoding_a_binding_equals_decoding_the_pod() {
        let encode = |pod: &Value, version| {
            let node = pod["spec"]["nodeName"].as_str().unwrap_or_default().to_owned();
            Encoded::with_value(pod.to_string().into(), version, pod, vec![("spec.nodeName", node)])
        };
        let spread = json!([{"topologyKey": "z", "labelSelector": {}, "matchLabelKeys": ["zone"]}]);
        let resized = json!([{"name": "c", "resources": {"requests": {"cpu": "1"}}}]);
        for (constraints, part, field, value, reused) in [
            (json!([]), "status", "conditions", json!([{"type": "PodScheduled", "status": "True"}]), true),
            (json!([]), "metadata", "labels", json!({"a": "2", "zone": "a"}), true),
            (json!([]), "metadata", "generation", json!(2), true),
            (json!([{"topologyKey": "z"}]), "metadata", "labels", json!({"zone": "a"}), true),
            (spread.clone(), "status", "phase", json!("Pending"), true),
            (spread, "metadata", "labels", json!({"a": "1", "b": "1", "zone": "a"}), false),
            (json!([]), "metadata", "deletionTimestamp", json!("2026-01-01T00:00:00Z"), false),
            (json!([]), "spec", "nodeName", json!("other"), false),
            (json!([]), "spec", "priority", json!(1), false),
            (json!([]), "status", "containerStatuses", resized, false),
        ] {
            let mut pod = json!({"metadata": {"name": "p", "generation": 1, "labels": {"a": "1", "b": "1"}},
                "spec": {"containers": [{"name": "c"}], "topologySpreadConstraints": constraints},
                "status": {"nominatedNodeName": "n"}});
            let (old, missed) = (encode(&pod, 1), encode(&pod, 2));
            let assumed = Pod { node_name: "n".into(), ..Pod::decode(&old).unwrap() }.trimmed();
            (pod["spec"]["nodeName"], pod["status"]) = (json!("n"), json!({}));
            pod[part][field] = value;
            let new = encode(&pod, 3);
            let want = reused.then(|| Pod::decode(&new).unwrap().trimmed());
            assert_eq!(format!("{:?}", assumed.decode_bound(&old, &new)), format!("{want:?}"), "{field}");
            assert!(assumed.decode_bound(&missed, &new).is_none(), "a revision was missed");
        }
    }

    #[test]
    fn decoding_a_replica_equals_decoding_the_pod() {
        let replica = |n: u64| {
            let token = format!("kube-api-access-0000{n}");
            json!({"metadata": {"name": format!("p{n}"), "namespace": "a", "uid": format!("u{n}"), "generation": n,
                    "creationTimestamp": format!("2026-01-01T00:00:0{n}Z")},
                "spec": {"containers": [{"name": "c", "volumeMounts": [{"name": token, "readOnly": true}]}],
                    "volumes": [{"name": token, "projected": {}}]},
                "status": {"phase": "Pending"}})
        };
        let owner = |uid| json!([{"uid": uid, "controller": true}]);
        let named = |suffix| json!({"name": format!("kube-api-access-{suffix}")});
        let ephemeral = json!([{"name": "v", "ephemeral": {}}]);
        for (part, field, values, reused) in [
            ("metadata", "annotations", [json!({"a": "1"}), json!({"a": "22"})], true),
            ("metadata", "ownerReferences", [owner("x"), owner("x")], true),
            ("metadata", "ownerReferences", [owner("x"), owner("y")], false),
            ("metadata", "labels", [json!({"a": "1"}), json!({"a": "2"})], false),
            ("metadata", "namespace", [json!("a"), json!("b")], false),
            ("metadata", "deletionTimestamp", [json!(null), json!("2026-01-01T00:00:00Z")], false),
            ("spec", "priority", [json!(1), json!(2)], false),
            ("spec", "nodeSelector", [named("aaaaa"), named("bbbbb")], false),
            ("spec", "volumes", [ephemeral.clone(), ephemeral], false),
            ("status", "nominatedNodeName", [json!("m"), json!("n")], false),
        ] {
            let [first, second] = [0, 1].map(|n| {
                let mut pod = replica(n);
                pod[part][field] = values[n as usize].clone();
                Encoded::with_value(pod.to_string().into(), n, &pod, vec![])
            });
            let got = Pod::decode(&first).unwrap().decode_replica(&first, &second);
            let want = reused.then(|| Pod::decode(&second).unwrap());
            assert_eq!(format!("{got:?}"), format!("{want:?}"), "{field}");
        }
    }
}
