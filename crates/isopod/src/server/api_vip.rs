//! `--api-vip`: the servers that are ready compete for a lease, and its holder has the address.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use client::{Client, LeaderElection, LeaderElector};
use k8s_openapi::api::core::v1::{ObjectReference, Service};
use service_lb::Floating;
use tokio_util::sync::CancellationToken;

use super::identities::Elections;

const LEASE: &str = "isopod-api-vip";
/// Events expire after an hour.
const REPORT_AGAIN: Duration = Duration::from_secs(30 * 60);
const PERIOD: Duration = Duration::from_secs(1);
/// A holder that has not renewed the lease for this long gives the address up. The kernel takes it from one that was
/// killed up to two seconds later, which is still before the others take the lease.
const GIVEN_UP_AFTER: Duration = Duration::from_secs(4);
const LEASE_DURATION: Duration = Duration::from_secs(7);

/// Runs until `shutdown`. A single server always has the address.
pub async fn run(candidate: Candidate, elections: Elections, shutdown: CancellationToken) -> Result<()> {
    let Some(election) = elections.of(LEASE) else { return candidate.hold(shutdown).await };
    let election = LeaderElection {
        lease_duration: LEASE_DURATION,
        renew_deadline: GIVEN_UP_AFTER,
        retry_period: PERIOD,
        ..election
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
        let mut floating = Floating::new(self.address, self.node_ips.clone())?;
        let events = self.admin.recorder("api-vip", self.name.clone());
        let mut reported: Option<Instant> = None;

        tracing::info!(address = %self.address, "taking the API's address");
        loop {
            let other =
                floating.hold(GIVEN_UP_AFTER).with_context(|| format!("take --api-vip {}", self.address))?;
            if let Some(mac) = other.filter(|_| reported.is_none_or(|at| at.elapsed() >= REPORT_AGAIN)) {
                tracing::warn!(address = %self.address, %mac, "another machine answers for the address of --api-vip");
                let message = format!(
                    "Another machine ({mac}) answers for {}. Free the address, or change --api-vip",
                    self.address
                );
                events.warning(&self.api_service().await, "AddressInUse", message);
                reported = Some(Instant::now());
            }

            tokio::select! {
                () = end.cancelled() => break,
                () = tokio::time::sleep(PERIOD) => {}
                outcome = floating.changed() => outcome?,
            }
        }

        tracing::info!(address = %self.address, "giving up the API's address");
        Ok(())
    }

    /// The Service `kubernetes`. `kubectl describe` finds its Events only if they have its UID.
    async fn api_service(&self) -> ObjectReference {
        let services = self.admin.namespaced::<Service>("default");
        let found = tokio::time::timeout(PERIOD, services.get("kubernetes")).await;
        let service = found.ok().and_then(Result::ok).unwrap_or_default();
        ObjectReference {
            namespace: Some("default".into()),
            name: Some("kubernetes".into()),
            ..client::reference(&service)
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
