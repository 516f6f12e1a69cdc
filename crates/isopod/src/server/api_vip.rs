//! `--api-vip`: the servers that are ready settle on the address's link which of them holds it, as nodes do for a pool
//! address. So the holder has a link that works, and a slow store or a refused write moves nothing.
//!
//! The holder names itself in a Lease, from which users and the other servers learn that the address is held.
//! [`situation`] has the decisions.

mod situation;

use std::convert::Infallible;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use client::{Alone, Api, Client};
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::Namespace;
use kube::api::PostParams;
use membership::tasks::Reporter;
use service_lb::Floating;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use self::situation::{LEASE, Situation};

/// The name of the background task, whose error says why the address does not work.
pub const TASK: &str = "api-vip";

const NAMESPACE: &str = "kube-system";
const PERIOD: Duration = Duration::from_secs(1);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(4);

#[derive(Clone)]
pub struct Candidate {
    pub address: IpAddr,
    pub name: String,
    pub node_ips: Vec<IpAddr>,
    pub admin: Client,
    /// False for a single server, which has no Lease.
    pub may_have_others: bool,
    pub alone: Alone,
    pub task: Reporter,
}

/// Runs until `shutdown`.
pub async fn run(candidate: Candidate, shutdown: CancellationToken) -> Result<()> {
    let situation = watch::Sender::new(Situation::new(candidate.name.clone()));
    let outcome = tokio::select! {
        () = shutdown.cancelled() => Ok(()),
        failure = candidate.compete(&situation) => failure.map(|never| match never {}),
        never = candidate.follow_cluster(&situation), if candidate.may_have_others => match never {},
        never = candidate.keep_published(&situation), if candidate.may_have_others => match never {},
    };

    if let Err(error) = &outcome {
        candidate.task.report([format!("{error:#}")]);
    }
    situation.send_modify(|situation| situation.holding.is_here = false);
    let _ = timeout(PERIOD, candidate.publish(&situation)).await;
    outcome
}

impl Candidate {
    /// Holds the address whenever the link gives it to this server. It waits for no request meanwhile.
    async fn compete(&self, situation: &watch::Sender<Situation>) -> Result<Infallible> {
        let address = self.address;
        let mut floating =
            Floating::new(address, self.node_ips.clone(), &self.cluster_id().await, &self.name)?;

        let mut reported = None;
        loop {
            let now = Instant::now();
            let fitness = situation.borrow().fitness(self.alone.is_now(), now);
            let holding = floating.update(fitness).with_context(|| format!("take --api-vip {address}"))?;
            situation.send_if_modified(|situation| {
                let has_moved = situation.holding.is_here != holding.is_here;
                situation.note_holding(holding, fitness, now);
                has_moved
            });

            let trouble = situation.borrow().lasting_trouble(now).map(|trouble| trouble.describe(address));
            if let Some(trouble) = &trouble
                && reported.as_ref() != Some(trouble)
            {
                tracing::warn!("the address of --api-vip does not work: {trouble}");
            }
            self.task.report(trouble.clone());
            reported = trouble;

            tokio::select! {
                () = sleep(PERIOD) => {}
                outcome = floating.changed() => outcome?,
            }
        }
    }

    /// The UID of `kube-system`, which tells this cluster's servers from those of another on the same link.
    async fn cluster_id(&self) -> String {
        loop {
            match self.admin.all::<Namespace>().get(NAMESPACE).await {
                Ok(namespace) => return namespace.metadata.uid.unwrap_or_default(),
                Err(error) => tracing::debug!(%error, "failed to read the cluster's ID for --api-vip"),
            }
            sleep(PERIOD).await;
        }
    }

    /// Keeps asking whether this server is ready, and what the Lease says.
    async fn follow_cluster(&self, situation: &watch::Sender<Situation>) -> Infallible {
        loop {
            match self.read_lease_if_ready().await {
                Ok(lease) => situation.send_modify(|situation| situation.note_ready(lease, Instant::now())),
                Err(error) => tracing::debug!("this server is not ready for the API's address: {error:#}"),
            }
            sleep(PERIOD).await;
        }
    }

    async fn read_lease_if_ready(&self) -> Result<Option<Lease>> {
        let (client, leases) = (self.admin.kube(), self.leases());
        let request = http::Request::get("/readyz").body(Vec::new())?;
        let both = async { tokio::try_join!(client.send(request.map(Into::into)), leases.get_opt(LEASE)) };

        let (readiness, lease) = timeout(REQUEST_TIMEOUT, both).await??;
        ensure!(readiness.status().is_success(), "/readyz answers {}", readiness.status());
        Ok(lease)
    }

    async fn keep_published(&self, situation: &watch::Sender<Situation>) -> Infallible {
        let mut changes = situation.subscribe();
        loop {
            // The channel stays open, because `situation` is its sender.
            let _ = changes.changed().await;
            let _ = timeout(REQUEST_TIMEOUT, self.publish(situation)).await;
        }
    }

    /// Brings the Lease up to date. After a failure, the next reading of the Lease leads to another attempt.
    async fn publish(&self, situation: &watch::Sender<Situation>) {
        let Some(lease) = situation.borrow().lease_to_write(Instant::now()) else { return };

        let written = match lease.metadata.resource_version {
            Some(_) => self.leases().replace(LEASE, &PostParams::default(), &lease).await,
            None => self.leases().create(&PostParams::default(), &lease).await,
        };
        match written {
            Ok(lease) => {
                situation.send_if_modified(|situation| {
                    situation.note_lease(Some(lease), Instant::now());
                    false
                });
            }
            Err(error) => {
                tracing::debug!(lease = LEASE, %error, "failed to publish the holder of the API's address")
            }
        }
    }

    fn leases(&self) -> Api<Lease> {
        self.admin.namespaced(NAMESPACE)
    }
}
