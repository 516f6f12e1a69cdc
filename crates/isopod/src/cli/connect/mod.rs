//! The cluster that a person's command addresses: choosing it, and explaining why it does not answer.

mod local;
mod outage;
mod probe;
#[cfg(test)]
mod tests;

use std::fs::File;
use std::path::PathBuf;

use client::Client;
use kube::config::Kubeconfig;

use self::local::LocalCluster;
pub use self::outage::Outage;
pub use self::probe::check_store;

#[derive(Debug, Default, clap::Args)]
pub struct Target {
    /// Path to a kubeconfig [default: $KUBECONFIG, /etc/isopod/kubeconfig.yaml, or ~/.kube/config]
    #[arg(long, global = true)]
    kubeconfig: Option<PathBuf>,
    /// The context of the kubeconfig [default: its current one]
    #[arg(long, global = true)]
    context: Option<String>,
    /// The cluster that `isopod up --name` started on this machine
    #[arg(long = "name", value_name = "NAME", global = true, conflicts_with_all = ["kubeconfig", "context"])]
    cluster_name: Option<String>,
}

/// Where the user keeps kubeconfigs.
struct UserFiles {
    /// By `KUBECONFIG`.
    listed: Vec<PathBuf>,
    /// That of a cluster with the default settings.
    system: PathBuf,
    /// `~/.kube/config`.
    home: Option<PathBuf>,
}

impl UserFiles {
    fn from_environment() -> UserFiles {
        let listed = std::env::var_os("KUBECONFIG").unwrap_or_default();
        UserFiles {
            listed: std::env::split_paths(&listed).filter(|path| !path.as_os_str().is_empty()).collect(),
            system: crate::settings::KUBECONFIG.into(),
            home: std::env::home_dir().map(|home| home.join(".kube/config")),
        }
    }
}

impl Target {
    /// A client of an API server that has just answered and accepted its credentials.
    pub async fn connect(&self) -> Result<kube::Client, Outage> {
        let local = LocalCluster::find(self.cluster_name.as_deref())?;
        let choice = self.choose(&local, &UserFiles::from_environment())?;
        choice.connect(local).await
    }

    /// The run directory of the addressed cluster if it is on this machine, and otherwise the configured one.
    pub fn local_run_dir(&self) -> Option<PathBuf> {
        let local = LocalCluster::find(self.cluster_name.as_deref()).ok()?;
        let choice = self.choose(&local, &UserFiles::from_environment()).ok()?;
        let config = kube::Config::new(choice.server()?.0.parse().ok()?);
        let configured = local.0.run_dir.clone();
        Some(local.addressed_by(&choice, &config).map_or(configured, |addressed| addressed.0.run_dir))
    }

    fn choose(&self, local: &LocalCluster, user: &UserFiles) -> Result<Choice, Outage> {
        let context = self.context.as_deref();
        let given = self.kubeconfig.as_ref().map_or(&user.listed[..], std::slice::from_ref);
        let own = local.kubeconfig();
        if self.cluster_name.is_none() && !given.is_empty() {
            if given == std::slice::from_ref(&own) && File::open(&own).is_err() {
                return Err(local.without_kubeconfig());
            }
            return Choice::read(given, context);
        }

        // A named cluster is never exchanged for whichever one is current in the user's file.
        if self.cluster_name.is_some() {
            if File::open(&own).is_ok() {
                return Choice::read(&[own], None);
            }
            let mut files = [&user.listed[..], user.home.as_slice()].into_iter();
            let merged = files.find_map(|paths| Choice::read(paths, Some(&local.merged_context())).ok());
            return merged.ok_or_else(|| local.without_kubeconfig());
        }

        // Scripts rely on the first two, so the settings of a server on this machine must not redirect them.
        let candidates = [user.system.clone()].into_iter().chain(user.home.clone()).chain([own]);
        let mut failure = None;
        for path in candidates.filter(|path| File::open(path).is_ok()) {
            match Choice::read(&[path], context) {
                Err(outage) if context.is_some() => failure = Some(outage),
                choice => return choice,
            }
        }
        Err(failure.unwrap_or_else(|| local.without_kubeconfig()))
    }
}

