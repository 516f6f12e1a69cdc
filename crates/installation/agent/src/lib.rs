//! `isopod agent`: turns a machine into a node of a cluster.
//!
//! The agent uses its token to verify the server ([`membership::discovery`]), obtains the node's certificates
//! ([`certificates`]) and the cluster's settings, and runs the node's components. The certificates and settings are
//! saved, so later starts need no token, and the node also starts while no server is reachable.
//!
//! [`published`] reads the settings that the servers publish. [`kubelet_certificates`] gets and renews the certificates
//! of a kubelet that runs without an agent.
//!
//! # Invariants
//!
//! - An expired certificate is good for nothing but its own renewal in `returning`, by the rules in the API server's
//!   `authentication::returning_node`.

mod addresses;
mod bootstrap;
pub mod certificates;
mod cluster;
mod components;
mod connection;
mod failover;
pub mod kubelet_certificates;
mod member;
pub mod published;
mod rejoin;
mod replaced;
mod returning;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use backoff::Backoff;
use certificates::{Certificates, Identity};
use client::Informers;
use component::Supervisor;
use connection::Connection;
use failover::Choice;
use host::run_dir::{self, Lock, Record};
use host::{heap, log_files, node_lock, process, progress};
use k8s_openapi::api::core::v1::ConfigMap;
use machine::Assumptions;
use member::Member;
use membership::discovery::{Failure, server_url};
use membership::join_token::Token;
use node::{Node, requirements};
use tokio_util::sync::CancellationToken;

use crate::bootstrap::{bootstrap, denied, regain};
pub use crate::cluster::{Cluster, has_joined};

/// The delays between attempts to join or rejoin the cluster.
const RETRY: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(15));
/// How long one request for the cluster's settings may take. If no server answers, an agent that has joined before
/// starts from its saved settings.
const SERVER_ANSWERS_WITHIN: Duration = Duration::from_secs(5);

/// The configuration of an agent: a node of a cluster whose servers run on other machines.
#[derive(Clone)]
pub struct Config {
    /// The URL of the server to ask first.
    pub server: String,
    pub token: Option<String>,
    pub token_file: Option<PathBuf>,
    /// Hashes of the cluster CA's public key, by which the server is verified if the join token contains no CA hash.
    pub ca_hashes: Vec<String>,
    /// How long this node keeps the files of deleted volumes in its trash. `None` uses the cluster's setting.
    pub trash_retention: Option<Duration>,
    /// The node's settings. The agent replaces their cluster-wide part with the settings that the servers publish.
    pub node: node::Config,
    /// The agent's flags that come from no configuration file, without the token: each flag's name, with its values.
    /// They are saved, so that `isopod up` can start the agent again.
    pub flags: BTreeMap<String, Vec<String>>,
    /// The agent's flags from all sources, to which `isopod up --restart` goes back if new ones fail.
    pub configured: BTreeMap<String, Vec<String>>,
}

impl Config {
    /// This node's configuration, combined with the `settings` that the cluster's servers publish.
    fn node_with(&self, settings: &BTreeMap<String, String>) -> Result<node::Config> {
        let mut cluster = published::parse_settings(settings)?;
        cluster.trash_retention = self.trash_retention.unwrap_or(cluster.trash_retention);
        Ok(node::Config { cluster, ..self.node.clone() })
    }

    fn token(&self) -> Result<Option<Token>> {
        let text = match (&self.token, &self.token_file) {
            (Some(token), _) => token.clone(),
            (None, Some(path)) => membership::token::read_file(path)?,
            (None, None) => return Ok(None),
        };
        Token::parse(&text, &self.ca_hashes).map(Some)
    }
}

