//! What a ResourceClaim counts against quotas on extended resources. Without it, a claim would be a way around a quota
//! on `requests.example.com/gpu` wherever a device class provides that resource.

use std::collections::BTreeMap;
use std::sync::Arc;

use jiff::Timestamp;
use serde_json::Value;

use super::{DEVICES_SUFFIX, devices, usage};
use crate::object::Encoded;
use crate::pod_resources::{Amounts, CLASS_RESOURCE_PREFIX, EXTENDED_CLAIM_ANNOTATION, items};

/// The other objects that the usage of a namespace's claims depends on.
pub struct ClaimContext<'a> {
    /// See [`extended_resource_names`].
    pub names: BTreeMap<String, String>,
    /// The pod of this name.
    pub pod: &'a dyn Fn(&str) -> Option<Arc<Encoded>>,
    /// The claims that the pod with this UID owns.
    pub owned_claims: &'a dyn Fn(&str) -> Vec<Arc<Encoded>>,
}

/// The extended resource of each device class that provides one, by the name of the class.
pub fn extended_resource_names(classes: &[Arc<Encoded>]) -> BTreeMap<String, String> {
    let name = |class: &Arc<Encoded>| {
        let resource = class.to_value().ok()?["spec"]["extendedResourceName"].as_str()?.to_owned();
        Some((class.name().to_owned(), resource))
    };
    classes.iter().filter_map(name).collect()
}

impl ClaimContext<'_> {
    /// The claim's usage in addition to [`usage`], without what its pod is charged for already.
    pub fn extended_usage(&self, claim: &Value, now: Timestamp) -> Amounts {
        let mut out = Amounts::new();
        for (name, amount) in devices(&claim["spec"]) {
            let class = name.strip_suffix(DEVICES_SUFFIX).unwrap_or(&name);
            let Some(resource) = self.names.get(class) else { continue };
            out.insert(format!("requests.{CLASS_RESOURCE_PREFIX}{class}"), amount);
            out.entry(format!("requests.{resource}")).and_modify(|sum| *sum += amount).or_insert(amount);
        }
        if let Some(pod) = self.generated_for(claim) {
            for (name, charged) in usage("", "pods", &pod, now) {
                out.entry(name).and_modify(|amount| *amount -= charged);
            }
        }
        out.retain(|_, amount| amount.sign() > 0);
        out
    }

    /// The pod whose extended resources this claim provides. Users can write the annotation and the owner too, so
    /// only one claim of a pod qualifies: the one that its status names, and until then the oldest.
    fn generated_for(&self, claim: &Value) -> Option<Value> {
        let (name, uid) = controlling_pod(claim)?;
        let pod = (self.pod)(name).filter(|pod| pod.uid() == uid)?.to_value().ok()?;
        let qualifies = match pod["status"]["extendedResourceClaimStatus"]["resourceClaimName"].as_str() {
            Some(named) => claim["metadata"]["name"] == named,
            None => !(self.owned_claims)(uid).iter().filter_map(|other| other.to_value().ok()).any(|other| {
                controlling_pod(&other).is_some_and(|(_, owner)| owner == uid) && age(&other) < age(claim)
            }),
        };
        qualifies.then_some(pod)
    }
}

/// Name and UID of the pod that controls a claim marked as generated.
fn controlling_pod(claim: &Value) -> Option<(&str, &str)> {
    let metadata = &claim["metadata"];
    let owner = items(metadata, "ownerReferences").find(|owner| owner["controller"] == true)?;
    let marked = metadata["annotations"][EXTENDED_CLAIM_ANNOTATION] == "true";
    (marked && owner["apiVersion"] == "v1" && owner["kind"] == "Pod")
        .then_some((owner["name"].as_str()?, owner["uid"].as_str()?))
}

/// Orders claims from the oldest.
fn age(claim: &Value) -> [Option<&str>; 2] {
    ["creationTimestamp", "name"].map(|field| claim["metadata"][field].as_str())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn encoded(object: &Value) -> Arc<Encoded> {
        Arc::new(Encoded::new(object.to_string().into(), 1, |_| vec![]).unwrap())
    }

    fn claim(name: &str, class: &str, count: u32, owner: Option<(&str, &str)>) -> Value {
        let mut claim = json!({"metadata": {"name": name, "creationTimestamp": "2030-01-01T00:00:00Z"},
            "spec": {"devices": {"requests": [{"exactly": {"deviceClassName": class, "count": count}}]}}});
        if let Some((pod, uid)) = owner {
            claim["metadata"]["annotations"] = json!({EXTENDED_CLAIM_ANNOTATION: "true"});
            claim["metadata"]["ownerReferences"] =
                json!([{"apiVersion": "v1", "kind": "Pod", "name": pod, "uid": uid, "controller": true}]);
        }
        claim
    }

    #[test]
    fn claims_count_as_extended_resources_except_what_their_pod_requests() {
        let classes = [
            json!({"metadata": {"name": "gpu"}, "spec": {"extendedResourceName": "example.com/gpu"}}),
            json!({"metadata": {"name": "nic"}, "spec": {}}),
        ];
        let pod = |name: &str| {
            let mut pod = json!({"metadata": {"name": name, "uid": name},
                "spec": {"containers": [{"resources": {"requests": {"example.com/gpu": "2"}}}]}});
            match name {
                "bound" => pod["status"] = json!({"extendedResourceClaimStatus": {"resourceClaimName": "z"}}),
                "ended" => pod["status"] = json!({"phase": "Succeeded"}),
                "gone" => return None,
                _ => {}
            }
            Some(encoded(&pod))
        };
        let context = ClaimContext {
            names: extended_resource_names(&classes.each_ref().map(encoded)),
            pod: &pod,
            owned_claims: &|uid| vec![encoded(&claim("m", "gpu", 2, Some((uid, uid))))],
        };
        let of = |pod| Some((pod, pod));
        for (why, claim, explicit, implicit) in [
            ("a user's claim", claim("a", "gpu", 3, None), 3, 3),
            ("a class without an extended resource", claim("a", "nic", 3, None), 0, 0),
            ("an unknown class", claim("a", "other", 3, None), 0, 0),
            ("the oldest claim of a pod", claim("m", "gpu", 2, of("pending")), 0, 2),
            ("more than the pod requests", claim("a", "gpu", 5, of("pending")), 3, 5),
            ("less than the pod requests", claim("a", "gpu", 1, of("pending")), 0, 1),
            ("a second claim of a pod", claim("n", "gpu", 2, of("pending")), 2, 2),
            ("the claim in the pod's status", claim("z", "gpu", 2, of("bound")), 0, 2),
            ("another than in the status", claim("a", "gpu", 2, of("bound")), 2, 2),
            ("a pod that no longer counts", claim("m", "gpu", 2, of("ended")), 2, 2),
            ("a deleted pod", claim("m", "gpu", 2, of("gone")), 2, 2),
            ("a recreated pod", claim("a", "gpu", 2, Some(("pending", "old"))), 2, 2),
        ] {
            let got = context.extended_usage(&claim, Timestamp::UNIX_EPOCH);
            let got: Vec<String> = got.iter().map(|(name, amount)| format!("{name}={amount}")).collect();
            let want = [("deviceclass.resource.kubernetes.io/gpu", implicit), ("example.com/gpu", explicit)];
            let want = want.iter().filter(|(_, n)| *n > 0).map(|(name, n)| format!("requests.{name}={n}"));
            assert_eq!(got, want.collect::<Vec<_>>(), "{why}");
        }
    }
}
