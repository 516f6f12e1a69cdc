//! Metrics about ResourceClaims, with the names that Kubernetes gives them.

use apimachinery::pod_resources::EXTENDED_CLAIM_ANNOTATION;
use k8s_openapi::api::resource::v1::ResourceClaim;
use metrics::Families;
use pod_rules::claims::{self, ENTRY_ANNOTATION};

fn label(value: bool) -> &'static str {
    if value { "true" } else { "false" }
}

fn has_admin_access(claim: &ResourceClaim) -> bool {
    let devices = claim.spec.iter().flat_map(|spec| &spec.devices);
    let mut requests = devices.flat_map(|devices| devices.requests.iter().flatten());
    requests.any(|request| request.exactly.as_ref().is_some_and(|exact| exact.admin_access == Some(true)))
}

fn source(claim: &ResourceClaim) -> &'static str {
    let annotation = |key: &str| claim.metadata.annotations.as_ref()?.get(key).map(String::as_str);
    if annotation(EXTENDED_CLAIM_ANNOTATION) == Some("true") {
        "extended_resource"
    } else if annotation(ENTRY_ANNOTATION).is_some_and(|entry| !entry.is_empty()) {
        "resource_claim_template"
    } else {
        ""
    }
}

pub(super) fn count_create(families: &Families, claim: &ResourceClaim, succeeded: bool) {
    let counter = families.counter(
        "dynamic_resource_allocation_resourceclaim_creates_total",
        "[ALPHA] Attempts to create a ResourceClaim from a template.",
        &["status", "admin_access"],
    );
    counter.inc(&[if succeeded { "success" } else { "failure" }, label(has_admin_access(claim))]);
}

/// Adds `change` to the series of a claim. A series without claims is removed, as upstream exports none.
pub(super) fn count_claim(families: &Families, claim: &ResourceClaim, change: f64) {
    let gauge = families.gauge(
        "dynamic_resource_allocation_resource_claims",
        "[ALPHA] ResourceClaims that exist. Those that users created have no source.",
        &["allocated", "admin_access", "source"],
    );
    let labels = [label(claims::is_allocated(claim)), label(has_admin_access(claim)), source(claim)];
    gauge.add(&labels, change);
    if gauge.get(&labels) <= 0.0 {
        gauge.forget(|series| series.iter().map(String::as_str).eq(labels));
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn claim(annotations: Value, admin: bool, allocated: bool) -> ResourceClaim {
        let request = json!({"name": "r", "exactly": {"deviceClassName": "c", "adminAccess": admin}});
        apimachinery::object::typed(&json!({"metadata": {"annotations": annotations},
            "spec": {"devices": {"requests": [request]}}, "status": {"allocation": allocated.then(|| json!({}))}}))
        .unwrap()
    }

    /// The value of the series that has all `labels`.
    fn value(families: &Families, labels: &[&str]) -> Option<String> {
        let mut text = String::new();
        families.render(&mut text);
        let line = text.lines().find(|line| labels.iter().all(|label| line.contains(label)))?;
        line.rsplit(' ').next().map(str::to_owned)
    }

    #[test]
    fn claims_are_counted_by_allocation_admin_access_and_source_until_they_are_gone() {
        let families = Families::default();
        for (annotations, admin, allocated, source) in [
            (json!({}), true, false, ""),
            (json!({ENTRY_ANNOTATION: "gpu"}), false, true, "resource_claim_template"),
            (
                json!({EXTENDED_CLAIM_ANNOTATION: "true", ENTRY_ANNOTATION: "gpu"}),
                false,
                false,
                "extended_resource",
            ),
        ] {
            let claim = claim(annotations, admin, allocated);
            let labels = [
                format!("allocated=\"{allocated}\""),
                format!("admin_access=\"{admin}\""),
                format!("source=\"{source}\""),
            ];
            let labels = labels.each_ref().map(String::as_str);
            for (change, want) in [(1.0, Some("1")), (1.0, Some("2")), (-1.0, Some("1")), (-1.0, None)] {
                count_claim(&families, &claim, change);
                assert_eq!(value(&families, &labels).as_deref(), want, "{labels:?}");
            }
        }
    }

    #[test]
    fn creates_are_counted_by_status_and_admin_access() {
        let families = Families::default();
        for (admin, succeeded) in [(false, true), (false, true), (true, false)] {
            count_create(&families, &claim(json!({}), admin, false), succeeded);
        }
        assert_eq!(value(&families, &["status=\"success\"", "admin_access=\"false\""]).unwrap(), "2");
        assert_eq!(value(&families, &["status=\"failure\"", "admin_access=\"true\""]).unwrap(), "1");
    }
}
