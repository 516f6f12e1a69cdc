//! Lets one update at a time run in a namespace, whose applications may share their data.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use application::{Application, update_lease};
use client::{JsonApi, LeaderElection, LeaderElector};
use k8s_openapi::api::coordination::v1::Lease;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tracing::instrument::WithSubscriber as _;
use tracing::subscriber::NoSubscriber;

pub const ONLY_ADMINISTRATORS: &str = "only an administrator can update";
/// The repetition of a command that was killed waits this long.
const DURATION: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

pub struct Lock {
    lost: CancellationToken,
    release: CancellationToken,
    elector: JoinHandle<bool>,
}

impl Lock {
    /// Fails as soon as another holder shows that it is alive.
    pub async fn take(config: &kube::Config, api: &JsonApi, application: &Application) -> Result<Lock> {
        let namespace = &application.namespace;
        let name = update_lease::name(namespace);
        let holder = update_lease::new_holder(&application.name);
        let path = format!("/apis/coordination.k8s.io/v1/namespaces/kube-system/leases/{name}");
        let read_other = async || {
            let lease: Option<Lease> = api.find_as(&path).await.context(ONLY_ADMINISTRATORS)?;
            let spec = lease.and_then(|lease| lease.spec).unwrap_or_default();
            let is_other = spec.holder_identity.is_some_and(|name| !name.is_empty() && name != holder);
            anyhow::Ok(spec.renew_time.filter(|_| is_other))
        };

        let first_seen = read_other().await?;
        if first_seen.is_some() {
            terminal::note!(
                "checking whether an earlier update still runs, for up to {} s",
                DURATION.as_secs()
            );
        }

        let election = LeaderElection {
            lease_duration: DURATION,
            renew_deadline: DURATION * 5 / 6,
            ..LeaderElection::new("kube-system", name.as_str(), holder.as_str())
        };
        let client = client::Client::from_config(config.clone(), crate::journal::MANAGER)?;
        let (acquired, mut acquisition) = tokio::sync::oneshot::channel();
        let release = CancellationToken::new();
        let election = LeaderElector::new(&client, election).run(release.clone(), move |lost| {
            let _ = acquired.send(lost.clone());
            lost.cancelled_owned()
        });
        // Its log lines do not belong in a command's output.
        let elector = erased::spawn(election.with_subscriber(NoSubscriber::default()));

        let giving_up = release.drop_guard();
        let began = tokio::time::Instant::now();
        loop {
            if let Ok(lost) = tokio::time::timeout(POLL_INTERVAL, &mut acquisition).await {
                return Ok(Lock { lost: lost?, release: giving_up.disarm(), elector });
            }

            let seen = read_other().await?;
            ensure!(
                seen.is_none() || seen == first_seen,
                "another update is running in the namespace {namespace}. Wait until it has ended"
            );
            ensure!(began.elapsed() < DURATION * 2, "cannot take the Lease kube-system/{name}");
        }
    }

    /// Must precede each change.
    pub fn check(&self) -> Result<()> {
        ensure!(!self.lost.is_cancelled(), "the command has lost its lock, so another update may be running");
        Ok(())
    }

    pub async fn release(self) {
        self.release.cancel();
        let _ = tokio::time::timeout(Duration::from_secs(5), self.elector).await;
    }
}
