//! Runs `isopod backup` and `isopod volume move`. The crate `backup` does the work, and this module gives it the
//! settings and operations of this machine's server.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process;
use std::sync::Arc;

use admin_api::Request;
use anyhow::{Context, Result, bail, ensure};
use backup::restore::Machine;
use backup::settings::Settings;
use backup::{CreateOptions, ListOptions, MoveOptions};
use cluster_settings::destinations;
use host::run_dir::{self, Record};
use k8s_openapi::api::core::v1::ConfigMap;
use recovery::connection::Connection;
use storage::KeyRange;
use terminal::print_line;
use tokio::runtime::Handle;

use crate::cli::installation::Installation;
use crate::cli::server::ServerParts;
use crate::cli::{promotion, rehearsal, remote, up_agent};
use crate::settings::{CONFIG, ClusterPaths, configuration, runtime_flags, secret_flags};

const NEEDS_SERVER: &str = "this machine is an agent. Run the command on a server";

#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// Back up the cluster and its applications' files now, or the files of one application
    Create(CreateOptions),
    /// List the backups in the repository, or the volumes in one of them
    #[command(alias = "ls")]
    List(ListOptions),
    /// Read and check all data in the repository, or that of one backup
    Verify {
        /// A backup's name, or latest
        backup: Option<String>,
    },
    /// Restore and start a whole cluster; in a running cluster, restore files, an application's data, a namespace or the volumes that are lost
    Restore(Box<backup::restore::Flags>),
    /// Give up an unfinished restore, or a deleted application's update or undo, and keep what it has done so far
    Abandon(backup::AbandonOptions),
    /// Delete backups from the repository
    #[command(aliases = ["rm", "remove"])]
    Delete(backup::DeleteOptions),
}

/// Runs a backup command. `list`, and `create` with the options that a request can carry, are sent to a server's API if
/// this process cannot do them itself, as on an agent, for a remote cluster, or without the right to read the server's
/// files. Everything else runs in this process.
pub async fn run(installation: &Installation, command: Command) -> Result<()> {
    if matches!(command, Command::Create(_)) {
        installation.announce();
    }

    // The patterns name all fields, so that no new option can be left out of a request.
    let request = match &command {
        Command::Create(CreateOptions {
            application: None,
            namespace: None,
            with: _,
            init,
            if_due: false,
        }) => Request::CreateBackup { init: *init },
        Command::Create(CreateOptions {
            application: Some(name),
            namespace,
            with,
            init: false,
            if_due: false,
        }) if with.is_empty() => {
            Request::BackUpApplication { name: name.clone(), namespace: namespace.clone() }
        }
        Command::List(ListOptions { backup, output }) => {
            Request::ListBackups { backup: backup.clone(), json: output.is_json() }
        }
        _ => return run_here(installation, command).await,
    };
    match remote::ask_unless_local(installation, &request).await? {
        Some(_) => Ok(()),
        None => run_here(installation, command).await,
    }
}

/// Runs a backup command in this process, without asking a server to do it.
pub async fn run_here(installation: &Installation, command: Command) -> Result<()> {
    if let Command::List(options) = &command
        && !installation.is_local()
    {
        let config = remote::server_for_listing(installation)?.backups()?;
        let options = options.clone();
        return erased::spawn_blocking(move || backup::list(&config, None, &options)).await?;
    }

    if matches!(command, Command::Create(_)) {
        host::on_trial::refuse("a backup")?;
    }

    let only_reads = matches!(command, Command::List { .. } | Command::Verify { .. });
    let mut server = ThisServer::find(installation)?;
    if matches!(command, Command::Restore(_)) && agent::has_joined(&server.paths.data_dir) {
        server = server.in_place_of_agent().await?;
    } else if !only_reads {
        check_live(&server.paths.data_dir)?;
    }

    let config = server.parts.backups()?;
    if matches!(command, Command::Create(CreateOptions { if_due: false, .. }))
        && config.flags.repository().is_none()
    {
        let (first, up) = if server.is_simulated {
            ("stop the cluster and run", "up")
        } else {
            ("run on the server", "up --restart")
        };
        bail!(
            "no repository is set. To turn backups on, {first}:\n  {} --backup-repository DIRECTORY --backup-password-file FILE",
            installation.local()?.command(up)
        );
    }

    let work = move || match command {
        Command::Create(options) => backup::create(&config, &server.connect()?, &server, &options),
        Command::List(options) => backup::list(&config, server.connect().ok().as_ref(), &options),
        Command::Verify { backup } => {
            backup::verify(&config, server.connect().ok().as_ref(), backup.as_deref())
        }
        Command::Delete(options) => {
            let api = server.is_running().then(|| server.connect()).transpose()?;
            backup::delete(&config, api.as_ref(), &server.name(), &options)
        }
        Command::Abandon(options) => backup::abandon(&config, &server.connect()?, &server.name(), &options),
        Command::Restore(flags) => backup::restore::run(&config, &server, *flags),
    };
    erased::spawn_blocking(work).await?
}

