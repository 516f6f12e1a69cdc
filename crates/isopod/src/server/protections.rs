//! Compares the protections that a server runs with to the cluster's, and publishes its edits of them. The loop in
//! [`super::cluster_flags`] calls it, and restarts the server.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use apimachinery::status::Status;
use cluster_settings::Report;
use cluster_settings::protections::{self, InForce, Objection, Own, Resolved};
use etcd::rpc::Member;
use futures::FutureExt as _;
use host::on_trial;
use membership::tasks::{Reporter, Tasks};
use membership::version::{Release, unfinished_upgrade_to};
use parking_lot::Mutex;
use pki::keyring::Keyring;
use tokio::sync::Notify;

/// The first release whose servers follow the cluster's protections.
const SHARED_SINCE: Release = (0, 8);
/// How soon the other servers learn of an edit of a file that the API server reads again without a restart.
const READ_FILES_EVERY: Duration = Duration::from_secs(3);
/// The name of the background task, whose error says why such an edit is refused.
const TASK: &str = "policy-files";

#[derive(Clone)]
pub struct Config {
    /// The protections that this server has started with.
    pub running: InForce,
    state: Arc<Mutex<State>>,
    /// Fails if the API server would refuse this server's files as they are now. It blocks.
    check_files: Arc<dyn Fn() -> Result<()> + Send + Sync>,
}

struct State {
    /// This server's side, with the latest valid edits of the files that the API server reads again.
    side: protections::Config,
    /// The latest invalid edit, which need not be checked again.
    refused: Option<Refused>,
}

struct Refused {
    edit: Result<Own, String>,
    why: String,
}

impl Config {
    pub fn new(
        side: protections::Config,
        running: InForce,
        check_files: Arc<dyn Fn() -> Result<()> + Send + Sync>,
    ) -> Config {
        Config { running, state: Arc::new(Mutex::new(State { side, refused: None })), check_files }
    }

    /// Whether this server or its cluster has ever had a protection.
    pub fn are_used(&self) -> bool {
        let side = self.side();
        !side.own.is_empty() || protections::exist(&side.data_dir)
    }

    /// What the other servers learn of this server's protections, and how it judges those of a new server.
    pub fn for_membership(&self) -> membership::Protections {
        let config = self.clone();
        let check_join = move |offer: Option<&membership::Settings>| {
            let resolved = config.resolve().map_err(|error| Status::internal(format!("{error:#}")))?;
            match resolved.objection(offer) {
                None => Ok(()),
                // The new server asks again.
                Some(objection @ Objection::NotShared(_)) => {
                    Err(Status::service_unavailable(objection.to_string()))
                }
                Some(objection) => Err(Status::bad_request(objection.to_string())),
            }
        };

        membership::Protections {
            offer: self.side().own.offer(),
            digest: Some(self.running.digest.clone()),
            check_join: Some(Arc::new(check_join)),
        }
    }

    fn side(&self) -> protections::Config {
        self.state.lock().side.clone()
    }

    fn resolve(&self) -> Result<Resolved> {
        protections::resolve(&self.side())
    }

    fn refused_edit(&self) -> Option<Result<Own, String>> {
        self.state.lock().refused.as_ref().map(|refused| refused.edit.clone())
    }

    /// Says why the latest edit of a file is refused, if it is.
    fn refusal(&self) -> Option<String> {
        self.state.lock().refused.as_ref().map(|refused| refused.why.clone())
    }

    /// Takes an edit of the files that the API server reads again, if it is valid.
    async fn reload_files(&self) -> Result<()> {
        let own = self.side().own;
        let Some(edit) = own.reloaded() else {
            self.state.lock().refused = None;
            return Ok(());
        };
        if self.refused_edit().as_ref() == Some(&edit) {
            return Ok(());
        }

        let mut checked = edit.clone();
        if checked.is_ok() {
            let check = self.check_files.clone();
            if let Err(error) = tokio::task::spawn_blocking(move || check()).await? {
                checked = Err(format!("{error:#}"));
            }
        }
        if own.reloaded().as_ref() != Some(&edit) {
            // The check may have seen another edit.
            return Ok(());
        }

        let mut state = self.state.lock();
        match checked {
            Ok(edited) => (state.side.own, state.refused) = (edited, None),
            Err(why) => {
                tracing::warn!("the cluster does not take an edited file: {why}");
                state.refused = Some(Refused { edit, why });
            }
        }
        Ok(())
    }
}