/// Runs the agent until SIGTERM or SIGINT: joins the cluster if necessary, and runs the node's components.
pub async fn run(config: &Config) -> Result<()> {
    host::privileges::check_for_node(&config.node.cgroup_root)?;

    let shutdown = process::shutdown_on_signal()?;
    // Must precede all changes: until the lock is held, the directories may belong to another server or agent.
    let _lock = Lock::take(&config.node.run_dir)?;
    requirements::check_node(&config.node)?;
    let _node_lock = node_lock::take()?
        .context("another Isopod node is running on this machine. Stop it with isopod down")?;

    let token = config.token()?;
    data_dir::claim(&config.node.data_dir, &BTreeMap::new())?;
    migrations::data_directory::migrate(&config.node.data_dir, host::on_trial::is_on_trial())?;
    if config.node.pki_dir().join("ca.key").exists() {
        tracing::warn!(
            data_dir = %config.node.data_dir.display(),
            "this machine was a server, and its data directory still has that cluster's keys and store; protect it as a server's"
        );
    }

    run_dir::write_pid(&config.node.run_dir)?;
    run_dir::write_flags(&config.node.run_dir, run_dir::FLAGS, &config.configured)?;
    let _log_level = run_dir::serve_log_level(&config.node.run_dir);
    let kubeconfig = config.node.pki_dir().join("node.kubeconfig");
    Record::of_this_process(&config.node.data_dir, &kubeconfig, Some(config.node.record()?))
        .write(&config.node.run_dir)?;
    // Leave the user's working directory, so that it can be unmounted.
    std::env::set_current_dir("/")?;

    let outcome = loop {
        progress::begin(&config.node.run_dir);
        // Returns without a shutdown when the cluster's settings or the machine change. All components then restart.
        let ended = serve(config, token.as_ref(), &shutdown).await;
        if ended.is_err() || shutdown.is_cancelled() {
            break ended;
        }
    };
    run_dir::remove_pid(&config.node.run_dir);
    outcome
}

/// Joins the cluster and runs the node's components once. Returns on `shutdown`, or when the components must restart
/// because the cluster's settings or the machine have changed.
async fn serve(config: &Config, token: Option<&Token>, shutdown: &CancellationToken) -> Result<()> {
    // The cluster's settings determine which addresses are used.
    let certificates = Certificates {
        directory: config.node.pki_dir(),
        node: config.node.node_name()?,
        addresses: config.node.node_ip.clone(),
    };
    let Some(member) = shutdown.run_until_cancelled(join(config, token, &certificates)).await else {
        return Ok(());
    };
    let (member, assumed) = member?;
    let node = Node {
        name: certificates.node.clone(),
        addresses: member.certificates.addresses.clone(),
        kubelet: config.node.components.kubelet()?,
        pki: certificates.directory.clone(),
        liveness: Default::default(),
        alone: Default::default(),
        client_certificate: Some(certificates.directory.join(format!("{}.crt", Identity::Node.file()))),
        metrics_ports: Default::default(),
    };

    // Also cancelled when the cluster's settings or the machine change.
    let end = shutdown.child_token();
    let mut components = Supervisor::default();
    let informers = Informers::new(end.clone());
    let clients = member.clients(&informers);
    let follower = (member.clone(), clients.kubelet.clone(), clients.kube_proxy.clone(), end.clone());
    let mut settings = config.node_with(&member.cluster.lock().settings)?;
    settings.assumed = Some(assumed.clone());
    addresses::follow(&settings, assumed, &member, &end)?;
    let ready = node::start(&mut components, &settings, node, clients)?;
    progress::answers();
    node::report_ready(&settings, ready, certificates.node.clone());

    let (data_dir, first) = (config.node.data_dir.clone(), server_url(&config.server)?);
    components.keep_running("cluster", move |shutdown| {
        let ((member, node, reader, end), data_dir, first) =
            (follower.clone(), data_dir.clone(), first.clone());
        async move { member.follow(&node, &reader, &data_dir, &first, &end, shutdown).await }
    });

    erased::spawn(end.clone().run_until_cancelled_owned(warn_of_skew(member.node.kube())));
    erased::spawn(end.clone().run_until_cancelled_owned(replaced::watch(member.node.kube(), end.clone())));
    if let Some(token) = token {
        erased::spawn(end.clone().run_until_cancelled_owned(rejoin_if_needed(
            member.clone(),
            token.clone(),
            end.clone(),
        )));
    }

    let (renewing, token) = (member.clone(), token.cloned());
    components.keep_running("certificates", move |shutdown| {
        let (member, token) = (renewing.clone(), token.clone());
        async move { member.keep_certificates(token.as_ref(), shutdown).await }
    });

    erased::spawn(heap::release_when_idle(end.clone()));
    let logs =
        vec![config.node.data_dir.join("isopod.log"), config.node.data_dir.join("containerd/containerd.log")];
    erased::spawn(log_files::rotate_periodically(logs, end.clone()));

    end.cancelled().await;
    tracing::info!("stopping");
    if shutdown.is_cancelled() {
        progress::stopping();
    }
    components.stop().await;
    informers.shutdown(Duration::from_secs(5)).await;
    Ok(())
}

