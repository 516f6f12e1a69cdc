//! A server's run: its store, API server and components start in that order, and stop in the reverse order.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use client::{Client, Informers};
use component::Supervisor;
use component::scraping::MetricsPorts;
use futures::{FutureExt as _, TryFutureExt as _};
use host::{heap, log_files, progress};
use in_process::Local;
use kube_apiserver::Handle;
use membership::claims::{self, Claims};
use membership::health::Health;
use membership::members::Servers;
use pki::Pki;
use pki::keyring::Keyring;
use secrets_encryption::Secrets;
use snapshots::Saver;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use super::api_config::{apiserver_config, write_kubeconfig};
use super::cluster_flags::ClusterFlags;
use super::cluster_tasks::ForCluster;
use super::earlier_secrets::Keeper;
use super::history::Recording;
use super::identities::{Elections, administrator};
use super::maintenance::{self, Configure, Loaded, Reloader};
use super::shared_settings::SharedSettings;
use super::{Config, Datastore, acme, api_vip, control_plane, default_encryption, own_node, routes, store};

/// How long a stopping server waits for its informers to end.
const INFORMER_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs a server until `stop` completes. Returns before serving if the server's cluster-wide flags are outdated, so
/// that it can restart with the cluster's flags.
///
/// For a server that is joining, `initial` has the name and URL of each member of the replicated store. `started` is
/// when the start began, for the log.
pub async fn serve(
    config: Config,
    initial: Vec<(String, String)>,
    started: Instant,
    stop: impl Future<Output = ()>,
) -> Result<()> {
    tokio::pin!(stop);

    let config = Arc::new(config);
    let membership = &config.membership;
    let pki = Pki::open(&config.api.pki_dir())?;
    if initial.is_empty() {
        default_encryption::prepare(&config).await?;
    }
    membership::token::prepare(membership, &pki)?;
    prepare_sealing(&config.snapshots)?;

    let api_ready = CancellationToken::new();
    let _start_watch = super::notifications::watch_start(&config.shared, api_ready.clone());

    let opened = tokio::select! {
        () = &mut stop => return Ok(()),
        opened = store::open(&config.datastore, membership, &config.snapshots, &pki, initial) => opened?,
    };

    // The address is recorded only after the store has opened: a replicated store refuses a member at another address,
    // and the server must then still remember its old address.
    if let Some(assumed) = &config.node.assumed {
        assumed.record(&config.node.machine_file());
    }

    let keyring = tokio::select! {
        () = &mut stop => {
            opened.close().await;
            return Ok(());
        }
        keyring = open_keyring(membership, &opened) => Arc::new(keyring?),
    };

    let has_outdated_flags = async {
        let Some(flags) = config.cluster_flags.clone() else { return false };
        ClusterFlags::new(flags, &opened, &keyring).must_restart_first().await
    };
    let must_return = tokio::select! {
        () = &mut stop => true,
        is_outdated = has_outdated_flags => is_outdated,
    };
    if must_return {
        drop(keyring);
        opened.close().await;
        return Ok(());
    }

    // The keys may have changed while this server was stopped.
    let pki = Pki::open(&config.api.pki_dir())?;
    if matches!(config.datastore, Datastore::Replicated) {
        pki.store_peer(&membership.name, membership.address)?;
    }

    let snapshots = config.snapshots.clone();
    let saver = opened.engine.clone().map(|engine| Arc::new(Saver::new(snapshots, engine)));
    let settings = SharedSettings::open(config.shared.clone(), saver.clone());
    let server = Server { config, settings, pki, opened: &opened, keyring, saver, api_ready };
    let outcome = Box::pin(server.run(started, stop)).await;

    opened.close().await;
    outcome
}

/// Gives a server with a bucket the token that opens its uploads, before the first snapshot, which then has the token.
fn prepare_sealing(config: &snapshots::Config) -> Result<()> {
    if config.flags.s3.enabled == Some(true)
        && membership::token::password_or_new(&config.data_dir)?.is_some()
    {
        let file = membership::token::file(&config.data_dir);
        progress::step(format!(
            "uploaded snapshots are sealed: keep a copy of {} on another machine",
            file.display()
        ));
    }
    Ok(())
}

/// Opens the keyring, which keeps the cluster's keys the same on all servers. A single server's keyring is only local.
async fn open_keyring(config: &membership::Config, opened: &store::Opened) -> Result<Keyring> {
    if !config.may_have_others {
        return Ok(Keyring::single(&config.data_dir));
    }
    let members = opened.member.clone().map(membership::keyring_members);
    let keyring = Keyring::shared(&config.data_dir, config.name.clone(), opened.store.clone(), members).await;
    if matches!(keyring, Err(pki::keyring::Error::LeftOut)) {
        remember_whom_to_ask(config, opened).await;
    }
    Ok(keyring?)
}

