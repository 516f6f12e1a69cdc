//! Copies files between this machine and a container. The image needs no `tar`.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow, bail, ensure};
use k8s_openapi::api::core::v1::Pod;
use nix::libc::{O_NOFOLLOW, O_NONBLOCK};

use super::exec::{local_container, running_pods};
use super::project::Namespace;
use super::{changes, stand_in};
use crate::container::Container;
use crate::machine::Machine;
use crate::names::object_name;
use crate::object::{Meta, mounts_in};

const ALTERNATIVE: &str = "Or use isopod kubectl cp";
const WHILE_STOPPED: &str =
    "cp writes only into a running container. To reach the volumes of a stopped service, use run -v";

#[derive(Debug, clap::Args)]
pub struct Cp {
    /// Keep owners and special permissions when copying out of a container too
    #[arg(long, short)]
    archive: bool,
    /// Copy what the source points to, if it is a link
    #[arg(long, short = 'L')]
    follow_link: bool,
    /// The replica, counted from 1 [default: from the first, or into all]
    #[arg(long)]
    index: Option<usize>,
    /// SERVICE:PATH, a path on this machine, or - to read a tar archive
    #[arg(value_name = "SOURCE")]
    from: String,
    /// SERVICE:PATH, a path on this machine, or - to print a tar archive
    #[arg(value_name = "TARGET")]
    to: String,
}

/// A path in a container or on this machine.
#[derive(Clone, Copy)]
struct End<'a> {
    container: Option<&'a Container>,
    path: &'a str,
}

impl End<'_> {
    fn is_stream(&self) -> bool {
        self.container.is_none() && self.path == "-"
    }

    fn visit<T: Send>(&self, work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
        let outcome = match self.container {
            Some(container) => container.inside(work),
            None => work(),
        };
        outcome.with_context(|| self.path.to_owned())
    }
}

fn in_service(argument: &str) -> Option<(&str, &str)> {
    argument.split_once(':').filter(|_| !argument.starts_with(['/', '.']))
}

impl Cp {
    pub async fn run(&self, machine: &impl Machine, namespace: &Namespace) -> Result<()> {
        match (in_service(&self.from), in_service(&self.to)) {
            (Some((service, path)), None) => {
                let not_running = match running_pods(namespace, service, self.index).await {
                    Ok(pods) => return self.copy_out(machine, &pods[0], path).await,
                    Err(error) if self.index.is_some_and(|index| index > 1) => return Err(error),
                    Err(error) => error,
                };
                let workloads = namespace.workloads().await?;
                let workload = workloads.iter().find(|workload| workload.name() == object_name(service));

                let pod = changes::apply(&namespace.api, &stand_in::pod(workload.ok_or(not_running)?, path)?)
                    .await?;
                let copied = match stand_in::started(&namespace.api, &pod).await {
                    Ok(running) => self.copy_out(machine, &running, path).await,
                    Err(error) => Err(error),
                };
                copied.and(changes::delete(&namespace.api, &[pod]).await)
            }
            (None, Some((service, path))) => {
                let pods = running_pods(namespace, service, self.index).await.context(WHILE_STOPPED)?;
                ensure!(
                    self.from != "-" || pods.len() == 1,
                    "standard input can go to one replica. Pass --index"
                );
                for pod in &pods {
                    let container = local_container(machine, pod, "copies", ALTERNATIVE).await?;
                    self.copy(
                        End { container: None, path: &self.from },
                        End { container: Some(&container), path },
                    )?;
                }

                if !is_mounted(&pods[0], path) {
                    terminal::note!(
                        "note: {path} is in no volume, so the copy lasts until the container restarts"
                    );
                }
                Ok(())
            }
            _ => bail!("write either the source or the target as SERVICE:PATH"),
        }
    }

    async fn copy_out(&self, machine: &impl Machine, pod: &Pod, path: &str) -> Result<()> {
        let container = local_container(machine, pod, "copies", ALTERNATIVE).await?;
        self.copy(End { container: Some(&container), path }, End { container: None, path: &self.to })
    }

