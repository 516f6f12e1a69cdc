//! What a restore is asked to do, by its flags or by another command.

use std::collections::BTreeMap;
use std::path::{Component, Path, PathBuf};
use std::time::Duration;

use application::advice;
use application::check::Promise;
use recovery::roots::HostPath;
use recovery::system_paths::{controls_accounts, is_chosen_by, is_system};
use terminal::{CommandLine, command};

/// What a restore is asked to do. A field without a comment holds the command-line argument of the same name.
#[derive(Clone, Debug, Default)]
pub struct Request {
    pub backup: String,
    pub subject: Subject,
    pub namespace: Option<String>,
    pub into: Option<String>,
    pub no_isolation: bool,
    pub role_bindings: bool,
    pub to: Option<String>,
    pub keep_node: Vec<String>,
    pub keep_path: Vec<PathBuf>,
    pub new_volume: Vec<String>,
    pub host_paths: Vec<PathBuf>,
    /// The host paths of the named application that are restored to their own nodes. The restore may write to them
    /// without `--host-paths`, unless they are system directories or can give control of the machine.
    pub own_paths: Vec<String>,
    /// The cluster's name in plans.
    pub cluster: String,
    /// The server's data directory, as it is written and with its links resolved.
    pub data_dirs: Vec<PathBuf>,
    pub overwrite: bool,
    pub partial: bool,
    pub wait_timeout: Option<Duration>,
    pub consent: terminal::Consent,
}

/// What a request asks to restore. Each variant has its own planner.
#[derive(Clone, Debug, Default, PartialEq)]
pub enum Subject {
    /// The saved files of claims and bind mounts. Only a whole application also gets its missing objects.
    Files(ChosenFiles),
    /// The values of these Secrets and ConfigMaps, such as `secret/db` or `secret/old=secret/new`.
    Values(Vec<String>),
    /// The objects and files that a namespace lacks, or a copy of the namespace.
    Namespace,
    /// The volumes and host paths whose files a running cluster has lost, as when their node was deleted.
    #[default]
    LostVolumes,
    /// Everything, on a machine whose server is stopped, or on which such a restore is unfinished. `force` moves aside
    /// the cluster that is there.
    WholeCluster { force: bool },
}

/// Splits a value of `--values-of` into the saved object and the live object that gets its values. Without `=`, both
/// are the same.
pub fn saved_and_target(value: &str) -> (&str, &str) {
    value.split_once('=').unwrap_or((value, value))
}

/// The files that a restore is asked for: which claims and host paths, which paths within them, and where they go.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ChosenFiles {
    /// The name of the application whose files are restored, if the request names one. It stands for all of the
    /// application's claims and host paths, unless `claims` or `bind_mounts` name some.
    pub application: Option<String>,
    /// The names of the live claims that get saved files.
    pub claims: Vec<String>,
    /// Maps each of the `claims` that gets another claim's files (`--claim OLD=NEW`) to that other claim's name in the
    /// backup: the key is `NEW`, and the value is `OLD`.
    pub saved_names: BTreeMap<String, String>,
    /// The host paths that get saved files, each written as `PATH` or `NODE:PATH`.
    pub bind_mounts: Vec<String>,
    /// Like `saved_names`, for each of the `bind_mounts` that gets another path's files (`--bind-mount OLD=NEW`).
    pub saved_paths: BTreeMap<String, String>,
    /// The files and directories to restore within the claims and bind mounts (`--path`). Empty means all files.
    pub paths: Vec<PathBuf>,
    /// The directory on this machine that gets the files (`--to-dir`). `None` if they go to their claim or host path.
    pub to_dir: Option<PathBuf>,
    /// The names of the application's Secrets, if all of its data is restored. Any of these Secrets that was created
    /// again since the backup gets its saved values together with the files.
    pub own_secrets: Vec<String>,
    /// True if `claims` and `bind_mounts` were derived from the application, and false if the user has named them.
    pub is_whole_application: bool,
    /// The claims and bind mounts of an update's databases in other namespaces than the request's, by namespace.
    pub elsewhere: BTreeMap<String, ChosenFiles>,
}

impl ChosenFiles {
    /// Whether at least one claim or bind mount is chosen.
    pub fn has_places(&self) -> bool {
        !self.claims.is_empty() || !self.bind_mounts.is_empty() || !self.elsewhere.is_empty()
    }