/// Moves volumes to another node in this process, for an `isopod volume move` that the user has approved. Fails on an
/// agent.
pub async fn move_here(installation: &Installation, options: MoveOptions) -> Result<()> {
    host::on_trial::refuse("the record of a move")?;
    let server = ThisServer::find(installation)?;
    check_live(&server.paths.data_dir)?;
    let config = server.parts.backups()?;
    erased::spawn_blocking(move || backup::move_volumes(&config, &server.connect()?, &options)).await?
}

/// Cleans up, in this process, after the volume moves and restores that were interrupted and whose commands no longer
/// run.
pub async fn complete_interrupted(installation: &Installation) -> Result<()> {
    let server = ThisServer::find(installation)?;
    check_live(&server.paths.data_dir)?;
    let config = server.parts.backups()?;
    erased::spawn_blocking(move || backup::interrupted::complete(&config, &server.connect()?)).await?
}

/// The lines about backups in `isopod status`. Empty for a user who may not read the backups' status.
pub async fn summary(config: kube::Config) -> Result<Vec<String>> {
    Ok(match erased::spawn_blocking(|| backup::status::describe(&Connection::new(config)?)).await? {
        Ok(lines) => lines,
        // A worker node's identity may not read the backups' status.
        Err(error)
            if error.downcast_ref::<client::ApiError>().and_then(client::ApiError::code) == Some(403) =>
        {
            Vec::new()
        }
        Err(error) => vec![format!("not known: {error:#}")],
    })
}

/// The backup configuration of this machine's server. `None` unless this machine is a server with a backup repository,
/// and the user may read the server's files.
pub fn local_backups(installation: &Installation) -> Option<backup::Config> {
    let config = installation.server().ok()?.backups().ok()?;
    let is_usable = check_live(&config.data_dir).is_ok() && config.data_dir.join("pki").read_dir().is_ok();
    (is_usable && config.flags.repository().is_some()).then_some(config)
}

/// Fails unless `data_dir` belongs to a server of a live cluster. It refuses an agent, and a rehearsal (a restored test
/// copy), because a rehearsal's backups would pass for backups of the live cluster.
pub fn check_live(data_dir: &Path) -> Result<()> {
    if rehearsal::is_marked(data_dir) {
        return rehearsal::refuse("this command", data_dir);
    }
    ensure!(!agent::has_joined(data_dir), NEEDS_SERVER);
    Ok(())
}

/// This machine's Isopod server: gives the crate `backup` the server's settings and snapshots, and starts it after a
/// restore. The server need not be running.
struct ThisServer {
    installation: Installation,
    /// The configuration of the server's parts, with the directories and names that the running server has.
    parts: ServerParts,
    paths: ClusterPaths,
    /// The flags that the user gave to this command. A restore passes them on to `isopod up`.
    given: Settings,
    /// True if the server is the first node of a cluster that `isopod up --nodes` simulates on this host.
    is_simulated: bool,
    /// The flags of the agent that this server is to replace. `None` unless a restore runs on an agent.
    agent_flags: Option<Settings>,
}

impl ThisServer {
    fn find(installation: &Installation) -> Result<ThisServer> {
        let parts = installation.server()?;
        let is_simulated = installation.local()?.plan.is_some() || parts.has_simulated_nodes();
        Ok(ThisServer {
            installation: installation.clone(),
            is_simulated,
            paths: parts.paths(),
            parts,
            given: installation.settings().given(),
            agent_flags: None,
        })
    }