/// Merged kubeconfig files, with the chosen context as their current one.
struct Choice {
    paths: Vec<PathBuf>,
    kubeconfig: Kubeconfig,
    overrides_context: bool,
}

impl Choice {
    fn read(paths: &[PathBuf], context: Option<&str>) -> Result<Choice, Outage> {
        let mut kubeconfig = Kubeconfig::default();
        // As for kubectl, some files of a list may be missing.
        for path in paths.iter().filter(|path| paths.len() == 1 || path.exists()) {
            let next = client::kubeconfig::read(path).map_err(unusable)?;
            kubeconfig = kubeconfig.merge(next).map_err(unusable)?;
        }
        if let Some(context) = context {
            kubeconfig.current_context = Some(context.to_owned());
        }

        let choice = Choice { paths: paths.to_vec(), kubeconfig, overrides_context: context.is_some() };
        let known: Vec<&str> = choice.kubeconfig.contexts.iter().map(|named| named.name.as_str()).collect();
        if known.contains(&choice.context()) {
            return Ok(choice);
        }

        let text = match choice.context() {
            "" => format!("The kubeconfig {} has no current context.", choice.files()),
            name => format!("The kubeconfig {} has no context {name:?}.", choice.files()),
        };
        let fix = match known.is_empty() {
            true => GET_KUBECONFIG.to_owned(),
            false => format!("Pass --context with one of: {}.", known.join(", ")),
        };
        Err(Outage::new("no-context", text, fix))
    }

    fn context(&self) -> &str {
        self.kubeconfig.current_context.as_deref().unwrap_or_default()
    }

    fn files(&self) -> String {
        self.paths.iter().map(|path| path.to_string_lossy()).collect::<Vec<_>>().join(":")
    }

    /// The server's URL and the embedded CA. Clusters that take turns on one port differ in the latter.
    fn server(&self) -> Option<(&str, Option<&str>)> {
        let context = self.kubeconfig.contexts.iter().find(|named| named.name == self.context())?;
        let name = &context.context.as_ref()?.cluster;
        let cluster = self.kubeconfig.clusters.iter().find(|named| named.name == *name)?.cluster.as_ref()?;
        Some((cluster.server.as_deref()?, cluster.certificate_authority_data.as_deref()))
    }

    async fn connect(&self, local: LocalCluster) -> Result<kube::Client, Outage> {
        let source = format!("Using the context {} of {}.", self.context(), self.files());
        let config = client::kubeconfig::config(self.kubeconfig.clone()).await;
        let config = config.map_err(|error| unusable(error).with([&source]))?;
        let client = match &self.paths[..] {
            // This client follows the file when its certificate is renewed.
            [path] if !self.overrides_context => Client::from_kubeconfig(path, "isopod").await,
            _ => Client::from_config(config.clone(), "isopod"),
        };
        let client = client.map_err(|error| unusable(error).with([&source]))?.kube();

        let Err(error) = probe::get(&client, "/api").await else { return Ok(client) };
        let on_this_machine = local.addressed_by(self, &config).and_then(|local| local.outage());
        Err(on_this_machine.unwrap_or_else(|| probe::explain(&error, &config).with([&source])))
    }
}

const GET_KUBECONFIG: &str = "Get a new kubeconfig on a server: sudo isopod kubeconfig prints the administrator's, \
    --merge adds that to ~/.kube/config, and --user NAME --role ROLE issues a colleague's.";

fn unusable(error: impl std::fmt::Display) -> Outage {
    let fix = "Correct the file or its path, or choose another with --kubeconfig. \
        A cluster writes its kubeconfig when isopod up starts it.";
    Outage::new("invalid-kubeconfig", "The kubeconfig cannot be used.", fix).with([error])
}
