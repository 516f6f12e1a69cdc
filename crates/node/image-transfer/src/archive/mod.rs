//! Images on the user's machine, whose blobs can be read once for each node.

pub mod compression;
mod files;
mod formats;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, IsTerminal, Read};
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use futures::StreamExt;
use futures::stream::BoxStream;
use terminal::{Progress, count, note};

use self::files::{Content, Files};
use self::formats::Found;
use crate::image::{Blob, Digest, Image, full_name};
use crate::protocol::{self, PART_BYTES};

/// At least one image, each complete and with a name that a pod can use.
pub struct Archive {
    pub(crate) images: Vec<Image>,
    blobs: BTreeMap<Digest, Content>,
}

impl Archive {
    /// Opens an archive, an OCI directory, or standard input as `-`. A `tag` replaces the names of its one image.
    pub fn open(path: &Path, tag: Option<&str>) -> Result<Archive> {
        match path.to_str() {
            Some("-" | "/dev/stdin") if io::stdin().is_terminal() => {
                bail!("that is a terminal. Pipe an archive in: docker save NAME | isopod images import -")
            }
            Some("-" | "/dev/stdin") => Archive::from_stream(io::stdin(), tag),
            _ if path.metadata()?.is_dir() => Archive::read(Files::Directory(path.to_owned()), tag),
            _ if path.is_file() => {
                if let Some(unpacked) = compression::unpacked(path)? {
                    return Archive::from_tar(&path_of(&spool(unpacked)?), tag);
                }
                Archive::from_tar(path, tag)
            }
            _ => Archive::from_stream(File::open(path)?, tag),
        }
    }

    /// As [`Archive::open`]. The stream is copied to a temporary file.
    pub fn from_stream(stream: impl Read, tag: Option<&str>) -> Result<Archive> {
        let file = spool(stream)?;
        Archive::open(&path_of(&file), tag)
    }

    fn from_tar(path: &Path, tag: Option<&str>) -> Result<Archive> {
        let files = Files::of_tar(File::open(path)?)
            .map_err(|error| anyhow::anyhow!("it is not a whole tar archive: {error}"));
        Archive::read(files?, tag)
    }

    fn read(files: Files, tag: Option<&str>) -> Result<Archive> {
        let (mut found, blobs) = formats::read(files)?;
        if let Some(tag) = tag {
            found.dedup_by(|one, other| one.variants == other.variants);
            ensure!(found.len() == 1, "it has {} images, and --tag can name only one", found.len());
            found[0].name = Some(tag.to_owned());
        }

        let total = found.len();
        let mut images = Vec::new();
        for Found { name, variants } in found {
            let Some(name) = name.as_deref().map(full_name).transpose()? else { continue };
            ensure!(!variants.is_empty(), "{name} lacks some of its files, or is not an image for Linux");
            images.push(Image { name, variants });
        }

        ensure!(
            !images.is_empty(),
            "it has no image with a name, so no pod could use it. Pass --tag NAME:TAG"
        );
        if images.len() < total {
            note!("warning: leaving out {} without a name", count(total - images.len(), "image"));
        }
        Ok(Archive { images, blobs })
    }

    /// The bytes of these blobs, one after the other.
    pub(crate) fn content(&self, blobs: &[Blob]) -> BoxStream<'_, io::Result<Bytes>> {
        let parts =
            futures::stream::iter(protocol::parts(blobs.to_vec())).then(move |(blob, offset)| async move {
                let content =
                    self.blobs.get(&blob.digest).filter(|content| content.size() == blob.size).cloned();
                let content =
                    content.ok_or_else(|| io::Error::other(format!("there is no blob {}", blob.digest)))?;
                erased::spawn_blocking(move || content.read(offset, PART_BYTES)).await?
            });
        parts.boxed()
    }
}

/// Copies a stream to a file without a name. By default that is not in /tmp, which may be in memory.
fn spool(stream: impl Read) -> Result<File> {
    let directory = std::env::var_os("TMPDIR").map_or_else(|| PathBuf::from("/var/tmp"), PathBuf::from);
    let copy = || {
        let file = File::options().write(true).mode(0o600).custom_flags(libc::O_TMPFILE).open(&directory)?;
        let mut file = io::BufWriter::with_capacity(1 << 18, file);
        io::copy(&mut Progress::bytes("read", None).reader(stream), &mut file)?;
        anyhow::Ok(file.into_inner()?)
    };
    copy().with_context(|| format!("copy it to {}", directory.display()))
}

fn path_of(file: &File) -> PathBuf {
    format!("/proc/self/fd/{}", file.as_raw_fd()).into()
}