/// The outcome of comparing this server's protections with the cluster's.
pub struct Compared {
    pub report: Report,
    /// Why the servers cannot have the same protections.
    pub problems: Vec<String>,
    pub must_restart: bool,
    /// Whether they cannot be shared yet, because an upgrade is under way.
    pub is_held: bool,
    pub has_published: bool,
}

#[derive(Clone)]
pub struct Protections {
    config: Config,
    keyring: Arc<Keyring>,
    /// `None` unless the store is replicated.
    member: Option<Arc<Member>>,
    keys_changed: Arc<Notify>,
    /// `None` until the server serves, and if it has no file that the API server reads again.
    task: Option<Reporter>,
}

impl Protections {
    pub fn new(config: Config, keyring: Arc<Keyring>, member: Option<Arc<Member>>) -> Protections {
        Protections { config, keyring, member, keys_changed: Arc::default(), task: None }
    }

    /// Makes [`Protections::changed`] notice the other servers' edits, and reports this server's invalid ones in `tasks`.
    pub fn follow_edits(&mut self, tasks: &Tasks) {
        self.task = self.config.side().own.has_reloaded_files().then(|| tasks.register(TASK));

        let changed = self.keys_changed.clone();
        self.keyring.on_change(Box::new(move || {
            changed.notify_one();
            std::future::ready(Ok(())).boxed()
        }));
    }

    /// Updates this server's copies of the cluster's files. Publishes its edits if it `is_ready` with them.
    pub async fn synchronize(&self, is_ready: bool) -> Result<Compared> {
        self.config.reload_files().await?;
        if let Some(task) = &self.task {
            task.report(self.config.refusal());
        }

        let resolved = self.config.resolve()?;
        let wanted = resolved.in_force()?;
        let must_restart = wanted != self.config.running;
        let upgrade = if resolved.is_first() { self.unfinished_upgrade().await } else { None };

        let publishes = is_ready && !must_restart && upgrade.is_none();
        if publishes {
            resolved.publish(&self.keyring).await.context("share this server's protections")?;
            // The record has them now, and a second use would override another server's edit.
            let mut state = self.config.state.lock();
            state.side.insisted.clear();
            state.side.displaced.clear();
        }

        let mut report = resolved.report(&wanted);
        report.is_pending &= !publishes && upgrade.is_none();
        if let Some(upgrade) = upgrade.as_ref().filter(|_| resolved.is_pending()) {
            report.sources.clear();
            report.warnings.push(format!(
                "the other servers get this server's settings for admission, audit, authentication and --tls-san at the \
                 end of the upgrade: {upgrade}"
            ));
        }

        Ok(Compared {
            report,
            problems: resolved.problems(),
            must_restart,
            is_held: upgrade.is_some(),
            has_published: publishes && resolved.is_pending(),
        })
    }

    /// Says why some server may not follow the protections, or must not be restarted for them.
    async fn unfinished_upgrade(&self) -> Option<String> {
        if on_trial::is_on_trial() {
            return Some("this server is trying a new release".into());
        }
        unfinished_upgrade_to(SHARED_SINCE, &membership::flags::servers(self.member.as_ref()?).await)
    }

    /// Returns when another server may have changed the protections, or a file of this server may have been edited.
    pub async fn changed(&self) {
        let own = self.config.side().own;
        let edited = async {
            loop {
                tokio::time::sleep(READ_FILES_EVERY).await;
                if own.reloaded() != self.config.refused_edit() {
                    break;
                }
            }
        };

        tokio::select! {
            () = self.keys_changed.notified() => {}
            () = edited, if own.has_reloaded_files() => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_invalid_edit_fails_its_own_task_until_it_is_corrected() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("authentication.yaml");
        std::fs::write(&file, "jwt: []").unwrap();

        let own = Own::read([("authentication-config".to_owned(), vec![file.display().to_string()])].into());
        let side = protections::Config { data_dir: directory.path().to_owned(), own, ..Default::default() };
        let refuse = || -> Result<()> { anyhow::bail!("unknown field") };
        let config = Config::new(side, InForce::default(), Arc::new(refuse));
        let mut server = Protections::new(config, Arc::new(Keyring::single(directory.path())), None);
        let tasks = Tasks::new("a".into());
        server.follow_edits(&tasks);

        for (text, is_refused) in [("jwt: [", true), ("jwt: []", false), ("jtw: []", true)] {
            std::fs::write(&file, text).unwrap();
            let compared = server.synchronize(false).await.unwrap();

            assert_eq!(tasks.list()[0].error.is_some(), is_refused, "{text}");
            assert!(compared.problems.is_empty(), "{text}");
        }
    }
}
