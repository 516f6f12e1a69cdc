//! Keeps a server on the cluster-wide flags, and publishes its edits of them.
//!
//! A server publishes only flags with which it has become ready, so a start that fails changes nothing. The others then
//! restart in place, one at a time, and only if they would start again. A server that was stopped learns of the change
//! when its store opens, and restarts before it serves.
//!
//! The same holds for the [`Protections`], which a single server publishes too, for its snapshots.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use cluster_settings::Report;
use cluster_settings::flags::{Local, Stored, Values, complete};
use component::Supervisor;
use data_dir::Marker;
use etcd::rpc::Member;
use futures::StreamExt as _;
use host::{on_trial, progress};
use membership::about::About;
use membership::flags;
use membership::tasks::{Reporter, Tasks};
use pki::keyring::Keyring;
use storage::{Change, Expect, KeyRange, RangeRequest, Revision, Store, WriteOutcome, WriteRequest};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::protections::{self, Compared, Protections};
use super::restart_turn::Turn;
use super::store::Opened;

const KEY: &str = "/registry/isopod-flags/values";
/// The name of the background task, whose error says why a server cannot follow.
const TASK: &str = "flags";

/// How soon a server looks again while the others are restarting, or after the store has failed to answer.
const SOON: Duration = Duration::from_millis(500);
/// How soon it looks again while it waits for an upgrade, or for an administrator.
const LATER: Duration = Duration::from_secs(10);
const READY_POLL: Duration = Duration::from_millis(100);

#[derive(Clone)]
pub struct Config {
    pub data_dir: PathBuf,
    pub server: String,
    /// Whether the cluster may have other servers. If not, only the protections are followed.
    pub has_others: bool,
    /// The flags that this server's configuration sets.
    pub own: Values,
    /// The flags that this server runs with.
    pub running: Values,
    pub protections: protections::Config,
    /// Fails unless this process would start again, and with other flags. It blocks.
    pub check_restart: Arc<dyn Fn() -> Result<()> + Send + Sync>,
    /// Cancelling it stops the server, and starts this process again.
    pub restart: CancellationToken,
}

#[derive(Clone)]
pub struct ClusterFlags {
    config: Config,
    store: Arc<dyn Store>,
    /// `None` with an external datastore.
    member: Option<Arc<Member>>,
    turn: Turn,
    protections: Protections,
}

/// The outcome of comparing this server's flags with the store's.
#[derive(Default)]
struct Synchronized {
    report: Report,
    must_restart: bool,
    is_held: bool,
    has_published_edits: bool,
    /// The revision of the store that was read.
    revision: Revision,
}

impl Synchronized {
    /// Adds the outcome for the protections.
    fn add(&mut self, protections: Compared) {
        self.report.sources.extend(protections.report.sources);
        self.report.warnings.extend(protections.report.warnings);
        self.report.is_pending |= protections.report.is_pending;
        self.must_restart |= protections.must_restart;
        self.is_held |= protections.is_held;
        self.has_published_edits |= protections.has_published;
    }
}

impl ClusterFlags {
    pub fn new(config: Config, opened: &Opened, keyring: &Arc<Keyring>) -> ClusterFlags {
        let turn = Turn { server: config.server.clone(), store: opened.store.clone() };
        let protections =
            Protections::new(config.protections.clone(), keyring.clone(), opened.member.clone());
        ClusterFlags { config, store: opened.store.clone(), member: opened.member.clone(), turn, protections }
    }

    /// Whether a starting server has outdated flags, and must restart before it serves. No failure with the
    /// cluster-wide flags stops the start: the running server tries again.
    pub async fn must_restart_first(&self) -> bool {
        self.write_report(&Report::default());
        let flags = self.synchronize(false).await;

        // If the server cannot use the cluster's protections, its next start fails with the reason.
        let Some(protections) =
            self.protections.synchronize(false).await.ok().filter(|now| !now.must_restart)
        else {
            tracing::info!("the cluster has other protections; starting again with them");
            return true;
        };

        match flags {
            Ok(mut synchronized) => {
                synchronized.add(protections);
                self.write_report(&synchronized.report);
                let restarts = synchronized.must_restart && self.check_restart().await.is_ok();
                if restarts {
                    tracing::info!("the cluster has other cluster-wide flags; starting again with them");
                }
                restarts
            }
            Err(error) => {
                tracing::warn!(
                    "failed to read the cluster-wide flags; starting with the last ones: {error:#}"
                );
                false
            }
        }
    }