    /// Returns the server that a restore will make of this machine's agent. The server keeps the node's name, and so
    /// its volumes. Fails unless the agent is stopped and none of its servers is ready, because the cluster would
    /// otherwise run twice.
    async fn in_place_of_agent(self) -> Result<ThisServer> {
        let local = self.installation.local()?;
        if let Some(server) = promotion::ready_server(local).await {
            bail!("{NEEDS_SERVER}, such as the one at {server}");
        }
        ensure!(
            local.first().process().is_none() && local.first().record.is_none(),
            "{NEEDS_SERVER}. If all servers are lost, run {}, and repeat the command to restore the cluster here",
            local.command("down")
        );

        let mut flags = promotion::inherited_flags(local, self.installation.settings())?;
        flags.remove("server");
        let settings = up_agent::with_defaults(self.installation.settings(), flags.clone());
        let parts = ServerParts::of_existing(&settings, self.parts.paths(), None)?;
        Ok(ThisServer { parts, agent_flags: Some(flags), ..self })
    }

    /// The options for restoring a snapshot on this machine. `force` allows the restore to move existing state aside.
    /// On an agent it is implied, because an agent has only keys to move aside.
    fn restore_options(&self, force: bool) -> snapshots::RestoreOptions {
        snapshots::RestoreOptions { force: force || self.is_agent(), rehearse: false }
    }

    /// The flags that this machine has configured already: those that `isopod up` has saved, and those of the
    /// configuration files. A restore does not replace them with the backup's flags.
    fn configured(&self) -> Result<Settings> {
        let saved = configuration::read(&self.paths.data_dir.join(data_dir::UP_FLAGS), false)?;
        let files = configuration::read(self.parts.config_file().unwrap_or(Path::new(CONFIG)), false)?;
        let remembered =
            saved.iter().find(|setting| setting.flag == "config").and_then(|setting| setting.values.first());
        let remembered = remembered.map(|file| configuration::read(Path::new(file), false)).transpose()?;
        let all = saved.into_iter().chain(remembered.unwrap_or_default()).chain(files);
        Ok(all.map(|setting| (setting.flag, setting.values)).collect())
    }
}

impl backup::Server for ThisServer {
    fn snapshot(&self, api: &Connection) -> Result<Option<File>> {
        if self.parts.has_external_datastore() || !self.paths.data_dir.join("etcd").exists() {
            return Ok(None);
        }

        let saved = Handle::current()
            .block_on(api.post(snapshots::PATH, &serde_json::json!({"name": snapshots::FOR_BACKUP})))?;
        let saved: snapshots::Saved = serde_json::from_value(saved)?;
        let path = &saved.snapshot.path;
        let file = File::open(path).with_context(|| format!("read {}", path.display()))?;
        std::fs::remove_file(path).with_context(|| format!("delete {}", path.display()))?;
        ensure!(!saved.without_quorum, "this server has no quorum");
        Ok(Some(file))
    }

    fn settings(&self) -> Result<Settings> {
        let sources = self.installation.settings();
        let mut settings = sources.of_cluster()?.map_or_else(|| sources.of_server(), |cluster| cluster.flags);
        sources.apply_cluster_flags(&mut settings);
        sources.leave_protections_to_snapshot(&mut settings);

        // The server may have inherited this path from the cluster, and a restore needs it before it has unpacked the
        // snapshot.
        if let Some(path) = self.parts.node().cluster.default_local_storage_path {
            settings.insert("default-local-storage-path".into(), vec![path.display().to_string()]);
        }

        // A restored copy sends nothing to destinations that only other servers have configured.
        for group in
            cluster_settings::GROUPS.iter().filter(|group| group.name != cluster_settings::BACKUP.name)
        {
            if cluster_settings::is_inherited(&self.paths.data_dir, group)? {
                settings.retain(|flag, _| group.flags().all(|shared| shared != flag));
            }
        }

        for (flag, default) in [
            ("private-registry", runtime_flags::REGISTRIES),
            ("containerd-config-dir", runtime_flags::DROP_INS),
        ] {
            if Path::new(default).exists() {
                settings.entry(flag.into()).or_insert_with(|| vec![default.into()]);
            }
        }
        Ok(settings)
    }
}

