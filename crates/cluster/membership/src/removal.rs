//! Ends the Node and the credentials of a server that is deleted.
//!
//! The server that takes the request announces an [`Ending`] in the store, and then ends the membership. The remaining
//! servers [`follow`] the announcements, so a server can delete itself too. Certificates are revoked only after the
//! membership has ended, because a member would replace them.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use futures::StreamExt as _;
use k8s_openapi::api::core::v1::Node;
use kube::api::DeleteParams;
use pki::holders::Holders;
use pki::keyring::Wait;
use serde::{Deserialize, Serialize};
use storage::{Change, Expect, KeyRange, RangeRequest, Revision, Store, WriteRequest};
use terminal::command;
use tokio::time::{Instant, sleep};

use crate::about::About;
use crate::claims::{self, Claims, Subject};
use crate::version::{self, Release};
use crate::{Config, flags};

const ANNOUNCEMENTS: &str = "/registry/isopod-removals/";
/// An announcement expires, so that an interrupted command deletes no server that leaves much later for another reason.
const ANNOUNCED_FOR_SECONDS: i64 = 120;
/// Shorter than the API server's timeout.
const DONE_WITHIN: Duration = Duration::from_secs(45);
const POLL_EVERY: Duration = Duration::from_millis(100);
const LEADERS_HEAD_START: Duration = Duration::from_secs(2);
const RETRY_AFTER: Duration = Duration::from_secs(1);
/// The first release whose servers refuse single certificates.
const REVOKES_CERTIFICATES: Release = (0, 8);

/// What ends with a server's membership.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Ending {
    /// Its name, or its peer URL if it has never started.
    pub server: String,
    /// The fingerprints of its client certificates.
    certificates: BTreeSet<String>,
    /// The next value of [`Holders::admin`], if its certificates can be revoked only with those of all servers.
    pub new_admin: Option<String>,
}

impl Ending {
    pub async fn plan(config: &Config, claims: &Claims, server: String) -> Result<Ending, claims::Error> {
        let certificates = claims.read(Subject::Certificates, &server).await?;
        let revokes_all = match &certificates {
            Some(_) => has_earlier_release(config, claims, &server).await,
            // Isopod 0.7.0 claims names, but no certificates. A server without either has never served.
            None => claims.read(Subject::Names, &server).await?.is_some(),
        };

        let new_admin = revokes_all.then(|| pki::random_text(20));
        Ok(Ending { server, certificates: certificates.unwrap_or_default(), new_admin })
    }

    pub fn has_credentials(&self) -> bool {
        !self.certificates.is_empty() || self.new_admin.is_some()
    }

    /// Whether one of the cluster's servers has this name.
    pub async fn is_present(&self, claims: &Claims) -> Result<bool, claims::Error> {
        Ok(self.server == claims.name || claims.of_others(Subject::Names).await?.contains_key(&self.server))
    }

    fn key(&self) -> String {
        format!("{ANNOUNCEMENTS}{}", self.server)
    }

    pub async fn announce(&self, store: &dyn Store) -> Result<()> {
        let lease = store.lease_grant(ANNOUNCED_FOR_SECONDS).await?;
        let change = Change::Put { value: serde_json::to_vec(self)?.into(), lease };
        store.write(WriteRequest { key: self.key().into(), expect: Expect::Anything, change }).await?;
        Ok(())
    }

    pub async fn withdraw(&self, store: &dyn Store) -> Result<(), storage::Error> {
        let key = self.key().into();
        store.write(WriteRequest { key, expect: Expect::Anything, change: Change::Delete }).await.map(drop)
    }

    /// Waits until a server has carried out the announcement.
    pub async fn await_done(&self, store: &dyn Store) -> Result<()> {
        let began = Instant::now();
        loop {
            // The store may be between two leaders.
            let found = store.range(RangeRequest::new(KeyRange::key(self.key()))).await;
            if found.is_ok_and(|found| found.kvs.is_empty()) {
                return Ok(());
            }

            ensure!(
                began.elapsed() < DONE_WITHIN,
                "{} is no server any more, but its credentials may still be valid; the servers' logs say why. Run again: {}",
                self.server,
                command!("isopod server delete", self.server)
            );
            sleep(POLL_EVERY).await;
        }
    }

    /// Each step can be repeated.
    async fn carry_out(&self, claims: &Claims, admin: &kube::Client) -> Result<()> {
        self.delete_node(admin).await.context("delete its Node")?;
        if self.has_credentials() {
            self.revoke(claims).await.context("revoke its certificates")?;
        }

        // Names without certificates would look like a server of 0.7.0.
        claims.forget(Subject::Names, &self.server).await?;
        claims.forget(Subject::Certificates, &self.server).await?;
        self.withdraw(&*claims.store).await?;
        tracing::info!(server = self.server, "ended the Node and the credentials of a deleted server");
        Ok(())
    }