    /// Follows the cluster's flags. The API server must be ready.
    pub fn start(mut self, components: &mut Supervisor, tasks: &Tasks) {
        self.protections.follow_edits(tasks);
        let context = (self, tasks.register(TASK));
        components.keep_running("cluster-flags", move |shutdown| {
            let (this, task) = context.clone();
            async move {
                shutdown.run_until_cancelled(this.follow(&task)).await;
                Ok(())
            }
        });
    }

    async fn follow(&self, task: &Reporter) {
        let mut awaits_others = false;
        let mut complaint = String::new();
        let mut failing_since = None;
        loop {
            let Err(error) = self.round(task, &mut awaits_others).await else {
                failing_since = None;
                continue;
            };

            let text = format!("{error:#}");
            if text != complaint {
                tracing::warn!("failed to synchronize the cluster-wide flags, and will try again: {text}");
                complaint = text;
            }

            // An election fails a round too. An error that lasts, as with a full disk, must end the wait of `isopod up`.
            if failing_since.get_or_insert_with(Instant::now).elapsed() >= LATER {
                task.report([format!("this server cannot follow the cluster-wide flags: {complaint}")]);
            }
            sleep(SOON).await;
        }
    }

    /// Does what is due, and returns when something may have changed. `awaits_others` is true from this server's
    /// publication of an edit until the others have followed.
    async fn round(&self, task: &Reporter, awaits_others: &mut bool) -> Result<()> {
        self.turn.end().await?;
        let is_ready = progress::is_ready();
        let mut state = self.synchronize(is_ready).await?;
        let protections = self.protections.synchronize(is_ready).await?;
        let problems = protections.problems.clone();
        state.add(protections);
        *awaits_others |= state.has_published_edits;

        let obstacle = if state.must_restart { Some(self.restart_in_turn().await?) } else { None };
        let mut pause = (state.is_held || obstacle.is_some()).then_some(LATER);
        state.report.is_pending &= obstacle.is_none();
        state.report.warnings.extend(obstacle.clone());
        // The others cannot follow protections that only this server has.
        let digest = problems.is_empty().then_some(self.config.protections.running.digest.as_str());
        task.report(obstacle.into_iter().chain(problems));

        if *awaits_others {
            *awaits_others = self.add_followers(digest, &mut state.report).await?;
            let interval = if state.report.restarting.is_empty() { LATER } else { SOON };
            pause = awaits_others.then_some(interval).or(pause);
        }
        self.write_report(&state.report);

        tokio::select! {
            changed = self.changed(state.revision), if self.config.has_others => changed?,
            () = self.protections.changed() => {}
            () = until_ready(), if !is_ready => {}
            () = sleep(pause.unwrap_or_default()), if pause.is_some() => {}
        }
        Ok(())
    }

