//! The cluster that a command means: the default one of this machine, a named one, one of `--nodes`, or one elsewhere.

mod advice;
mod choice;
mod diagnosis;
mod expiry;
mod local;
mod outage;
mod probe;
mod refusal;
mod repeated_flags;
mod resolve;
mod role;
#[cfg(test)]
mod tests;

use std::fmt::{self, Display};
use std::path::{Path, PathBuf};

use anyhow::{Result, bail};
use host::privileges::NEEDS_ROOT;
use nix::unistd::{Uid, User};

pub use self::advice::is_under_sudo;
pub use self::choice::UserFiles;
use self::choice::{Choice, GET_KUBECONFIG};
use self::local::Relation;
pub use self::local::{Local, Machine, holds_cluster};
pub use self::outage::Outage;
pub use self::refusal::WorksOn;
pub use self::role::Role;
use crate::cli::server::ServerParts;
use crate::settings::{ClusterPaths, Settings};

/// Where a command looks for its cluster if no flag selects one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// On this machine, whatever `KUBECONFIG` says.
    Machine,
    /// In `KUBECONFIG`, then on this machine.
    Server,
    /// In `KUBECONFIG`, then on this machine if the user may administer its cluster, then in `~/.kube/config`.
    Admin,
    /// In `KUBECONFIG`, then in the default cluster's kubeconfig, then in `~/.kube/config`.
    Api,
}

/// What a command needs of its cluster.
#[derive(Clone, Copy, Debug)]
pub struct Need {
    pub scope: Scope,
    /// Whether the command makes sense before the cluster exists, as a restore does.
    pub may_be_new: bool,
}

/// One cluster, and this user's ways to it. A way that is closed gives the reason when a command asks for it.
#[derive(Clone)]
pub struct Installation {
    settings: Settings,
    /// It is this cluster only if `relation` says so.
    local: Local,
    relation: Relation,
    choice: Result<Choice, Outage>,
    /// Whether no flag or variable has selected it.
    is_default: bool,
    /// A cluster of this machine with the same CA. The kubeconfig may reach it through a forwarded port.
    with_same_keys: Option<Local>,
}

impl Installation {
    pub fn resolve(settings: Settings, need: Need) -> Result<Installation, Outage> {
        resolve::resolve(settings, need, &UserFiles::from_environment())
    }

    /// The cluster that `up` is to start. Fails if another one runs with its run directory.
    pub fn to_start(settings: &Settings) -> Result<Local> {
        let need = Need { scope: Scope::Machine, may_be_new: true };
        Installation::resolve(settings.clone(), need)?.local().cloned()
    }

    fn new(
        settings: Settings,
        local: Local,
        relation: Relation,
        choice: Result<Choice, Outage>,
    ) -> Installation {
        Installation { settings, local, relation, choice, is_default: false, with_same_keys: None }
    }

    /// The cluster's name, which is that of its context, and where it is.
    pub fn name(&self) -> String {
        let own = self.local.merged_context();
        match &self.choice {
            Ok(choice) if !self.is_local() => format!("{} at {}", choice.context(), choice.server()),
            _ if self.local.name.is_some() || self.local.data_dir == Path::new(crate::settings::DATA_DIR) => {
                format!("{own} on this machine")
            }
            _ => format!("{own} in {} on this machine", self.local.data_dir.display()),
        }
    }

    /// Shows which cluster is about to be changed.
    pub fn announce(&self) {
        terminal::note!("Cluster: {}", self.name_for_plan());
    }

    /// The name to show above a plan. Warns if sudo has changed which cluster that is.
    pub fn name_for_plan(&self) -> String {
        if let Some(own) = self.choice_before_sudo() {
            terminal::note!(
                "isopod: warning: sudo does not follow your context {} at {}. For that cluster, omit sudo or pass \
                 --kubeconfig {}",
                own.context(),
                own.server(),
                terminal::shell_word(&own.files())
            );
        }
        self.name()
    }

