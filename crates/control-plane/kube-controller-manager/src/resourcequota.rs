//! resourcequota-controller: recalculates quota usage. Admission charges for new objects; this controller accounts
//! for deleted and changed ones.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use apimachinery::object::Encoded;
use apimachinery::pod_resources::{Amounts, add, amounts};
use apimachinery::quantity::{Format, Quantity};
use apimachinery::quota_usage::{
    ClaimContext, count_name, extended_resource_names, scopes_match, tracks, usage,
};
use client::{Delta, Informer, RawInformer, Resource, Selection, WorkQueue};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::ResourceQuota;
use k8s_openapi::api::resource::v1::ResourceClaim;
use parking_lot::Mutex;
use serde_json::{Value, json};

use crate::Context;
use crate::support::discovery::discover;
use crate::support::pacing;
use crate::support::status::update_status;
use crate::support::workers::run_workers;

/// The full resync period, in case a deletion raced with a charge.
const RECOUNT: Duration = Duration::from_secs(300);
/// How often a resource is looked for that a quota counts and discovery lacks.
const REDISCOVER: Duration = Duration::from_secs(10);
const LIST_TIMEOUT: Duration = Duration::from_secs(2);
/// Resources that quotas count under names of their own.
const NAMED: [&str; 7] = [
    "pods",
    "services",
    "persistentvolumeclaims",
    "configmaps",
    "secrets",
    "replicationcontrollers",
    "resourcequotas",
];

/// Also counted by the devices that they request.
const CLAIMS: (&str, &str) = ("resource.k8s.io", "resourceclaims");

struct Controller {
    ctx: Context,
    quotas: Informer<ResourceQuota>,
    queue: WorkQueue<String>,
    /// Resources watched for deletions.
    watched: Mutex<HashSet<Resource>>,
}

pub(crate) async fn run(ctx: Context) -> anyhow::Result<()> {
    let controller = Arc::new(Controller {
        quotas: ctx.client.informer(),
        queue: ctx.queue("resourcequota_primary"),
        watched: Mutex::default(),
        ctx: ctx.clone(),
    });
    let c = controller.clone();
    ctx.subscribe(&controller.quotas, move |delta| {
        let spec = |o: &Encoded| c.quotas.decode(o).map(|q| q.spec);
        match delta {
            // Admission updates only the status, which needs no recalculation.
            Delta::Updated { old, new } if spec(old) == spec(new) => {}
            Delta::Deleted(_) => {}
            _ => c.queue.add(delta.key()),
        }
    });
    controller.quotas.synced().await;
    let queue = controller.queue.clone();
    run_workers(
        queue,
        ctx.workers("concurrent-resource-quota-syncs"),
        ctx.scope_of(&controller.quotas),
        move |key| {
            let controller = controller.clone();
            async move { controller.sync(&key).await }
        },
    )
    .await;
    Ok(())
}

