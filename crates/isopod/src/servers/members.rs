//! The membership endpoint on the API server: servers and administrators use it to list, add and remove servers.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use anyhow::Result;
use apimachinery::status::Status;
use bytes::Bytes;
use clap::ValueEnum;
use etcd::cluster::members::Record;
use etcd::rpc::Member;
use http::Method;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::sync::Mutex;
use tokio::time::Instant;

use crate::keyring::{self, Keyring};
use crate::pki;
use crate::settings::ServerFlags;

pub const PATH: &str = "/isopod/servers";

const CHANGED_WITHIN: Duration = Duration::from_secs(10);
const TRY_AGAIN_AFTER: Duration = Duration::from_millis(250);

/// An entry in the list of servers.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Server {
    /// Empty until it has started.
    pub name: String,
    pub url: String,
    pub votes: bool,
    pub leads: bool,
    pub answers: bool,
}

/// A join request.
#[derive(Debug, Serialize, Deserialize)]
pub struct Joining {
    pub name: String,
    /// The peer URL of its store member.
    pub url: String,
    /// Its disabled components, as named in `--disable`.
    pub disable: Vec<String>,
}

/// The response to a join request.
#[derive(Serialize, Deserialize)]
pub struct Joined {
    /// Keys and certificates, by their files.
    pub files: BTreeMap<String, String>,
    /// Flags that all servers share, by their names.
    pub settings: BTreeMap<String, String>,
    pub encryption: Option<String>,
    /// Names and URLs of all store members; none with an external datastore.
    pub initial: Vec<(String, String)>,
}

/// A request to remove a server.
#[derive(Debug, Serialize, Deserialize)]
pub struct Removal {
    pub name: String,
}

pub struct Servers {
    flags: ServerFlags,
    /// `None` with an external datastore.
    member: Option<Arc<Member>>,
    /// Weak, because the keyring holds the API server, which holds this.
    keyring: Weak<Keyring>,
    /// One change at a time.
    changing: Mutex<()>,
}

impl Servers {
    pub fn new(flags: &ServerFlags, member: Option<Arc<Member>>, keyring: &Arc<Keyring>) -> Servers {
        Servers { flags: flags.clone(), member, keyring: Arc::downgrade(keyring), changing: Mutex::default() }
    }

    pub async fn answer(&self, method: Method, body: Bytes) -> Result<Value, Status> {
        match method {
            Method::GET => value(&self.list().await?),
            Method::POST => value(&self.admit(read(&body)?).await?),
            Method::DELETE => value(&self.remove(read(&body)?).await?),
            _ => Err(Status::no_such_method()),
        }
    }

    async fn list(&self) -> Result<Vec<Server>, Status> {
        let Some(member) = &self.member else { return Ok(Vec::new()) };
        let mut answering = member.engine.answering().await;
        answering.push(member.header.member_id);
        let leader =
            if member.engine.is_replicated() { member.engine.lead().leader } else { member.header.member_id };
        let server = |record: Record| Server {
            url: record.peer_urls.first().cloned().unwrap_or_default(),
            votes: !record.learner,
            leads: record.id == leader,
            answers: answering.contains(&record.id),
            name: record.name,
        };
        Ok(member.engine.members().into_iter().map(server).collect())
    }

    async fn admit(&self, joining: Joining) -> Result<Joined, Status> {
        let (own, theirs) = (disabled(&self.flags), &joining.disable);
        if own != *theirs {
            return Err(Status::bad_request(format!(
                "all servers must disable the same components: this one has --disable {:?}, server {} has {:?}",
                own.join(","),
                joining.name,
                theirs.join(",")
            )));
        }
        let _one = self.changing.lock().await;
        let initial = match &self.member {
            Some(member) => place(member, &joining).await?,
            None => Vec::new(),
        };
        let failed = |error: anyhow::Error| Status::internal(format!("{error:#}"));
        let mut settings = self.flags.fixed().map_err(failed)?;
        settings.insert("flannel-backend".into(), self.flags.flannel_backend.clone());
        let encryption = self.flags.encryption.encryption_provider_config.as_deref();
        let encryption =
            encryption.map(std::fs::read_to_string).transpose().map_err(|error| failed(error.into()))?;
        tracing::info!(server = joining.name, url = joining.url, "a server is joining");
        let files = pki::shared(&self.flags.pki_dir()).map_err(failed)?;
        Ok(Joined { files, settings, encryption, initial })
    }

