//! What the keyring keeps in the store. None of it is an API object, and none of it is secret.

use std::collections::BTreeSet;
use std::sync::Arc;

use anyhow::Context as _;
use aws_lc_rs::hmac;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use erased::Sort;
use futures::StreamExt as _;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use storage::{Expect, KeyRange, LeaseId, RangeRequest, Revision, Store, WriteOutcome, WriteRequest};

use super::seal::{Key, Sealed};
use super::{Error, ServerState};
use crate::files::Changes;
use crate::fingerprint;
use crate::generation::{Generation, Server};

const NEWEST: &str = "/registry/isopod-keyring/generation";
const SERVERS: &str = "/registry/isopod-keyring/servers/";
/// A key for each running server, which ends with its lease.
const RUNNING: &str = "/registry/isopod-keyring/running/";
/// A key for each running API server, with or without a keyring.
const API_SERVERS: &str = "/registry/masterleases/";

/// The newest generation.
#[derive(Serialize, Deserialize)]
pub struct Published {
    pub number: u64,
    /// Tells generations with the same number apart.
    id: String,
    pub files: Sealed,
}

impl Published {
    pub fn is(&self, generation: &Generation) -> bool {
        self.id == id(generation)
    }
}

fn id(generation: &Generation) -> String {
    fingerprint(generation.secret().as_bytes())
}

/// What a server reports about itself.
#[derive(PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    server: Server,
    /// Shows that the server has a generation, so that nobody else can ask for the next.
    proof: String,
    /// Why it has not applied that generation.
    failure: Option<String>,
}

impl Report {
    pub fn new(server: Server, generation: &Generation, failure: Option<String>) -> Report {
        Report { proof: proof(&server, generation), server, failure }
    }
}

fn proof(server: &Server, generation: &Generation) -> String {
    let key = hmac::Key::new(hmac::HMAC_SHA256, generation.secret().as_bytes());
    STANDARD.encode(hmac::sign(&key, format!("{} {} {}", server.member, server.key, server.name).as_bytes()))
}

fn key_of(prefix: &str, server: &Server) -> String {
    format!("{prefix}{}", fingerprint(server.key.as_bytes()))
}

/// The members of the embedded store, one for each server.
pub struct Members {
    /// The ID of this server's member.
    pub own_id: u64,
    /// Returns all present members.
    pub list: Box<dyn Fn() -> Vec<Member> + Send + Sync>,
}

/// A member of the embedded store.
pub struct Member {
    pub id: u64,
    pub name: String,
    pub peer_urls: Vec<String>,
}

/// The store that this server shares with others.
pub struct Records {
    pub store: Arc<dyn Store>,
    /// `None` with an external datastore.
    pub members: Option<Members>,
    pub key: Key,
    pub own: Server,
}

/// The cluster's servers.
pub struct Roster {
    pub servers: Vec<ServerState>,
    /// A server that takes no part in the keyring.
    pub stranger: Option<String>,
}

impl Records {
    /// The newest generation, what a write of the next must expect, and the store's revision.
    pub async fn newest(&self) -> Result<(Option<Published>, Expect, Revision), Error> {
        let response = self.store.range(RangeRequest::new(KeyRange::key(NEWEST))).await?;
        let Some(kv) = response.kvs.first() else { return Ok((None, Expect::Absent, response.revision)) };
        let published =
            serde_json::from_slice(&kv.value).context("read the cluster's newest keys from the store")?;
        Ok((Some(published), Expect::ModRevision(kv.mod_revision), response.revision))
    }

    /// Seals a generation's files to its servers and stores them.
    pub async fn publish(
        &self,
        generation: &Generation,
        files: &Changes,
        expect: Expect,
    ) -> Result<(), Error> {
        let message = serde_json::to_vec(files).context("encode the keys")?;
        let files = Sealed::new(&message, generation.servers.iter().map(|server| server.key.as_str()))?;
        let published = Published { number: generation.number(), id: id(generation), files };
        match self.put(NEWEST.to_owned(), &published, expect, 0).await? {
            WriteOutcome::Written { .. } => Ok(()),
            WriteOutcome::Unmet { .. } => Err(Error::Overtaken),
        }
    }

