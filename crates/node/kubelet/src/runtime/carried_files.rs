//! Carries the files that running containers have outside lasting volumes over one stop of their node.
//!
//! A cluster is stopped to be saved as a template, which must not empty a database that has no volume. So the files wait
//! in their pod's directory, and the container's next run gets them:
//!
//! ```text
//! carried/containers/NAME/IMAGE/layer       the writable layer
//! carried/containers/NAME/IMAGE/volume-…    each VOLUME of the image, by the digest of its path
//! carried/empty-dirs/NAME                   an emptyDir in memory
//! ```

use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use cri::api::{Container, ContainerState};
use cri::writable_layers::NamedLayer;
use cri::{CONTAINER_NAME_LABEL, Cri, POD_UID_LABEL};
use sha2::{Digest, Sha256};

use super::anonymous_volumes;
use crate::host::files::blocking;

const CARRIED: &str = "carried";
const EMPTY_DIRS: &str = "volumes/kubernetes.io~empty-dir";

/// A directory of containerd's, and where its files wait.
struct Part {
    in_runtime: PathBuf,
    carried: PathBuf,
}

fn label<'a>(container: &'a Container, key: &str) -> &'a str {
    container.labels.get(key).map_or("", String::as_str)
}

fn of_container(pod_dir: &Path, name: &str) -> PathBuf {
    pod_dir.join(CARRIED).join("containers").join(name)
}

fn of_empty_dir(pod_dir: &Path, name: &std::ffi::OsStr) -> PathBuf {
    pod_dir.join(CARRIED).join("empty-dirs").join(name)
}

async fn parts(cri: &Cri, pod_dir: &Path, container: &Container) -> Result<Vec<Part>> {
    // The kubelet asks the runtime for each image by its ID, and the files fit no other image.
    let image = &container.image.as_ref().context("the container has no image")?.image;
    let directory =
        of_container(pod_dir, label(container, CONTAINER_NAME_LABEL)).join(digest(image.as_bytes()));

    let mut parts = Vec::new();
    // Any other layer is a kept one, which lasts by itself.
    if let NamedLayer::Key(key) = cri.named_layer(&container.id).await? {
        parts.push(Part { in_runtime: cri.layer_directory(&key).await?, carried: directory.join("layer") });
    }

    let spec = serde_json::from_slice(&cri.oci_spec(&container.id).await?.value)?;
    for volume in anonymous_volumes::all(&container.id, &spec) {
        let name = format!("volume-{}", digest(volume.destination.as_os_str().as_encoded_bytes()));
        parts.push(Part { in_runtime: volume.source, carried: directory.join(name) });
    }
    Ok(parts)
}

fn digest(text: &[u8]) -> String {
    hex::encode(&Sha256::digest(text)[..16])
}

/// Sets the files of these containers aside, which must have stopped. `root` is the kubelet's directory. One failure
/// does not cost the others their files.
pub async fn set_aside(cri: &Cri, root: &Path, containers: &[Container]) -> Result<()> {
    let mut outcome = Ok(());
    for container in containers {
        let name = label(container, CONTAINER_NAME_LABEL);
        outcome = outcome.and(
            set_container_aside(cri, root, container).await.with_context(|| format!("container {name}")),
        );
    }

    for pod_dir in mounts::entries(&root.join("pods"))? {
        outcome = outcome.and(set_empty_dirs_aside(&pod_dir));
    }

    // The cluster that is saved goes on with these files too.
    nix::unistd::syncfs(std::fs::File::open(root)?).context("write the files to the disk")?;
    outcome
}

async fn set_container_aside(cri: &Cri, root: &Path, container: &Container) -> Result<()> {
    let pod_dir = root.join("pods").join(label(container, POD_UID_LABEL));
    // Such a container is no pod's of this kubelet.
    if label(container, POD_UID_LABEL).is_empty() || !pod_dir.is_dir() {
        return Ok(());
    }
    ensure!(
        cri.container_status(&container.id).await?.state() != ContainerState::Running,
        "it has not stopped"
    );

    for Part { in_runtime, carried } in parts(cri, &pod_dir, container).await? {
        replace(&carried, &in_runtime)?;
        std::fs::create_dir(&in_runtime)?;
    }
    Ok(())
}

fn set_empty_dirs_aside(pod_dir: &Path) -> Result<()> {
    for volume in mounts::entries(&pod_dir.join(EMPTY_DIRS))? {
        if let Some(name) = volume.file_name().filter(|_| mounts::is_mount_point(&volume).unwrap_or(true)) {
            let carried = of_empty_dir(pod_dir, name);
            mounts::remove_tree(&carried)?;
            copy_contents(&volume, &carried)?;
        }
    }
    Ok(())
}

/// Gives the container `id`, which has not started, the files that wait for it. It can be repeated.
pub async fn give_to_container(cri: &Cri, pod_dir: &Path, id: &str, name: &str) -> Result<()> {
    let waiting = of_container(pod_dir, name);
    if !waiting.exists() {
        return Ok(());
    }

    let uid = pod_dir.file_name().and_then(|uid| uid.to_str());
    let container = cri.list_containers(uid).await?.into_iter().find(|container| container.id == id);
    let parts = parts(cri, pod_dir, &container.context("the container is gone")?).await?;

    blocking(move || {
        for Part { in_runtime, carried } in parts.iter().filter(|part| part.carried.exists()) {
            replace(in_runtime, carried)?;
        }
        Ok(mounts::remove_tree(&waiting)?)
    })
    .await
}

/// Gives a new emptyDir in memory the files that wait for it.
pub fn give_to_empty_dir(pod_dir: &Path, volume: &Path) -> io::Result<()> {
    let carried = of_empty_dir(pod_dir, volume.file_name().unwrap_or_default());
    if carried.exists() {
        copy_contents(&carried, volume)?;
        mounts::remove_tree(&carried)?;
    }
    Ok(())
}

/// Puts the directory `from` in the place of `target`.
fn replace(target: &Path, from: &Path) -> io::Result<()> {
    mounts::remove_tree(target)?;
    std::fs::create_dir_all(target.parent().unwrap_or(target))?;
    std::fs::rename(from, target).map_err(atomic_file::at(from))
}

fn copy_contents(from: &Path, to: &Path) -> io::Result<()> {
    std::fs::create_dir_all(to)?;
    let output = Command::new("cp").args(["--archive", "--no-target-directory"]).args([from, to]).output()?;
    match output.status.success() {
        true => Ok(()),
        false => Err(io::Error::other(String::from_utf8_lossy(&output.stderr).trim().to_owned())),
    }
}
