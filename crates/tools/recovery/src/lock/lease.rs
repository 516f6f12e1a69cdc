//! A lock that one command in a cluster can hold.

use std::fs::File;
use std::sync::mpsc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use client::{LeaderElection, LeaderElector};
pub use k8s_openapi::api::coordination::v1::Lease as Record;
use tokio::runtime::Handle;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tracing::instrument::WithSubscriber as _;
use tracing::subscriber::NoSubscriber;

use crate::connection::Connection;
use crate::records::SYSTEM;
use crate::say;
use crate::server::LocalServer;
use crate::wait::Wait;

const CLIENT: &str = "isopod-backup";
const WAITING: &str = "waiting for another backup, restore or move to end";

/// Generous, because copying can slow down the store's disk.
pub const SERVER_DURATION: Duration = Duration::from_secs(90);

/// Excludes the other processes on this server, as a Lease in the server's name excludes other servers. So a command
/// that was killed can be repeated at once.
pub fn lock_file(api: &Connection, server: LocalServer<'_>, name: &str) -> Result<File> {
    // The election would wait for ever for a server that is down.
    api.cluster_id()?;

    let path = server.state_dir()?.join(name);
    let file = File::create(&path).with_context(|| format!("create {}", path.display()))?;
    if file.try_lock().is_err() {
        say!("{WAITING}");
        file.lock().with_context(|| format!("lock {}", path.display()))?;
    }
    Ok(file)
}

/// Released when it is dropped.
pub struct Lease {
    name: &'static str,
    lost: CancellationToken,
    release: CancellationToken,
    elector: Option<JoinHandle<bool>>,
}

impl Lease {
    /// If the command is killed, other holders wait for `duration`.
    pub fn take(api: &Connection, name: &'static str, holder: &str, duration: Duration) -> Result<Lease> {
        let election = LeaderElection {
            lease_duration: duration,
            renew_deadline: duration * 2 / 3,
            ..LeaderElection::new("kube-system", name, holder)
        };
        let elector = LeaderElector::new(&client::Client::from_config(api.config.clone(), CLIENT)?, election);
        let (acquired, acquisition) = mpsc::channel();
        let release = CancellationToken::new();
        let election = elector.run(release.clone(), move |lost| {
            let _ = acquired.send(lost.clone());
            lost.cancelled_owned()
        });
        // Its log lines do not belong in a command's output.
        let elector = erased::spawn(election.with_subscriber(NoSubscriber::default()));

        let lost = acquisition.recv_timeout(Duration::from_secs(3)).or_else(|_| {
            say!("{WAITING}: see the Lease kube-system/{name}");
            acquisition.recv()
        })?;
        Ok(Lease { name, lost, release, elector: Some(elector) })
    }

    pub fn check(&self) -> Result<()> {
        ensure!(!self.lost.is_cancelled(), "lost the Lease kube-system/{}; repeat the command", self.name);
        Ok(())
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        self.release.cancel();
        if let Some(elector) = self.elector.take() {
            let _ = Handle::current().block_on(tokio::time::timeout(Duration::from_secs(5), elector));
        }
    }
}

/// The object of a Lease, as it is now.
pub fn find(api: &Connection, name: &str) -> Result<Option<Record>> {
    Ok(api.find_object(SYSTEM, name).wait()?)
}