/// Lets a server that was left out of an external datastore ask the others whether it was deleted.
async fn remember_whom_to_ask(config: &membership::Config, opened: &store::Opened) {
    if config.has_external_datastore
        && let Err(error) = membership::erasure::remember_running_servers(config, &*opened.store).await
    {
        tracing::warn!("failed to find the other servers: {error:#}");
    }
}

/// A server whose store is open and whose keys are current.
struct Server<'a> {
    config: Arc<Config>,
    settings: Arc<SharedSettings>,
    pki: Pki,
    opened: &'a store::Opened,
    keyring: Arc<Keyring>,
    /// Saves snapshots of the store. `None` with an external datastore.
    saver: Option<Arc<Saver>>,
    /// A one-time signal that the API server has become ready: the token is cancelled at that moment. It stops nothing
    /// but the watch over a slow start.
    api_ready: CancellationToken,
}

/// An API server that was started.
struct ApiServer {
    handle: Handle,
    task: JoinHandle<Result<()>>,
    shutdown: CancellationToken,
    history: Recording,
    /// Keeps the values that Secrets had before they were changed or deleted, for `isopod undo`.
    earlier_secrets: Keeper,
    /// True if Isopod manages the keys that encrypt Secrets. False if the user has an encryption configuration of their
    /// own.
    manages_encryption: bool,
}