    /// The current context of the user who ran sudo, if that is another cluster and the user has not chosen this one.
    fn choice_before_sudo(&self) -> Option<Choice> {
        let uid = std::env::var("SUDO_UID").ok().filter(|_| self.is_default)?.parse().ok()?;
        let home = User::from_uid(Uid::from_raw(uid)).ok()??.dir;
        let own = Choice::read(&[home.join(".kube/config")], None).ok()?;

        let authorities = self.choice.as_ref().ok()?.authorities();
        own.authorities().iter().all(|authority| !authorities.contains(authority)).then_some(own)
    }

    /// The cluster that commands of `scope` mean, if that is another one and the user has not selected this one.
    pub fn other_in(&self, scope: Scope) -> Option<Installation> {
        self.other_for(scope, &UserFiles::from_environment())
    }

    /// For a command that does not follow `KUBECONFIG`.
    pub fn warn_of_other_kubeconfig(&self) {
        if let Some(other) = self.other_in(Scope::Server) {
            terminal::note!(
                "isopod: warning: this command uses the cluster {self}, although your variables lead to {other}. Choose a \
                 cluster with --name or --data-dir"
            );
        }
    }

    fn other_for(&self, scope: Scope, user: &UserFiles) -> Option<Installation> {
        if self.has_local_selector() {
            return None;
        }

        let other = resolve::resolve(self.settings.clone(), Need { scope, may_be_new: false }, user).ok()?;
        let is_own = other.probably_local().is_some_and(|local| local.data_dir == self.local.data_dir);
        (!is_own).then_some(other)
    }

    /// The cluster of this machine that this is or may be. It is enough for a refusal, but not for a change.
    pub fn probably_local(&self) -> Option<&Local> {
        self.is_local().then_some(&self.local).or(self.with_same_keys.as_ref())
    }

    /// Whether `~/.kube/config` has the context that `isopod kubeconfig merge` makes for this machine's default cluster.
    pub fn is_merged(&self, user: &UserFiles) -> bool {
        let merged = Choice::read(user.home.as_slice(), Some(&self.local.merged_context()));
        let leads_here = |choice: Choice| match self.local.relation(&choice) {
            Relation::Same => true,
            Relation::Unknown => self.local.may_serve(&choice),
            _ => false,
        };
        !self.has_local_selector() && merged.is_ok_and(leads_here)
    }

    /// Whether a flag or variable selects among the clusters of this machine.
    pub fn has_local_selector(&self) -> bool {
        resolve::LOCAL_SELECTORS.iter().any(|flag| self.settings.is_given(flag))
    }

    /// A client of an API server that has just answered and accepted its credentials.
    pub async fn client(&self) -> Result<kube::Client, Outage> {
        let choice = self.choice.as_ref().map_err(Outage::clone)?;
        let config = choice.config().await?;
        let client = choice.client(config.clone()).await?;

        let Err(error) = probe::get(&client, "/api").await else { return Ok(client) };
        let on_this_machine =
            if self.is_local() { self.local.outage_among_peers(&config).await } else { None };
        let on_this_machine = on_this_machine.or_else(|| probe::stopped_test_cluster(&config));
        Err(on_this_machine.unwrap_or_else(|| probe::explain(&error, &config).with([choice.source()])))
    }

    /// The address and credentials of the API server, which may not answer.
    pub async fn kube_config(&self) -> Result<kube::Config, Outage> {
        self.choice.as_ref().map_err(Outage::clone)?.config().await
    }

    /// The file with the credentials, which may be missing. On a worker without another, it is the kubelet's.
    pub fn kubeconfig_path(&self) -> PathBuf {
        let chosen =
            self.choice.as_ref().ok().and_then(|choice| choice.paths.iter().find(|path| path.exists()));
        chosen.cloned().unwrap_or_else(|| self.local.own_kubeconfig())
    }

