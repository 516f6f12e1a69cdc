//! Merges the sources of settings. The first that sets a flag wins: the command line, variables, configuration files,
//! earlier calls of `up`, and the cluster's first start. The settings that the cluster shares are merged with the result.

mod cluster;
mod cluster_flags;
mod fallback;
mod mistakes;
mod overrides;
mod protections;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Display};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow};
use clap::error::{ContextKind, ContextValue};
use data_dir::Marker;

use super::catalogue::{self, Catalogue};
use super::configuration::{self, Setting};
use super::{CONFIG, ClusterPaths, ENCRYPTION_FLAG, FlagValues, secret_flags, shared};

/// The values of flags, by their long names.
pub type Flags = BTreeMap<String, Vec<String>>;

/// The default ranges of a cluster without IPv4.
const IPV6_RANGES: [(&str, &str); 2] =
    [("cluster-cidr", "fd00:10:244::/56"), ("service-cidr", "fd00:10:96::/112")];

fn is_cluster_wide(flag: &str) -> bool {
    shared::CLUSTER_WIDE.iter().any(|(name, _)| *name == flag)
}

/// Who reads the settings, which decides the sources that count.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reader {
    /// A server, or a command that starts or checks one.
    Server,
    /// An agent, which has no cluster name and is not started by `up`.
    Agent,
    /// A command that manages a cluster.
    Command,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Origin {
    CommandLine,
    Variable,
    File(PathBuf),
    FirstStart,
    RunningServer,
    LastRun,
    /// A default that follows from other settings, such as the directories of a named cluster.
    Derived,
}

impl Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Origin::CommandLine => f.write_str("the command line"),
            Origin::Variable => f.write_str("an ISOPOD_ variable"),
            Origin::File(path) => write!(f, "{}", path.display()),
            Origin::FirstStart => f.write_str("the flags saved at the cluster's first start"),
            Origin::RunningServer => f.write_str("the running server"),
            Origin::LastRun => f.write_str("the flags of the last run"),
            Origin::Derived => f.write_str("the defaults"),
        }
    }
}

/// What the caller of a command has set.
#[derive(Clone, Default)]
pub struct Input {
    pub command_line: Flags,
    pub variables: Flags,
    /// The variables that systemd gives to the server, if it is going to run there.
    pub unit: Vec<Setting>,
    /// The home directory of a user who may not write to the system's directories.
    pub home: Option<PathBuf>,
    /// Whether the command is going to start a test cluster, although no flag of a server says so.
    pub starts_test_cluster: bool,
    /// The flags of the server that has started this command.
    pub running: Option<Flags>,
    /// The flags of the last run, which replace a configuration that has failed to start.
    pub fallback: Option<Flags>,
    /// A sentence for each variable whose name is almost that of a flag's variable.
    pub misspelt_variables: Vec<String>,
}

impl Input {
    /// These flags, with the variables of this process.
    pub fn new(command_line: Flags) -> Result<Input> {
        let catalogue = Catalogue::new();
        let mut variables = catalogue.flags_of_variables(|name| std::env::var_os(name))?;
        select_enclosing_cluster(&command_line, &mut variables)?;
        let names = std::env::vars_os().filter_map(|(name, _)| name.into_string().ok());
        let may_write = !local_cluster::rootless::is_rootless()
            || nix::unistd::access(super::DATA_DIR, nix::unistd::AccessFlags::W_OK).is_ok();
        let running =
            std::env::var(secret_flags::OF_RUNNING_SERVER).ok().map(|text| serde_json::from_str(&text));

        Ok(Input {
            running: running.transpose().context("read the running server's settings")?,
            command_line,
            variables,
            unit: Vec::new(),
            starts_test_cluster: false,
            fallback: None,
            misspelt_variables: names.filter_map(|name| mistakes::of_variable(&catalogue, &name)).collect(),
            home: std::env::home_dir().filter(|_| !may_write),
        })
    }
}

/// Gives a command in `isopod up -- COMMAND` the variables that name its cluster, which sudo has dropped. It would act
/// on the machine's default cluster otherwise.
fn select_enclosing_cluster(command_line: &Flags, variables: &mut Flags) -> Result<()> {
    const SELECTORS: [&str; 3] = ["name", "data-dir", "run-dir"];
    if SELECTORS.iter().any(|flag| command_line.contains_key(*flag) || variables.contains_key(*flag)) {
        return Ok(());
    }

    if let Some(cluster) = local_cluster::tied::enclosing()? {
        let values =
            [cluster.name, cluster.data_dir.display().to_string(), cluster.run_dir.display().to_string()];
        variables
            .extend(SELECTORS.into_iter().zip(values).map(|(flag, value)| (flag.to_owned(), vec![value])));
    }
    Ok(())
}