impl Server<'_> {
    /// Starts the API server and the components, and stops them when `stop` completes or the API server or the store
    /// ends. Consumes `self`, because its references would keep the store from closing.
    async fn run(self, started: Instant, mut stop: impl Future<Output = ()> + Unpin) -> Result<()> {
        let loaded = Loaded::open(&self.config.api, self.pki.clone())?;
        let mut api = self.start_apiserver().await?;
        write_kubeconfig(&self.config.api, &self.pki)?;

        tokio::select! {
            // Without a quorum, the API server may take long to become ready.
            () = &mut stop => {
                api.shutdown.cancel();
                let _ = api.task.await;
                return Ok(());
            }
            error = self.opened.ended() => return Err(error),
            ended = &mut api.task => {
                ended.context("the API server crashed")??;
                bail!("the API server ended before it was ready");
            }
            () = api.handle.ready() => self.api_ready.cancel(),
        }

        let ms = started.elapsed().as_millis() as u64;
        tracing::info!(address = %api.handle.address(), ms, "API server is ready");
        progress::step("API server answers".into());
        progress::answers();

        let informers_shutdown = CancellationToken::new();
        let informers = Informers::new(informers_shutdown.clone());
        let local = Local::new(api.handle.clone(), informers.clone());
        let components = self.start_components(&api, &local, loaded).await?;
        self.start_housekeeping(&api);

        let mut api_ended = None;
        let mut store_ended = None;
        tokio::select! {
            () = &mut stop => {}
            ended = &mut api.task => api_ended = Some(ended),
            () = self.keyring.left_out() => {
                remember_whom_to_ask(&self.config.membership, self.opened).await;
                store_ended = Some(membership::life::removed(&self.config.data_dir));
            }
            error = self.opened.ended() => store_ended = Some(error),
        }

        tracing::info!("stopping");
        components.stop().await;
        informers_shutdown.cancel();
        informers.shutdown(INFORMER_SHUTDOWN_TIMEOUT).await;
        api.shutdown.cancel();
        let ended = match api_ended {
            Some(ended) => ended,
            None => api.task.await,
        };

        tokio::join!(api.history.close(), api.earlier_secrets.close());

        match store_ended {
            Some(error) => Err(error),
            None => ended.context("the API server crashed")?,
        }
    }

    /// Starts the API server with the endpoints that Isopod adds to it. Does not wait until it is ready.
    async fn start_apiserver(&self) -> Result<ApiServer> {
        let mut config = self.configure()(&self.pki)?;
        config.flags = self.config.flag_values.clone();
        let manages_encryption = config.encryption.is_none();
        config.encryption =
            Some(secrets_encryption::config(&self.config.data_dir, config.encryption.take())?);

        let (handle, prepared) = kube_apiserver::prepare(config).await?;
        handle.accept_tunnels();
        routes::serve_ping(&handle);
        super::expiries::serve(&handle, &self.config);
        super::capacity::serve(&handle, &self.config, self.opened.external.clone());

        let member = &self.opened.member;
        if let Some(engine) = self.opened.engine.clone() {
            let health = Health { config: self.config.membership.clone(), engine, member: member.clone() };
            routes::serve_health(&handle, health);
        }

        if self.config.membership.may_have_others {
            routes::serve_members(
                &handle,
                Servers::new(
                    &self.config.membership,
                    self.opened.store.clone(),
                    member.clone(),
                    &self.keyring,
                ),
            );
        }

        if let Some(saver) = self.saver.clone() {
            routes::serve_snapshots(&handle, saver);
        }

        let earlier_secrets = Keeper::start(self.config.node.cluster.trash_retention, &handle);
        let history = Recording::start(
            self.config.history,
            &self.config.api,
            &handle,
            &earlier_secrets,
            !manages_encryption,
        );

        let shutdown = CancellationToken::new();
        let commands = super::admin_commands::config(
            self.config.commands.clone(),
            self.settings.subscribe(),
            self.config.snapshots.clone(),
            self.saver.clone(),
            shutdown.clone(),
        );
        routes::serve_admin_commands(&handle, commands);

        super::evidence::serve(&handle, shutdown.clone());
        super::images::serve(&handle, self.opened.store.clone(), shutdown.clone());
        if self.config.serves_console {
            let store = self.opened.store.clone();
            let (commands, settings) = (self.config.commands.clone(), self.settings.subscribe());
            let own_command: console::OwnCommand =
                Arc::new(move |arguments| commands.command(&settings.borrow(), arguments));
            console::serve_published(
                &handle,
                store,
                snapshots::CONSOLE_LOGINS,
                own_command,
                shutdown.clone(),
            );
        }

        let task = erased::spawn(prepared.run(shutdown.clone()));
        Ok(ApiServer { handle, task, shutdown, history, earlier_secrets, manages_encryption })
    }

    /// Returns the function that builds the API server's configuration, at the start and whenever the keys change.
    fn configure(&self) -> Configure {
        let api = self.config.api.clone();
        let store = self.opened.store.clone();
        Box::new(move |pki| apiserver_config(&api, pki, store.clone()))
    }

    fn elections(&self) -> Elections {
        Elections::new(&self.config.membership, self.opened)
    }

    /// Access to the records that each server keeps about itself in the store, such as its names and manifests.
    fn claims(&self) -> Claims {
        Claims {
            name: self.config.name.clone(),
            store: self.opened.store.clone(),
            member: self.opened.member.clone(),
            keyring: self.keyring.clone(),
        }
    }

    /// Starts everything that needs the API server: the control plane, the server's own tasks and its node.
    async fn start_components(&self, api: &ApiServer, local: &Local, loaded: Loaded) -> Result<Supervisor> {
        let config = &self.config;
        let admin = administrator(local);
        let mut components = Supervisor::default();

        let reloader = self.start_credentials(&mut components, api, &admin, loaded).await?;
        super::backups::migrate_journal(&mut components, &config.data_dir, &admin);
        node_approver::returning_nodes::serve(&api.handle, local.clone(), api.shutdown.clone());
        let metrics_ports = MetricsPorts::default();
        let is_only_server = control_plane::start(
            &mut components,
            config,
            &self.elections(),
            &self.pki,
            reloader.signers(),
            local,
            &metrics_ports,
        )?;
        if config.membership.may_have_others {
            self.start_removals(&mut components, &admin, reloader.clone());
        }
        self.claim_names(&mut components, &admin);

        let cluster = ForCluster {
            claims: self.claims(),
            config: config.clone(),
            reloader,
            local: local.clone(),
            elections: self.elections(),
        };

        let mut token_written = cluster.start(&mut components);

        self.start_api_vip(&mut components, &admin);
        if config.membership.may_have_others {
            api.history.follow_servers(&mut components, &config.api, &api.handle);
        }
        self.start_acme(&mut components, &admin);
        self.start_manifests(&mut components, &admin);
        self.settings.start(&mut components, self.keyring.clone(), &config.membership.tasks);
        if let Some(flags) = config.cluster_flags.clone() {
            ClusterFlags::new(flags, self.opened, &self.keyring)
                .start(&mut components, &config.membership.tasks);
        }
        self.start_notifications(&mut components, &api.handle, &admin);
        let tasks = &config.membership.tasks;
        super::paused_settings::start(
            &mut components,
            &config.shared.settings,
            self.settings.subscribe(),
            tasks,
        );
        super::problems::start(&mut components, config.membership.tasks.clone(), &api.handle, &admin);
        super::backups::start(&mut components, &self.settings, &config.commands, &api.handle, &admin);

        let own_node = config.has_node.then(|| (config.name.clone(), config.api.node_ips.clone()));
        node::cluster_objects::NodeObjects::new(&config.node, own_node)?
            .start(&mut components, admin.clone());

        if !config.has_node {
            erased::spawn(async move {
                if token_written.wait_for(|written| *written).await.is_ok() {
                    progress::ready();
                }
            });
        } else {
            let name = &self.config.name;
            if let Some(engine) = &self.opened.engine {
                store::serve_metrics(&mut components, engine, &metrics_ports);
            }
            let ready =
                own_node::start(&mut components, config, &self.pki, local, is_only_server, metrics_ports)?;
            if config.control_plane.disable_controller_manager {
                // The user's own controller manager may start only after this server, and a new node needs it for its
                // pod CIDR.
                let step = format!("not waiting for node {name}, as the controller manager is disabled");
                node::report_started(ready, step);
            } else {
                node::report_ready(&config.node, ready, name.clone());
            }
        }

        if let Some(saver) = self.saver.clone() {
            saver.forget_failure_if_disabled();
            components.keep_running("snapshots", move |shutdown| saver.clone().run(shutdown));
        }
        Ok(components)
    }

    /// Starts the tasks that renew, rotate and reload this server's keys. `loaded` describes the keys that the API
    /// server has started with. Must be called before any component that writes a Secret starts, because it turns on
    /// the encryption of Secrets if `--secrets-encryption` asks for that.
    async fn start_credentials(
        &self,
        components: &mut Supervisor,
        api: &ApiServer,
        admin: &Client,
        loaded: Loaded,
    ) -> Result<Arc<Reloader>> {
        let config = &self.config;
        let reloader = Reloader::new(config, api.handle.clone(), admin.kube(), self.configure(), loaded);
        let engine = self.opened.engine.clone();
        let secrets = Secrets::new(&config.data_dir, api.handle.clone(), engine, api.manages_encryption)?;

        let reloading = reloader.clone();
        let running = credentials::Running {
            secrets: secrets.clone(),
            node_name: self.config.name.clone(),
            url: config.api.public_url(),
            admin: admin.kube(),
            reload: Box::new(move || {
                let reloader = reloading.clone();
                async move { reloader.reload().await }.boxed()
            }),
            seen_administrators: api.handle.seen_administrators(),
        };

        start_keys(components, &config.data_dir, &self.keyring, reloader.clone(), running);

        if config.secrets_encryption == Some(true) {
            secrets.require(&self.keyring).await?;
        }
        if api.manages_encryption {
            let (member, keyring) = (self.opened.member.clone(), self.keyring.clone());
            default_encryption::Conversion { config: config.clone(), member, keyring, secrets }
                .start(components)?;
        }
        Ok(reloader)
    }

    /// Starts the tasks by which the deletion of any server ends its credentials.
    fn start_removals(&self, components: &mut Supervisor, admin: &Client, reloader: Arc<Reloader>) {
        let claims = self.claims();
        components.keep_running("server-certificates", move |shutdown| {
            let (reloader, claims) = (reloader.clone(), claims.clone());
            async move {
                shutdown
                    .run_until_cancelled(reloader.keep_certificates_claimed(&claims))
                    .await
                    .transpose()?;
                Ok(())
            }
        });

        let (claims, admin) = (self.claims(), admin.kube());
        components.keep_running("server-removals", move |shutdown| {
            let following = membership::removal::follow(claims.clone(), admin.clone());
            shutdown.run_until_cancelled_owned(following).map(|_| Ok(()))
        });
    }

    /// Starts a task that records two facts in the store for the other servers: the names in this server's certificate,
    /// so that no node or Ingress gets a certificate for them, and the URL of its ACME directory, so that all servers
    /// order certificates from the same CA.
    fn claim_names(&self, components: &mut Supervisor, admin: &Client) {
        let admin = admin.clone();
        let has_ingress = self.config.node.has(crate::settings::Part::Ingress);
        let claims = self.claims();
        let names = self.config.api.server_names();
        let directory: BTreeSet<String> =
            self.config.acme.iter().map(|acme| acme.directory.clone()).collect();

        components.keep_running("server-names", move |shutdown| {
            let claims = claims.clone();
            let names = names.clone();
            let directory = directory.clone();
            let admin = admin.clone();
            async move {
                shutdown.run_until_cancelled(claims.set(claims::Subject::Names, &names)).await.transpose()?;
                shutdown
                    .run_until_cancelled(claims.set(claims::Subject::AcmeDirectory, &directory))
                    .await
                    .transpose()?;

                // After the claim, without which the other servers would take the names out again.
                if has_ingress {
                    let read_names = || acme::server_names(names.clone(), claims.clone());
                    shutdown.run_until_cancelled(ingress::publish_server_names(admin, read_names)).await;
                }
                shutdown.cancelled().await;
                Ok(())
            }
        });
    }

    fn start_api_vip(&self, components: &mut Supervisor, admin: &Client) {
        let Some(address) = self.config.api.vip else { return };

        let name = self.config.name.clone();
        let candidate = api_vip::Candidate {
            address,
            name,
            node_ips: self.config.api.node_ips.clone(),
            admin: admin.clone(),
            may_have_others: self.config.membership.may_have_others,
            alone: self.elections().alone,
            task: self.config.membership.tasks.register(api_vip::TASK),
        };
        components.keep_running("api-vip", move |shutdown| api_vip::run(candidate.clone(), shutdown));
    }

    fn start_acme(&self, components: &mut Supervisor, admin: &Client) {
        let Some(config) = self.config.acme.clone() else { return };

        acme::start(
            components,
            config,
            self.claims(),
            &self.config.membership,
            &self.elections(),
            admin.clone(),
        );
    }

    fn start_notifications(&self, components: &mut Supervisor, api: &Handle, admin: &Client) {
        let api = api.clone();
        let server = self.config.membership.clone();
        let elections = self.elections();
        let admin = admin.clone();
        self.settings.keep_started(components, "notify", move |parts, current| {
            super::notifications::start(
                parts,
                current.notifications.clone(),
                &server,
                &elections,
                &api,
                &admin,
            );
        });
    }

    fn start_manifests(&self, components: &mut Supervisor, admin: &Client) {
        let data_dir = self.config.data_dir.clone();
        let admin = admin.clone();
        let claims = self.claims();
        let has_helm_controller = self.config.has_helm_controller;
        let task = self.config.membership.tasks.register("manifests");
        components.keep_running("manifests", move |shutdown| {
            let task = task.clone();
            manifests::run(
                data_dir.clone(),
                admin.clone(),
                claims.clone(),
                has_helm_controller,
                task.clone(),
                shutdown,
            )
            .inspect_err(move |error| task.report([format!("{error:#}")]))
        });
    }

    /// Returns free memory to the system and rotates the logs, for as long as the API server runs.
    fn start_housekeeping(&self, api: &ApiServer) {
        erased::spawn(heap::release_when_idle(api.shutdown.clone()));
        erased::spawn(heap::release_freed(api.handle.freed(), api.shutdown.clone()));

        let logs = vec![self.config.log_file.clone(), self.config.data_dir.join("containerd/containerd.log")];
        erased::spawn(log_files::rotate_periodically(logs, api.shutdown.clone()));
    }
}