    /// Whether this machine is known to be part of the cluster.
    pub fn is_local(&self) -> bool {
        self.relation == Relation::Same
    }

    /// The cluster's files and processes. Fails if it is elsewhere, or if its records cannot be trusted.
    pub fn local(&self) -> Result<&Local> {
        self.data_dir()?;
        match &self.local.run_dir_owner {
            Some(owner) => Err(other_data_dir(&self.local, owner).into()),
            None => Ok(&self.local),
        }
    }

    /// As [`Installation::local`], but without what cannot be read, for commands that change nothing.
    pub fn readable_local(&self) -> Result<&Local> {
        match self.relation {
            Relation::Same => Ok(&self.local),
            Relation::Unknown => bail!("{NEEDS_ROOT} on a server of the cluster {self}"),
            _ => bail!(
                "this command works only on a machine of the cluster {self}, which {} leads to, so nothing was changed. \
                 Run it there. For a cluster of this machine, unset KUBECONFIG, or pass only its --name or --data-dir",
                self.kubeconfig_path().display()
            ),
        }
    }

    /// The machine of a node, if it is this one or, as far as this user can tell, seems to be.
    pub fn machine_of(&self, node: &str) -> Option<&Machine> {
        let machine = self.local.machines.iter().find(|machine| machine.name.as_deref() == Some(node));
        machine.filter(|_| self.relation != Relation::Foreign)
    }

    /// The data directory of the server or agent; with `--nodes`, that of the first node.
    pub fn data_dir(&self) -> Result<&Path> {
        let local = self.readable_local()?;
        if let Some(unread) = &local.unread {
            bail!("{unread}");
        }

        // The file that cannot be read may name another directory.
        let is_certain = local.first().record.is_some() || self.settings.is_given("data-dir");
        if let Some(unread) = self.settings.unread.as_ref().filter(|unread| !unread.is_denied || !is_certain)
        {
            bail!("{unread}");
        }
        Ok(&local.first().data_dir)
    }

    /// The server's settings, with the directories and the node name that it really has.
    pub fn server(&self) -> Result<ServerParts> {
        self.data_dir()?;
        self.settings.check_complete()?;
        self.readable_server()
    }

    /// As [`Installation::server`], from the files that this user may read. For a cluster elsewhere, they are
    /// still this machine's.
    pub fn readable_server(&self) -> Result<ServerParts> {
        if let Some(unread) =
            self.settings.unread.as_ref().filter(|unread| self.is_local() && !unread.is_denied)
        {
            bail!("{unread}");
        }

        let first = self.local.first();
        let paths = ClusterPaths {
            data_dir: first.data_dir.clone(),
            run_dir: first.run_dir.clone(),
            kubeconfig: self.local.kubeconfig.clone(),
        };
        let uses_own_name = self.local.plan.is_some() || !self.settings.is_given("node-name");
        ServerParts::of_existing(&self.settings, paths, first.name.clone().filter(|_| uses_own_name))
    }

    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    /// The cluster that flags such as `data-dir=/a run-dir=/b` select, without this machine's configuration.
    #[cfg(test)]
    pub fn of(flags: &str) -> Installation {
        let command_line = crate::settings::pairs(&format!("config=/dev/null {flags}"));
        let input = crate::settings::Input { command_line, ..Default::default() };
        let settings = Settings::load(input, crate::settings::Reader::Command);
        Installation::resolve(settings, Need { scope: Scope::Machine, may_be_new: true }).unwrap()
    }
}

impl Display for Installation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name())
    }
}

fn other_data_dir(local: &Local, recorded: &Path) -> Outage {
    let text = format!(
        "The cluster of the run directory {} keeps its data in {}, not in {}.",
        local.run_dir.display(),
        recorded.display(),
        local.data_dir.display()
    );
    let fix = "Pass only the --name of the cluster you mean, or both its --data-dir and its --run-dir.";
    Outage::new("contradicting-selectors", text, fix)
}