    async fn remove(&self, removal: Removal) -> Result<Vec<Server>, Status> {
        let Some(member) = &self.member else { return self.leave_out(&removal.name).await };
        let _one = self.changing.lock().await;
        let mut records = member.engine.members().into_iter();
        let Some(record) =
            records.find(|record| record.name == removal.name || record.peer_urls.contains(&removal.name))
        else {
            return Err(Status::not_found("servers", "isopod.io", &removal.name));
        };
        let refused = |why: &str| Status::conflict("servers", "isopod.io", &removal.name, why);
        with_retries(|| member.member_remove(record.id)).await.map_err(|why| refused(why.message()))?;
        tracing::info!(server = record.name, "removed a server from the cluster");
        self.list().await
    }

    /// Removes a server that uses an external datastore: it gets no more keys, and therefore stops.
    async fn leave_out(&self, name: &str) -> Result<Vec<Server>, Status> {
        let keyring =
            self.keyring.upgrade().ok_or_else(|| Status::service_unavailable("the server is stopping"))?;
        let refused = |error: keyring::Error| Status::conflict("servers", "isopod.io", name, error);
        keyring.leave_out(name).await.map_err(refused)?;
        tracing::info!(server = name, "removed a server from the cluster");
        let server = |state: keyring::ServerState| Server {
            name: state.server.name,
            url: String::new(),
            votes: false,
            leads: false,
            answers: state.running,
        };
        Ok(keyring.servers().await.map_err(refused)?.into_iter().map(server).collect())
    }
}

/// Adds a member, replacing a lost one with the same name or address. Returns all members.
async fn place(member: &Arc<Member>, joining: &Joining) -> Result<Vec<(String, String)>, Status> {
    member.engine.linearize().await.map_err(|error| Status::service_unavailable(error.to_string()))?;
    let answering = member.engine.answering().await;
    for record in member.engine.members() {
        let same_url = record.peer_urls.contains(&joining.url);
        if !same_url && record.name != joining.name {
            continue;
        }
        if record.id == member.header.member_id || answering.contains(&record.id) {
            return Err(Status::conflict(
                "servers",
                "isopod.io",
                &joining.name,
                format!("server {} is already running at {}", record.name, record.peer_urls.join(",")),
            ));
        }
        // A server that lost its data is a new member, even under the same name.
        let removed = with_retries(|| member.member_remove(record.id)).await;
        removed.map_err(|why| Status::service_unavailable(why.message()))?;
        tracing::info!(server = record.name, "removed a lost server to replace it");
    }
    let added = with_retries(|| member.add_member(vec![joining.url.clone()], true)).await;
    let mut members = added.map_err(|why| Status::service_unavailable(why.message()))?;
    for (name, url) in &mut members {
        if *url == joining.url {
            *name = joining.name.clone();
        }
    }
    Ok(members)
}

/// Retries for a while: membership changes are rejected just after a leader change.
async fn with_retries<T, E, F>(mut attempt: impl FnMut() -> F) -> Result<T, E>
where
    F: Future<Output = Result<T, E>>,
{
    let began = Instant::now();
    loop {
        match attempt().await {
            Err(_) if began.elapsed() < CHANGED_WITHIN => tokio::time::sleep(TRY_AGAIN_AFTER).await,
            outcome => return outcome,
        }
    }
}

/// A server's disabled components, sorted.
pub fn disabled(flags: &ServerFlags) -> Vec<String> {
    let mut names: Vec<String> = flags
        .disable
        .iter()
        .filter_map(|part| Some(part.to_possible_value()?.get_name().to_owned()))
        .collect();
    names.sort();
    names.dedup();
    names
}

fn read<T: DeserializeOwned>(body: &Bytes) -> Result<T, Status> {
    serde_json::from_slice(body).map_err(|error| Status::bad_request(format!("invalid request: {error}")))
}

fn value(answer: &impl Serialize) -> Result<Value, Status> {
    serde_json::to_value(answer).map_err(Status::internal)
}