    /// The name of the claim in the backup whose files the live `claim` gets.
    pub fn saved_name<'a>(&'a self, claim: &'a str) -> &'a str {
        self.saved_names.get(claim).map_or(claim, String::as_str)
    }

    /// The host path in the backup whose files the `bind_mount` gets.
    pub fn saved_path<'a>(&'a self, bind_mount: &'a str) -> &'a str {
        self.saved_paths.get(bind_mount).map_or(bind_mount, String::as_str)
    }
}

/// The values of `--claim` or `--bind-mount` for these `targets`, such as `data` or `old-data=data`. `saved` has the
/// origin of each target that gets other files than its own.
fn flag_values(targets: &[String], saved: &BTreeMap<String, String>) -> Vec<String> {
    let value = |target: &String| match saved.get(target) {
        Some(saved) => format!("{saved}={target}"),
        None => target.clone(),
    };
    targets.iter().map(value).collect()
}

impl Request {
    /// Returns this request for the server of `config`, whose cluster has this name.
    pub fn on_server(self, config: &crate::Config, cluster: &str) -> anyhow::Result<Request> {
        let data_dir = std::path::absolute(&config.data_dir)?;
        let data_dirs = vec![volume_copy::host_paths::resolve(&data_dir)?, data_dir];
        Ok(Request { cluster: cluster.to_owned(), data_dirs, ..self })
    }

    /// Shows the `plan` and asks, as [`terminal::Consent::approve`] does.
    pub fn approve(&self, plan: &impl terminal::Plan) -> anyhow::Result<bool> {
        self.consent.approve(&self.cluster, plan)
    }

    /// Returns a copy of this request that has `files` as its subject.
    pub fn with_files(&self, files: &ChosenFiles) -> Request {
        Request { subject: Subject::Files(files.clone()), ..self.clone() }
    }

    pub fn is_whole_cluster(&self) -> bool {
        matches!(self.subject, Subject::WholeCluster { .. })
    }

    /// Whether this is a whole cluster's restore with `--force`, which moves aside the cluster that is on this machine.
    pub fn replaces_cluster(&self) -> bool {
        self.subject == Subject::WholeCluster { force: true }
    }

    /// The namespace of the running cluster that the restore writes to: `--into`, or else `--namespace`. `None` if the
    /// restore concerns all namespaces.
    pub fn scope(&self) -> Option<&str> {
        self.into.as_deref().or(self.namespace.as_deref())
    }

    /// What the health check after the restore demands: that the applications answer, or only that they are no worse
    /// than before. The weaker promise applies to an isolated copy, `--partial` and `--keep-node`, where an application
    /// may be unable to answer.
    pub fn promise(&self) -> Promise {
        let is_incomplete = self.is_isolated() || self.partial || !self.keep_node.is_empty();
        if is_incomplete { Promise::NoWorse } else { Promise::Recovers }
    }

    /// Builds the command that gives `objects` such as `secret/db` their values from `backup`.
    pub fn restore_of_values(&self, backup: &str, objects: &[String]) -> String {
        let Request { namespace, into, no_isolation, .. } = self.clone();
        let subject = Subject::Values(objects.to_vec());
        let of_values = Request { subject, namespace, into, no_isolation, ..Request::default() };
        advice::isopod(command!("backup restore", ..CommandLine::arguments(of_values.arguments(backup))))
    }