    fn copy(&self, from: End<'_>, to: End<'_>) -> Result<()> {
        if from.is_stream() {
            return to.visit(|| self.unpack(io::stdin(), Path::new(to.path)));
        }

        let (source, is_directory) = from.visit(|| {
            let source = if self.follow_link { fs::canonicalize(from.path)? } else { from.path.into() };
            let is_directory = fs::symlink_metadata(&source)?.is_dir();
            Ok((source, is_directory))
        })?;
        // `directory/.` means the directory's content.
        let name = Path::new(from.path).file_name().filter(|_| !from.path.ends_with("/."));
        let name = name.map_or(Path::new("."), Path::new);
        if to.is_stream() {
            return from.visit(|| pack(&source, name, io::stdout()));
        }

        let (directory, name) = to.visit(|| destination(to.path, name, is_directory))?;
        let (reader, writer) = io::pipe()?;
        std::thread::scope(|scope| {
            let packing = scope.spawn(|| from.visit(|| pack(&source, &name, writer)));
            let unpacked = to.visit(|| self.unpack(reader, &directory));
            unpacked.and(packing.join().map_err(|_| anyhow!("a thread has panicked"))?)
        })
    }

    fn unpack(&self, input: impl Read, directory: &Path) -> Result<()> {
        ensure!(directory.is_dir(), "there is no directory {}", directory.display());
        let mut archive = tar::Archive::new(input);
        let keeps_owners = self.archive || in_service(&self.to).is_some();
        archive.set_preserve_ownerships(keeps_owners);
        archive.set_preserve_permissions(keeps_owners);
        archive.unpack(directory)?;

        io::copy(&mut archive.into_inner(), &mut io::sink())?;
        Ok(())
    }
}

fn is_mounted(pod: &Pod, path: &str) -> bool {
    mounts_in(&pod.spec).any(|mount| Path::new("/").join(path).starts_with(&mount.mount_path))
}

/// The directory that gets the copy, and the copy's name in it.
fn destination(target: &str, name: &Path, is_directory: bool) -> Result<(PathBuf, PathBuf)> {
    let path = fs::canonicalize(target).unwrap_or_else(|_| Path::new(".").join(target));
    if path.is_dir() {
        return Ok((path, name.into()));
    }

    ensure!(is_directory || !target.ends_with('/'), "there is no such directory");
    ensure!(!path.exists() || path.is_file(), "it is neither a file nor a directory");
    ensure!(!path.exists() || !is_directory, "a directory cannot replace a file");
    let (directory, name) = path.parent().zip(path.file_name()).context("there is no such directory")?;
    Ok((directory.into(), name.into()))
}

fn pack(source: &Path, name: &Path, output: impl Write) -> Result<()> {
    let mut archive = tar::Builder::new(output);
    let mut unvisited = vec![(source.to_owned(), name.to_owned())];
    while let Some((path, name)) = unvisited.pop() {
        let metadata = fs::symlink_metadata(&path)?;
        let mut header = tar::Header::new_gnu();
        header.set_metadata(&metadata);

        if metadata.is_dir() {
            archive.append_data(&mut header, &name, io::empty())?;
            for entry in fs::read_dir(&path)? {
                let entry = entry?;
                unvisited.push((entry.path(), name.join(entry.file_name())));
            }
        } else if metadata.is_symlink() {
            archive.append_link(&mut header, &name, fs::read_link(&path)?)?;
        } else if metadata.is_file() {
            // The container runs, and may change or replace the file meanwhile.
            let file = File::options().read(true).custom_flags(O_NOFOLLOW | O_NONBLOCK).open(&path)?;
            ensure!(file.metadata()?.is_file(), "{} was replaced during the copy", path.display());
            let mut content = file.take(metadata.len());
            archive.append_data(&mut header, &name, &mut content)?;
            ensure!(content.limit() == 0, "{} shrank during the copy", path.display());
        } else {
            terminal::note!("note: {path:?} is left out, because it is a socket, a pipe or a device");
        }
    }
    Ok(archive.into_inner()?.flush()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_lands_where_docker_puts_it() {
        for (from, to, result) in [
            ("site/page", "new", Some("new")),
            ("site/page", "old", Some("old/page")),
            ("site/page", "new/", None),
            ("site/page", "absent/new", None),
            ("site", "new", Some("new/page")),
            ("site/", "old", Some("old/site/page")),
            ("site/.", "old", Some("old/page")),
            ("old", "site/page", None),
            ("absent", "old", None),
        ] {
            let directory = tempfile::tempdir().unwrap();
            let path = |name: &str| format!("{}/{name}", directory.path().display());
            fs::create_dir(path("site")).unwrap();
            fs::create_dir(path("old")).unwrap();
            fs::write(path("site/page"), "hello").unwrap();

            let cp = Cp { archive: false, follow_link: false, index: None, from: path(from), to: path(to) };
            let copied =
                cp.copy(End { container: None, path: &cp.from }, End { container: None, path: &cp.to });

            assert_eq!(copied.is_ok(), result.is_some(), "{from} {to}: {copied:?}");
            assert_eq!(fs::read_to_string(path(result.unwrap_or("site/page"))).unwrap(), "hello");
        }
    }
}
