//! The membership endpoint on the API server: servers and administrators use it to list, add and remove servers.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use anyhow::Result;
use apimachinery::status::Status;
use bytes::Bytes;
use etcd::cluster::members::{Record, is_majority};
use etcd::rpc::Member;
use http::Method;
use pki::keyring::{self, Keyring};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use storage::Store;
use terminal::command;
use tokio::sync::Mutex;

use crate::claims::Claims;
pub use crate::health::Server;
use crate::protocol::read;
use crate::removal::Ending;
use crate::store::{label, remember_peers};
use crate::{Config, Settings, flags, health};

pub const PATH: &str = "/isopod/servers";

const CHANGE_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// A join request.
#[derive(Debug, Serialize, Deserialize)]
pub struct Joining {
    pub name: String,
    /// The peer URL of its store member.
    pub url: String,
    /// The value of `disable` in `settings` again. Only 0.7.0 reads it, and refuses a request without it.
    #[serde(default)]
    pub disable: Vec<String>,
    /// The joining server's cluster-wide flags.
    pub settings: Settings,
    /// Those of them whose values it takes from the cluster.
    #[serde(default)]
    pub inherits: Vec<String>,
    /// Its own protections, from [`crate::Protections::offer`]. 0.7.0 does not send this field.
    #[serde(default)]
    pub protections: Option<Settings>,
    /// Whether it has been a member before. The cluster may then have overridden its protections.
    #[serde(default)]
    pub returns: bool,
}

/// Asks whether a join would succeed.
#[derive(Deserialize)]
struct Check {
    check: Joining,
    /// Whether the machine listens at its peer URL, so that the connection can be tried.
    #[serde(default)]
    listens: bool,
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

/// Asks what the removal of a server would do, and is answered with [`Consequences`]. Isopod 0.7.0 refuses it.
#[derive(Debug, Serialize, Deserialize)]
pub struct RemovalCheck {
    /// The server's name.
    pub check: String,
}

/// What the removal of a server does besides ending its membership, its Node and its certificates.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Consequences {
    /// Whether the other servers get new administrator certificates too, so that copies of their kubeconfigs end.
    pub ends_all_kubeconfigs: bool,
}

pub struct Servers {
    config: Config,
    store: Arc<dyn Store>,
    /// `None` with an external datastore.
    member: Option<Arc<Member>>,
    /// Weak, because the keyring holds the API server, which holds this.
    keyring: Weak<Keyring>,
    /// One change at a time.
    changing: Mutex<()>,
}

impl Servers {
    pub fn new(
        config: &Config,
        store: Arc<dyn Store>,
        member: Option<Arc<Member>>,
        keyring: &Arc<Keyring>,
    ) -> Servers {
        Servers {
            config: config.clone(),
            store,
            member,
            keyring: Arc::downgrade(keyring),
            changing: Mutex::default(),
        }
    }

    pub async fn answer(&self, method: Method, body: Bytes) -> Result<Value, Status> {
        match method {
            Method::GET => value(&self.list().await?),
            Method::POST => match read::<Check>(&body) {
                Ok(Check { check, listens: false }) => value(&self.check(&check).await?),
                Ok(Check { check, listens: true }) => value(&self.check_with_connection(&check).await?),
                Err(_) => value(&self.admit(read(&body)?).await?),
            },
            Method::DELETE => match read::<RemovalCheck>(&body) {
                Ok(RemovalCheck { check }) => value(&self.check_removal(&check).await?),
                Err(_) => value(&self.remove(read(&body)?).await?),
            },
            _ => Err(Status::no_such_method()),
        }
    }

    async fn list(&self) -> Result<Vec<Server>, Status> {
        let Some(member) = &self.member else { return Ok(Vec::new()) };
        Ok(health::of_members(member).await)
    }

    fn check_flags(&self, joining: &Joining) -> Result<(), Status> {
        if let Some(check) = self.config.protections.check_join.as_ref().filter(|_| !joining.returns) {
            check(joining.protections.as_ref())?;
        }

        let mut theirs = joining.settings.clone();
        theirs.retain(|flag, _| !joining.inherits(flag));
        match flags::differences(&self.config.shared_flags, &theirs) {
            Some(differences) => Err(Status::bad_request(format!(
                "{differences}. To join with the cluster's value, omit the flag"
            ))),
            None => Ok(()),
        }
    }

