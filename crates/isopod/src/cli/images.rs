//! `isopod images`: manages the images in the node's runtime.

use std::collections::BTreeSet;
use std::fs::File;
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use kubelet::cri::Cri;

use crate::host::output::print_line;
use crate::node::images::{import_one, names, socket};
use crate::settings::ServerFlags;

/// The runtimes of all nodes that the flags address.
fn sockets(flags: &ServerFlags) -> Result<Vec<PathBuf>> {
    if let Some(plan) = crate::cli::local_cluster::Plan::find(flags) {
        return Ok(plan.runtimes());
    }
    if flags.container_runtime_endpoint.is_some() {
        return Ok(vec![socket(flags)]);
    }
    let endpoint = crate::cli::tools::endpoint(&flags.run_dir)?;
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
