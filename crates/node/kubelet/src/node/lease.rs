//! The node's heartbeat: its Lease in `kube-node-lease`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use backoff::Backoff;
use jiff::Timestamp;
use k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{MicroTime, OwnerReference};
use kube::api::PostParams;
use tokio::time::Instant;

use super::{StatusDependencies, answered};
use crate::config::Config;
use crate::host::clock;
use crate::model::api_error::RequestError;

/// The number of renewals per lease duration.
const RENEWALS: u32 = 4;

/// Renews the Lease until the kubelet stops.
pub async fn keep(deps: Arc<StatusDependencies>) {
    let leases = deps.client.namespaced::<Lease>("kube-node-lease");
    let interval = Duration::from_secs(deps.config.node_lease_duration_seconds.max(1).into()) / RENEWALS;
    let mut held: Option<Lease> = None;
    let mut age = Duration::ZERO;
    let mut next = Instant::now();
    while deps.tasks.shutdown.run_until_cancelled(tokio::time::sleep_until(next)).await.is_some() {
        next = Instant::now() + client::until_renewal(interval, clock::now());
        age += interval;
        let seconds = duration_seconds(&deps.config);
        if held.as_ref().is_some_and(|lease| is_fresh(lease, age, seconds)) {
            continue;
        }

        age = Duration::ZERO;
        let mut delays = Backoff::new(Duration::from_millis(200), Duration::from_secs(7)).delays();
        for _ in 0..5 {
            match renew(&deps, &leases, held.take(), seconds).await {
                Ok(lease) => {
                    held = Some(lease);
                    break;
                }
                Err(error) => {
                    tracing::debug!(?error, "failed to renew the node's lease");
                    if !deps.tasks.pause(delays.next_delay()).await {
                        return;
                    }
                }
            }
        }
    }
}

/// How long the Lease is to last at present.
fn duration_seconds(config: &Config) -> u32 {
    let lone = config.lone_node_lease_duration_seconds.filter(|_| config.alone.is_now());
    lone.unwrap_or(config.node_lease_duration_seconds)
}

/// Whether a Lease that was renewed `age` ago needs no write, if it is to last for `seconds`.
fn is_fresh(lease: &Lease, age: Duration, seconds: u32) -> bool {
    let stated = lease.spec.as_ref().and_then(|spec| spec.lease_duration_seconds);
    has_owner(lease)
        && stated == i32::try_from(seconds).ok()
        && age < Duration::from_secs(seconds.into()) / RENEWALS
}

fn has_owner(lease: &Lease) -> bool {
    lease.metadata.owner_references.as_ref().is_some_and(|owners| !owners.is_empty())
}

async fn renew(
    deps: &StatusDependencies,
    leases: &client::Api<Lease>,
    held: Option<Lease>,
    seconds: u32,
) -> Result<Lease, RequestError> {
    let name = &deps.config.node_name;
    let lease = match held {
        Some(lease) => Some(lease),
        None => answered(deps, leases.get_opt(name)).await?,
    };

    let exists = lease.is_some();
    let acquired = lease.as_ref().and_then(|lease| lease.spec.as_ref()?.acquire_time.clone());
    let node_uid = deps.node_informer.get("", name).map(|node| node.uid().to_owned());
    let lease = renewed(lease.unwrap_or_default(), name, node_uid, seconds);
    let lease = annotated(lease, &deps.config.lease_annotations, acquired);
    match exists {
        true => answered(deps, leases.replace(name, &PostParams::default(), &lease)).await,
        false => answered(deps, leases.create(&PostParams::default(), &lease)).await,
    }
}

/// The lease as of now. The Node may be unknown at the first renewal, and a lease without an owner would outlive it.
fn renewed(mut lease: Lease, name: &str, node_uid: Option<String>, seconds: u32) -> Lease {
    lease.metadata.name = Some(name.to_owned());
    lease.metadata.namespace = Some("kube-node-lease".into());
    if !has_owner(&lease) {
        lease.metadata.owner_references = node_uid.map(|uid| {
            vec![OwnerReference {
                api_version: "v1".into(),
                kind: "Node".into(),
                name: name.to_owned(),
                uid,
                ..OwnerReference::default()
            }]
        });
    }
    lease.spec = Some(LeaseSpec {
        holder_identity: Some(name.to_owned()),
        lease_duration_seconds: i32::try_from(seconds).ok(),
        renew_time: Some(MicroTime(Timestamp::now())),
        ..LeaseSpec::default()
    });
    lease
}

/// Adds [`Config::lease_annotations`]. `acquired` is the time that the Lease had before this renewal.
fn annotated(mut lease: Lease, annotations: &BTreeMap<String, String>, acquired: Option<MicroTime>) -> Lease {
    if !annotations.is_empty() {
        lease.metadata.annotations.get_or_insert_default().extend(annotations.clone());
        let spec = lease.spec.get_or_insert_default();
        spec.acquire_time = acquired.or_else(|| spec.renew_time.clone());
    }
    lease
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lease_is_renewed_after_a_quarter_of_its_duration_or_when_that_changes() {
        for (node_uid, stated, age, wanted, want) in [
            (Some("u"), 40, 10, 40, false),
            (Some("u"), 240, 50, 240, true),
            (Some("u"), 240, 60, 240, false),
            (Some("u"), 240, 10, 40, false),
            (Some("u"), 40, 10, 240, false),
            (None, 240, 10, 240, false),
        ] {
            let lease = renewed(Lease::default(), "n", node_uid.map(str::to_owned), stated);
            assert_eq!(is_fresh(&lease, Duration::from_secs(age), wanted), want, "{stated} {age} {wanted}");
        }
    }

    #[test]
    fn only_a_lone_node_without_a_configured_duration_has_a_long_lease() {
        let usual = Config::new("n", "/d", "/r");
        assert_eq!(duration_seconds(&usual), 40);

        let lone = Config { alone: client::Alone::when(|| true), ..usual };
        assert_eq!(duration_seconds(&lone), 240);
        assert_eq!(duration_seconds(&Config { lone_node_lease_duration_seconds: None, ..lone }), 40);
    }

    #[test]
    fn a_lease_gets_its_owner_once_the_node_is_known() {
        let mut lease = Lease::default();
        for (node_uid, want) in [(None, None), (Some("u"), Some("u")), (None, Some("u"))] {
            lease = renewed(lease, "n", node_uid.map(str::to_owned), 40);
            let owner = lease.metadata.owner_references.iter().flatten().next();
            assert_eq!(owner.map(|owner| owner.uid.as_str()), want);
        }
    }
}
