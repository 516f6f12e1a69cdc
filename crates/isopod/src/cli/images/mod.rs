//! `isopod images`: gives the crate `image-transfer` its archives and its cluster.

pub mod builders;

use std::num::NonZeroUsize;
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use image_transfer::{Archive, Cluster, Sockets};
use node::pause;
use terminal::{Consent, Output, note};

use crate::cli::installation::Installation;

const ENDPOINT_FLAG: &str = "container-runtime-endpoint";

#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// Send image archives (docker save, OCI) or OCI directories to all nodes; - is standard input
    Import {
        #[arg(required = true)]
        archives: Vec<PathBuf>,
        #[command(flatten)]
        flags: LoadFlags,
    },
    /// Copy images from Docker or Podman to all nodes
    Load {
        #[arg(required = true, value_name = "IMAGE")]
        images: Vec<String>,
        #[command(flatten)]
        flags: LoadFlags,
    },
    /// List the images of all nodes
    #[command(alias = "ls")]
    List(Output),
    /// Delete images from all nodes
    #[command(name = "delete", aliases = ["rm", "remove"])]
    Rm {
        #[arg(required = true, value_name = "IMAGE")]
        images: Vec<String>,
        #[command(flatten)]
        consent: Consent,
    },
}

#[derive(Debug, clap::Args)]
pub struct LoadFlags {
    /// Give the image this name instead of its own
    #[arg(long, value_name = "NAME:TAG")]
    tag: Option<String>,
    /// Keep only the N tags of the image's repository that were loaded last, and those that a workload names
    #[arg(long, value_name = "N")]
    keep: Option<NonZeroUsize>,
    #[command(flatten)]
    consent: Consent,
}

pub async fn run(installation: &Installation, command: Command) -> Result<()> {
    match command {
        Command::Import { archives, flags } => {
            let open = |path: &PathBuf, tag: Option<&str>| {
                Archive::open(path, tag).with_context(|| format!("read {}", path.display()))
            };
            load(installation, &archives, open, flags).await
        }
        Command::Load { images, flags } => {
            let found = images.iter().map(|name| builders::find(name)).collect::<Result<Vec<_>>>()?;
            load(installation, &found, builders::Image::save, flags).await
        }
        Command::List(output) => connect(installation, "is listed").await?.list(&output),
        Command::Rm { images, consent } => {
            connect(installation, "is changed").await?.delete(&images, &consent).await
        }
    }
}

async fn load<T>(
    installation: &Installation,
    sources: &[T],
    open: impl Fn(&T, Option<&str>) -> Result<Archive>,
    flags: LoadFlags,
) -> Result<()> {
    ensure!(flags.tag.is_none() || sources.len() == 1, "--tag can name only one image");
    let cluster = connect(installation, "gets the image").await?;

    let archives =
        sources.iter().map(|source| open(source, flags.tag.as_deref())).collect::<Result<Vec<_>>>()?;
    let is_only_this_machine = cluster.is_only_this_machine();
    Box::pin(cluster.load(&archives, flags.keep.map(NonZeroUsize::get), flags.consent)).await?;

    if is_only_this_machine && !flags.consent.dry_run {
        note!(
            "warning: the image is only on this machine, and other machines will not fetch it. To reach all nodes, load \
             it again through a running API server, with an administrator's kubeconfig"
        );
    }
    Ok(())
}

/// Reaches all nodes through the API, or else those of this machine. The user then reads "only this machine `effect`".
async fn connect(installation: &Installation, effect: &str) -> Result<Cluster> {
    let name = installation.name_for_plan();
    let sockets = sockets(installation);
    let through_api = async {
        ensure!(
            !installation.settings().is_on_command_line(ENDPOINT_FLAG),
            "--{ENDPOINT_FLAG} names one runtime"
        );
        Cluster::through_api(name.clone(), installation.kube_config().await?, sockets.as_ref().ok()).await
    };

    let error = match Box::pin(through_api).await {
        Ok(cluster) => return Ok(cluster),
        Err(error) => error,
    };
    let sockets = match sockets {
        Ok(sockets) => sockets,
        Err(error) if installation.settings().is_on_command_line(ENDPOINT_FLAG) => return Err(error),
        Err(_) => return Err(error.context(format!("cluster {name}"))),
    };
    // An agent's own kubeconfig is no administrator's.
    if Cluster::is_denial(&error) && !installation.local()?.is_worker() {
        return Err(error);
    }

    let why = format!("{error:#}");
    let cluster = Cluster::through_sockets(name, &sockets).await;
    let cluster = cluster.map_err(|error| anyhow::anyhow!("{why}\nWithout the API server: {error:#}"))?;
    note!(
        "warning: only this machine {effect}, not the rest of the cluster: {}",
        why.lines().next().unwrap_or_default()
    );
    Ok(cluster)
}

fn sockets(installation: &Installation) -> Result<Sockets> {
    let settings = installation.settings();
    let machines = installation.local()?.machines.iter();
    let mut nodes = Vec::from_iter(machines.map(|machine| {
        (machine.name.clone().unwrap_or_else(|| "this machine".to_owned()), machine.runtime_socket())
    }));
    if let Some(endpoint) = settings.value(ENDPOINT_FLAG) {
        nodes.truncate(1);
        nodes[0].1 = endpoint.trim_start_matches("unix://").into();
    }

    let sandbox_image = settings.value("pod-infra-container-image").unwrap_or(pause::IMAGE).to_owned();
    Ok(Sockets { nodes, sandbox_image })
}
