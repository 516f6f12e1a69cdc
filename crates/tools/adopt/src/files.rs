//! File operations whose errors name the file.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow};
use serde_json::Value;

/// Whether there is a file, a directory or a link, which may dangle.
pub fn exists(path: &Path) -> Result<bool> {
    match path.symlink_metadata() {
        Ok(_) => Ok(true),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error).with_context(|| format!("read {}", path.display())),
    }
}

pub fn read(path: &Path) -> Result<Vec<u8>> {
    fs::read(path).with_context(|| format!("read {}", path.display()))
}

/// Reads a file that a person may have saved. A missing file is empty.
pub fn read_text(path: &Path) -> Result<String> {
    if !exists(path)? {
        return Ok(String::new());
    }
    text_file::read(path).with_context(|| format!("read {}", path.display()))
}

pub fn read_yaml(path: &Path) -> Result<Value> {
    let file = apimachinery::config_file::read(&read(path)?);
    Ok(file.map_err(|problem| anyhow!("{}: {problem}", path.display()))?.value)
}

/// Sorted. A missing directory has none.
pub fn entries(directory: &Path) -> Result<Vec<PathBuf>> {
    let mut entries = mounts::entries(directory).with_context(|| format!("read {}", directory.display()))?;
    entries.sort();
    Ok(entries)
}

/// The regular files at or below a path.
pub fn below(path: &Path) -> Result<Vec<PathBuf>> {
    if !path.is_dir() {
        return Ok(Vec::from_iter(path.is_file().then(|| path.to_owned())));
    }
    let nested = entries(path)?.iter().map(|entry| below(entry)).collect::<Result<Vec<_>>>()?;
    Ok(nested.concat())
}

pub fn name(path: &Path) -> String {
    path.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

pub fn create_parent(path: &Path) -> Result<()> {
    let Some(parent) = path.parent().filter(|parent| !parent.exists()) else { return Ok(()) };
    create_parent(parent)?;
    fs::create_dir(parent)
        .and_then(|()| atomic_file::sync_parent(parent))
        .with_context(|| format!("create {}", parent.display()))
}

pub fn write(path: &Path, contents: impl AsRef<[u8]>, mode: u32) -> Result<()> {
    create_parent(path)?;
    atomic_file::write(path, contents, mode).with_context(|| format!("write {}", path.display()))
}

/// Deletes a file or a directory, but nothing that is mounted in it.
pub fn remove(path: &Path) -> Result<()> {
    mounts::remove_tree(path).with_context(|| format!("delete {}", path.display()))
}

/// The path itself, or the nearest directory above it that exists, without links.
pub fn nearest(path: &Path) -> PathBuf {
    path.ancestors().find_map(|path| path.canonicalize().ok()).unwrap_or_default()
}
