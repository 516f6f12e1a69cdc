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
        if used.iter().all(|(name, amount)| before.get(name).is_some_and(|before| amount <= before)) {
            return Ok(());
        }
        let covering: Vec<&Value> =
            quotas.iter().filter(|quota| scopes_match(group, resource, quota, object)).collect();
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