/// Starts the tasks that renew and change this server's keys: periodic maintenance, applying other servers' changes,
/// and the local socket through which commands such as `isopod certificates` ask for a change. `running` gives those
/// commands access to the running server.
fn start_keys(
    components: &mut Supervisor,
    data_dir: &Path,
    keyring: &Arc<Keyring>,
    reloader: Arc<Reloader>,
    running: credentials::Running,
) {
    let reloading = reloader.clone();
    keyring.on_change(Box::new(move || {
        let reloader = reloading.clone();
        async move { reloader.reload().await }.boxed()
    }));

    components.keep_running("maintenance", move |shutdown| maintenance::run(reloader.clone(), shutdown));
    let secrets = running.secrets.clone();
    keyring.on_change(Box::new(move || secrets.clone().apply().boxed()));
    let secrets = running.secrets.clone();
    // The last step of a rotation may have reached the disk while this server was stopping.
    components.keep_running("secrets-encryption", move |shutdown| {
        let applied = secrets.clone().apply();
        async move {
            shutdown.run_until_cancelled(applied).await.transpose()?;
            shutdown.cancelled().await;
            Ok(())
        }
    });

    let following = keyring.clone();
    components.keep_running("keyring", move |shutdown| {
        let keyring = following.clone();
        async move {
            keyring.follow(shutdown).await;
            Ok(())
        }
    });

    let data_dir = data_dir.to_owned();
    let keyring = keyring.clone();
    credentials::control::start(
        components,
        credentials::Operator { data_dir, keyring, running: Some(running) },
    );
}
