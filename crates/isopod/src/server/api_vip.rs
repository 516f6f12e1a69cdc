//! `--api-vip`: the servers that are ready compete for a lease, and its holder has the address.

use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use client::{Client, LeaderElection, LeaderElector};
use service_lb::Floating;
use tokio_util::sync::CancellationToken;

use crate::settings::ServerFlags;

const LEASE: &str = "isopod-api-vip";
const PERIOD: Duration = Duration::from_secs(1);
/// A holder that has not renewed the lease for this long gives the address up. The kernel takes it from one that was
/// killed up to two seconds later, which is still before the others take the lease.
const GIVEN_UP_AFTER: Duration = Duration::from_secs(4);
const LEASE_DURATION: Duration = Duration::from_secs(7);

/// Refuses an address that something else has or may get.
pub fn check(flags: &ServerFlags) -> Result<()> {
    let Some(address) = flags.api_vip() else { return Ok(()) };
    let is_link_local = matches!(address, IpAddr::V6(v6) if v6.is_unicast_link_local());
    let is_special =
        address.is_unspecified() || address.is_loopback() || address.is_multicast() || is_link_local;
    let why = if is_special || address == Ipv4Addr::BROADCAST {
        "is not an address at which other machines can reach this one"
    } else if flags.node_ips()?.contains(&address) || flags.advertise_address == Some(address) {
        "is this server's own address: choose a free one"
    } else if flags.cluster_cidr.iter().chain(&flags.service_cidr).any(|range| range.contains(&address)) {
        "is in --cluster-cidr or --service-cidr"
    } else if flags.load_balancer_pool.iter().any(|pool| pool.contains(address)) {
        "is in --load-balancer-pool"
    } else if !flags.bind_address.is_unspecified() {
        "needs an API server that listens on all addresses: omit --bind-address"
    } else {
        return Ok(());
    };
    bail!("--api-vip {address} {why}")
}

/// Runs until `shutdown`. `has_rivals` is false on a single server, which always has the address.
pub async fn run(candidate: Candidate, has_rivals: bool, shutdown: CancellationToken) -> Result<()> {
    if !has_rivals {
        return candidate.hold(shutdown).await;
    }
    let election = LeaderElection {
        lease_duration: LEASE_DURATION,
        renew_deadline: GIVEN_UP_AFTER,
        retry_period: PERIOD,
        ..LeaderElection::new("kube-system", LEASE, candidate.name.clone())
    };
    while shutdown.run_until_cancelled(candidate.until_readiness(true)).await.is_some() {
        let (fit, mut outcome) = (shutdown.child_token(), Ok(()));
        let compete = async {
            let elector = LeaderElector::new(&candidate.admin, election.clone());
            let (candidate, outcome) = (&candidate, &mut outcome);
            let lead = move |leading| async move { *outcome = candidate.hold(leading).await };
            elector.run(fit.clone(), lead).await;
            fit.cancel();
        };
        let watch = async {
            fit.run_until_cancelled(candidate.until_readiness(false)).await;
            fit.cancel();
        };
        tokio::join!(compete, watch);
        outcome?;
    }
    Ok(())
}

#[derive(Clone)]
pub struct Candidate {
    pub address: IpAddr,
    pub name: String,
    pub node_ips: Vec<IpAddr>,
    pub admin: Client,
}

impl Candidate {
    async fn hold(&self, end: CancellationToken) -> Result<()> {
        let mut floating = Floating::new(self.address, self.node_ips.clone());
        tracing::info!(address = %self.address, "taking the API's address");
        loop {
            floating.hold(GIVEN_UP_AFTER).with_context(|| format!("take --api-vip {}", self.address))?;
            if end.run_until_cancelled(tokio::time::sleep(PERIOD)).await.is_none() {
                tracing::info!(address = %self.address, "giving up the API's address");
                return Ok(());
            }
        }
    }

    async fn until_readiness(&self, wanted: bool) {
        while self.ready().await.is_ok() != wanted {
            tokio::time::sleep(PERIOD).await;
        }
    }

    async fn ready(&self) -> Result<()> {
        let (client, request) = (self.admin.kube(), http::Request::get("/readyz").body(Vec::new())?);
        let answer = tokio::time::timeout(GIVEN_UP_AFTER, client.send(request.map(Into::into))).await??;
        ensure!(answer.status().is_success());
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_that_cannot_work_is_refused() {
        for (line, want) in [
            ("192.0.2.9", None),
            ("2001:db8::9", None),
            ("none --bind-address 192.0.2.1", None),
            ("192.0.2.1", Some("own address")),
            ("192.0.2.9 --advertise-address 192.0.2.9", Some("own address")),
            ("127.0.0.2", Some("other machines")),
            ("fe80::1", Some("other machines")),
            ("10.96.0.9", Some("--service-cidr")),
            ("192.0.2.9 --load-balancer-pool 192.0.2.8-192.0.2.10", Some("--load-balancer-pool")),
            ("192.0.2.9 --bind-address 192.0.2.1", Some("--bind-address")),
        ] {
            let flags = crate::settings::flags_of(&format!("--node-ip 192.0.2.1 --api-vip {line}"));
            let error = check(&flags).err().map(|error| error.to_string());
            assert_eq!(error.is_some(), want.is_some(), "{line}: {error:?}");
            assert!(error.unwrap_or_default().contains(want.unwrap_or_default()), "{line}");
        }
    }
}
