//! `isopod images`: manages the images in the node's runtime.

mod archive;
pub mod builders;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use archive::Archive;
use kubelet::cri::Cri;

use crate::cli::installation::Installation;
use crate::host::output::print_line;
use crate::node::images::{import_one, names, remove_name};
use crate::node::pause;

#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// Import image archives (docker save, OCI); - is standard input
    Import {
        #[arg(required = true)]
        archives: Vec<PathBuf>,
    },
    /// Copy images from Docker or Podman
    Load {
        #[arg(required = true, value_name = "IMAGE")]
        images: Vec<String>,
    },
    /// List images
    #[command(alias = "ls")]
    List,
    /// Remove images
    Rm {
        #[arg(required = true, value_name = "IMAGE")]
        images: Vec<String>,
    },
}

pub async fn run(installation: &Installation, command: Command) -> Result<()> {
    match command {
        Command::Import { archives } => {
            let sockets = containerd_sockets(installation).await?;
            for path in archives {
                let archive = Archive::open(&path).with_context(|| format!("read {}", path.display()))?;
                import(&sockets, &archive).await?;
            }
            Ok(())
        }
        Command::Load { images } => {
            let sockets = containerd_sockets(installation).await?;
            let found = images.iter().map(|name| builders::find(name)).collect::<Result<Vec<_>>>()?;
            for image in found {
                import(&sockets, &image.save()?).await?;
            }
            Ok(())
        }
        Command::List => list(installation).await,
        Command::Rm { images } => remove(installation, &images).await,
    }
}

/// The runtimes of all nodes that the flags address.
fn sockets(installation: &Installation) -> Result<Vec<PathBuf>> {
    let local = installation.local()?;
    Ok(match installation.settings().value("container-runtime-endpoint") {
        Some(endpoint) => vec![endpoint.trim_start_matches("unix://").into()],
        None => local.machines.iter().map(|machine| machine.runtime_socket()).collect(),
    })
}

/// As [`sockets`], for what only containerd's own API can do.
async fn containerd_sockets(installation: &Installation) -> Result<Vec<PathBuf>> {
    let sockets = sockets(installation)?;
    for socket in &sockets {
        if let Some(runtime) = other_runtime(socket).await {
            bail!(
                "{runtime} cannot import image archives through its API; copy them into its storage with its own tools, such as \
                 skopeo copy docker-archive:FILE containers-storage:NAME"
            );
        }
    }
    Ok(sockets)
}

/// Imports a `docker save` or OCI archive, optionally compressed, into all runtimes.
async fn import(sockets: &[PathBuf], archive: &Archive) -> Result<()> {
    let path = archive.path();
    let count = sockets.len();
    eprintln!("unpacking {} into {count} {}", archive.size()?, if count == 1 { "node" } else { "nodes" });
    let imports = sockets.iter().map(|socket| import_one(socket, &path));
    let names: BTreeSet<String> =
        futures::future::try_join_all(imports).await?.into_iter().flatten().collect();
    for name in names {
        print_line!("imported {name}");
        if name.ends_with(":latest") {
            eprintln!(
                "note: a pod pulls an image with the tag latest from a registry, unless it has imagePullPolicy: IfNotPresent"
            );
        }
    }
    Ok(())
}

/// Removes names from all runtimes, and an image with its last name. Nothing is removed if one of them cannot be.
async fn remove(installation: &Installation, names: &[String]) -> Result<()> {
    let sockets = sockets(installation)?;
    let full_name = |name: &str| {
        kubelet::full_image_name(name).with_context(|| format!("{name:?} is not an image's name"))
    };
    let names = names.iter().map(|name| full_name(name)).collect::<Result<Vec<_>>>()?;
    let sandbox =
        full_name(installation.settings().value("pod-infra-container-image").unwrap_or(pause::IMAGE))?;
    let runtimes: Vec<Cri> = sockets.iter().map(|socket| Cri::new(&socket.to_string_lossy())).collect();
    for name in &names {
        ensure!(*name != sandbox, "{name} is not removed: no pod can start without it");
        let images =
            futures::future::try_join_all(runtimes.iter().map(|runtime| runtime.image_status(name))).await;
        let is_known = images.with_context(|| format!("look for {name}"))?.iter().any(Option::is_some);
        ensure!(is_known, "there is no image {name}. See isopod images list");
    }
    for name in &names {
        for (socket, runtime) in sockets.iter().zip(&runtimes) {
            let Some(image) = runtime.image_status(name).await? else { continue };
            // Through the CRI, containerd would remove the image's other names, too.
            if image.repo_tags.len() > 1
                && image.repo_tags.contains(name)
                && other_runtime(socket).await.is_none()
            {
                remove_name(socket, name).await?;
            } else {
                runtime.remove_image(name).await.with_context(|| format!("remove {name}"))?;
            }
        }
        print_line!("removed {name}");
    }
    Ok(())
}

/// The runtime's name if it is not containerd, and therefore lacks containerd's native API.
async fn other_runtime(socket: &Path) -> Option<String> {
    let version = Cri::new(&socket.to_string_lossy()).version().await.ok()?;
    (version.runtime_name != "containerd").then_some(version.runtime_name)
}

/// Lists the runtime's images.
async fn list(installation: &Installation) -> Result<()> {
    let Some(first) = sockets(installation)?.into_iter().next() else { return Ok(()) };
    let mut names = match other_runtime(&first).await {
        None => names(&first).await?,
        Some(_) => {
            let images = Cri::new(&first.to_string_lossy()).list_images().await.context("list images")?;
            images.into_iter().flat_map(|image| image.repo_tags).collect()
        }
    };
    names.sort();
    for name in names {
        print_line!("{name}");
    }
    Ok(())
}
