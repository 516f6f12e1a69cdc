//! `isopod images`: manages the images in the node's runtime.

use std::collections::BTreeSet;
use std::fs::File;
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::{Context, Result, bail};
use kubelet::cri::Cri;
use tokio::io::AsyncWriteExt;
use tokio::process::Command;

use crate::output::print_line;
use crate::preflight::find_program;
use crate::settings::ServerFlags;

/// The namespace in which the CRI keeps its images.
const NAMESPACE: &str = "k8s.io";

/// The runtime's socket as a path.
pub fn socket(flags: &ServerFlags) -> PathBuf {
    match &flags.container_runtime_endpoint {
        Some(endpoint) => endpoint.strip_prefix("unix://").unwrap_or(endpoint).into(),
        None => flags.run_dir.join("containerd/containerd.sock"),
    }
}

fn ctr(socket: &Path) -> Result<Command> {
    let Some(program) = find_program("ctr") else {
        bail!("ctr is missing; it comes with containerd (apt-get install containerd)")
    };
    let mut command = Command::new(program);
    command.arg("--address").arg(socket).arg("--namespace").arg(NAMESPACE);
    if let Ok(snapshotter) = std::fs::read_to_string(socket.with_file_name("snapshotter")) {
        command.env("CONTAINERD_SNAPSHOTTER", snapshotter);
    }
    command.kill_on_drop(true);
    Ok(command)
}

/// The runtimes of all nodes that the flags address.
fn sockets(flags: &ServerFlags) -> Result<Vec<PathBuf>> {
    if let Some(plan) = crate::local_cluster::Plan::find(flags) {
        return Ok(plan.runtimes());
    }
    if flags.container_runtime_endpoint.is_some() {
        return Ok(vec![socket(flags)]);
    }
    let endpoint = crate::tools::endpoint(&flags.run_dir)?;
    Ok(vec![endpoint.strip_prefix("unix://").unwrap_or(&endpoint).into()])
}

/// Imports `docker save` and OCI archives, optionally compressed, into the runtimes of all local nodes of a cluster.
pub async fn import(flags: &ServerFlags, archives: &[PathBuf]) -> Result<()> {
    let sockets = sockets(flags)?;
    for socket in &sockets {
        if let Some(runtime) = other_runtime(socket).await {
            bail!(
                "{runtime} cannot import image archives through its API; copy them into its storage with its own tools, such as \
                 skopeo copy docker-archive:FILE containers-storage:NAME"
            );
        }
    }
    for archive in archives {
        let copy = copy_of_stream(archive).with_context(|| format!("read {}", archive.display()))?;
        let path = copy.as_ref().map_or_else(|| archive.clone(), path_for_others);
        let imports = sockets.iter().map(|socket| import_one(socket, &path));
        let names: BTreeSet<String> =
            futures::future::try_join_all(imports).await?.into_iter().flatten().collect();
        for name in names {
            print_line!("imported {name}");
        }
    }
    Ok(())
}

/// A nameless file with the content of a pipe or of standard input (`-`), since an archive is read more than once.
fn copy_of_stream(archive: &Path) -> std::io::Result<Option<File>> {
    let mut stream: Box<dyn std::io::Read> = match archive.to_str() {
        Some("-" | "/dev/stdin") => Box::new(std::io::stdin()),
        _ if archive.metadata()?.is_file() => return Ok(None),
        _ => Box::new(File::open(archive)?),
    };
    // Not /tmp, which may be in memory.
    let mut copy = File::options().write(true).mode(0o600).custom_flags(libc::O_TMPFILE).open("/var/tmp")?;
    std::io::copy(&mut stream, &mut copy)?;
    Ok(Some(copy))
}

/// A path by which child processes can open the file, too.
fn path_for_others(file: &File) -> PathBuf {
    format!("/proc/{}/fd/{}", std::process::id(), file.as_raw_fd()).into()
}

/// Imports an archive and returns the names of its images.
pub async fn import_one(socket: &Path, archive: &Path) -> Result<Vec<String>> {
    let before = names(socket).await?;
    let mut command = ctr(socket)?;
    command.args(["images", "import"]);
    let unpacked =
        crate::archive::unpacked(archive).with_context(|| format!("read {}", archive.display()))?;
    let output = match unpacked {
        None => command.arg(archive).output().await.context("run ctr")?,
        Some(mut content) => {
            let (theirs, mut ours) = std::io::pipe()?;
            command.arg("-").stdin(theirs).stdout(Stdio::piped()).stderr(Stdio::piped());
            let child = command.spawn().context("run ctr")?;
            // The command holds its end of the pipe, which would stay open.
            drop(command);
            let copy = tokio::task::spawn_blocking(move || std::io::copy(&mut content, &mut ours));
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
    // The output differs between releases, so also compare the image lists before and after.
    let printed = String::from_utf8_lossy(&output.stdout).into_owned();
    let mut images: Vec<String> = printed
        .lines()
        .filter_map(|line| Some(line.strip_prefix("unpacking ")?.split_once(' ')?.0.to_owned()))
        .collect();
    images.extend(names(socket).await?.into_iter().filter(|name| !before.contains(name)));
    images.sort();
    images.dedup();
    Ok(images)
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

/// The runtime's name if it is not containerd, and therefore lacks containerd's native API.
async fn other_runtime(socket: &Path) -> Option<String> {
    let version = Cri::new(&socket.to_string_lossy()).version().await.ok()?;
    (version.runtime_name != "containerd").then_some(version.runtime_name)
}

/// Lists the runtime's images.
pub async fn list(flags: &ServerFlags) -> Result<()> {
    let Some(first) = sockets(flags)?.into_iter().next() else { return Ok(()) };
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

/// Imports an archive from memory unless an image of that name is there.
pub async fn ensure(socket: &Path, name: &str, archive: impl FnOnce() -> Result<Vec<u8>>) -> Result<()> {
    let filter = format!("name=={name}");
    let listed = ctr(socket)?.args(["images", "list", "-q", &filter]).output().await.context("run ctr")?;
    if String::from_utf8_lossy(&listed.stdout).lines().any(|line| line == name) {
        return Ok(());
    }
    let mut child = ctr(socket)?
        .args(["images", "import", "-"])
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .context("run ctr")?;
    if let Some(mut stdin) = child.stdin.take() {
        stdin.write_all(&archive()?).await.context("pipe the image to ctr")?;
    }
    let output = child.wait_with_output().await?;
    if !output.status.success() {
        bail!("import {name}: {}", String::from_utf8_lossy(&output.stderr).trim());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_archive_from_a_pipe_can_be_read_twice() {
        let (reader, mut writer) = std::io::pipe().unwrap();
        std::io::Write::write_all(&mut writer, b"archive").unwrap();
        drop(writer);
        let copy =
            copy_of_stream(Path::new(&format!("/proc/self/fd/{}", reader.as_raw_fd()))).unwrap().unwrap();
        for _ in 0..2 {
            assert_eq!(std::fs::read(path_for_others(&copy)).unwrap(), b"archive");
        }
    }
}
