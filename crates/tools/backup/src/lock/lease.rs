//! A lock that one command in a cluster can hold.

use std::fs::File;
use std::sync::mpsc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use client::{LeaderElection, LeaderElector};
use tokio::runtime::Handle;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tracing::instrument::WithSubscriber as _;
use tracing::subscriber::NoSubscriber;

use crate::api::Api;
use crate::config::Config;
use crate::output::say;

const CLIENT: &str = "isopod-backup";
const WAITING: &str = "waiting for another backup, restore or move to end";

/// A Lease in the server's name excludes other servers, and a file other processes on this one. So a command that was
/// killed can be repeated at once.
pub struct Lease {
    _file: File,
    name: &'static str,
    lost: CancellationToken,
    release: CancellationToken,
    elector: Option<JoinHandle<bool>>,
}

impl Lease {
    pub fn take(api: &Api, config: &Config, name: &'static str, file_name: &str) -> Result<Lease> {
        // The election would wait for ever for a server that is down.
        api.cluster_id()?;

        let path = config.state_dir()?.join(file_name);
        let file = File::create(&path).with_context(|| format!("create {}", path.display()))?;
        if file.try_lock().is_err() {
            say!("{WAITING}");
            file.lock().with_context(|| format!("lock {}", path.display()))?;
        }

        // Generous, because copying can slow down the store's disk.
        let election = LeaderElection {
            lease_duration: Duration::from_secs(90),
            renew_deadline: Duration::from_secs(60),
            ..LeaderElection::new("kube-system", name, &config.node_name)
        };
        let elector = LeaderElector::new(&client::Client::from_config(api.config.clone(), CLIENT)?, election);
        let (acquired, acquisition) = mpsc::channel();
        let release = CancellationToken::new();
        let election = elector.run(release.clone(), move |lost| {
            let _ = acquired.send(lost.clone());
            lost.cancelled_owned()
        });
        // Its log lines do not belong in a command's output.
        let elector = tokio::spawn(election.with_subscriber(NoSubscriber::default()));

        let lost = acquisition.recv_timeout(Duration::from_secs(3)).or_else(|_| {
            say!("{WAITING}: see the Lease kube-system/{name}");
            acquisition.recv()
        })?;
        Ok(Lease { _file: file, name, lost, release, elector: Some(elector) })
    }

    pub fn check(&self) -> Result<()> {
        ensure!(!self.lost.is_cancelled(), "lost the Lease kube-system/{}; repeat the command", self.name);
        Ok(())
    }

    /// Admits other servers. This server's commands wait until the value is dropped.
    pub fn release(&mut self) {
        self.release.cancel();
        if let Some(elector) = self.elector.take() {
            let _ = Handle::current().block_on(tokio::time::timeout(Duration::from_secs(5), elector));
        }
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        self.release();
    }
}

/// The path of a Lease in the API.
pub fn path(name: &str) -> String {
    format!("/apis/coordination.k8s.io/v1/namespaces/kube-system/leases/{name}")
}
