//! What a restore is asked to do, by its flags or by another command.

use std::collections::BTreeMap;
use std::path::{Component, Path, PathBuf};
use std::time::Duration;

use application::advice;
use application::check::Promise;
use recovery::roots::HostPath;
use recovery::system_paths::{controls_accounts, is_chosen_by, is_system};
use terminal::{CommandLine, command};

/// Fields without a comment are the flags of the same names.
#[derive(Clone, Debug, Default)]
pub struct Request {
    pub backup: String,
    pub subject: Subject,
    pub namespace: Option<String>,
    pub into: Option<String>,
    pub no_isolation: bool,
    pub to: Option<String>,
    pub keep_node: Vec<String>,
    pub keep_path: Vec<PathBuf>,
    pub new_volume: Vec<String>,
    pub host_paths: Vec<PathBuf>,
    /// The host paths of a named application that return to their own nodes. Only system directories among them need
    /// `--host-paths`.
    pub own_paths: Vec<String>,
    /// The server's data directory, as it is written and with its links resolved.
    pub data_dirs: Vec<PathBuf>,
    pub overwrite: bool,
    pub partial: bool,
    pub wait_timeout: Option<Duration>,
    pub consent: terminal::Consent,
}

/// What is to come back. Each has its own planner.
#[derive(Clone, Debug, Default, PartialEq)]
pub enum Subject {
    /// Earlier files of claims and bind mounts. Only a whole application also gets its missing objects.
    Files(ChosenFiles),
    /// The values of these Secrets and ConfigMaps, such as `secret/db` or `secret/old=secret/new`.
    Values(Vec<String>),
    /// What a namespace lacks, or a copy of it.
    Namespace,
    /// The volumes that a running cluster has lost.
    #[default]
    LostVolumes,
    /// Everything, on a machine whose server is stopped. `force` moves aside the cluster that is there.
    WholeCluster { force: bool },
}

/// Splits a value of `--values-of` into the saved object and the object that gets its values. Without `=`, both are the same.
pub fn saved_and_target(value: &str) -> (&str, &str) {
    value.split_once('=').unwrap_or((value, value))
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct ChosenFiles {
    /// Stands for all of its places, unless some are named.
    pub application: Option<String>,
    /// The claims that get files.
    pub claims: Vec<String>,
    /// For each of the `claims` that gets another claim's files, the name of that claim in the backup.
    pub saved_names: BTreeMap<String, String>,
    pub bind_mounts: Vec<String>,
    /// The files and directories within those places; all if it is empty.
    pub paths: Vec<PathBuf>,
    /// The directory that gets the files instead of their place.
    pub to_dir: Option<PathBuf>,
    /// The Secrets of an application whose data returns as a whole. Those that were created again return with it.
    pub own_secrets: Vec<String>,
    /// Whether the places are all of the application's, and not ones that the user has named.
    pub is_whole_application: bool,
}

impl ChosenFiles {
    pub fn has_places(&self) -> bool {
        !self.claims.is_empty() || !self.bind_mounts.is_empty()
    }

    /// The claim in the backup whose files `claim` gets.
    pub fn saved_name<'a>(&'a self, claim: &'a str) -> &'a str {
        self.saved_names.get(claim).map_or(claim, String::as_str)
    }

    /// The values of `--claim`, such as `data` or `old-data=data`.
    fn claim_arguments(&self) -> Vec<String> {
        let argument = |claim: &String| match self.saved_names.get(claim) {
            Some(saved) => format!("{saved}={claim}"),
            None => claim.clone(),
        };
        self.claims.iter().map(argument).collect()
    }
}

impl Request {
    pub fn with_data_dirs(self, config: &crate::Config) -> anyhow::Result<Request> {
        let data_dir = std::path::absolute(&config.data_dir)?;
        let data_dirs = vec![volume_copy::host_paths::resolve(&data_dir)?, data_dir];
        Ok(Request { data_dirs, ..self })
    }

    pub fn with_files(&self, files: &ChosenFiles) -> Request {
        Request { subject: Subject::Files(files.clone()), ..self.clone() }
    }

    pub fn is_whole_cluster(&self) -> bool {
        matches!(self.subject, Subject::WholeCluster { .. })
    }

    /// Whether the cluster that is on this machine has to make way.
    pub fn replaces_cluster(&self) -> bool {
        self.subject == Subject::WholeCluster { force: true }
    }

    /// The namespace of the running cluster that gets the files; `None` for all.
    pub fn scope(&self) -> Option<&str> {
        self.into.as_deref().or(self.namespace.as_deref())
    }

    /// An application may be unable to answer if the user has cut it off, or does without some files or nodes.
    pub fn promise(&self) -> Promise {
        let is_incomplete = self.is_isolated() || self.partial || !self.keep_node.is_empty();
        if is_incomplete { Promise::NoWorse } else { Promise::Recovers }
    }

    /// The command that gives objects such as `secret/db` their saved values.
    pub fn restore_of_values(&self, backup: &str, objects: &[String]) -> String {
        let Request { namespace, into, no_isolation, .. } = self.clone();
        let subject = Subject::Values(objects.to_vec());
        let of_values = Request { subject, namespace, into, no_isolation, ..Request::default() };
        advice::isopod(command!("backup restore", ..CommandLine::arguments(of_values.arguments(backup))))
    }

    /// The arguments that repeat this restore from the same backup, which `latest` may no longer be by then.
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

        // An application's places are chosen again, and only then do its Secrets return with them.
        let claims = files.claim_arguments();
        let [claims, mounts] = [&claims, &files.bind_mounts]
            .map(|places| if files.is_whole_application { &[] } else { &places[..] });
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

    pub fn is_copy(&self) -> bool {
        self.into.is_some() && self.into != self.namespace
    }

    pub fn is_isolated(&self) -> bool {
        self.is_copy() && !self.no_isolation
    }

    /// Whether the user prefers the files that are there to the backup's.
    pub fn keeps(&self, host: &HostPath) -> bool {
        self.keep_node.contains(&host.node)
            || self.keep_path.iter().any(|kept| Path::new(&host.path).starts_with(kept))
    }

    /// A `--keep-path` that would go along if this directory were moved aside.
    pub fn kept_within(&self, directory: &str) -> Option<&str> {
        self.keep_path.iter().find(|kept| kept.starts_with(directory))?.to_str()
    }

    /// Whether the files in this path can give control of an account or of the server.
    pub fn controls_machine(&self, path: &str) -> bool {
        let overlaps =
            |directory: &PathBuf| Path::new(path).starts_with(directory) || directory.starts_with(path);
        controls_accounts(path) || self.data_dirs.iter().any(overlaps)
    }

    /// Whether the restore may write to this host path. Only the user can allow a system directory.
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

    /// With `--partial`, turns a failure into a warning and `None`.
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
