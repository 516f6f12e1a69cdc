//! A cluster's files and processes on this machine.

use std::path::{Path, PathBuf};

use anyhow::Result;
use host::run_dir::{self, Record};
use local_cluster::{Plan, list};
use pki::certificate::blocks;
use terminal::{CommandLine, command};

use super::choice::Choice;
use crate::settings::{ClusterPaths, Origin, Settings, Unread};

/// A cluster of this machine, which need not run or exist.
#[derive(Clone, Debug)]
pub struct Local {
    pub name: Option<String>,
    pub data_dir: PathBuf,
    pub run_dir: PathBuf,
    /// The administrator's kubeconfig. A worker has none.
    pub kubeconfig: PathBuf,
    /// The layout of `up --nodes`.
    pub plan: Option<Plan>,
    /// The host itself, or those of the plan. Never empty.
    pub machines: Vec<Machine>,
    pub(super) unread: Option<Unread>,
    /// The data directory of another cluster that uses `run_dir`.
    pub(super) run_dir_owner: Option<PathBuf>,
}

/// Where one server or agent runs.
#[derive(Clone, Debug)]
pub struct Machine {
    /// The name of its node, if that is recorded.
    pub name: Option<String>,
    pub data_dir: PathBuf,
    pub run_dir: PathBuf,
    /// `None` after `isopod down` or a reboot.
    pub record: Option<Record>,
}

impl Machine {
    /// The running server or agent.
    pub fn process(&self) -> Option<i32> {
        run_dir::server(&self.run_dir)
    }

    pub fn runtime_socket(&self) -> PathBuf {
        let node = self.record.as_ref().and_then(|record| record.node.as_ref());
        match node.and_then(|node| node.container_runtime_endpoint.as_deref()) {
            Some(endpoint) => endpoint.trim_start_matches("unix://").into(),
            None => self.run_dir.join("containerd/containerd.sock"),
        }
    }
}

/// What a kubeconfig has to do with a cluster of this machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Relation {
    Same,
    /// It has the same CA, but leads to another server. One may have been restored from the other's snapshot.
    SameKeys,
    Foreign,
    /// This machine has no such cluster.
    Absent,
    /// This user may not read what would tell.
    Unknown,
}

impl Local {
    /// Reads the records of the cluster that the settings name. A record knows better than a default or an edited file.
    pub fn find(settings: &Settings) -> Local {
        let ClusterPaths { data_dir, run_dir, kubeconfig } = settings.paths();
        let mut local = Local {
            name: settings.value("name").map(str::to_owned),
            data_dir,
            run_dir,
            kubeconfig,
            plan: None,
            machines: Vec::new(),
            unread: None,
            run_dir_owner: None,
        };

        let mut record = local.note(Record::read(&local.run_dir));
        local.plan = local.note(Plan::of_run_dir(&local.run_dir));
        let recorded =
            local.plan.as_ref().map(|plan| &plan.data_dir).or(record.as_ref().map(|record| &record.data_dir));
        let is_in_named_file =
            settings.is_given("config") && matches!(settings.origin("data-dir"), Some(Origin::File(_)));
        let is_chosen = settings.is_given("data-dir")
            || is_in_named_file
            || (settings.is_given("name") && settings.is_given("run-dir"));
        match recorded.cloned() {
            Some(other) if is_chosen && !is_same_path(&other, &local.data_dir) => {
                local.run_dir_owner = Some(other);
                local.plan = None;
                record = None;
            }
            Some(recorded) => local.data_dir = recorded,
            None => {}
        }
        if local.plan.is_none() && record.is_none() {
            local.plan = local.note(Plan::of_data_dir(&local.data_dir, &local.run_dir));
        }
        if local.plan.is_none() && record.is_none() && !local.has_data_of_one_node() {
            local.find_lost_plan(is_chosen);
        }
        local.add_machines(record);

        // A worker records its kubelet's kubeconfig, which may read too little.
        let recorded = local.first().record.as_ref().map(|record| record.kubeconfig.clone());
        if let Some(recorded) = recorded.filter(|path| may_exist(path) && !local.is_worker()) {
            local.kubeconfig = recorded;
        }
        local
    }

    fn has_data_of_one_node(&self) -> bool {
        may_exist(&self.data_dir.join("pki"))
    }

    /// Looks for a test cluster whose directories are gone. Unless the user has chosen the data directory, the run
    /// directory leads to it too.
    fn find_lost_plan(&mut self, is_data_dir_chosen: bool) {
        self.plan = self.note(list::with_data_dir(&self.data_dir));
        if self.plan.is_none() && !is_data_dir_chosen {
            self.plan = self.note(list::running_in(&self.run_dir));
        }
        if let Some(plan) = &self.plan {
            self.data_dir = plan.data_dir.clone();
        }
    }

