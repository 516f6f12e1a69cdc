//! Makes an agent a server: `isopod up` with the server token, on a machine that has joined as an agent.
//!
//! The server takes over the agent's data directory, name and flags, so its pods and volumes stay. Everything that can
//! be checked is checked while the agent runs. If the server then fails before it votes, the agent comes back.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use client::JsonApi;
use data_dir::{Marker, Stage};
use host::{run_dir, unit};
use membership::members::{self, Removal};
use membership::{join, life};
use mounts::entries;
use terminal::{command, print_line};

use super::background;
use super::installation::Local;
use super::server::{ServerParts, preflight};
use super::{up, up_agent};
use crate::settings::{Flags, Input, ServerFlags, Settings};

pub async fn run(local: &Local, settings: &Settings) -> Result<()> {
    let of_server = &server_settings(local, settings).await?;
    let (flags, _) = of_server.complete::<ServerFlags>()?;
    let before = AgentFiles::read(&flags).await?;

    let agent = local.first().process();
    let (server, config) = match check(local, &flags, of_server).await {
        Ok(checked) => checked,
        Err(error) => {
            // The check of a chosen token saves it.
            before.restore_texts()?;
            return Err(error.context("this machine stays an agent, and nothing was changed"));
        }
    };

    print_line!("making the agent {} a server of the cluster at {server}", config.name);
    if let Some(pid) = agent {
        up_agent::stop(&flags, pid).await?;
    } else {
        // The unit of an agent that keeps failing has no process.
        background::stop_any(&flags.run_dir).await?;
    }

    let outcome = Box::pin(up::run(&flags, of_server)).await;
    if let Err(error) = &outcome
        && !has_become_server(&flags)
    {
        terminal::note!("isopod: {error:#}");
        withdraw(&flags, &config, &server).await?;
        before.delete_additions()?;
        before.restore_texts()?;
        if agent.is_some() {
            start_agent(local, settings)
                .await
                .context("the server did not join, and the agent did not come back")?;
        }
        bail!("the server did not join, for the reason above, so this machine is an agent again");
    }

    let agents_file = agent::Cluster::file(&flags.data_dir);
    std::fs::remove_file(&agents_file).with_context(|| format!("delete {}", agents_file.display()))?;
    outcome.context("this machine is a server now, but its start has failed")?;
    if !flags.has_unit().await {
        print_line!("If this machine runs isopod agent at boot, replace that with: {}", local.command("up"));
    }
    Ok(())
}

/// The user's settings, with the agent's flags, its server and its node's name.
async fn server_settings(local: &Local, settings: &Settings) -> Result<Settings> {
    let mut flags = inherited_flags(local, settings)?;

    // The server that the agent once joined may be the one that it is to replace.
    if let Some(server) = ready_server(local).await {
        flags.insert("server".into(), vec![server]);
    } else if settings.value("server").is_none() {
        flags
            .entry("server".into())
            .or_insert(local.role().other_servers().iter().take(1).cloned().collect());
    }
    Ok(up_agent::with_defaults(settings, flags))
}

/// The flags that a server takes over from the agent on its machine, with the node's name.
pub fn inherited_flags(local: &Local, settings: &Settings) -> Result<Flags> {
    let certificate = pki::files::read(&local.data_dir.join("pki/node.crt"))?.unwrap_or_default();
    let user = pki::certificate::common_name(&certificate).unwrap_or_default();
    let name = user.strip_prefix("system:node:").context("the agent has no certificate. Start it first")?;
    let given = settings.value("node-name").filter(|_| settings.is_given("node-name"));
    ensure!(
        given.is_none_or(|given| given.eq_ignore_ascii_case(name)),
        "this agent's pods and volumes belong to the node {name}: omit --node-name"
    );

    let mut flags = up_agent::saved_flags(local);
    // On a server, this flag is cluster-wide.
    flags.remove("trash-retention");
    flags.insert("node-name".into(), vec![name.to_owned()]);
    Ok(flags)
}

/// The first of the agent's servers that is ready.
pub async fn ready_server(local: &Local) -> Option<String> {
    let kubeconfig = client::kubeconfig::read(local.data_dir.join("pki/node.kubeconfig")).ok()?;
    let config = client::kubeconfig::config(kubeconfig).await.ok()?;
    local.role().ready_servers(&config).await.into_iter().next()
}

/// Returns a server that would admit this one.
async fn check(
    local: &Local,
    flags: &ServerFlags,
    settings: &Settings,
) -> Result<(String, membership::Config)> {
    ensure!(
        flags.nodes.is_none() && flags.servers.is_none(),
        "--nodes starts a new cluster: give it a --name"
    );
    ensure!(!flags.disable_agent, "with --disable-agent, nothing would look after this node's pods");

    if let Some(pid) = local.first().process() {
        let has_unit = flags.has_unit().await;
        match unit::with_main_process(pid).await {
            Some(unit) if has_unit && [unit::AGENT, unit::SERVER].contains(&unit.as_str()) => {}
            Some(unit) => bail!(
                "the agent runs as {unit}, which isopod up cannot replace. Run {}, and repeat this command",
                command!("systemctl disable --now", unit)
            ),
            None => ensure!(
                agent::Cluster::load(&flags.data_dir).is_some_and(|cluster| cluster.flags.is_some()),
                "the agent has not saved its flags. Restart it first"
            ),
        }
    }

    up::check_given(flags, &settings.given())?;
    preflight::check(flags)?;
    let config = membership::Config {
        inherits: settings.left_to_cluster(),
        protections: settings.offer_to_cluster(),
        ..ServerParts::of_start(settings)?.membership()?
    };
    ensure!(
        !life::has_store(&flags.data_dir) && life::must_join(&config)?,
        "{} still has the store of an earlier cluster. Move it aside, with pki/ca.key and {} beside it",
        flags.data_dir.join(life::STORE).display(),
        data_dir::MARKER
    );
    Ok((join::check_new_server(&config).await?, config))
}