/// Waits for a server to answer, and rejoins with a new `token` if the cluster no longer trusts the node. Then it
/// cancels `end`, which restarts the components. A node that has started without a server does not know yet whether it
/// needs its new token. Returns at once unless `token` is new: another than the last one with which the node reached
/// the cluster.
async fn rejoin_if_needed(member: Arc<Member>, token: Token, end: CancellationToken) {
    let (certificates, mut delays) = (&member.certificates, RETRY.delays());
    while rejoin::is_new(&token, certificates) {
        tokio::time::sleep(delays.next_delay()).await;
        let servers = member.cluster.lock().servers.clone();
        let has_rejoined =
            match tokio::time::timeout(SERVER_ANSWERS_WITHIN, settings(&member.node.kube())).await {
                Ok(Ok(_)) => rejoin::remember(&token, certificates).map(|()| false),
                _ => rejoin::if_distrusted(&servers, &token, certificates).await,
            };
        match has_rejoined {
            Ok(true) => return end.cancel(),
            Ok(false) => {}
            Err(error) => {
                tracing::warn!("failed to rejoin the cluster with the new token: {error:#}; trying again")
            }
        }
    }
}

/// Logs a warning if this agent's version is not supported with the server's version.
async fn warn_of_skew(client: kube::Client) {
    let own = concat!("+isopod.", env!("CARGO_PKG_VERSION"));
    if let Ok(server) = client.apiserver_version().await
        && let Some(problem) = membership::version::skew_of_node(own, &server.git_version)
    {
        tracing::warn!("unsupported version skew: {problem}");
    }
}

/// Joins the cluster unless the node is a member already. Retries until success or a permanent failure. Returns the
/// membership, and the facts about the machine (such as its addresses) that the node starts with.
async fn join(
    config: &Config,
    token: Option<&Token>,
    certificates: &Certificates,
) -> Result<(Arc<Member>, Assumptions)> {
    let server = server_url(&config.server)?;
    // Kept between attempts, so that the next goes to a server that is ready.
    let choice = Arc::default();
    let mut delays = RETRY.delays();
    loop {
        let failure = match try_join(config, &server, token, certificates, &choice).await {
            Ok((member, assumed)) => return Ok((Arc::new(member), assumed)),
            Err(Failure::Refused(why)) => bail!("{why}"),
            Err(Failure::Unavailable(error)) => error,
        };
        tracing::warn!(server, "failed to join the cluster: {failure:#}; trying again");
        tokio::time::sleep(delays.next_delay()).await;
    }
}

