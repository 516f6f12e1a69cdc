//! service-cidr-controller: sets the Ready condition of ServiceCIDRs and blocks their deletion while IPAddresses
//! depend on them.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use client::{Delta, Informer};
use ipnet::IpNet;
use jiff::Timestamp;
use k8s_openapi::api::networking::v1::{IPAddress, ServiceCIDR};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use kube::api::{Patch, PatchParams, PostParams};
use serde_json::json;

use crate::Context;
use crate::support::errors::IgnoreNotFound;
use crate::support::workers::run_workers;

const FINALIZER: &str = "networking.k8s.io/service-cidr-finalizer";
/// The label of the addresses that the API server allocates. Others do not come from a ServiceCIDR.
const MANAGED_BY: (&str, &str) = ("ipaddress.kubernetes.io/managed-by", "ipallocator.k8s.io");
/// Allocators may not know of a deletion yet for this long.
const GRACE: Duration = Duration::from_secs(10);
const BLOCKED: &str =
    "There are still IPAddresses referencing the ServiceCIDR, please remove them or create a new ServiceCIDR";

pub(crate) async fn run(ctx: Context) -> anyhow::Result<()> {
    let ranges: Informer<ServiceCIDR> = ctx.client.informer();
    let addresses: Informer<IPAddress> = ctx.client.informer();
    let queue = ctx.queue("servicecidrs");
    let (q, all) = (queue.clone(), ranges.clone());
    // Only terminating ServiceCIDRs depend on other objects.
    let wake = move || {
        all.list(None).iter().filter(|r| r.attributes.deleting).for_each(|r| q.add(r.name().to_owned()))
    };
    let (q, woken) = (queue.clone(), wake.clone());
    ctx.subscribe(&ranges, move |delta| {
        q.add(delta.object().name().to_owned());
        woken();
    });
    ctx.subscribe(&addresses, move |delta| {
        if !matches!(delta, Delta::Added(_)) {
            wake();
        }
    });
    ranges.synced().await;
    addresses.synced().await;
    let all = Arc::new((ranges, addresses));
    run_workers(queue, 1, ctx.scope(), move |name| {
        let (ctx, all) = (ctx.clone(), all.clone());
        async move { sync(&ctx, &all.0, &all.1, &name).await }
    })
    .await;
    Ok(())
}

fn prefixes(range: &ServiceCIDR) -> Vec<IpNet> {
    range.spec.iter().flat_map(|s| s.cidrs.iter().flatten()).filter_map(|c| c.parse().ok()).collect()
}

/// Whether a Service can get the address from this range.
fn offers(range: &IpNet, address: &IpAddr) -> bool {
    range.contains(address)
        && *address != range.network()
        && (address.is_ipv6() || *address != range.broadcast())
}

/// Whether every address stays within some other range. `others` are the ranges that stay.
fn can_delete(going: &[IpNet], others: &[IpNet], addresses: &[IpAddr]) -> bool {
    going.iter().all(|g| others.iter().any(|o| o.contains(g)))
        || !addresses
            .iter()
            .any(|a| going.iter().any(|g| offers(g, a)) && !others.iter().any(|o| offers(o, a)))
}

async fn sync(
    ctx: &Context,
    ranges: &Informer<ServiceCIDR>,
    addresses: &Informer<IPAddress>,
    name: &str,
) -> anyhow::Result<Option<Duration>> {
    let Some(range) = ranges.get_typed("", name) else { return Ok(None) };
    let now = ctx.clock.now();
    let finalizers = range.metadata.finalizers.clone().unwrap_or_default();
    let ours = finalizers.iter().any(|f| f == FINALIZER);
    let Some(deleted) = range.metadata.deletion_timestamp.clone() else {
        if !ours {
            let wanted: Vec<String> = finalizers.into_iter().chain([FINALIZER.to_owned()]).collect();
            set_finalizers(ctx, &range, name, wanted).await?;
        }
        set_ready(ctx, range, "True", "", "Kubernetes Service CIDR is ready", now).await?;
        return Ok(None);
    };
    if !ours {
        return Ok(None);
    }
    let others: Vec<IpNet> = ranges
        .list_typed(None)
        .iter()
        .filter(|r| r.metadata.deletion_timestamp.is_none())
        .flat_map(prefixes)
        .collect();
    let used: Vec<IpAddr> = addresses
        .list(None)
        .iter()
        .filter(|a| a.attributes.label(MANAGED_BY.0) == Some(MANAGED_BY.1))
        .filter_map(|a| a.name().parse().ok())
        .collect();
    if !can_delete(&prefixes(&range), &others, &used) {
        set_ready(ctx, range, "False", "Terminating", BLOCKED, now).await?;
        return Ok(None);
    }
    let left = Duration::try_from((deleted.0 + GRACE).duration_since(now)).unwrap_or_default();
    if !left.is_zero() {
        return Ok(Some(left));
    }
    set_finalizers(ctx, &range, name, finalizers.into_iter().filter(|f| f != FINALIZER).collect()).await?;
    Ok(None)
}