/// Whether there is no way back: the quorum may depend on the server, and the cluster refuses the agent's certificate.
fn has_become_server(flags: &ServerFlags) -> bool {
    if !flags.datastore_endpoint.is_empty() {
        return flags.data_dir.join(data_dir::DATASTORE_ID).exists();
    }
    Marker::read(&flags.data_dir).ok().flatten().is_some_and(|marker| marker.stage == Some(Stage::Member))
}

/// Stops the server, and has `server` remove its member of the store, which would hold up every later join.
async fn withdraw(flags: &ServerFlags, config: &membership::Config, server: &str) -> Result<()> {
    print_line!("stopping the server, which has not joined");
    background::stop_any(&flags.run_dir).await?;
    ensure!(!has_become_server(flags), "the server has joined at the last moment: run isopod up");

    let is_admitted = flags.data_dir.join("pki/ca.key").exists() && !config.has_external_datastore;
    if is_admitted && let Err(error) = remove_member(config, server).await {
        terminal::note!(
            "isopod: warning: failed to remove this machine from the servers: {error:#}. Run on a server: {}",
            command!("isopod server delete", config.peer_url())
        );
    }
    Ok(())
}

async fn remove_member(config: &membership::Config, server: &str) -> Result<()> {
    let keys = pki::Pki::open(&config.data_dir.join("pki"))?;
    let text = pki::kubeconfig(server, keys.ca_certificate(), "admin", &keys.admin()?);
    let client =
        client::connect(client::kubeconfig::config(client::kubeconfig::parse(text.as_bytes())?).await?)?;

    let body = serde_json::to_value(Removal { name: config.peer_url() })?;
    let api =
        JsonApi::new(client).with_deadline(tokio::time::Instant::now() + super::impact::READ_WITHIN * 3);
    let _: serde_json::Value = api.request(http::Method::DELETE, members::PATH, Some(&body)).await?;
    Ok(())
}

/// Starts the agent as it ran before, without the flags that were meant for the server.
async fn start_agent(local: &Local, settings: &Settings) -> Result<()> {
    let is_selector = |flag: &String| ["data-dir", "run-dir", "config"].contains(&flag.as_str());
    let selectors = |flags: &Flags| flags.clone().into_iter().filter(|(flag, _)| is_selector(flag)).collect();
    let input = Input {
        command_line: selectors(&settings.input.command_line),
        variables: selectors(&settings.input.variables),
        ..Input::default()
    };
    let settings =
        up_agent::with_defaults(&Settings::load(input, settings.reader), up_agent::saved_flags(local));

    // A supervisor may have been faster.
    if run_dir::server(&local.run_dir).is_some() {
        return Ok(());
    }
    up_agent::start(&settings.complete()?.0, &settings).await
}

/// The files that a joining server changes, as the agent had them.
struct AgentFiles {
    data_dir: PathBuf,
    /// Those of [`AgentFiles::DIRECTORIES`] that exist, and their entries.
    entries: BTreeSet<PathBuf>,
    /// `None` for a file that did not exist.
    texts: Vec<(PathBuf, Option<String>)>,
}

impl AgentFiles {
    /// The directories that a server adds to before it votes.
    const DIRECTORIES: [&str; 4] = ["pki", life::STORE, pki::keyring::DIRECTORY, data_dir::CLUSTER_SETTINGS];

    async fn read(flags: &ServerFlags) -> Result<AgentFiles> {
        let data_dir = &flags.data_dir;
        let own = [data_dir::MARKER, data_dir::UP_FLAGS, "server-token"].map(|name| data_dir.join(name));
        let files = own.into_iter().chain(flags.has_unit().await.then(|| unit::FLAGS.into()));
        let texts = files.map(|file| Ok((file.clone(), pki::files::read(&file)?))).collect::<Result<_>>()?;
        Ok(AgentFiles { data_dir: data_dir.clone(), entries: Self::list(data_dir)?, texts })
    }

    fn list(data_dir: &Path) -> Result<BTreeSet<PathBuf>> {
        let mut paths = BTreeSet::new();
        for directory in
            Self::DIRECTORIES.map(|name| data_dir.join(name)).into_iter().filter(|path| path.is_dir())
        {
            paths.extend(entries(&directory).with_context(|| format!("list {}", directory.display()))?);
            paths.insert(directory);
        }
        Ok(paths)
    }

    /// Deletes the cluster's keys and the store's incomplete copy, which an agent must not have.
    fn delete_additions(&self) -> Result<()> {
        let now = Self::list(&self.data_dir)?;
        for path in now.iter().rev().filter(|path| !self.entries.contains(*path)) {
            let deleted =
                if path.is_dir() { std::fs::remove_dir_all(path) } else { std::fs::remove_file(path) };
            deleted.with_context(|| format!("delete {}", path.display()))?;
        }
        Ok(())
    }

    fn restore_texts(&self) -> Result<()> {
        for (file, text) in &self.texts {
            if pki::files::read(file)? == *text {
                continue;
            }
            match text {
                Some(text) => pki::write_private(file, text)?,
                None => std::fs::remove_file(file).with_context(|| format!("delete {}", file.display()))?,
            }
        }
        Ok(())
    }
}
