//! Decides which cluster a command means. Flags override variables, and those override defaults. Two flags, or two
//! variables, that name different clusters are refused.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::slice;

use super::choice::{Choice, UserFiles};
use super::local::{Relation, is_same_path, may_exist};
use super::{Installation, Local, Need, Outage, Scope};
use crate::settings::{Origin, RUN_DIR, Settings};
use host::run_dir::{self, Record};
use host::witness;
use local_cluster::Plan;

/// The flags that choose among the clusters of this machine.
pub(super) const LOCAL_SELECTORS: [&str; 4] = ["name", "data-dir", "run-dir", "config"];

pub fn resolve(settings: Settings, need: Need, user: &UserFiles) -> Result<Installation, Outage> {
    let local = Local::find(&settings);
    let mut search = Search { settings, need, user, local };
    let run_dir = &search.local.run_dir;
    if need.may_be_new && run_dir::server(run_dir).is_none() && matches!(Plan::of_run_dir(run_dir), Ok(None))
    {
        // A new or restored cluster may take over the run directory of a server that has ended.
        search.local.run_dir_owner = None;
    }

    let installation = search.run()?;
    super::repeated_flags::check(&installation, need)?;
    tracing::debug!(cluster = installation.name(), scope = ?need.scope, "chose the cluster");
    Ok(installation)
}

struct Search<'a> {
    settings: Settings,
    need: Need,
    user: &'a UserFiles,
    /// The cluster of this machine that the settings name.
    local: Local,
}