    /// Copies the cluster's flags to the disk, and publishes this server's edits if it `is_ready` with them.
    async fn synchronize(&self, is_ready: bool) -> Result<Synchronized> {
        let Config { data_dir, has_others, own, running, .. } = &self.config;
        if !has_others {
            return Ok(Synchronized::default());
        }

        let (stored, expect, revision) = self.read().await?;
        let copy = self.member.as_deref().map(flags::read_copy).unwrap_or_default();
        let mut local = self.local(stored.as_ref(), &copy);

        let is_settled = stored == Some(local.merged(own));
        let upgrade = if is_settled { None } else { self.unfinished_upgrade().await };
        local.is_held = upgrade.is_some();

        let had_edits = local.has_edits(own);
        if !local.is_held {
            if !had_edits || is_ready && local.wanted(own) == *running {
                local.cluster = local.merged(own);
                local.seen = if is_ready { own.clone() } else { local.seen };
            }
            if stored.as_ref() != Some(&local.cluster) {
                self.write(&local.cluster, expect).await?;
            }
            if let Some(member) = &self.member {
                flags::write_copy(member, &complete(&local.cluster.values())).await?;
            }
        }
        local.write(data_dir)?;
        self.record_in_marker(&local)?;

        let mut report = local.report(own);
        if let Some(upgrade) = upgrade.filter(|_| local.has_edits(own)) {
            report.warnings.push(format!(
                "this server's change of the cluster-wide flags waits for the end of the upgrade: {upgrade}"
            ));
        }
        Ok(Synchronized {
            report,
            must_restart: local.wanted(own) != *running,
            is_held: local.is_held,
            has_published_edits: had_edits && !local.has_edits(own),
            revision,
        })
    }

    /// This server's record, with the cluster's present flags. If the store has none yet, they are those of the `copy`,
    /// which a store can have without them, or else this server's.
    fn local(&self, stored: Option<&Stored>, copy: &Values) -> Local {
        let Config { data_dir, server, own, running, .. } = &self.config;
        let first = || Stored::default().with_values(running).with_values(copy);

        // After a join or an upgrade, a flag that differs may be outdated. Only a server without others must mean it.
        let is_alone = self.member.as_ref().is_some_and(|member| member.engine.members().len() == 1);
        let unrecorded = || if is_alone && !copy.is_empty() { Values::new() } else { own.clone() };
        Local {
            server: server.clone(),
            cluster: stored.cloned().unwrap_or_else(first),
            seen: Local::read(data_dir).map_or_else(unrecorded, |local| local.seen),
            running: running.clone(),
            is_held: false,
        }
    }

    /// Says why the flags cannot change at present.
    async fn unfinished_upgrade(&self) -> Option<String> {
        if on_trial::is_on_trial() {
            return Some("this server is trying a new release".into());
        }
        let servers = flags::servers(self.member.as_ref()?).await;
        flags::on_trial(&servers).map(|name| format!("server {name} is trying a new release"))
    }

    /// Keeps the cluster's values in the marker, where a restore looks for them.
    fn record_in_marker(&self, local: &Local) -> Result<()> {
        let running = &self.config.running;
        if local.is_held || complete(&local.cluster.values()) != *running {
            return Ok(());
        }

        Marker::update(&self.config.data_dir, |marker| {
            marker.flags.retain(|flag, _| !running.contains_key(flag));
            marker.flags.extend(running.clone().into_iter().filter(|(_, value)| !value.is_empty()));
        })
    }

    /// Restarts this server when its turn has come. Returns only if it would not start again, with the reason.
    async fn restart_in_turn(&self) -> Result<String> {
        self.turn.take(self.member.as_deref()).await?;
        if let Err(error) = self.check_restart().await {
            self.turn.end().await?;
            return Ok(format!(
                "this server cannot restart with the cluster-wide flags, and keeps its last ones: {error:#}"
            ));
        }

        tracing::info!("the cluster-wide flags have changed; restarting this server");
        self.config.restart.cancel();
        std::future::pending().await
    }

    async fn check_restart(&self) -> Result<()> {
        let check = self.config.check_restart.clone();
        tokio::task::spawn_blocking(move || check()).await?
    }

    /// Adds the running servers that do not serve with this server's flags yet, or with the protections of
    /// `digest`. Returns whether there are any.
    async fn add_followers(&self, digest: Option<&str>, report: &mut Report) -> Result<bool> {
        let Some(member) = &self.member else { return Ok(false) };
        let servers = flags::servers(member).await;
        let restarting = self.turn.holder().await?;

        let mut has_followers = false;
        for (name, about) in servers {
            let behind = about.filter(|about| self.is_behind(about, digest));
            if behind.is_none() && restarting.as_ref() != Some(&name) {
                continue;
            }

            has_followers = true;
            let task = behind.and_then(|about| about.tasks.into_iter().find(|task| task.name == TASK));
            match task.and_then(|task| task.error) {
                Some(error) => report.warnings.push(format!("server {name} reports: {error}")),
                None => report.restarting.push(name),
            }
        }
        Ok(has_followers)
    }