    /// Whether the cluster could admit a server if that stopped first.
    async fn check(&self, joining: &Joining) -> Result<(), Status> {
        self.check_flags(joining)?;
        let Some(member) = &self.member else { return Ok(()) };
        let answering = answering(member).await?;
        let members = member.engine.members();
        if let Some(own) = members.iter().find(|r| r.id == member.header.member_id && joining.replaces(r)) {
            return Err(already_running(joining, own));
        }

        let stays =
            |id| answering.contains(&id) && !members.iter().any(|r| r.id == id && joining.replaces(r));
        if !is_majority(&members, stays) {
            return Err(Status::service_unavailable(format!(
                "the other servers have no quorum without {}. Start those that are down, or continue with one of them alone \
                 (isopod server --cluster-reset) and rejoin then",
                joining.name
            )));
        }
        all_others_answer(&members, &answering, joining)
    }

    /// As [`Servers::check`], and connects to the machine. Returns the peer URLs that it must reach in turn.
    async fn check_with_connection(&self, joining: &Joining) -> Result<Vec<String>, Status> {
        self.check(joining).await?;
        let Some(member) = &self.member else { return Ok(Vec::new()) };

        if let Err(error) = crate::peer_port::connect(&joining.url).await {
            let from = format!("the server {}", self.config.name);
            return Err(Status::bad_request(crate::peer_port::describe_failure(&from, &joining.url, &error)));
        }
        let others = member.engine.members().into_iter().filter(|record| !joining.replaces(record));
        Ok(others.flat_map(|record| record.peer_urls).collect())
    }

    async fn admit(&self, joining: Joining) -> Result<Joined, Status> {
        self.check_flags(&joining)?;
        let _one = self.changing.lock().await;
        let initial = match &self.member {
            Some(member) => place(member, &joining).await?,
            None => Vec::new(),
        };

        let failed = |error: anyhow::Error| Status::internal(format!("{error:#}"));
        let mut settings = self.config.fixed_flags.clone();
        settings
            .extend(self.config.shared_flags.clone().into_iter().filter(|(flag, _)| joining.inherits(flag)));

        let encryption = self.config.encryption_provider_config.as_deref();
        let encryption =
            encryption.map(std::fs::read_to_string).transpose().map_err(|error| failed(error.into()))?;
        tracing::info!(server = joining.name, url = joining.url, "a server is joining");
        let files = pki::shared(&self.config.pki_dir()).map_err(failed)?;
        Ok(Joined { files, settings, encryption, initial })
    }

    fn claims(&self) -> Result<Claims, Status> {
        let keyring =
            self.keyring.upgrade().ok_or_else(|| Status::service_unavailable("the server is stopping"))?;
        let name = self.config.name.clone();
        Ok(Claims { name, store: self.store.clone(), member: self.member.clone(), keyring })
    }

    /// The member of the replicated store with this name or peer URL.
    fn find(&self, name: &str) -> Option<Record> {
        let mut records = self.member.as_ref()?.engine.members().into_iter();
        records.find(|record| record.name == name || record.peer_urls.iter().any(|url| url == name))
    }

    /// What must end with a server. It may be a former one, which a reset or a restore has left without membership.
    async fn plan_ending(&self, claims: &Claims, name: &str) -> Result<Ending, Status> {
        let record = self.find(name);
        let name = record.as_ref().map_or_else(|| name.to_owned(), label);
        let ending = Ending::plan(&self.config, claims, name).await.map_err(Status::internal)?;

        let is_present = record.is_some() || ending.is_present(claims).await.map_err(Status::internal)?;
        if !is_present && !ending.has_credentials() {
            return Err(Status::not_found("servers", "isopod.io", &ending.server));
        }
        Ok(ending)
    }

    async fn check_removal(&self, name: &str) -> Result<Consequences, Status> {
        let ending = self.plan_ending(&self.claims()?, name).await?;
        Ok(Consequences { ends_all_kubeconfigs: ending.new_admin.is_some() })
    }

    async fn remove(&self, removal: Removal) -> Result<Vec<Server>, Status> {
        let claims = self.claims()?;
        let _one = self.changing.lock().await;
        let ending = self.plan_ending(&claims, &removal.name).await?;

        // First, because a server that has removed itself can write nothing.
        ending.announce(&*self.store).await.map_err(Status::internal)?;
        if let Err(refusal) = self.end_membership(&claims, &ending).await {
            if let Err(error) = ending.withdraw(&*self.store).await {
                tracing::warn!(server = ending.server, %error, "failed to withdraw a refused removal, which will expire");
            }
            return Err(refusal);
        }
        tracing::info!(server = ending.server, "removed a server from the cluster");

        if ending.server != self.config.name {
            ending.await_done(&*self.store).await.map_err(Status::internal)?;
        }
        self.list_remaining(&claims.keyring).await
    }