    /// Returns when a generation is published after `revision`.
    pub async fn changed(&self, revision: Revision) -> Result<(), Error> {
        let mut batches = self.store.watch(KeyRange::key(NEWEST), revision + 1).await?;
        while let Some(batch) = batches.next().await {
            if !batch?.events.is_empty() {
                return Ok(());
            }
        }
        Err(storage::Error::Unavailable("the watch has ended".into()).into())
    }

    pub async fn report(&self, report: &Report) -> Result<(), Error> {
        let key = key_of(SERVERS, &self.own);
        if self.list::<Report>(&key).await?.first() != Some(report) {
            self.put(key, report, Expect::Anything, 0).await?;
        }
        Ok(())
    }

    /// Marks this server as running for as long as the lease lasts.
    pub async fn mark_running(&self, lease: LeaseId) -> Result<(), Error> {
        self.put(key_of(RUNNING, &self.own), &self.own, Expect::Anything, lease).await.map(drop)
    }

    /// The servers that `generation` was sealed to, and those that prove that they have it, as far as they are still
    /// members of the store.
    pub async fn roster(&self, generation: &Generation) -> Result<Roster, Error> {
        let mut reports = self.list::<Report>(SERVERS).await?;
        reports.retain(|report| report.proof == proof(&report.server, generation));
        let running = self.list::<Server>(RUNNING).await?;
        let state = |server: &Server, report: Option<&Report>| ServerState {
            server: server.clone(),
            running: running.iter().any(|other| other.key == server.key),
            applied: report.is_some_and(|report| report.failure.is_none()),
            failure: report.and_then(|report| report.failure.clone()),
        };

        let mut servers: Vec<ServerState> =
            reports.iter().map(|report| state(&report.server, Some(report))).collect();
        servers.extend(generation.servers.iter().map(|server| state(server, None)));
        // A server that was renamed or got a new key is there twice; the entry that runs, or else the newer, counts.
        servers.order_by_key(|state| !state.running);
        let mut keys = BTreeSet::new();
        let mut names = BTreeSet::new();
        servers.retain(|ServerState { server, .. }| {
            let name = if server.member == 0 { server.name.clone() } else { server.member.to_string() };
            keys.insert(server.key.clone()) && names.insert(name)
        });

        servers.order_by(|a, b| a.server.name.cmp(&b.server.name));
        let mut stranger = None;
        let mut known = servers.iter().filter(|state| state.running).count();
        if let Some(members) = &self.members {
            let members = (members.list)();
            let is_member = |id| id == self.own.member || members.iter().any(|member| member.id == id);
            servers.retain(|state| is_member(state.server.member));
            let absent =
                members.iter().find(|member| servers.iter().all(|state| state.server.member != member.id));
            stranger =
                absent.map(|member| format!("the server {} at {}", member.name, member.peer_urls.join(",")));
            // The leases of a server that was just removed are still there.
            known = running.len();
        }

        // An API server without a keyring, such as a standalone one on the same external datastore, would get no new
        // keys.
        let serving = self.store.range(RangeRequest::new(KeyRange::prefix(API_SERVERS))).await?.count;
        let stranger = stranger
            .or_else(|| (serving > known).then(|| format!("one of the {serving} running API servers")));
        Ok(Roster { servers, stranger })
    }

    /// Whether the store has no other member.
    pub fn is_alone(&self) -> bool {
        self.members.as_ref().is_some_and(|members| (members.list)().len() <= 1)
    }

    /// Skips values that it cannot read: they prove nothing.
    async fn list<T: DeserializeOwned>(&self, prefix: &str) -> Result<Vec<T>, Error> {
        let response = self.store.range(RangeRequest::new(KeyRange::prefix(prefix.to_owned()))).await?;
        Ok(response.kvs.iter().filter_map(|kv| serde_json::from_slice(&kv.value).ok()).collect())
    }

    async fn put(
        &self,
        key: String,
        value: &impl Serialize,
        expect: Expect,
        lease: LeaseId,
    ) -> Result<WriteOutcome, Error> {
        let value = serde_json::to_vec(value).context("encode a record of the keyring")?.into();
        let change = storage::Change::Put { value, lease };
        Ok(self.store.write(WriteRequest { key: key.into(), expect, change }).await?)
    }
}
