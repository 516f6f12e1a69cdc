//! The files of a tar archive or a directory, read in place.

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;

use anyhow::{Result, ensure};
use bytes::Bytes;

#[derive(Clone)]
pub enum Content {
    InArchive { file: Arc<File>, start: u64, size: u64 },
    InDirectory { path: PathBuf, size: u64 },
    Generated(Bytes),
}

impl Content {
    pub fn size(&self) -> u64 {
        match self {
            Content::InArchive { size, .. } | Content::InDirectory { size, .. } => *size,
            Content::Generated(bytes) => bytes.len() as u64,
        }
    }

    /// Reads `length` bytes, or to the end.
    pub fn read(&self, offset: u64, length: u64) -> io::Result<Bytes> {
        let length = length.min(self.size() - offset) as usize;
        let mut part = vec![0; length];
        match self {
            Content::InArchive { file, start, .. } => file.read_exact_at(&mut part, start + offset)?,
            Content::InDirectory { path, .. } => File::open(path)?.read_exact_at(&mut part, offset)?,
            Content::Generated(bytes) => part.copy_from_slice(&bytes[offset as usize..][..length]),
        }
        Ok(part.into())
    }
}

pub enum Files {
    Directory(PathBuf),
    Archive(HashMap<PathBuf, Content>),
}

impl Files {
    pub fn of_tar(file: File) -> Result<Files> {
        let file = Arc::new(file);
        let length = file.metadata()?.len();
        let mut files = HashMap::new();
        let mut links = Vec::new();

        for entry in tar::Archive::new(&*file).entries_with_seek()? {
            let entry = entry?;
            let path = inside(&entry.path()?);
            let kind = entry.header().entry_type();
            let (start, size) = (entry.raw_file_position(), entry.size());
            ensure!(start.saturating_add(size) <= length, "it ends within {}", path.display());

            // Docker stores a repeated layer as a link.
            match entry.link_name()? {
                Some(target) if kind.is_symlink() => {
                    links.push((inside(&path.join("..").join(target)), path))
                }
                Some(target) => links.push((inside(&target), path)),
                None if kind.is_file() => {
                    _ = files.insert(path, Content::InArchive { file: file.clone(), start, size })
                }
                None => {}
            }
        }

        for (target, link) in links {
            if let Some(content) = files.get(&target).cloned() {
                files.insert(link, content);
            }
        }
        Ok(Files::Archive(files))
    }

    pub fn find(&self, path: &str) -> io::Result<Option<Content>> {
        let path = inside(Path::new(path));
        match self {
            Files::Archive(files) => Ok(files.get(&path).cloned()),
            Files::Directory(root) => match root.join(&path).metadata() {
                Ok(found) => Ok(found
                    .is_file()
                    .then(|| Content::InDirectory { path: root.join(path), size: found.len() })),
                Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
                Err(error) => Err(error),
            },
        }
    }
}

/// The path as a relative one without `.` and `..`.
fn inside(path: &Path) -> PathBuf {
    let mut plain = PathBuf::new();
    for component in path.components() {
        match component {
            Component::Normal(name) => plain.push(name),
            Component::ParentDir => _ = plain.pop(),
            _ => {}
        }
    }
    plain
}