/// A file that could not be read, so that something may be missing.
#[derive(Clone, Debug)]
pub struct Unread {
    pub is_denied: bool,
    message: String,
}

impl From<anyhow::Error> for Unread {
    fn from(error: anyhow::Error) -> Unread {
        let kind = error.downcast_ref::<std::io::Error>().map(std::io::Error::kind);
        Unread {
            is_denied: kind == Some(std::io::ErrorKind::PermissionDenied),
            message: format!("{error:#}"),
        }
    }
}

impl Display for Unread {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.message, if self.is_denied { ". Use sudo" } else { "" })
    }
}

/// Each flag that some source sets. It has no `Debug`, because it holds secrets.
#[derive(Clone)]
pub struct Settings {
    pub input: Input,
    pub reader: Reader,
    /// The first file that could not be read. Each command decides whether it can do without.
    pub unread: Option<Unread>,
    pub warnings: Vec<String>,
    /// What the user has written down and no server can follow. See [`Settings::refuse_mistakes`].
    pub mistakes: Vec<String>,
    /// The configuration files that were read, each with its drop-in files.
    main_files: Vec<PathBuf>,
    entries: BTreeMap<String, (Vec<String>, Origin)>,
    /// The flags that a file sets to an empty list, which resets a cluster-wide flag.
    cleared: BTreeSet<String>,
    /// See [`Settings::insisting`].
    insists: bool,
    /// See [`Settings::with_last_cluster_flags`].
    keeps_cluster_flags: bool,
}

impl Settings {
    pub fn load(input: Input, reader: Reader) -> Settings {
        let catalogue = &Catalogue::new();
        let mut settings = Settings {
            input: input.clone(),
            reader,
            unread: None,
            warnings: Vec::new(),
            mistakes: input.misspelt_variables,
            main_files: Vec::new(),
            entries: BTreeMap::new(),
            cleared: BTreeSet::new(),
            insists: false,
            keeps_cluster_flags: false,
        };
        settings.add_all(input.command_line, Origin::CommandLine);
        settings.add_all(input.variables, Origin::Variable);
        settings.add_files(catalogue, Ok(input.unit));

        let without_files = settings.clone();
        let named_file = settings.value("config").map(PathBuf::from);
        let file = named_file.as_deref().unwrap_or(Path::new(CONFIG));
        settings.add_files(catalogue, configuration::read(file, named_file.is_some()));
        settings.note_main_file(file);
        if reader == Reader::Agent {
            settings.follow_fallback();
            return settings;
        }

        let personal = settings.personal_paths();
        if personal.is_some() && named_file.is_none() {
            // The machine's configuration describes root's cluster.
            settings = without_files;
        }
        let paths = personal.unwrap_or_else(|| ClusterPaths::system(settings.value("name")));
        let data_dir = settings.recorded_data_dir().unwrap_or(paths.data_dir);
        settings.add_derived([("data-dir", data_dir.display()), ("run-dir", paths.run_dir.display())]);
        settings.add_remembered(catalogue);
        if let Some(running) = input.running {
            settings.follow_running_server(running);
        }
        settings.follow_fallback();
        settings.add_derived([("write-kubeconfig", paths.kubeconfig.display())]);

        settings.add_inherited();
        if reader == Reader::Server {
            settings.add_first_start();
            if settings.is_new_ipv6_cluster() {
                settings.add_derived(IPV6_RANGES);
            }
        }
        settings
    }

    /// Remembers a file that was read, and notes ignored text in it and in its drop-in files.
    fn note_main_file(&mut self, file: &Path) {
        for path in configuration::files(file, false).unwrap_or_default() {
            self.mistakes.extend(configuration::ignored_text(&path));
        }
        self.main_files.push(file.to_owned());
    }

    /// Reads the files again.
    pub fn reload(&self) -> Settings {
        Settings::load(self.input.clone(), self.reader)
    }

    pub fn values(&self, flag: &str) -> &[String] {
        self.entries.get(flag).map_or(&[], |(values, _)| values)
    }

    pub fn value(&self, flag: &str) -> Option<&str> {
        self.values(flag).last().map(String::as_str)
    }