    /// The arguments of `isopod backup restore` that repeat this restore. They name `backup` explicitly, because
    /// `latest` may mean another backup by then.
    pub fn arguments(&self, backup: &str) -> Vec<String> {
        let texts =
            |paths: &[PathBuf]| paths.iter().map(|path| path.display().to_string()).collect::<Vec<_>>();
        let (files, values) = match &self.subject {
            Subject::Files(files) => (files, &[][..]),
            Subject::Values(values) => (&ChosenFiles::default(), &values[..]),
            _ => (&ChosenFiles::default(), &[][..]),
        };

        let mut words = vec![backup.to_owned()];
        words.extend(files.application.clone());

        // A whole application's claims and host paths are left out, so that the repeated command chooses them again.
        // Only then are the application's Secrets restored with them.
        let claims = flag_values(&files.claims, &files.saved_names);
        let mounts = flag_values(&files.bind_mounts, &files.saved_paths);
        let [claims, mounts] =
            [&claims, &mounts].map(|places| if files.is_whole_application { &[] } else { &places[..] });
        for (flag, values) in [
            ("-n", self.namespace.as_slice()),
            ("--into", self.into.as_slice()),
            ("--claim", claims),
            ("--bind-mount", mounts),
            ("--path", &texts(&files.paths)),
            ("--values-of", values),
            ("--to", self.to.as_slice()),
            ("--keep-node", &self.keep_node),
            ("--keep-path", &texts(&self.keep_path)),
            ("--new-volume", &self.new_volume),
        ] {
            words.extend(values.iter().flat_map(|value| [flag.to_owned(), value.clone()]));
        }

        words.extend(self.host_paths.iter().map(|path| format!("--host-paths={}", path.display())));
        let switches = [
            ("--no-isolation", self.no_isolation),
            ("--role-bindings", self.role_bindings),
            ("--overwrite", self.overwrite),
            ("--partial", self.partial),
        ];
        words.extend(switches.iter().filter(|(_, is_set)| *is_set).map(|(flag, _)| flag.to_string()));
        words
    }

    /// Whether the restore concerns this namespace of the running cluster.
    pub fn covers(&self, namespace: &str) -> bool {
        self.scope().is_none_or(|chosen| chosen == namespace)
    }

    /// Whether the restore makes a copy of a namespace under another name (`--into`).
    pub fn is_copy(&self) -> bool {
        self.into.is_some() && self.into != self.namespace
    }

    /// Whether the restore makes a copy of a namespace that is cut off from other namespaces and hosts.
    pub fn is_isolated(&self) -> bool {
        self.is_copy() && !self.no_isolation
    }

    /// Whether `--keep-node` or `--keep-path` asks to keep the present files in this host path, instead of the
    /// backup's.
    pub fn keeps(&self, host: &HostPath) -> bool {
        self.keep_node.contains(&host.node)
            || self.keep_path.iter().any(|kept| Path::new(&host.path).starts_with(kept))
    }

    /// Returns a `--keep-path` at or below `directory`, which would be moved too if the directory were moved aside.
    /// `None` if there is no such path.
    pub fn kept_within(&self, directory: &str) -> Option<&str> {
        self.keep_path.iter().find(|kept| kept.starts_with(directory))?.to_str()
    }

    /// Whether writing to this host path can give control of a user account or of the server, as with `~/.ssh` or the
    /// server's data directory.
    pub fn controls_machine(&self, path: &str) -> bool {
        let overlaps =
            |directory: &PathBuf| Path::new(path).starts_with(directory) || directory.starts_with(path);
        controls_accounts(path) || self.data_dirs.iter().any(overlaps)
    }

    /// Whether the restore may write to this host path. That takes `--host-paths`, except for the named application's
    /// own paths and in a whole cluster's restore without that flag. A system directory, or a path that can give
    /// control of the machine, must always be named itself.
    pub fn allows(&self, path: &str) -> bool {
        let is_plain = path != "/" && !Path::new(path).components().any(|part| part == Component::ParentDir);

        // A lost agent's files go to the server, and must not give that agent control of it.
        let is_allowed = if self.controls_machine(path) {
            self.host_paths.iter().any(|chosen| chosen.as_path() == Path::new(path))
        } else if self.is_whole_cluster() && self.host_paths.is_empty() {
            path.starts_with('/') && !is_system(path)
        } else {
            self.host_paths.iter().any(|chosen| is_chosen_by(path, chosen))
                || self.own_paths.iter().any(|own| own == path) && !is_system(path)
        };
        is_plain && is_allowed
    }

    /// Returns the value of a successful `outcome` as `Some`. With `--partial`, a failure becomes a warning and `None`.
    /// Without that flag, the error is returned with the advice to add it.
    pub fn tolerate<T>(&self, outcome: anyhow::Result<T>) -> anyhow::Result<Option<T>> {
        match outcome {
            Ok(value) => Ok(Some(value)),
            Err(error) if self.partial => {
                recovery::say!("warning: {error:#}");
                Ok(None)
            }
            Err(error) => anyhow::bail!("{error:#}. To restore the rest, add --partial"),
        }
    }
}