    /// Whether the server with this report runs with other flags than this one, or without the protections of `digest`.
    fn is_behind(&self, about: &About, digest: Option<&str>) -> bool {
        flags::differences(&self.config.running, &about.settings).is_some()
            || about.protections.as_deref().zip(digest).is_some_and(|(theirs, own)| theirs != own)
    }

    /// The cluster's flags, what a write must expect, and the store's revision.
    async fn read(&self) -> Result<(Option<Stored>, Expect, Revision)> {
        let response = self.store.range(RangeRequest::new(KeyRange::key(KEY))).await?;
        let Some(kv) = response.kvs.first() else { return Ok((None, Expect::Absent, response.revision)) };
        let stored = serde_json::from_slice(&kv.value).with_context(|| format!("read {KEY}"))?;
        Ok((Some(stored), Expect::ModRevision(kv.mod_revision), response.revision))
    }

    async fn write(&self, flags: &Stored, expect: Expect) -> Result<()> {
        let change = Change::Put { value: serde_json::to_vec(flags)?.into(), lease: 0 };
        let outcome = self.store.write(WriteRequest { key: KEY.into(), expect, change }).await?;
        ensure!(matches!(outcome, WriteOutcome::Written { .. }), "another server has changed them meanwhile");
        Ok(())
    }

    /// Returns when the flags are written after `revision`.
    async fn changed(&self, revision: Revision) -> Result<()> {
        let mut batches = self.store.watch(KeyRange::key(KEY), revision + 1).await?;
        while let Some(batch) = batches.next().await {
            if !batch?.events.is_empty() {
                return Ok(());
            }
        }
        bail!("the watch has ended")
    }

    fn write_report(&self, report: &Report) {
        let data_dir = &self.config.data_dir;
        let known = Report::read(data_dir).warnings;
        for warning in report.warnings.iter().filter(|warning| !known.contains(warning)) {
            tracing::warn!("{warning}");
        }

        if let Err(error) = report.write_for_flags(data_dir) {
            tracing::warn!("isopod status may show outdated flags: {error:#}");
        }
    }
}

async fn until_ready() {
    while !progress::is_ready() {
        sleep(READY_POLL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::server::testing::{read_text, store_with};

    #[tokio::test]
    async fn the_released_flags_in_the_store_keep_their_authors_and_their_form() {
        let sample = include_str!("../../tests/released/flags-values.txt");
        let (key, value) = sample.trim_end().split_once('\n').unwrap();
        let directory = tempfile::tempdir().unwrap();
        let store = store_with(directory.path(), key, value).await;

        let config = Config {
            data_dir: directory.path().to_owned(),
            server: "b".into(),
            has_others: true,
            own: Values::new(),
            running: Values::new(),
            protections: protections::Config::new(
                Default::default(),
                Default::default(),
                Arc::new(|| anyhow::Ok(())),
            ),
            check_restart: Arc::new(|| anyhow::Ok(())),
            restart: CancellationToken::new(),
        };
        let turn = Turn { server: "b".into(), store: store.clone() };
        let keyring = Arc::new(Keyring::single(directory.path()));
        let protections = Protections::new(config.protections.clone(), keyring, None);
        let server = ClusterFlags { config, store: store.clone(), member: None, turn, protections };

        let (stored, expect, _) = server.read().await.unwrap();
        let stored = stored.unwrap();
        assert_eq!(stored.values()["disable"], "ingress");
        assert_eq!(stored.flags["disable"].server, "a");

        server.write(&stored, expect).await.unwrap();
        assert_eq!(read_text(&*store, key).await.as_deref(), Some(value));
    }
}
