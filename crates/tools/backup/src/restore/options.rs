//! The command line of a restore.

use std::path::{Component, Path, PathBuf};
use std::time::Duration;

use application::advice;
use application::check::Promise;
use recovery::roots::HostPath;
use recovery::system_paths::{controls_accounts, is_chosen_by, is_system};
use terminal::{CommandLine, command};

#[derive(Clone, Debug, Default, clap::Args)]
#[command(group = clap::ArgGroup::new("files").multiple(true).requires("scope").conflicts_with_all(["no_isolation", "to", "keep_node", "keep_path", "force"]))]
#[command(group = clap::ArgGroup::new("scope").multiple(true).args(["namespace", "application"]))]
pub struct Options {
    /// A name from isopod backup list, or latest
    pub backup: String,
    /// Roll back only the volumes and bind mounts of this application
    #[arg(conflicts_with_all = ["into", "to", "keep_node", "keep_path", "force", "values_of", "new_volume"])]
    pub application: Option<String>,
    /// Restore only what this namespace lacks, into the running cluster
    #[arg(short, long, value_parser = namespace)]
    pub namespace: Option<String>,
    /// Restore only the files of this claim, in place of those that it has; may be repeated
    #[arg(long, group = "files", value_name = "NAME", value_parser = claim)]
    pub claim: Vec<String>,
    /// Like --claim, for a host path that the namespace's pods mount
    #[arg(long, group = "files", conflicts_with = "into", value_name = "[NODE:]PATH")]
    pub bind_mount: Vec<String>,
    /// Restore only this file or directory within it, and a database's logs with it; may be repeated
    #[arg(long, requires = "files", value_name = "PATH", value_parser = inner_path)]
    pub path: Vec<PathBuf>,
    /// Write those files to this directory on this machine instead
    #[arg(long, requires = "files", conflicts_with_all = ["host_paths", "into"], value_name = "DIR")]
    pub to_dir: Option<PathBuf>,
    /// Erase the files that are replaced in a claim, --bind-mount or --to-dir, instead of keeping them
    #[arg(long, requires = "scope")]
    pub overwrite: bool,
    /// Restore only the values of this secret/NAME or configmap/NAME, and keep a copy of the present ones; may be repeated
    #[arg(long, requires = "namespace", value_name = "KIND/NAME")]
    #[arg(conflicts_with_all = ["files", "overwrite", "host_paths", "to", "keep_node", "keep_path", "new_volume"])]
    pub values_of: Vec<String>,
    /// Allow writing to host paths: all except system directories, or those in these directories [default: those of
    /// applications when restoring a whole cluster, otherwise none]
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "/", value_delimiter = ',')]
    #[arg(conflicts_with = "into", value_name = "DIR", value_parser = absolute_path)]
    pub host_paths: Vec<PathBuf>,
    /// The server's data directory, as it is written and with its links resolved.
    #[arg(skip)]
    pub data_dirs: Vec<PathBuf>,
    #[arg(skip)]
    pub is_whole_cluster: bool,
    /// The Secrets of an application whose data returns as a whole. Those that were created again return with it.
    #[arg(skip)]
    pub own_secrets: Vec<String>,
    /// Restore that namespace under this name, with volumes of its own
    #[arg(long, requires = "namespace", value_name = "NAMESPACE", value_parser = namespace)]
    pub into: Option<String>,
    /// Let that copy connect to other namespaces and hosts, and keep its Ingresses, host ports and schedules
    #[arg(long, requires = "into")]
    pub no_isolation: bool,
    /// The node that gets the volumes [default: each volume's own node, or this server's if that is gone]
    #[arg(long, value_name = "NODE")]
    pub to: Option<String>,
    /// Nodes whose files come before the backup's, even if they do not answer now
    #[arg(long, value_delimiter = ',', value_name = "NODE")]
    pub keep_node: Vec<String>,
    /// Keep the files in this host path and in those within it, even if they are not the backup's; may be repeated
    #[arg(long, conflicts_with = "into", value_name = "PATH", value_parser = absolute_path)]
    pub keep_path: Vec<PathBuf>,
    /// Give these claims, whose CSI or NFS storage is lost, new volumes of their classes; the old ones are retained
    #[arg(long, value_delimiter = ',', conflicts_with_all = ["files", "into"], value_name = "NAMESPACE/CLAIM")]
    pub new_volume: Vec<String>,
    /// Go on without the files, volumes and images that cannot be read or do not fit
    #[arg(long)]
    pub partial: bool,
    /// Move the state of a stopped cluster on this machine aside; its volumes stay
    #[arg(long, conflicts_with = "namespace")]
    pub force: bool,
    /// How long to wait for the applications to answer; 0 skips that check [default: 5m]
    #[arg(long, value_name = "DURATION", value_parser = terminal::duration::parse)]
    pub wait_timeout: Option<Duration>,
    #[command(flatten)]
    pub consent: terminal::Consent,
}