impl Machine for ThisServer {
    fn name(&self) -> String {
        self.installation.name_for_plan()
    }

    fn is_running(&self) -> bool {
        run_dir::server(&self.paths.run_dir).is_some()
    }

    fn is_agent(&self) -> bool {
        self.agent_flags.is_some()
    }

    fn check_restorable(&self, force: bool) -> Result<()> {
        ensure!(
            !self.is_simulated,
            "a whole cluster is restored on one node, without --nodes. Choose another --name or --data-dir"
        );
        snapshots::check_restorable(&self.parts.snapshots()?, self.restore_options(force))
    }

    fn check_snapshot(&self, snapshot: &Path, force: bool) -> Result<()> {
        ensure!(
            force || !self.is_agent() || !snapshots::has_other_authority(snapshot, &self.paths.data_dir),
            "this machine is an agent of another cluster than the backup's. To restore that backup here anyway, add --force"
        );
        Ok(())
    }

    fn volumes_dir(&self, saved: &Settings) -> PathBuf {
        let saved =
            saved.get("default-local-storage-path").and_then(|values| values.last()).map(PathBuf::from);
        let configured = self.parts.node().cluster.default_local_storage_path;
        configured.or(saved).unwrap_or_else(|| self.paths.data_dir.join("volumes"))
    }

    fn stored_records(&self) -> Vec<ConfigMap> {
        let data_dir = &self.paths.data_dir;
        if self.is_running() || membership::store_version(data_dir).is_none() {
            return Vec::new();
        }

        let records = KeyRange::prefix("/registry/configmaps/kube-system/isopod-");
        let store = membership::life::lock_store(data_dir).ok();
        let found = store.and_then(|store| etcd::read_range(Arc::new(store), records).ok());
        let values = found.iter().flat_map(|found| &found.kvs);
        values.filter_map(|stored| client::view(&serde_json::from_slice(&stored.value).ok()?).ok()).collect()
    }

    fn restore_snapshot(&self, snapshot: &Path, saved: &Settings, force: bool) -> Result<()> {
        let restored = snapshots::restore(snapshot, &self.parts.snapshots()?, self.restore_options(force))?;
        if let Some(directory) = restored.previous_state {
            print_line!("moved the previous state to {}", directory.display());
        }
        restored.protections.describe_credentials().iter().for_each(|line| print_line!("{line}"));
        destinations::pause_saved(&self.paths.data_dir.join("pki"), saved)?;

        if self.is_agent() {
            let file = agent::Cluster::file(&self.paths.data_dir);
            std::fs::remove_file(&file).with_context(|| format!("delete {}", file.display()))?;
        }
        Ok(())
    }

    fn adopt(&self, mut settings: Settings) -> Result<()> {
        let own = self.configured()?;
        settings.extend(self.agent_flags.clone().unwrap_or_default());
        settings.retain(|flag, _| !own.contains_key(flag));
        crate::settings::saved::keep_flags(&self.paths.data_dir.join(data_dir::UP_FLAGS), &settings)
    }

    fn start(&self) -> Result<Option<String>> {
        // The server starts from a new process, which reads the flags that the backup has brought.
        let mut up = process::Command::new(std::env::current_exe().context("find the isopod executable")?);
        print_line!("starting the server");
        secret_flags::pass(up.arg("up"), &self.given);
        let status = up.stdout(process::Stdio::null()).status();
        ensure!(status.context("run isopod up")?.success(), "isopod up failed");

        for paused in destinations::paused(&self.paths.data_dir.join("pki")) {
            let status = application::advice::isopod("status");
            print_line!("{} are paused. To resume them or turn them off, see {status}", paused.kind.subject);
        }
        Ok(Record::read(&self.paths.run_dir)?.and_then(|record| record.node).map(|node| node.name))
    }

    fn connect(&self) -> Result<Connection> {
        ensure!(
            self.is_running(),
            "no server runs on this machine. Start it with {}",
            application::advice::isopod("up")
        );
        let kubeconfig = client::kubeconfig::read(&self.paths.kubeconfig)?;
        Connection::new(Handle::current().block_on(client::kubeconfig::config(kubeconfig))?)
    }
}
