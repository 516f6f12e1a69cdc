//! Imports images into containerd and lists them, through `ctr`.

use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::{Context, Result, bail};
use host::process::find_program;
use image_name::ImageName;
use tokio::io::AsyncWriteExt;
use tokio::process::Command;

use crate::Config;

/// The settings with which `image-transfer` serves the loaded images to a kubelet with this configuration.
pub(crate) fn transfer_config(kubelet: &kubelet::Config) -> image_transfer::Config {
    image_transfer::Config {
        runtime_endpoint: kubelet
            .container_runtime_endpoint
            .clone()
            .unwrap_or_else(|| kubelet.containerd.endpoint()),
        sandbox_image: kubelet.containerd.sandbox_image.clone(),
        access: kubelet.image_access.clone(),
        record_file: kubelet.root_dir.join("image_manager/loaded.json"),
    }
}

/// The runtime's socket as a path.
pub fn socket(settings: &Config) -> PathBuf {
    match &settings.container_runtime_endpoint {
        Some(endpoint) => endpoint.strip_prefix("unix://").unwrap_or(endpoint).into(),
        None => settings.run_dir.join("containerd/containerd.sock"),
    }
}

pub fn ctr(socket: &Path) -> Result<Command> {
    if find_program("ctr").is_none() {
        bail!("ctr is missing; it comes with containerd (apt-get install containerd)");
    }
    let mut command = Command::from(cri::ctr::command(socket));
    command.kill_on_drop(true);
    Ok(command)
}

/// Imports an archive and returns the names of its images.
pub async fn import_one(socket: &Path, archive: &Path) -> Result<Vec<String>> {
    let before = names(socket).await?;
    let mut command = ctr(socket)?;
    command.args(["images", "import"]);
    let unpacked =
        image_transfer::unpacked(archive).with_context(|| format!("read {}", archive.display()))?;
    let output = match unpacked {
        None => command.arg(archive).output().await.context("run ctr")?,
        Some(mut content) => {
            let (theirs, mut ours) = std::io::pipe()?;
            command.arg("-").stdin(theirs).stdout(Stdio::piped()).stderr(Stdio::piped());
            let child = command.spawn().context("run ctr")?;
            // The command holds its end of the pipe, which would stay open.
            drop(command);
            let copy = erased::spawn_blocking(move || std::io::copy(&mut content, &mut ours));
            let output = child.wait_with_output().await?;
            match copy.await? {
                // The command stopped reading; its own error gives the reason.
                Err(error) if error.kind() == std::io::ErrorKind::BrokenPipe => {}
                copied => {
                    copied.context("unpack")?;
                }
            }
            output
        }
    };
    if !output.status.success() {
        bail!("import {}: {}", archive.display(), String::from_utf8_lossy(&output.stderr).trim());
    }
    cri::ctr::sync_imports(socket).await.context("write the images to the disk")?;

    // The output differs between releases, so also compare the image lists before and after.
    let printed = String::from_utf8_lossy(&output.stdout).into_owned();
    let mut images: Vec<String> = printed
        .lines()
        .filter_map(|line| Some(line.strip_prefix("unpacking ")?.split_once(' ')?.0.to_owned()))
        .collect();
    images.extend(names(socket).await?.into_iter().filter(|name| !before.contains(name)));
    images.sort();
    images.dedup();

    // Of an image that it has had before, containerd 2 prints no usable name, only that it was saved.
    if images.is_empty() && !printed.contains("saved") {
        bail!(
            "{} has no image with a name, so no pod could use it. Save it with one, as in docker save NAME:TAG or \
             buildah push IMAGE oci-archive:FILE:NAME:TAG",
            archive.display()
        );
    }

    for name in images.iter_mut().filter(|name| !name.contains('@')) {
        *name = complete_name(socket, name).await?;
    }
    Ok(images)
}

/// Renames `app:1` to `docker.io/library/app:1`, which is what a pod's `app:1` means. Returns the full name.
async fn complete_name(socket: &Path, name: &str) -> Result<String> {
    let full = ImageName::new(name)
        .full()
        .with_context(|| format!("no pod can use the image {name:?}, because that is not a valid name"))?;
    if full == name {
        return Ok(full);
    }

    let output =
        ctr(socket)?.args(["images", "tag", "--force", name, &full]).output().await.context("run ctr")?;
    if !output.status.success() {
        bail!("rename {name} to {full}: {}", String::from_utf8_lossy(&output.stderr).trim());
    }
    remove_name(socket, name).await?;
    Ok(full)
}

/// The images that the runtime holds.
pub async fn names(socket: &Path) -> Result<Vec<String>> {
    let output = ctr(socket)?.args(["images", "list", "-q"]).output().await.context("run ctr")?;
    if !output.status.success() {
        bail!("list images: {}", String::from_utf8_lossy(&output.stderr).trim());
    }
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    Ok(text.lines().filter(|name| !name.starts_with("sha256:")).map(str::to_owned).collect())
}

/// Removes one of an image's names.
async fn remove_name(socket: &Path, name: &str) -> Result<()> {
    let output = ctr(socket)?.args(["images", "rm", name]).output().await.context("run ctr")?;
    if !output.status.success() {
        bail!("remove {name}: {}", String::from_utf8_lossy(&output.stderr).trim());
    }
    Ok(())
}

/// Imports an archive from memory unless an image of that name is there.
pub async fn ensure(socket: &Path, name: &str, archive: impl FnOnce() -> Result<Vec<u8>>) -> Result<()> {
    if exists(socket, name).await? {
        return Ok(());
    }
    let mut child = ctr(socket)?
        .args(["images", "import", "-"])
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .context("run ctr")?;
    let written = child.stdin.take().context("ctr has no input")?.write_all(&archive()?).await;
    // If ctr ends early, its complaint says more than the failed write.
    if let Err(error) = written
        && error.kind() != std::io::ErrorKind::BrokenPipe
    {
        return Err(error).context("pipe the image to ctr");
    }

    let output = child.wait_with_output().await?;
    let complaint = String::from_utf8_lossy(&output.stderr);
    // Another command may have imported the same image meanwhile.
    if output.status.success() || complaint.contains("already exists") && exists(socket, name).await? {
        return Ok(());
    }
    bail!("import {name}: {}", complaint.trim())
}

async fn exists(socket: &Path, name: &str) -> Result<bool> {
    let filter = format!("name=={name}");
    let listed = ctr(socket)?.args(["images", "list", "-q", &filter]).output().await.context("run ctr")?;
    Ok(String::from_utf8_lossy(&listed.stdout).lines().any(|line| line == name))
}