/// What a restore is to bring back. The flags allow only one of these.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Request<'a> {
    /// The files of a claim or bind mount, into this directory.
    Extract(&'a Path),
    /// The files of claims and bind mounts, in their places.
    Files,
    /// The values of Secrets and ConfigMaps.
    Values,
    /// What a namespace lacks, or a copy of it.
    Namespace,
    /// The whole cluster, or the volumes that a running one has lost.
    Cluster,
}

fn inner_path(text: &str) -> Result<PathBuf, &'static str> {
    let path: PathBuf = Path::new(text).components().filter(|part| *part != Component::CurDir).collect();
    let is_valid =
        path.file_name().is_some() && path.components().all(|part| matches!(part, Component::Normal(_)));
    is_valid.then_some(path).ok_or("expected a path within the volume, such as 2024/a.jpg")
}

fn claim(text: &str) -> Result<String, std::convert::Infallible> {
    Ok(claim_name(text))
}

/// Also takes a volume's name in a Compose file, such as `db_data`.
pub(super) fn claim_name(text: &str) -> String {
    text.to_lowercase().replace('_', "-")
}

fn absolute_path(text: &str) -> Result<PathBuf, &'static str> {
    text.starts_with('/').then(|| text.into()).ok_or("expected an absolute path")
}

fn namespace(text: &str) -> Result<String, &'static str> {
    let is_valid = apimachinery::validation::is_dns1123_label(text);
    is_valid.then(|| text.to_owned()).ok_or("expected at most 63 lower case letters, digits and '-'")
}

impl Options {
    pub(super) fn with_data_dirs(self, config: &crate::Config) -> anyhow::Result<Options> {
        let data_dir = std::path::absolute(&config.data_dir)?;
        let data_dirs = vec![volume_copy::host_paths::resolve(&data_dir)?, data_dir];
        Ok(Options { data_dirs, ..self })
    }