impl Controller {
    async fn sync(self: &Arc<Self>, key: &str) -> anyhow::Result<Option<Duration>> {
        let Some(object) = self.quotas.get_key(key) else { return Ok(None) };
        let quota = object.to_value()?;
        let hard = amounts(&quota["spec"]["hard"]);
        let (mut used, mut visited, mut unlisted) = (Amounts::new(), 0, Vec::new());
        let counted = self.counted(&hard).await?;
        // Discovery lacks a resource also while its server is down, and its objects remain.
        let undiscovered: Vec<&str> = hard
            .keys()
            .map(String::as_str)
            .filter(|name| name.starts_with("count/"))
            .filter(|name| !counted.iter().any(|r| count_name(&r.group, &r.plural) == *name))
            .collect();
        for resource in counted {
            let informer = self.watch(&resource);
            // A custom resource that cannot be listed must not hold a worker for good.
            if tokio::time::timeout(LIST_TIMEOUT, informer.synced()).await.is_err() {
                unlisted.push(resource);
                continue;
            }
            let objects = informer.list(Some(object.namespace()));
            visited += objects.len();
            add(&mut used, &count(&resource, &quota, &objects, self.ctx.clock.now()));
            if (resource.group.as_str(), resource.plural.as_str()) == CLAIMS && !objects.is_empty() {
                add(&mut used, &self.extended_usage(&quota, &objects, &informer).await);
            }
        }
        self.queue.throttle(key.to_owned(), pacing::pause(visited));
        // The limits on such a resource keep their usage, and do not hold up the others.
        let is_unknown = |name: &str| {
            unlisted.iter().any(|r: &Resource| {
                tracks(&r.group, &r.plural, name) || count_name(&r.group, &r.plural) == name
            })
        };
        let amount = |name: &String| match is_unknown(name) || undiscovered.contains(&name.as_str()) {
            true => quota["status"]["used"].get(name).cloned(),
            false => Some(json!(
                used.get(name).copied().unwrap_or(Quantity::new(0, Format::DecimalSi)).to_string()
            )),
        };
        let used: serde_json::Map<String, Value> =
            hard.keys().filter_map(|name| Some((name.clone(), amount(name)?))).collect();
        let same = amounts(&quota["status"]["hard"]) == hard
            && amounts(&quota["status"]["used"]) == amounts(&Value::Object(used.clone()));
        if !same {
            let mut wanted: ResourceQuota = object.decode()?;
            let status = json!({"hard": quota["spec"]["hard"], "used": used});
            wanted.status = apimachinery::object::typed(&status)?;
            update_status(&self.ctx, &wanted).await?;
        }
        match unlisted.first() {
            Some(resource) => anyhow::bail!("{resource} cannot be listed"),
            None => Ok(Some(if undiscovered.is_empty() { RECOUNT } else { REDISCOVER })),
        }
    }

    /// What a namespace's `claims` count against limits on extended resources.
    async fn extended_usage(&self, quota: &Value, claims: &[Arc<Encoded>], all: &RawInformer) -> Amounts {
        let [classes, pods] = [(CLAIMS.0, "deviceclasses"), ("", "pods")].map(|(group, plural)| {
            self.ctx.client.raw_informer(Resource::new(group, "v1", plural), Selection::all())
        });
        classes.synced().await;
        pods.synced().await;
        let namespace = quota["metadata"]["namespace"].as_str().unwrap_or_default();
        let context = ClaimContext {
            names: extended_resource_names(&classes.list(None)),
            pod: &|name| pods.get(namespace, name),
            owned_claims: &|uid| {
                all.by_owner(uid).into_iter().filter(|c| c.namespace() == namespace).collect()
            },
        };
        let mut total = Amounts::new();
        for claim in claims.iter().filter_map(|claim| claim.to_value().ok()) {
            if scopes_match(CLAIMS.0, CLAIMS.1, quota, &claim) {
                add(&mut total, &context.extended_usage(&claim, self.ctx.clock.now()));
            }
        }
        total
    }

    /// The resources whose objects count against any of these limits.
    async fn counted(&self, hard: &Amounts) -> anyhow::Result<Vec<Resource>> {
        let mut found: Vec<Resource> = Vec::new();
        for name in NAMED {
            if hard.keys().any(|limit| tracks("", name, limit)) {
                found.push(Resource::new("", "v1", name));
            }
        }
        // A quota on an extended resource must also work where the API of claims is disabled.
        if hard.keys().any(|limit| tracks(CLAIMS.0, CLAIMS.1, limit))
            && self.ctx.client.serves::<ResourceClaim>().await
        {
            found.push(Resource::new(CLAIMS.0, "v1", CLAIMS.1));
        }
        for limit in hard.keys().filter_map(|l| l.strip_prefix("count/")) {
            let (plural, group) = limit.split_once('.').unwrap_or((limit, ""));
            if found.iter().any(|r| r.group == group && r.plural == plural) {
                continue;
            }
            if let Some(info) = apimachinery::resources::find_any_version(group, plural) {
                found.push(Resource::new(group, info.version, plural));
                continue;
            }
            let served = discover(&self.ctx.client.kube()).await?.resources;
            let served = served.into_iter().find(|r| {
                r.resource.group == group && r.resource.plural == plural && r.namespaced && r.can("watch")
            });
            found.extend(served.map(|r| r.resource));
        }
        Ok(found)
    }