impl Search<'_> {
    fn run(&self) -> Result<Installation, Outage> {
        let kubeconfig = self.remote_selector("kubeconfig").map(PathBuf::from);
        let context = self.remote_selector("context");
        let kubeconfig = kubeconfig.or_else(|| self.other_written_kubeconfig());
        if kubeconfig.is_some() || context.is_some() {
            return self.by_kubeconfig_flags(kubeconfig, context);
        }

        let has_flag = self.has_local_flag() || self.settings.is_on_command_line("write-kubeconfig");
        match &self.user.listed[..] {
            _ if has_flag => self.here(),
            _ if self.need.scope == Scope::Machine => self.by_default(),
            [] => self.by_default(),
            [path] if is_same_path(path, &self.local.kubeconfig) => self.here(),
            listed => self.by_kubeconfig_variable(listed),
        }
    }

    fn has_local_flag(&self) -> bool {
        LOCAL_SELECTORS.iter().any(|flag| self.settings.is_on_command_line(flag))
    }

    fn has_local_selector(&self) -> bool {
        LOCAL_SELECTORS.iter().any(|flag| self.settings.is_given(flag))
    }

    /// `--kubeconfig` or `--context`, unless a variable or file sets it and something else overrides that.
    fn remote_selector(&self, flag: &str) -> Option<&str> {
        let is_overridden = self.has_local_flag() || self.need.scope == Scope::Machine;
        self.settings.value(flag).filter(|_| self.settings.is_on_command_line(flag) || !is_overridden)
    }

    /// `--write-kubeconfig` if it may be another cluster's. It then selects as `--kubeconfig` does.
    fn other_written_kubeconfig(&self) -> Option<PathBuf> {
        let path = self.settings.paths().kubeconfig;
        let is_candidate =
            self.settings.is_given("write-kubeconfig") && !self.need.may_be_new && self.local.has_data();
        if !is_candidate {
            return None;
        }

        // Scripts repeat the flags of `up`: on agents, which write no kubeconfig, and after a start that failed.
        let is_repeated = self.has_local_selector()
            && (self.need.scope == Scope::Machine
                || !path.exists()
                || witness::names(&path, &self.local.first().data_dir).unwrap_or(true));
        let is_recorded = self.local.first().record.as_ref().is_some_and(|record| record.kubeconfig == path);
        (!is_repeated && !is_recorded).then_some(path)
    }

    fn by_kubeconfig_flags(
        &self,
        path: Option<PathBuf>,
        context: Option<&str>,
    ) -> Result<Installation, Outage> {
        let is_own =
            context.is_none() && path.as_ref().is_some_and(|path| is_same_path(path, &self.local.kubeconfig));
        let is_written = self.settings.is_given("write-kubeconfig") && !self.has_local_selector();
        let choice = match &path {
            Some(path) if is_own && !is_written && File::open(path).is_err() => return self.here(),
            Some(path) => Choice::read(slice::from_ref(path), context)?,
            None if self.user.listed.is_empty() => self.first_usual_file(context)?,
            None => Choice::read(&self.user.listed, context)?,
        };

        let is_flag = ["kubeconfig", "context", "write-kubeconfig"]
            .iter()
            .any(|flag| self.settings.is_on_command_line(flag));
        let must_agree = if is_flag { self.has_local_flag() } else { self.has_local_selector() };
        match self.local.relation(&choice) {
            Relation::Absent if is_own => self.here(),
            _ if !must_agree => Ok(self.wherever(choice)),
            Relation::Same => self.here_with(Ok(choice)),
            Relation::Unknown if choice.context() == self.local.merged_context() => {
                self.here_with(Ok(choice))
            }
            Relation::Unknown => Err(self.local.without_kubeconfig()),
            _ => Err(self.contradiction(&choice)),
        }
    }

    fn by_kubeconfig_variable(&self, listed: &[PathBuf]) -> Result<Installation, Outage> {
        let choice = Choice::read(listed, None);
        // For a client of the API, variables for directories only say where this machine keeps its cluster.
        let is_selected =
            self.settings.is_given("name") || (self.has_local_selector() && self.need.scope != Scope::Api);
        let choice = match choice {
            choice if !is_selected => return Ok(self.wherever(choice?)),
            Ok(choice) => choice,
            Err(_) => return self.here(),
        };

        match self.local.relation(&choice) {
            Relation::Same => self.here_with(Ok(choice)),
            Relation::Foreign => Err(self.contradiction(&choice)),
            Relation::SameKeys => self.here(),
            _ if self.settings.is_given("name") || self.need.scope == Scope::Server => self.here(),
            _ => Ok(self.wherever(choice)),
        }
    }

    fn by_default(&self) -> Result<Installation, Outage> {
        let is_denied = File::open(&self.local.kubeconfig).is_err() && may_exist(&self.local.kubeconfig);
        let is_usable = self.local.exists() && !is_denied;
        let is_here = match self.need.scope {
            Scope::Machine | Scope::Server => true,
            Scope::Admin => is_usable || self.has_local_selector() || self.names_storage(),
            Scope::Api => self.settings.is_given("name") || (is_usable && self.has_local_selector()),
        };

        let mut installation = match self.usual_files().next() {
            Some(path) if !is_here && *path != self.local.kubeconfig => {
                self.wherever(self.first_usual_file(None)?)
            }
            _ => self.here()?,
        };
        installation.is_default = !self.has_local_selector();
        Ok(installation)
    }

    /// Whether the user names a bucket, repository or directory, which can be listed before there is a cluster.
    fn names_storage(&self) -> bool {
        ["backup-repository", "etcd-s3", "etcd-snapshot-dir"].iter().any(|flag| self.settings.is_given(flag))
    }

    /// Scripts rely on the first two, so the configuration of a server on this machine must not redirect them.
    fn usual_files(&self) -> impl Iterator<Item = &PathBuf> {
        let files = [Some(&self.user.system), self.user.home.as_ref(), Some(&self.local.kubeconfig)];
        files.into_iter().flatten().filter(|path| File::open(path).is_ok())
    }

    fn first_usual_file(&self, context: Option<&str>) -> Result<Choice, Outage> {
        let mut failure = None;
        for path in self.usual_files() {
            match Choice::read(slice::from_ref(path), context) {
                Err(outage) if context.is_some() => failure = Some(outage),
                choice => return choice,
            }
        }
        Err(failure.unwrap_or_else(|| self.local.without_kubeconfig()))
    }

    /// The cluster of this machine that the settings name, with its administrator's credentials.
    fn here(&self) -> Result<Installation, Outage> {
        match self.own_credentials() {
            // The usual path, or the usual name of a context, holds a copy from another machine.
            Ok(choice)
                if matches!(self.need.scope, Scope::Admin | Scope::Api)
                    && !self.local.exists()
                    && !self.names_storage()
                    && !choice.is_on_this_machine() =>
            {
                Ok(self.wherever(choice))
            }
            choice => self.here_with(choice),
        }
    }

    fn own_credentials(&self) -> Result<Choice, Outage> {
        let own = &self.local.kubeconfig;
        let choice = if File::open(own).is_ok() {
            Choice::read(slice::from_ref(own), None)?
        } else {
            // A named cluster is never exchanged for whichever one is current in the user's file.
            let files = [&self.user.listed[..], self.user.home.as_slice()].into_iter();
            let mut files = files.filter(|_| self.local.name.is_some());
            let merged = files.find_map(|paths| Choice::read(paths, Some(&self.local.merged_context())).ok());
            merged.ok_or_else(|| self.local.without_kubeconfig())?
        };

        let is_of_default = self.settings.is_given("data-dir") && *own == self.user.system;
        match self.local.relation(&choice) {
            Relation::Foreign => Err(self.contradiction(&choice)),
            Relation::Absent if is_of_default => Err(self.local.never_started()),
            _ => Ok(choice),
        }
    }

    fn here_with(&self, choice: Result<Choice, Outage>) -> Result<Installation, Outage> {
        if !self.need.may_be_new {
            self.check_name()?;
            self.check_directories()?;
        }
        Ok(Installation::new(self.settings.clone(), self.local.clone(), Relation::Same, choice))
    }

    /// Fails if nothing on this machine has the given name. A path from a file is the same for every name.
    fn check_name(&self) -> Result<(), Outage> {
        let Local { data_dir, run_dir, kubeconfig, .. } = &self.local;
        let paths = [("data-dir", data_dir), ("run-dir", run_dir), ("write-kubeconfig", kubeconfig)];
        let is_known = paths.into_iter().any(|(flag, path)| {
            !matches!(self.settings.origin(flag), Some(Origin::File(_))) && may_exist(path)
        });
        let only_reads_storage = self.need.scope == Scope::Admin && self.names_storage();

        if self.settings.is_given("name") && !is_known && self.local.plan.is_none() && !only_reads_storage {
            return Err(self.local.never_started());
        }
        Ok(())
    }

    fn check_directories(&self) -> Result<(), Outage> {
        let Local { data_dir, run_dir, .. } = &self.local;
        if !self.settings.is_given("run-dir") && !self.settings.is_given("name") {
            return Ok(());
        }
        if let Some(owner) = &self.local.run_dir_owner {
            return Err(super::other_data_dir(&self.local, owner));
        }

        let usual = Record::read(Path::new(RUN_DIR)).ok().flatten();
        if self.local.first().record.is_none() && usual.is_some_and(|record| record.data_dir == *data_dir) {
            let text = format!(
                "The cluster in {} has the run directory {RUN_DIR}, not {}.",
                data_dir.display(),
                run_dir.display()
            );
            return Err(Outage::new(
                "contradicting-selectors",
                text,
                "Correct --name, --data-dir or --run-dir.",
            ));
        }
        Ok(())
    }

    /// The cluster that a kubeconfig leads to, with its files if it is one of this machine's.
    fn wherever(&self, choice: Choice) -> Installation {
        let names = self.local.named_clusters().into_iter().map(Some).chain([None]);
        let others = names.filter(|name| *name != self.local.name).map(|name| {
            let mut input = self.settings.input.clone();
            input.variables.retain(|flag, _| !LOCAL_SELECTORS.contains(&flag.as_str()));
            input.command_line.insert("name".into(), Vec::from_iter(name));
            Settings::load(input, self.settings.reader)
        });

        let (mut possible, mut with_same_keys) = (None, None);
        for settings in [self.settings.clone()].into_iter().chain(others) {
            let local = Local::find(&settings);
            match local.relation(&choice) {
                Relation::Same => return Installation::new(settings, local, Relation::Same, Ok(choice)),
                Relation::Unknown if local.may_serve(&choice) => possible = Some(local),
                Relation::SameKeys => with_same_keys = Some(local),
                _ => {}
            }
        }

        let relation = if possible.is_some() { Relation::Unknown } else { Relation::Foreign };
        let local = possible.unwrap_or_else(|| self.local.clone());
        Installation {
            with_same_keys,
            ..Installation::new(self.settings.clone(), local, relation, Ok(choice))
        }
    }

    fn contradiction(&self, choice: &Choice) -> Outage {
        let text = format!(
            "{} is not a kubeconfig of the cluster in {}, so nothing was changed.",
            choice.files(),
            self.local.data_dir.display()
        );
        let fix = "Choose the cluster in one way: by --name, by its directories, or by its kubeconfig. \
            Check KUBECONFIG and the ISOPOD_ variables too.";
        Outage::new("contradicting-selectors", text, fix)
    }
}
