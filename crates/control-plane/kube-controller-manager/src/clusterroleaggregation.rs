//! clusterrole-aggregation-controller: fills in the rules of aggregated ClusterRoles.

use std::sync::Arc;
use std::time::Duration;

use client::Informer;
use erased::Sort;
use k8s_openapi::api::rbac::v1::{ClusterRole, PolicyRule};
use kube::api::{Patch, PatchParams};
use serde_json::json;

use crate::Context;
use crate::support::errors::IgnoreNotFound;
use crate::support::selectors;
use crate::support::workers::run_workers;

/// Changes come in bursts (at start, when a chart is installed).
const BATCH_PERIOD: Duration = Duration::from_millis(100);

pub(crate) async fn run(ctx: Context) -> anyhow::Result<()> {
    let roles: Informer<ClusterRole> = ctx.client.informer();
    let queue = ctx.queue("ClusterRoleAggregator");
    let q = queue.clone();
    ctx.subscribe(&roles, move |_| q.add_after((), BATCH_PERIOD));
    roles.synced().await;
    let roles = Arc::new(roles);
    run_workers(queue, 1, ctx.scope(), move |()| {
        let (ctx, roles) = (ctx.clone(), roles.clone());
        async move {
            let all = roles.list_typed(None);
            let mut result = Ok(None::<Duration>);
            for (role, rules) in plan(&all) {
                let name = role.metadata.name.as_deref().unwrap_or_default();
                // Without these preconditions, a stale cache would grant the rules through a role that was just
                // deleted or no longer aggregates.
                let metadata =
                    json!({"name": name, "uid": role.metadata.uid, "resourceVersion": role.metadata.resource_version});
                let patch = json!({"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "ClusterRole",
                    "metadata": metadata, "rules": rules});
                let parameters = PatchParams::apply("clusterrole-aggregation-controller").force();
                let api = ctx.client.all::<ClusterRole>();
                // One role that cannot be written must not keep revoked rules in the others.
                result = api.patch(name, &parameters, &Patch::Apply(patch)).await.ignore_not_found().and(result);
            }
            result
        }
    })
    .await;
    Ok(())
}

/// The aggregated roles whose rules are out of date. Aggregation may be nested.
fn plan(roles: &[ClusterRole]) -> Vec<(&ClusterRole, Vec<PolicyRule>)> {
    let mut changes = Vec::new();
    for role in roles {
        let Some(aggregation) = &role.aggregation_rule else { continue };
        let chosen: Vec<_> =
            aggregation.cluster_role_selectors.iter().flatten().map(selectors::from_typed).collect();
        let mut sources: Vec<&ClusterRole> = roles
            .iter()
            .filter(|r| r.metadata.name != role.metadata.name)
            .filter(|r| chosen.iter().any(|s| selectors::matches(s, r.metadata.labels.as_ref())))
            .collect();
        sources.order_by(|a, b| a.metadata.name.cmp(&b.metadata.name));
        let mut rules: Vec<PolicyRule> = Vec::new();
        for rule in sources.iter().flat_map(|s| s.rules.iter().flatten()) {
            if !rules.contains(rule) {
                rules.push(rule.clone());
            }
        }
        // Ignore the order: the API server orders the rules of its bootstrap roles differently.
        let present = role.rules.as_deref().unwrap_or_default();
        if present.len() != rules.len() || !rules.iter().all(|r| present.contains(r)) {
            changes.push((role, rules));
        }
    }
    changes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn aggregates_rules_of_selected_roles() {
        let role = |v: serde_json::Value| -> ClusterRole { apimachinery::object::typed(&v).unwrap() };
        let mut roles = vec![
            role(
                json!({"metadata": {"name": "all"}, "aggregationRule": {"clusterRoleSelectors": [{"matchLabels": {"to": "all"}}]}}),
            ),
            role(
                json!({"metadata": {"name": "b", "labels": {"to": "all"}}, "rules": [{"verbs": ["list"]}, {"verbs": ["get"]}]}),
            ),
            role(json!({"metadata": {"name": "a", "labels": {"to": "all"}}, "rules": [{"verbs": ["get"]}]})),
            role(json!({"metadata": {"name": "c"}, "rules": [{"verbs": ["delete"]}]})),
        ];
        let changes = plan(&roles);
        assert_eq!(changes.len(), 1);
        let verbs: Vec<_> = changes[0].1.iter().map(|r| r.verbs[0].as_str()).collect();
        assert_eq!(verbs, ["get", "list"]);
        roles[0].rules = Some(changes[0].1.clone());
        assert!(plan(&roles).is_empty());
    }

    #[tokio::test]
    async fn every_role_is_written_and_only_if_it_is_unchanged() {
        let role = |name: &str| {
            let role = json!({"metadata": {"name": name, "uid": name}, "aggregationRule": {}, "rules": [{"verbs": ["*"]}]});
            ("clusterroles", role)
        };
        let api = crate::support::fake_api::FakeApi::with(vec![role("a"), role("b")]).await;
        tokio::spawn(run(api.ctx.clone()));
        for name in ["a", "b"] {
            let write =
                api.next(&format!("PATCH /apis/rbac.authorization.k8s.io/v1/clusterroles/{name}")).await;
            assert_eq!(write.body["metadata"], json!({"name": name, "uid": name, "resourceVersion": "1"}));
            write.fail(403, "Forbidden").await;
        }
    }
}
