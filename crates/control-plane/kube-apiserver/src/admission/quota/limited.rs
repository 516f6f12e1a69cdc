//! ResourceQuota's configuration: resources and scopes that a namespace may use only if it has a quota for them.

use std::collections::BTreeSet;

use anyhow::ensure;
use api::value::Read;
use apimachinery::quota_usage::{self as usage, in_scope, scopes_match};
use apimachinery::status::Status;
use jiff::Timestamp;
use serde::Deserialize;
use serde_json::Value;

use crate::admission::configuration_file::decode;
use crate::admission::refuse;
use crate::interfaces::AdmissionRequest;

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(in crate::admission) struct Settings {
    limited_resources: Vec<Limited>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Limited {
    api_group: String,
    resource: String,
    /// Parts of the names under which quotas count.
    match_contains: Vec<String>,
    match_scopes: Vec<Scope>,
}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Scope {
    scope_name: String,
    #[serde(default)]
    operator: String,
    #[serde(default)]
    values: Vec<String>,
}

impl Settings {
    pub(in crate::admission) fn parse(text: &[u8]) -> anyhow::Result<Settings> {
        let settings: Settings = decode(
            text,
            &[
                ("apiserver.config.k8s.io/v1", "ResourceQuotaConfiguration"),
                ("resourcequota.admission.k8s.io/v1beta1", "Configuration"),
                ("resourcequota.admission.k8s.io/v1alpha1", "Configuration"),
            ],
        )?;
        for (i, limited) in settings.limited_resources.iter().enumerate() {
            ensure!(!limited.resource.is_empty(), "limitedResources[{i}].resource: Required value");
        }
        Ok(settings)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.limited_resources.is_empty()
    }

    /// Refuses a request that consumes more of something limited that none of the namespace's `quotas` covers.
    pub(super) fn check(
        &self,
        request: &AdmissionRequest<'_>,
        quotas: &[Value],
        now: Timestamp,
    ) -> Result<(), Status> {
        let (group, resource, object) = (request.group, request.resource, &*request.object);
        let limited =
            || self.limited_resources.iter().filter(|l| l.api_group == group && l.resource == resource);
        if limited().next().is_none() {
            return Ok(());
        }
        let mut used = usage::usage(group, resource, object, now);
        used.retain(|_, amount| amount.sign() > 0);
        let before =
            request.old_object.map(|old| usage::usage(group, resource, old, now)).unwrap_or_default();
        let grows = used.iter().any(|(name, amount)| before.get(name).is_none_or(|before| amount > before));
        let covering: Vec<&Value> =
            quotas.iter().filter(|quota| scopes_match(group, resource, quota, object)).collect();
        // To a quota whose scope the object enters, all of its usage is new.
        let enters = request
            .old_object
            .is_some_and(|old| covering.iter().any(|quota| !scopes_match(group, resource, quota, old)));
        if !grows && !enters {
            return Ok(());
        }
        let is_limited =
            |name: &&str| limited().flat_map(|l| &l.match_contains).any(|part| name.contains(part));
        let is_uncovered =
            |name: &&str| !covering.iter().any(|quota| quota.at("status.hard").get(name).is_some());
        let uncovered: Vec<&str> =
            used.keys().map(String::as_str).filter(is_limited).filter(is_uncovered).collect();
        if !uncovered.is_empty() {
            return Err(refuse(request, format!("insufficient quota to consume: {}", uncovered.join(","))));
        }
        let covered: BTreeSet<&str> = covering.iter().flat_map(|quota| scope_names(quota)).collect();
        let uncovered: Vec<String> = limited()
            .flat_map(|l| &l.match_scopes)
            .filter(|scope| {
                in_scope(group, resource, object, &scope.scope_name, &scope.operator, &scope.values)
            })
            .filter(|scope| !covered.contains(scope.scope_name.as_str()))
            .map(|scope| format!("{{{} {} [{}]}}", scope.scope_name, scope.operator, scope.values.join(" ")))
            .collect();
        if !uncovered.is_empty() {
            return Err(refuse(
                request,
                format!("insufficient quota to match these scopes: [{}]", uncovered.join(" ")),
            ));
        }
        Ok(())
    }
}

fn scope_names(quota: &Value) -> impl Iterator<Item = &str> {
    let selected =
        quota.list("spec.scopeSelector.matchExpressions").iter().map(|scope| scope.text("scopeName"));
    quota.list("spec.scopes").iter().filter_map(Value::as_str).chain(selected)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::admission::testing::Request;
    use crate::interfaces::Operation;

    #[test]
    fn an_update_into_the_scope_of_another_quota_needs_limited_resources_covered() {
        let limited = json!({"limitedResources": [{"resource": "pods", "matchContains": ["requests.cpu"]}]});
        let settings: Settings = serde_json::from_value(limited).unwrap();
        let old = json!({"metadata": {"name": "p"}, "spec": {"containers": [{"resources": {"requests": {"cpu": "1"}}}]}});
        let mut new = old.clone();
        new["spec"]["activeDeadlineSeconds"] = json!(5);
        for (before, hard, allowed) in [
            (&old, json!({"pods": "9"}), false),
            (&old, json!({"requests.cpu": "9"}), true),
            (&new, json!({"pods": "9"}), true),
        ] {
            let quotas = [json!({"spec": {"scopes": ["Terminating"]}, "status": {"hard": hard}})];
            let mut request = Request::create("", "pods", new.clone());
            (request.operation, request.old) = (Operation::Update, Some(before.clone()));
            let outcome = request.with(|r| settings.check(r, &quotas, Timestamp::UNIX_EPOCH));
            assert_eq!(outcome.is_ok(), allowed, "{before} {hard}");
        }
    }
}
