//! Builds claims from templates, for a pod or a PodGroup.

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::resource::v1::{ResourceClaim, ResourceClaimTemplate};
use k8s_openapi::api::scheduling::v1beta1::PodGroup;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use pod_rules::claims::ENTRY_ANNOTATION;

/// Leaves space for five random characters in a name of 63.
const BASE_MAX: usize = 57;

fn owner(api_version: &str, kind: &str, meta: &ObjectMeta) -> OwnerReference {
    OwnerReference {
        api_version: api_version.to_owned(),
        kind: kind.to_owned(),
        name: meta.name.clone().unwrap_or_default(),
        uid: meta.uid.clone().unwrap_or_default(),
        controller: Some(true),
        block_owner_deletion: None,
    }
}

pub(super) fn pod_as_owner(pod: &Pod) -> OwnerReference {
    owner("v1", "Pod", &pod.metadata)
}

pub(super) fn group_as_owner(group: &PodGroup) -> OwnerReference {
    owner("scheduling.k8s.io/v1beta1", "PodGroup", &group.metadata)
}

/// Whether a claim was made for an entry of its owner.
pub(super) fn is_of_entry(claim: &ResourceClaim, owner: &OwnerReference, entry: &str) -> bool {
    let mut owners = claim.metadata.owner_references.iter().flatten();
    let made_for = claim.metadata.annotations.as_ref().and_then(|a| a.get(ENTRY_ANNOTATION));
    made_for.is_some_and(|name| name == entry)
        && owners.any(|o| o.controller == Some(true) && o.uid == owner.uid)
}

/// A claim for an entry of its owner.
pub(super) fn claim_from(
    template: &ResourceClaimTemplate,
    owner: OwnerReference,
    entry: &str,
) -> ResourceClaim {
    let mut generated = format!("{}-{entry}-", owner.name);
    if generated.len() > BASE_MAX {
        let share = |part: &str| part[..part.len() * BASE_MAX / generated.len()].to_owned();
        generated = format!("{}-{}", share(&owner.name), share(entry));
    }
    let meta = template.spec.as_ref().and_then(|spec| spec.metadata.as_ref());
    let mut annotations = meta.and_then(|m| m.annotations.clone()).unwrap_or_default();
    annotations.insert(ENTRY_ANNOTATION.into(), entry.to_owned());
    ResourceClaim {
        metadata: ObjectMeta {
            generate_name: Some(generated),
            owner_references: Some(vec![owner]),
            annotations: Some(annotations),
            labels: meta.and_then(|m| m.labels.clone()),
            ..ObjectMeta::default()
        },
        spec: template.spec.as_ref().and_then(|spec| spec.spec.clone()),
        status: None,
    }
}

#[cfg(test)]
mod tests {
    use pod_rules::claims;
    use serde_json::json;

    use super::*;

    fn pod(name: &str) -> Pod {
        apimachinery::object::typed(&json!({"metadata": {"name": name, "uid": "u"}})).unwrap()
    }

    #[test]
    fn claims_are_built_from_their_template() {
        let template: ResourceClaimTemplate = apimachinery::object::typed(&json!({
            "metadata": {"name": "t"}, "spec": {"metadata": {"labels": {"a": "b"}, "annotations": {"c": "d"}},
            "spec": {"devices": {"requests": [{"name": "r", "exactly": {"deviceClassName": "x"}}]}}}}))
        .unwrap();
        let owner = pod_as_owner(&pod("web"));
        let claim = claim_from(&template, owner.clone(), "gpu");
        assert_eq!(claim.metadata.generate_name.as_deref(), Some("web-gpu-"));
        assert_eq!(claim.metadata.labels.as_ref().unwrap()["a"], "b");
        assert!(is_of_entry(&claim, &owner, "gpu") && !is_of_entry(&claim, &owner, "other"));
        assert!(claims::is_made_for(&claim, &pod("web")));
        assert_eq!(claim.spec, template.spec.clone().unwrap().spec);
        // Truncate both names proportionally.
        let long = claim_from(&template, pod_as_owner(&pod(&"p".repeat(60))), &"g".repeat(60));
        let want = format!("{}-{}", "p".repeat(28), "g".repeat(28));
        assert_eq!(long.metadata.generate_name, Some(want));
    }
}