/// Makes one attempt of [`join`]. If no server answers, a node that has joined before uses its saved settings. `server`
/// is the URL of `--server`, and `choice` remembers between attempts which server to use.
async fn try_join(
    config: &Config,
    server: &str,
    token: Option<&Token>,
    certificates: &Certificates,
    choice: &Arc<Choice>,
) -> Result<(Member, Assumptions), Failure> {
    // Discard the state of the cluster that this machine leaves.
    let changes_cluster = token.is_some_and(|token| !token.is_for(&certificates.authorities()));
    let known = Cluster::load(&config.node.data_dir).filter(|_| !changes_cluster);
    let mut servers = vec![server.to_owned()];
    servers.extend(known.iter().flat_map(|k| k.servers.iter().filter(|s| *s != server).cloned()));
    if changes_cluster {
        bootstrap(&servers, token, certificates).await?;
    } else if certificates.stored(Identity::Node).is_none() {
        regain(&servers, token, certificates).await?;
    }

    let node = Connection::open(certificates, Identity::Node, &servers, choice).await;
    let node = node.map_err(Failure::Unavailable)?;
    let client = node.kube();
    let mut answer = tokio::time::timeout(SERVER_ANSWERS_WITHIN, settings(&client)).await;

    if let Ok(Err(error)) = &answer
        && let Some(why) = replaced::explain(error)
    {
        // A token that has stayed in the flags would take the name back whenever the other machine is off.
        if !token.is_some_and(|token| rejoin::is_new(token, certificates)) {
            return Err(Failure::Refused(why));
        }
        bootstrap(&servers, token, certificates).await?;
        node.reload(&servers).await.map_err(Failure::Unavailable)?;
        answer = tokio::time::timeout(SERVER_ANSWERS_WITHIN, settings(&client)).await;
    }

    if let Some(token) = token {
        if !matches!(answer, Ok(Ok(_)))
            && rejoin::if_distrusted(&servers, token, certificates).await.map_err(Failure::Unavailable)?
        {
            node.reload(&servers).await.map_err(Failure::Unavailable)?;
            answer = tokio::time::timeout(SERVER_ANSWERS_WITHIN, settings(&client)).await;
        }
        if matches!(answer, Ok(Ok(_))) {
            rejoin::remember(token, certificates).map_err(Failure::Unavailable)?;
        }
    }

    // The server that the agent once joined may be gone for good. With outdated settings, the agent would restart as
    // soon as it follows another server, and then again with the same settings.
    if !matches!(answer, Ok(Ok(_)))
        && let Some(settings) = settings_of_others(&node).await
    {
        answer = Ok(Ok(settings));
    }

    let settings = match (answer, known) {
        (Ok(Ok(settings)), _) => settings,
        (outcome, Some(known)) => {
            let why = outcome.map_or_else(
                |_| "no answer".into(),
                |o| o.err().map(|e| format!("{e:#}")).unwrap_or_default(),
            );
            tracing::warn!(
                server,
                "the server is not responding ({why}); starting from the saved cluster state"
            );
            known.settings
        }
        (Ok(Err(error)), None) => return Err(Failure::Unavailable(error)),
        (Err(_), None) => return Err(Failure::Unavailable(anyhow::anyhow!("the server is not responding"))),
    };

    let needs = addresses::config(&config.node_with(&settings).map_err(Failure::Unavailable)?);
    let mut assumed = machine::assume(&needs).map_err(Failure::Unavailable)?;
    // The DHCP lease that the agent has waited for may have renamed the host.
    assumed.node_name = config.node.node_name.is_none().then(|| certificates.node.clone());
    if !has_joined(&config.node.data_dir) && !assumed.conflicts.is_empty() {
        return Err(Failure::Refused(assumed.conflicts.join("; ")));
    }

    let certificates = &Certificates { addresses: assumed.ips(), ..certificates.clone() };
    let cluster = Cluster { servers, settings, flags: Some(config.flags.clone()) };
    cluster.save(&config.node.data_dir).map_err(Failure::Unavailable)?;
    for identity in Identity::ALL {
        if certificates.stored(identity).is_none() {
            certificates.renew(&client, identity).await.map_err(denied)?;
        }
    }
    let member = Member::open(certificates, cluster, choice).await.map_err(Failure::Unavailable)?;
    Ok((member, assumed))
}

/// Reads the cluster's settings from whichever server answers first, leaving out the server of `--server`. `None` if no
/// other server answers in time.
async fn settings_of_others(node: &Connection) -> Option<BTreeMap<String, String>> {
    let clients = node.servers().borrow().clone();
    let requests: Vec<_> = clients.iter().skip(1).map(|(_, client)| Box::pin(settings(client))).collect();
    if requests.is_empty() {
        return None;
    }

    let first = tokio::time::timeout(SERVER_ANSWERS_WITHIN, futures::future::select_ok(requests)).await;
    Some(first.ok()?.ok()?.0)
}

/// Reads the settings that the servers publish for agents: each flag's name, with its value.
async fn settings(client: &kube::Client) -> Result<BTreeMap<String, String>> {
    let maps = kube::Api::<ConfigMap>::namespaced(client.clone(), "kube-system");
    let map = maps.get(joining::cluster_info::SETTINGS).await.context("read the cluster's settings")?;
    Ok(published::shared_flags(map))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_flags_that_an_agent_has_saved_are_read() {
        let dir = tempfile::tempdir().unwrap();
        let stored = r#"{"servers":[],"settings":{},"flags":{"node-label":["a=b","c=d"]}}"#;
        std::fs::write(Cluster::file(dir.path()), stored).unwrap();

        assert_eq!(Cluster::load(dir.path()).unwrap().flags.unwrap()["node-label"], ["a=b", "c=d"]);
    }

    #[test]
    fn settings_that_a_file_has_beside_the_others_are_kept() {
        let dir = tempfile::tempdir().unwrap();
        let stored = r#"{"servers":[],"settings":{},"trashRetention":"5h0m0s","failover":"upstream"}"#;
        std::fs::write(Cluster::file(dir.path()), stored).unwrap();
        let cluster = Cluster::load(dir.path()).unwrap();
        assert_eq!(cluster.settings["trash-retention"], "5h0m0s");
        assert_eq!(cluster.settings["failover"], "upstream");

        cluster.save(dir.path()).unwrap();
        assert_eq!(Cluster::load(dir.path()), Some(cluster));
    }
}