    async fn end_membership(&self, claims: &Claims, ending: &Ending) -> Result<(), Status> {
        let name = &ending.server;
        let refused = |why: &str| Status::conflict("servers", "isopod.io", name, why);
        let Some(member) = &self.member else {
            // With an external datastore, the server gets no more keys, and therefore stops.
            if ending.is_present(claims).await.map_err(Status::internal)? {
                claims.keyring.leave_out(name).await.map_err(|error| refused(&error.to_string()))?;
            }
            return Ok(());
        };
        let Some(record) = self.find(name) else { return Ok(()) };

        with_retries(|| member.member_remove(record.id)).await.map_err(|why| refused(why.message()))?;
        // At once, because a server that stops now must not take its being alone for damage.
        if let Err(error) = remember_peers(&self.config, &member.engine.members(), member.header.member_id) {
            tracing::warn!(data_dir = %self.config.data_dir.display(), "failed to save the list of servers in the data directory: {error:#}");
        }
        Ok(())
    }

    async fn list_remaining(&self, keyring: &Keyring) -> Result<Vec<Server>, Status> {
        if self.member.is_some() {
            return self.list().await;
        }

        let server = |state: keyring::ServerState| Server {
            name: state.server.name,
            answers: state.running,
            ..Server::default()
        };
        Ok(keyring.servers().await.map_err(Status::internal)?.into_iter().map(server).collect())
    }
}

impl Joining {
    fn inherits(&self, flag: &str) -> bool {
        flag == flags::INHERITED || self.inherits.iter().any(|inherited| inherited == flag)
    }

    /// Whether the member has this server's name or address.
    fn replaces(&self, record: &Record) -> bool {
        record.peer_urls.contains(&self.url) || record.name == self.name
    }
}

fn already_running(joining: &Joining, record: &Record) -> Status {
    let why = format!("server {} is already running at {}", record.name, record.peer_urls.join(","));
    Status::conflict("servers", "isopod.io", &joining.name, why)
}

/// The members that answer, this one included. Fails without a quorum.
async fn answering(member: &Member) -> Result<Vec<u64>, Status> {
    let no_quorum = |error| Status::service_unavailable(format!("the cluster has no quorum: {error}"));
    member.engine.linearize().await.map_err(no_quorum)?;
    let mut answering = member.engine.answering().await;
    answering.push(member.header.member_id);
    Ok(answering)
}

/// A new member raises the quorum, so none is added beside one that is down.
fn all_others_answer(members: &[Record], answering: &[u64], joining: &Joining) -> Result<(), Status> {
    match members
        .iter()
        .find(|record| !answering.contains(&record.id) && !joining.replaces(record))
        .map(label)
    {
        Some(silent) => Err(Status::service_unavailable(format!(
            "server {silent} does not answer. Start it, or run on another server: {}",
            command!("isopod server delete", silent)
        ))),
        None => Ok(()),
    }
}

/// Adds a member, replacing a lost one with the same name or address. Returns all members.
async fn place(member: &Arc<Member>, joining: &Joining) -> Result<Vec<(String, String)>, Status> {
    let answering = answering(member).await?;
    let members = member.engine.members();
    let replaced = || members.iter().filter(|record| joining.replaces(record));
    if let Some(record) = replaced().find(|record| answering.contains(&record.id)) {
        return Err(already_running(joining, record));
    }

    for record in replaced() {
        // A server that lost its data is a new member, even under the same name.
        let removed = with_retries(|| member.member_remove(record.id)).await;
        removed.map_err(|why| Status::service_unavailable(why.message()))?;
        tracing::info!(server = record.name, "removed a lost server to replace it");
    }

    all_others_answer(&members, &answering, joining)?;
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
async fn with_retries<T, E, F>(attempt: impl FnMut() -> F) -> Result<T, E>
where
    F: Future<Output = Result<T, E>>,
{
    retry::repeat(attempt, |outcome, tried| {
        (outcome.is_err() && tried.elapsed < CHANGE_TIMEOUT).then_some(RETRY_INTERVAL)
    })
    .await
}

fn value(answer: &impl Serialize) -> Result<Value, Status> {
    serde_json::to_value(answer).map_err(Status::internal)
}