async fn set_finalizers(
    ctx: &Context,
    range: &ServiceCIDR,
    name: &str,
    wanted: Vec<String>,
) -> kube::Result<()> {
    // The list is replaced, so it must not have changed.
    let patch =
        json!({"metadata": {"resourceVersion": range.metadata.resource_version, "finalizers": wanted}});
    let api = ctx.client.all::<ServiceCIDR>();
    api.patch(name, &PatchParams::default(), &Patch::Merge(patch)).await.ignore_not_found()?;
    Ok(())
}

async fn set_ready(
    ctx: &Context,
    mut range: ServiceCIDR,
    status: &str,
    reason: &str,
    message: &str,
    now: Timestamp,
) -> kube::Result<()> {
    let name = range.metadata.name.clone().unwrap_or_default();
    let api = ctx.client.all::<ServiceCIDR>();
    let conditions = range.status.get_or_insert_default().conditions.get_or_insert_default();
    if conditions.iter().any(|c| c.type_ == "Ready" && c.status == status) {
        return Ok(());
    }
    conditions.retain(|c| c.type_ != "Ready");
    conditions.push(Condition {
        type_: "Ready".to_owned(),
        status: status.to_owned(),
        reason: reason.to_owned(),
        message: message.to_owned(),
        last_transition_time: Time(now),
        observed_generation: None,
    });
    // The preceding write may have changed the resource version.
    range.metadata.resource_version = None;
    if let Some(live) = api.get_opt(&name).await? {
        range.metadata = live.metadata;
        api.replace_status(&name, &PostParams::default(), &range).await.ignore_not_found()?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn service_cidrs_in_use_are_not_deleted() {
        let nets = |list: &[&str]| list.iter().map(|n| n.parse().unwrap()).collect::<Vec<IpNet>>();
        for (others, addresses, want) in [
            (vec![], vec![], true),
            (vec![], vec!["10.1.0.1"], false),
            (vec![], vec!["10.2.0.1"], true),
            (vec!["10.0.0.0/8"], vec!["10.1.0.1"], true),
            (vec!["10.1.0.0/24"], vec!["10.1.0.1"], true),
            (vec!["10.1.0.0/24"], vec!["10.1.1.1"], false),
            (vec!["10.1.0.0/24"], vec!["10.1.0.255"], false),
            (vec!["10.1.1.0/24"], vec!["10.1.1.0"], false),
        ] {
            let used: Vec<IpAddr> = addresses.iter().map(|a| a.parse().unwrap()).collect();
            assert_eq!(
                can_delete(&nets(&["10.1.0.0/16"]), &nets(&others), &used),
                want,
                "{others:?} {addresses:?}"
            );
        }
    }

    #[tokio::test]
    async fn deleted_ranges_do_not_cover_each_other() {
        let range = |name: &str| {
            let metadata =
                json!({"name": name, "finalizers": [FINALIZER], "deletionTimestamp": "2020-01-01T00:00:00Z"});
            ("servicecidrs", json!({"metadata": metadata, "spec": {"cidrs": ["10.0.0.0/24"]}}))
        };
        let address = json!({"metadata": {"name": "10.0.0.1", "labels": {(MANAGED_BY.0): MANAGED_BY.1}}});
        let api = crate::support::fake_api::FakeApi::with(vec![
            range("a"),
            range("b"),
            ("ipaddresses", address.clone()),
        ])
        .await;
        tokio::spawn(run(api.ctx.clone()));
        for name in ["a", "b"] {
            let path = format!("/apis/networking.k8s.io/v1/servicecidrs/{name}");
            api.next(&format!("GET {path}")).await.answer(200, &range(name).1).await;
            api.next(&format!("PUT {path}/status")).await.accept().await;
        }
        api.delete("ipaddresses", &address);
        let release = api.next("PATCH /apis/networking.k8s.io/v1/servicecidrs/a").await;
        assert_eq!(release.body["metadata"], json!({"resourceVersion": "1", "finalizers": []}));
    }

    #[tokio::test]
    async fn an_address_of_another_allocator_does_not_keep_a_range() {
        let metadata =
            json!({"name": "a", "finalizers": [FINALIZER], "deletionTimestamp": "2020-01-01T00:00:00Z"});
        let range = json!({"metadata": metadata, "spec": {"cidrs": ["10.0.0.0/24"]}});
        let address = json!({"metadata": {"name": "10.0.0.1"}});
        let api =
            crate::support::fake_api::FakeApi::with(vec![("servicecidrs", range), ("ipaddresses", address)])
                .await;
        tokio::spawn(run(api.ctx.clone()));
        let release = api.next("PATCH /apis/networking.k8s.io/v1/servicecidrs/a").await;
        assert_eq!(release.body["metadata"]["finalizers"], json!([]));
    }
}