    /// An application's name only selects the files.
    pub(super) fn request(&self) -> Request<'_> {
        match (&self.to_dir, &self.namespace) {
            (Some(directory), _) => Request::Extract(directory),
            _ if self.selects_files() || self.application.is_some() => Request::Files,
            _ if !self.values_of.is_empty() => Request::Values,
            (None, Some(_)) => Request::Namespace,
            (None, None) => Request::Cluster,
        }
    }

    /// The namespace of the running cluster that gets the files; `None` for all.
    pub(super) fn scope(&self) -> Option<&str> {
        self.into.as_deref().or(self.namespace.as_deref())
    }

    /// An application may be unable to answer if the user has cut it off, or does without some files or nodes.
    pub(super) fn promise(&self) -> Promise {
        let is_incomplete = self.is_isolated() || self.partial || !self.keep_node.is_empty();
        if is_incomplete { Promise::NoWorse } else { Promise::Answers }
    }

    /// The command that gives objects such as `secret/db` their saved values.
    pub(super) fn restore_of_values(&self, backup: &str, objects: &[String]) -> String {
        let Options { namespace, into, no_isolation, .. } = self.clone();
        let of_values =
            Options { namespace, into, no_isolation, values_of: objects.to_vec(), ..Options::default() };
        advice::isopod(command!("backup restore", ..CommandLine::arguments(of_values.arguments(backup))))
    }

    /// The arguments that repeat this restore from the same backup, which `latest` may no longer be by then.
    pub(super) fn arguments(&self, backup: &str) -> Vec<String> {
        let texts =
            |paths: &[PathBuf]| paths.iter().map(|path| path.display().to_string()).collect::<Vec<_>>();
        let mut words = vec![backup.to_owned()];
        words.extend(self.application.clone());

        // An application's places are chosen again, and only then do its Secrets return with them.
        let [claims, mounts] = [&self.claim, &self.bind_mount]
            .map(|places| if self.own_secrets.is_empty() { &places[..] } else { &[] });
        for (flag, values) in [
            ("-n", self.namespace.as_slice()),
            ("--into", self.into.as_slice()),
            ("--claim", claims),
            ("--bind-mount", mounts),
            ("--path", &texts(&self.path)),
            ("--values-of", &self.values_of),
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

    /// Whether it rolls claims or bind mounts back, and revives no object.
    pub(super) fn selects_files(&self) -> bool {
        !self.claim.is_empty() || !self.bind_mount.is_empty()
    }

    /// Whether the restore concerns this namespace of the running cluster.
    pub(super) fn covers(&self, namespace: &str) -> bool {
        self.scope().is_none_or(|chosen| chosen == namespace)
    }

    pub(super) fn is_copy(&self) -> bool {
        self.into.is_some() && self.into != self.namespace
    }

    pub(super) fn is_isolated(&self) -> bool {
        self.is_copy() && !self.no_isolation
    }

    /// Whether the user prefers the files that are there to the backup's.
    pub(super) fn keeps(&self, host: &HostPath) -> bool {
        self.keep_node.contains(&host.node)
            || self.keep_path.iter().any(|kept| Path::new(&host.path).starts_with(kept))
    }

    /// A `--keep-path` that would go along if this directory were moved aside.
    pub(super) fn kept_within(&self, directory: &str) -> Option<&str> {
        self.keep_path.iter().find(|kept| kept.starts_with(directory))?.to_str()
    }

    /// Whether the files in this path can give control of an account or of the server.
    pub(super) fn controls_machine(&self, path: &str) -> bool {
        let overlaps =
            |directory: &PathBuf| Path::new(path).starts_with(directory) || directory.starts_with(path);
        controls_accounts(path) || self.data_dirs.iter().any(overlaps)
    }

    /// Whether the restore may write to this host path. Nothing in the cluster or the backup can grant that.
    pub(super) fn allows(&self, path: &str) -> bool {
        let is_plain = path != "/" && !Path::new(path).components().any(|part| part == Component::ParentDir);

        // A lost agent's files go to the server, and must not give that agent control of it.
        let is_allowed = if self.controls_machine(path) {
            self.host_paths.iter().any(|chosen| chosen.as_path() == Path::new(path))
        } else if self.is_whole_cluster && self.host_paths.is_empty() {
            path.starts_with('/') && !is_system(path)
        } else {
            self.host_paths.iter().any(|chosen| is_chosen_by(path, chosen))
        };
        is_plain && is_allowed
    }

    /// With `--partial`, turns a failure into a warning and `None`.
    pub(super) fn tolerate<T>(&self, outcome: anyhow::Result<T>) -> anyhow::Result<Option<T>> {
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

#[cfg(test)]
mod tests {
    use clap::{Args as _, FromArgMatches as _};

    use super::*;

    #[test]
    fn an_interrupted_restore_is_repeated_with_its_flags_and_the_name_of_its_backup() {
        for flags in [
            "blog -n home --bind-mount /srv/blog --path a.jpg --overwrite",
            "-n shop --into copy --no-isolation",
            "--to two --keep-node one --keep-path /srv --new-volume shop/db --host-paths=/mnt --partial",
        ] {
            let words = ["restore", "latest", "--yes"].into_iter().chain(flags.split(' '));
            let matches = Options::augment_args(clap::Command::new("restore")).get_matches_from(words);
            let options = Options::from_arg_matches(&matches).unwrap();

            assert_eq!(options.arguments("7").join(" "), format!("7 {flags}"));
        }
    }

    #[test]
    fn a_copy_can_get_newer_files_for_its_claims_but_never_writes_to_host_paths() {
        let accepts = |flags: &str| {
            let words = "restore latest -n shop --into copy".split(' ').chain(flags.split(' '));
            Options::augment_args(clap::Command::new("restore")).try_get_matches_from(words).is_ok()
        };

        assert!(accepts("--claim data"));
        for flags in ["--bind-mount /srv", "--claim data --host-paths", "--claim data --to-dir out"] {
            assert!(!accepts(flags), "{flags}");
        }
    }
}