    /// Watches for changes that lower usage.
    fn watch(self: &Arc<Self>, resource: &Resource) -> RawInformer {
        let informer = self.ctx.client.raw_informer(resource.clone(), Selection::all());
        if self.watched.lock().insert(resource.clone()) {
            let controller = Arc::downgrade(self);
            let kind = resource.clone();
            self.ctx.subscribe(&informer, move |delta| {
                let Some(controller) = controller.upgrade() else { return };
                if matches!(delta, Delta::Added(_)) {
                    return;
                }
                let mut quotas = controller.quotas.list(Some(delta.object().namespace()));
                if let Delta::Updated { old, new } = delta {
                    quotas = affected(quotas, &kind, [old, new], controller.ctx.clock.now());
                }
                for quota in quotas {
                    controller.queue.add(quota.key());
                }
            });
        }
        informer
    }
}

/// Whether the usage of a resource's objects depends on fields that can be updated.
fn has_mutable_usage(resource: &Resource) -> bool {
    resource.group.is_empty() && matches!(&*resource.plural, "pods" | "services" | "persistentvolumeclaims")
}

/// The quotas for which the old and the new revision of an object count differently.
fn affected(
    mut quotas: Vec<Arc<Encoded>>,
    resource: &Resource,
    revisions: [&Encoded; 2],
    now: Timestamp,
) -> Vec<Arc<Encoded>> {
    if quotas.is_empty() || !has_mutable_usage(resource) {
        return Vec::new();
    }
    let (group, plural) = (resource.group.as_str(), resource.plural.as_str());
    let [old, new] = revisions.map(|object| object.to_value().unwrap_or_default());
    if usage(group, plural, &old, now) == usage(group, plural, &new, now) {
        quotas.retain(|quota| {
            let quota = quota.to_value().unwrap_or_default();
            scopes_match(group, plural, &quota, &old) != scopes_match(group, plural, &quota, &new)
        });
    }
    quotas
}