    fn add_machines(&mut self, record: Option<Record>) {
        let Some(plan) = self.plan.clone() else {
            let name = record.as_ref().and_then(|record| Some(record.node.as_ref()?.name.clone()));
            self.machines.push(Machine {
                name,
                data_dir: self.data_dir.clone(),
                run_dir: self.run_dir.clone(),
                record,
            });
            return;
        };

        self.kubeconfig = plan.kubeconfig.clone().unwrap_or_else(|| self.kubeconfig.clone());
        for number in plan.numbers() {
            let run_dir = plan.run_of(number);
            let mut record = self.note(Record::read(&run_dir));
            // The host has a copy of the first server's kubeconfig.
            if let (1, Some(record), Some(kubeconfig)) = (number, &mut record, &plan.kubeconfig) {
                record.kubeconfig = kubeconfig.clone();
            }
            self.machines.push(Machine {
                name: Some(plan.name(number)),
                data_dir: plan.data_of(number),
                run_dir,
                record,
            });
        }
    }

    /// Keeps a failure for the commands that depend on the file.
    fn note<T>(&mut self, read: Result<Option<T>>) -> Option<T> {
        read.unwrap_or_else(|error| {
            self.unread.get_or_insert(error.into());
            None
        })
    }

    /// The machine of the server, or on a worker that of the agent.
    pub fn first(&self) -> &Machine {
        &self.machines[0]
    }

    /// The administrator's kubeconfig, or on a worker the kubelet's.
    pub fn own_kubeconfig(&self) -> PathBuf {
        let recorded = self.first().record.as_ref().map(|record| &record.kubeconfig);
        recorded.filter(|path| may_exist(path)).unwrap_or(&self.kubeconfig).clone()
    }

    /// The name that `isopod kubeconfig merge` gives to the cluster's context.
    pub fn merged_context(&self) -> String {
        self.name.as_ref().map_or_else(|| "isopod".to_owned(), |name| format!("isopod-{name}"))
    }

    /// The flag that selects this cluster whatever `KUBECONFIG` says.
    pub fn selector(&self) -> CommandLine {
        match &self.name {
            Some(name) => command!("--name", name),
            None => command!("--data-dir", self.data_dir.display()),
        }
    }

    pub(super) fn has_data(&self) -> bool {
        holds_cluster(&self.data_dir)
    }

    /// Whether a server or agent has been started here, even if it failed.
    pub fn exists(&self) -> bool {
        self.has_data() || self.first().record.is_some() || self.data_dir.join("isopod.log").exists()
    }

    /// Goes by the CA and the address. Contexts, paths and comments are the same on every machine.
    pub(super) fn relation(&self, choice: &Choice) -> Relation {
        let data_dir = &self.first().data_dir;
        let own = Choice::read(std::slice::from_ref(&self.kubeconfig), None).ok();
        let authorities = match (pki::files::read(&data_dir.join("pki/ca.crt")), &own) {
            (Ok(Some(text)), _) => blocks(&text),
            _ if !self.has_data() => return Relation::Absent,
            (_, Some(own)) => own.authorities(),
            (_, None) => return Relation::Unknown,
        };
        if !choice.authorities().iter().any(|authority| authorities.contains(authority)) {
            return Relation::Foreign;
        }

        let is_same = match own {
            Some(own) if own.server() == choice.server() => true,
            // A rehearsal has another port.
            Some(own) if choice.is_on_this_machine() => own.port() == choice.port(),
            _ => self.has_other_servers(),
        };
        if is_same { Relation::Same } else { Relation::SameKeys }
    }

    /// Whether a kubeconfig has an address that this cluster's server can have.
    pub(super) fn may_serve(&self, choice: &Choice) -> bool {
        match &self.plan {
            Some(plan) => choice.host().parse() == Ok(plan.server_address()),
            None => choice.is_on_this_machine(),
        }
    }

    /// The names of the clusters whose data directories are beside this one's.
    pub(super) fn named_clusters(&self) -> Vec<String> {
        let own = self.data_dir.file_name().unwrap_or_default().to_string_lossy();
        let prefix = match self.name.as_deref().and_then(|name| own.strip_suffix(name)) {
            Some(prefix) => prefix.to_owned(),
            None => format!("{own}-"),
        };

        let entries = self.data_dir.parent().and_then(|parent| parent.read_dir().ok()).into_iter().flatten();
        let name_of = |entry: std::fs::DirEntry| {
            let name = entry.file_name().to_str()?.strip_prefix(&prefix)?.to_owned();
            (entry.path().is_dir() && holds_cluster(&entry.path())).then_some(name)
        };
        entries.flatten().filter_map(name_of).collect()
    }
}

pub fn holds_cluster(directory: &Path) -> bool {
    ["pki", "nodes"].iter().any(|entry| may_exist(&directory.join(entry)))
}

/// Also true in a directory that this user may not enter.
pub(super) fn may_exist(path: &Path) -> bool {
    path.try_exists().unwrap_or(true)
}

pub(super) fn is_same_path(one: &Path, other: &Path) -> bool {
    std::path::absolute(one).is_ok_and(|one| one == other) || mounts::is_same_file(one, other)
}