    pub fn origin(&self, flag: &str) -> Option<&Origin> {
        self.entries.get(flag).map(|(_, origin)| origin)
    }

    pub fn is_on_command_line(&self, flag: &str) -> bool {
        self.origin(flag) == Some(&Origin::CommandLine)
    }

    /// Whether the user has set a flag, on the command line or by its variable.
    pub fn is_given(&self, flag: &str) -> bool {
        matches!(self.origin(flag), Some(Origin::CommandLine | Origin::Variable))
    }

    /// The flags of a server that the user has set, on the command line or by variables.
    pub fn given(&self) -> Flags {
        let is_given =
            |flag: &&String| self.is_given(flag) && !catalogue::NOT_FOR_SERVERS.contains(&flag.as_str());
        self.entries.keys().filter(is_given).map(|flag| (flag.clone(), self.values(flag).to_vec())).collect()
    }

    pub fn paths(&self) -> ClusterPaths {
        let usual = ClusterPaths::system(None);
        let path = |flag, usual| self.value(flag).map_or(usual, PathBuf::from);
        ClusterPaths {
            data_dir: path("data-dir", usual.data_dir),
            run_dir: path("run-dir", usual.run_dir),
            kubeconfig: path("write-kubeconfig", usual.kubeconfig),
        }
    }

    /// Fails if a file could not be read.
    pub fn check_complete(&self) -> Result<()> {
        let Some(unread) = &self.unread else { return Ok(()) };

        // A file that the user has named may just have the wrong mode.
        if unread.is_denied && !self.is_given("config") && !nix::unistd::geteuid().is_root() {
            return Err(anyhow!(host::privileges::NEEDS_ROOT));
        }
        Err(anyhow!("{unread}"))
    }

    /// The settings that `T` has flags for, checked and typed, and as `/flagz` reports them.
    pub fn typed<T: clap::Args>(&self) -> Result<(T, FlagValues)> {
        let flags = self.effective();
        let flags = flags.iter().map(|(flag, values)| (flag.as_str(), &values[..]));
        catalogue::typed(flags).map_err(|error| self.explain(error))
    }

    /// As [`Settings::typed`], but fails if a file could not be read.
    pub fn complete<T: clap::Args>(&self) -> Result<(T, FlagValues)> {
        self.check_complete()?;
        self.typed()
    }

    /// Points to the file that causes an error. Any other is a mistake in the call, and stays an error of clap.
    fn explain(&self, error: clap::Error) -> anyhow::Error {
        let flag = match error.get(ContextKind::InvalidArg) {
            Some(ContextValue::String(usage)) => usage.trim_start_matches('-').split([' ', '[', '=']).next(),
            _ => None,
        };
        let Some(origin @ (Origin::File(_) | Origin::FirstStart)) = flag.and_then(|flag| self.origin(flag))
        else {
            return error.into();
        };

        let text = error.render().to_string();
        let reason = text.trim_start_matches("error: ").lines().next().unwrap_or_default();
        anyhow!("invalid flag in {origin}: {reason}")
    }

    /// Adds a source below all earlier ones.
    fn add(&mut self, source: impl IntoIterator<Item = (String, (Vec<String>, Origin))>) {
        let is_set = |flag: &str| {
            self.entries.contains_key(flag)
                || configuration::alternative(flag).is_some_and(|other| self.entries.contains_key(other))
        };
        let new: Vec<_> =
            source.into_iter().filter(|(flag, (values, _))| !values.is_empty() && !is_set(flag)).collect();
        self.entries.extend(new);
    }

    fn add_all(&mut self, flags: Flags, origin: Origin) {
        self.add(flags.into_iter().map(|(flag, values)| (flag, (values, origin.clone()))));
    }

    fn add_derived<const N: usize>(&mut self, flags: [(&str, impl Display); N]) {
        self.add_all(
            flags.map(|(flag, value)| (flag.to_owned(), vec![value.to_string()])).into(),
            Origin::Derived,
        );
    }

    fn add_files(&mut self, catalogue: &Catalogue, read: Result<Vec<Setting>>) {
        let settings = read.unwrap_or_else(|error| {
            self.unread.get_or_insert(error.into());
            Vec::new()
        });

        let mut known = Vec::new();
        for Setting { flag, values, file } in settings {
            match catalogue.normalize(&flag, &values) {
                Some((flag, values)) if values.is_empty() => self.cleared.extend([flag]),
                Some((flag, values)) => known.push((flag, (values, Origin::File(file)))),
                None => self.note_unknown(catalogue, &flag, &file),
            }
        }
        self.add(known);
    }