/// The quota usage of one resource's objects. Pure.
fn count(resource: &Resource, quota: &Value, objects: &[Arc<Encoded>], now: Timestamp) -> Amounts {
    let (group, plural) = (resource.group.as_str(), resource.plural.as_str());
    let scoped = quota["spec"]["scopes"].as_array().is_some_and(|s| !s.is_empty())
        || quota["spec"]["scopeSelector"]["matchExpressions"].as_array().is_some_and(|s| !s.is_empty());
    let detailed = has_mutable_usage(resource) || (group, plural) == CLAIMS;
    let mut total = Amounts::new();
    if !detailed && !scoped {
        // All objects of such a kind count the same.
        let number = Quantity::new(objects.len() as i64, Format::DecimalSi);
        total.insert(count_name(group, plural), number);
        if group.is_empty() {
            total.insert(plural.to_owned(), number);
        }
        return total;
    }
    for object in objects {
        let Ok(value) = object.to_value() else { continue };
        if scopes_match(group, plural, quota, &value) {
            add(&mut total, &usage(group, plural, &value, now));
        }
    }
    total
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_updates_that_change_usage_or_scope_cause_a_recount() {
        let encoded = |name: &str, mut value: Value| {
            value["metadata"] = json!({"name": name, "namespace": "n"});
            Arc::new(Encoded::new(value.to_string().into(), 1, |_| vec![]).unwrap())
        };
        let quotas =
            vec![encoded("all", json!({})), encoded("scoped", json!({"spec": {"scopes": ["Terminating"]}}))];
        let old = encoded("p", json!({}));
        for (plural, new, want) in [
            ("pods", json!({"status": {"phase": "Running"}}), &[][..]),
            ("pods", json!({"status": {"phase": "Failed"}}), &["all", "scoped"]),
            ("pods", json!({"spec": {"activeDeadlineSeconds": 5}}), &["scoped"]),
            ("services", json!({"spec": {"type": "NodePort"}}), &["all", "scoped"]),
            ("secrets", json!({"data": {"a": ""}}), &[]),
        ] {
            let (resource, new) = (Resource::new("", "v1", plural), encoded("p", new));
            let got = affected(quotas.clone(), &resource, [&old, &new], Timestamp::UNIX_EPOCH);
            assert_eq!(got.iter().map(|quota| quota.name()).collect::<Vec<_>>(), want, "{:?}", new.body);
        }
    }

    #[test]
    fn usage_counts_only_objects_in_scope() {
        let pod = |phase: &str, deadline: Option<i64>| {
            let value = json!({"metadata": {"name": "p", "namespace": "n"}, "status": {"phase": phase}, "spec": {
                "activeDeadlineSeconds": deadline, "containers": [{"resources": {"requests": {"cpu": "500m"}}}]}});
            Arc::new(Encoded::new(value.to_string().into(), 1, |_| vec![]).unwrap())
        };
        let pods = [pod("Running", None), pod("Running", Some(5)), pod("Failed", None)];
        let text = |quota: Value, resource: Resource| {
            let total = count(&resource, &quota, &pods, Timestamp::UNIX_EPOCH);
            total.iter().map(|(k, v)| format!("{k}={v}")).collect::<Vec<_>>().join(",")
        };
        let core = |plural: &str| Resource::new("", "v1", plural);
        let all = json!({"spec": {}});
        let terminating = json!({"spec": {"scopes": ["Terminating"]}});
        assert_eq!(text(all.clone(), core("pods")), "count/pods=3,cpu=1,pods=2,requests.cpu=1");
        assert_eq!(text(terminating.clone(), core("pods")), "count/pods=1,cpu=500m,pods=1,requests.cpu=500m");
        assert_eq!(text(all.clone(), core("secrets")), "count/secrets=3,secrets=3");
        assert_eq!(text(all, Resource::new("apps", "v1", "deployments")), "count/deployments.apps=3");
        assert_eq!(text(terminating, core("secrets")), "");
    }

    #[tokio::test]
    async fn a_resource_that_cannot_be_listed_does_not_freeze_the_usage_of_the_others() {
        let limits = json!({"pods": "1", "count/jobs.batch": "1"});
        let quota = json!({"metadata": {"namespace": "n", "name": "q"}, "spec": {"hard": limits}, "status": {"hard": limits, "used": limits}});
        let api = crate::support::fake_api::FakeApi::with(vec![("resourcequotas", quota)]).await;
        api.ctx.client.informer::<k8s_openapi::api::core::v1::Pod>().synced().await;
        api.withhold("jobs");
        tokio::spawn(run(api.ctx.clone()));
        let write = api.next("PUT /api/v1/namespaces/n/resourcequotas/q/status").await;
        assert_eq!(write.body["status"]["used"], json!({"pods": "0", "count/jobs.batch": "1"}));
    }

    #[tokio::test]
    async fn a_resource_that_discovery_lacks_keeps_its_usage() {
        let limits = json!({"pods": "1", "count/widgets.example.com": "1"});
        let quota = json!({"metadata": {"namespace": "n", "name": "q"}, "spec": {"hard": limits}, "status": {"hard": limits, "used": limits}});
        let api = crate::support::fake_api::FakeApi::with(vec![("resourcequotas", quota)]).await;
        api.ctx.client.informer::<k8s_openapi::api::core::v1::Pod>().synced().await;
        tokio::spawn(run(api.ctx.clone()));
        for line in ["GET /api", "GET /apis"] {
            api.next(line).await.answer(200, &json!({})).await;
        }
        let write = api.next("PUT /api/v1/namespaces/n/resourcequotas/q/status").await;
        assert_eq!(write.body["status"]["used"], json!({"pods": "0", "count/widgets.example.com": "1"}));
    }
}