    async fn delete_node(&self, admin: &kube::Client) -> Result<(), kube::Error> {
        // A server that has never started has no Node.
        if self.server.contains("://") {
            return Ok(());
        }

        match kube::Api::<Node>::all(admin.clone()).delete(&self.server, &DeleteParams::default()).await {
            Err(kube::Error::Api(status)) if status.code == 404 => Ok(()),
            deleted => deleted.map(drop),
        }
    }

    async fn revoke(&self, claims: &Claims) -> Result<()> {
        let mut change = claims.keyring.begin(Wait::Running).await?;
        let before = Holders::read(&change.files()?)?;

        let mut holders = before.clone();
        holders.revoked.extend(self.certificates.iter().cloned());
        holders.admin = self.new_admin.clone().or(holders.admin);
        if holders != before {
            change.publish(holders.changes()?).await?;
        }
        Ok(())
    }
}

/// Whether a running server other than `leaving` would accept a certificate that is revoked by its fingerprint.
async fn has_earlier_release(config: &Config, claims: &Claims, leaving: &str) -> bool {
    let mut servers = match &claims.member {
        Some(member) => flags::servers(member).await,
        None => vec![(config.name.clone(), Some(About::this_server(config)))],
    };
    servers.retain(|(name, about)| name != leaving && about.is_some());
    version::unfinished_upgrade_to(REVOKES_CERTIFICATES, &servers).is_some()
}

/// Carries out each announced [`Ending`] once its server has left. Without announcements, it only holds a watch.
pub async fn follow(claims: Claims, admin: kube::Client) -> Infallible {
    let mut complaint = String::new();
    loop {
        let Err(error) = round(&claims, &admin).await else { continue };

        let text = format!("{error:#}");
        if text != complaint {
            tracing::warn!("failed to follow the deletions of servers, and will try again: {text}");
            complaint = text;
        }
        sleep(RETRY_AFTER).await;
    }
}

/// Does what is due, and returns when something may have changed.
async fn round(claims: &Claims, admin: &kube::Client) -> Result<()> {
    let read = || claims.store.range(RangeRequest::new(KeyRange::prefix(ANNOUNCEMENTS)));
    let mut announced = read().await?;
    if announced.kvs.is_empty() {
        return await_announcement(&*claims.store, announced.revision).await;
    }

    // The store's leader goes first, so that servers rarely compete. It may run a release that does nothing.
    if claims.member.as_ref().is_some_and(|member| !member.engine.leads()) {
        sleep(LEADERS_HEAD_START).await;
        announced = read().await?;
    }

    for kv in &announced.kvs {
        let ending: Ending = serde_json::from_slice(&kv.value)?;
        if !ending.is_present(claims).await? {
            ending.carry_out(claims, admin).await.with_context(|| format!("server {}", ending.server))?;
        }
    }
    sleep(POLL_EVERY).await;
    Ok(())
}

async fn await_announcement(store: &dyn Store, after: Revision) -> Result<()> {
    let mut batches = store.watch(KeyRange::prefix(ANNOUNCEMENTS), after + 1).await?;
    while let Some(batch) = batches.next().await {
        if !batch?.events.is_empty() {
            return Ok(());
        }
    }
    bail!("the watch has ended")
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use pki::keyring::Keyring;

    use super::*;

    /// The key and the value in a sample of the store.
    fn entry(sample: &'static str) -> (&'static str, &'static str) {
        sample.trim_end().split_once('\n').unwrap()
    }

    fn released_certificates() -> BTreeSet<String> {
        ["0a", "1b"].map(|byte| byte.repeat(32)).into()
    }

    #[test]
    fn the_released_announcement_is_read_and_keeps_its_form() {
        let (key, value) = entry(include_str!("../released/removal.txt"));
        let ending: Ending = serde_json::from_str(value).unwrap();

        assert_eq!(ending.certificates, released_certificates());
        assert_eq!(ending.new_admin.as_deref(), Some("c"));
        assert_eq!(ending.key(), key);
        assert_eq!(serde_json::to_string(&ending).unwrap(), value);
    }

    #[tokio::test]
    async fn the_released_claim_of_certificates_is_read() {
        let (key, value) = entry(include_str!("../released/certificate-claims.txt"));
        let directory = tempfile::tempdir().unwrap();
        let disk = Arc::new(etcd::Directory::open(directory.path()).unwrap());
        let options = etcd::Options { sync: false, ..etcd::Options::default() };
        let store: Arc<dyn Store> = Arc::new(etcd::Engine::open(disk, options).unwrap());

        let change = Change::Put { value: value.into(), lease: 0 };
        store.write(WriteRequest { key: key.into(), expect: Expect::Absent, change }).await.unwrap();

        let keyring = Arc::new(Keyring::single(directory.path()));
        let claims = Claims { name: "a".into(), store, member: None, keyring };
        assert_eq!(claims.read(Subject::Certificates, "b").await.unwrap(), Some(released_certificates()));
    }
}