    /// The data directory of the cluster that a command names by `--run-dir` alone.
    fn recorded_data_dir(&self) -> Option<PathBuf> {
        if self.reader != Reader::Command || !self.is_given("run-dir") || self.is_given("name") {
            return None;
        }
        Some(host::run_dir::Record::read(&self.paths().run_dir).ok()??.data_dir)
    }

    /// Where an ordinary user has a control plane or a test cluster, or is about to start one.
    fn personal_paths(&self) -> Option<ClusterPaths> {
        let home = self.input.home.as_ref().filter(|_| self.origin("data-dir").is_none())?;
        let paths = ClusterPaths::personal(home, self.value("name"));
        let is_without_root =
            self.value("disable-agent").is_some_and(|on| on != "false") || self.asks_for_test_cluster();
        let has_one = membership::life::has_cluster(&paths.data_dir)
            || paths.data_dir.join("nodes.json").exists()
            || local_cluster::list::with_data_dir(&paths.data_dir).is_ok_and(|plan| plan.is_some());
        (has_one || (self.reader == Reader::Server && is_without_root)).then_some(paths)
    }

    /// Whether the caller asks for a test cluster. The machine's configuration is about root's.
    pub fn asks_for_test_cluster(&self) -> bool {
        self.input.starts_test_cluster || self.is_given("nodes") || self.is_given("servers")
    }

    /// Adds what earlier calls of `up` were given: their `--config`, unless another is named now, and their flags.
    fn add_remembered(&mut self, catalogue: &Catalogue) {
        let data_dir = self.paths().data_dir;
        if !data_dir.is_dir() {
            return;
        }

        let mut saved = configuration::read(&data_dir.join(data_dir::UP_FLAGS), false)
            .context("the flags that isopod up has saved cannot be used");
        if let Ok(saved) = &mut saved
            && let Some(at) = saved.iter().position(|setting| setting.flag == "config")
            && let Some(file) = saved.remove(at).values.first()
            && self.origin("config").is_none()
        {
            self.add_files(catalogue, configuration::read(Path::new(file), false));
            self.note_main_file(Path::new(file));
        }
        self.add_files(catalogue, saved);
    }

    /// Adds the flags that a join or a restore has taken from the cluster.
    fn add_inherited(&mut self) {
        let Ok(Some(Marker { mut flags, .. })) = Marker::read(&self.paths().data_dir) else { return };
        flags.retain(|flag, _| is_cluster_wide(flag) && !self.cleared.contains(flag));
        self.add_all(
            flags.into_iter().map(|(flag, value)| (flag, vec![value])).collect(),
            Origin::FirstStart,
        );
    }

    fn add_first_start(&mut self) {
        // The server reports a marker that it cannot read, with the repair.
        let Ok(Some(marker)) = Marker::read(&self.paths().data_dir) else { return };

        // The secrets of a cluster that was joined or restored can be read only with its configuration.
        if let Some(file) = marker.flags.get(ENCRYPTION_FLAG)
            && !self.is_given("secrets-encryption")
            && self.entries.remove("secrets-encryption").is_some()
        {
            self.warnings.push(format!(
                "the setting secrets-encryption is not used: this cluster's secrets are encrypted as {file} says"
            ));
        }
        self.add_all(
            marker
                .flags
                .into_iter()
                .filter(|(flag, _)| !is_cluster_wide(flag))
                .map(|(flag, value)| (flag, vec![value]))
                .collect(),
            Origin::FirstStart,
        );
    }

    /// Whether the cluster is yet to be created, and its flags, or else its machine, have nothing but IPv6.
    fn is_new_ipv6_cluster(&self) -> bool {
        let data_dir = self.paths().data_dir;
        let is_test_cluster = ["nodes", "servers"].iter().any(|flag| self.origin(flag).is_some());
        if is_test_cluster || data_dir.join("nodes").exists() || membership::life::has_cluster(&data_dir) {
            return false;
        }

        let deciding = ["cluster-cidr", "service-cidr", "node-ip", "advertise-address"];
        let addresses: Vec<_> =
            deciding.iter().flat_map(|flag| self.values(flag)).flat_map(|value| value.split(',')).collect();
        match addresses.is_empty() {
            true => machine::is_ipv6_only(),
            false => addresses.iter().all(|address| address.contains(':')),
        }
    }
}
