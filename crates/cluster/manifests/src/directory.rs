//! Reads the objects in the manifests directory, and watches the directory for changes.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use cluster_settings::formats::manifest::{self, Manifest};
use component::inotify::Watcher;
use erased::Sort;
use nix::sys::inotify::AddWatchFlags;
use serde_json::Value;

use crate::editions::Edition;
use crate::record::Applied;

/// The desired state, read from the directory.
#[derive(Default)]
pub struct Wanted {
    /// The objects in the order in which they are applied: each object's identity, with its content.
    pub objects: Vec<(Applied, Value)>,
    /// The files whose objects are neither applied nor pruned: empty files, and files with a `NAME.skip` beside them.
    pub unread: BTreeSet<PathBuf>,
    /// The objects in the files that have a `NAME.skip` beside them.
    pub skipped: Vec<Applied>,
    /// An error message for each file or directory that cannot be read. While there is any, nothing is pruned, because
    /// any object may have moved there.
    pub unreadable: Vec<String>,
    pub warnings: Vec<String>,
}

impl Wanted {
    /// The [`Edition`] of `object` as the files have it now, with the number 0. Its digest covers all definitions of
    /// the object, because several files may define the same object.
    pub fn edition_of(&self, object: &Applied) -> Edition {
        Edition::oldest(self.objects.iter().filter(|(other, _)| other.is(object)).map(|(_, value)| value))
    }
}

/// Watches `directory` and its present subdirectories for changes.
pub fn watch(directory: &Path) -> Result<Watcher> {
    let watcher = Watcher::new().context("watch the manifests")?;
    let flags = AddWatchFlags::IN_CLOSE_WRITE
        | AddWatchFlags::IN_CREATE
        | AddWatchFlags::IN_MOVE
        | AddWatchFlags::IN_DELETE;
    let mut directories = vec![directory.to_owned()];
    while let Some(directory) = directories.pop() {
        // If the directory was deleted meanwhile, the watch on its parent reports that.
        if watcher.add(&directory, flags).is_ok() {
            let entries = std::fs::read_dir(&directory).into_iter().flatten().flatten();
            directories.extend(entries.map(|entry| entry.path()).filter(|path| path.is_dir()));
        }
    }
    Ok(watcher)
}

/// Lists the manifest files in a directory and below it. Adds an error to `unreadable` for each entry that cannot be
/// read, and so may hide more manifests.
fn list_files(directory: &Path, unreadable: &mut Vec<String>) -> std::io::Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in std::fs::read_dir(directory)? {
        let path = entry?.path();
        if path.file_name().is_some_and(|name| name.to_string_lossy().starts_with('.')) {
            continue;
        }

        let extension = path.extension().map(|e| e.to_string_lossy().to_lowercase()).unwrap_or_default();
        let found = match path.metadata() {
            Ok(metadata) if metadata.is_dir() => list_files(&path, unreadable),
            _ if matches!(extension.as_str(), "yaml" | "yml" | "json") => Ok(vec![path.clone()]),
            Ok(_) => continue,
            Err(error) => Err(error),
        };
        match found {
            Ok(found) => files.extend(found),
            Err(error) => unreadable.push(describe_error(&path, &error.into())),
        }
    }
    Ok(files)
}

fn describe_error(path: &Path, error: &anyhow::Error) -> String {
    match path.read_link() {
        Ok(target) => format!("{} (a link to {}): {error:#}", path.display(), target.display()),
        Err(_) => format!("{}: {error:#}", path.display()),
    }
}

/// Reads all manifests in `directory` and below it. Fails only if `directory` itself cannot be read.
pub fn read(directory: &Path) -> Result<Wanted> {
    let mut wanted = Wanted::default();
    let mut files = list_files(directory, &mut wanted.unreadable)
        .with_context(|| format!("read {}", directory.display()))?;
    files.sort();

    for file in files {
        let skip = PathBuf::from(format!("{}.skip", file.display())).exists();
        let manifest = read_manifest(&file);
        if skip || manifest.as_ref().is_ok_and(|manifest| manifest.is_empty) {
            wanted.unread.insert(file.clone());
        }

        match manifest {
            Ok(manifest) if skip => wanted.skipped.extend(objects(&file, manifest).map(|(object, _)| object)),
            Ok(manifest) => {
                let warnings =
                    manifest.warnings.iter().map(|warning| format!("{}: {warning}", file.display()));
                wanted.warnings.extend(warnings);
                wanted.objects.extend(objects(&file, manifest));
            }
            Err(_) if skip => {}
            Err(error) => wanted.unreadable.push(describe_error(&file, &error)),
        }
    }

    // Other objects depend on Namespaces and CRDs. A chart must not be installed before its values exist.
    let rank = |object: &Applied| match object.kind.as_str() {
        "Namespace" => 0,
        "CustomResourceDefinition" => 1,
        "HelmChart" => 3,
        _ => 2,
    };
    wanted.objects.order_by_key(|(object, _)| rank(object));
    Ok(wanted)
}

pub fn read_manifest(file: &Path) -> Result<Manifest> {
    Ok(manifest::read(&std::fs::read(file)?)?)
}

/// The objects of the manifest from `file`: each object's identity, with its content.
pub fn objects(file: &Path, manifest: Manifest) -> impl Iterator<Item = (Applied, Value)> {
    manifest.objects.into_iter().map(move |(line, object)| (Applied::of(file, line, &object), object))
}
