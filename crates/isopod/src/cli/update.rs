//! `isopod update`: gives the crate `update` what this machine has of the cluster.

use std::path::Path;

use anyhow::Result;
use compose::{Machine as _, Runtime as _};
use update::{Login, NodeSettings};

use crate::cli::backup::local_backups;
use crate::cli::compose::Cluster;
use crate::cli::installation::Installation;
use crate::settings::runtime_flags::REGISTRIES;

#[derive(Debug, clap::Args)]
pub struct Flags {
    #[command(flatten)]
    arguments: update::Arguments,
}

pub async fn run(installation: &Installation, flags: &Flags) -> Result<()> {
    let config = update::Config { registries: local_registries(installation), ..config(installation).await? };
    Box::pin(flags.arguments.run(&config, &DockerLogins(Cluster(Ok(installation.clone()))))).await
}

/// Enough to take an update back, which asks no registry.
pub async fn config(installation: &Installation) -> Result<update::Config> {
    Ok(update::Config {
        kube: installation.kube_config().await?,
        cluster: installation.name_for_plan(),
        backups: local_backups(installation),
        registries: NodeSettings::default(),
        kubeconfig: (installation.has_local_selector() || std::env::var_os("KUBECONFIG").is_none())
            .then(|| installation.kubeconfig_path()),
    })
}

fn local_registries(installation: &Installation) -> NodeSettings {
    if !installation.is_local() {
        return NodeSettings::default();
    }

    let usual = Some(Path::new(REGISTRIES)).filter(|path| path.exists());
    let file = installation.settings().value("private-registry").map(Path::new).or(usual);
    let settings = installation.data_dir().and_then(|data_dir| NodeSettings::read(data_dir, file));
    settings.unwrap_or_else(|error| {
        terminal::note!("warning: registries are asked without this node's mirrors and logins: {error:#}");
        NodeSettings::default()
    })
}

struct DockerLogins(Cluster);

/// A locked key store must not keep public images away.
async fn saved_login(image: &str) -> Option<compose::Login> {
    compose::find_login(image).await.unwrap_or_else(|error| {
        terminal::note!("warning: the registry of {image} is asked without your login: {error:#}");
        None
    })
}

impl update::UserLogins for DockerLogins {
    async fn find(&self, image: &str) -> Option<Login> {
        let compose::Login { username, password, identity_token } = saved_login(image).await?;
        Some(Login { username, password, identity_token, ..Login::default() })
    }

    async fn pull(&self, node: &str, image: &str) -> Result<()> {
        match (self.0.runtime(node), saved_login(image).await) {
            (Some(runtime), login @ Some(_)) => runtime.pull(image, login).await,
            _ => Ok(()),
        }
    }

    async fn image_id(&self, node: &str, image: &str) -> Result<Option<String>> {
        let Some(runtime) = self.0.runtime(node) else { return Ok(None) };
        runtime.images().id(image).await
    }

    async fn tag(&self, node: &str, image: &str, name: &str) -> Result<()> {
        let Some(runtime) = self.0.runtime(node) else { return Ok(()) };
        let id =
            runtime.images().id(image).await?.ok_or_else(|| anyhow::anyhow!("the node lacks {image}"))?;
        runtime.images().tag(&id, name).await
    }
}
