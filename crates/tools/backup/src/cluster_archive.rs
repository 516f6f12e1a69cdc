//! `cluster.tar`: all of a backup that comes from the server.
//!
//! | path | content |
//! | --- | --- |
//! | `objects/NAMESPACE/…` | lists of objects as JSON, so that a namespace is restored without opening a store |
//! | `snapshot.tar.gz` | the store and the keys, unless the store is external |
//! | `settings.json`, `files/` | the server's flags, and the files that they name |
//! | `manifests/`, `images/` | those directories of the data directory |

use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read, Write};
use std::path::Path;

use anyhow::{Context, Result, ensure};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{APIGroupList, APIResourceList};
use recovery::connection::Connection;
use recovery::object::{name, namespace};
use recovery::wait::Wait;
use serde_json::Value;

use crate::index::Index;
use crate::settings::{self, Settings};

pub const SNAPSHOT: &str = "snapshot.tar.gz";
pub const SETTINGS: &str = "settings.json";
pub const FILES: &str = "files";
pub const USER_DIRECTORIES: [&str; 3] = ["manifests", "images", "static"];
const OBJECTS: &str = "objects";
const NAMESPACES: &str = "/api/v1/namespaces";
/// Larger files that a flag names are no configuration.
const INPUT_BYTES_MAX: u64 = 1 << 20;
const USER_DIRECTORY_DEPTH: usize = 16;

pub struct Writer<'a> {
    archive: tar::Builder<&'a mut dyn Write>,
    only_namespaces: Option<BTreeSet<String>>,
}

impl<'a> Writer<'a> {
    pub fn new(out: &'a mut dyn Write) -> Writer<'a> {
        Writer { archive: tar::Builder::new(out), only_namespaces: None }
    }

    /// Leaves out the objects of all other namespaces.
    pub fn only_namespaces(self, namespaces: BTreeSet<String>) -> Writer<'a> {
        Writer { only_namespaces: Some(namespaces), ..self }
    }

    /// Ends an archive that has nothing but objects.
    pub fn finish_objects(mut self) -> Result<()> {
        Ok(self.archive.finish()?)
    }

    /// Adds the objects of all namespaces. They come first, so that a reader can stop after them.
    pub fn add_objects(&mut self, api: &Connection, index: &mut Index) -> Result<()> {
        self.add_collection(api, NAMESPACES, index)?;
        self.add_group(api, &["/api/v1".to_owned()], index)?;

        for group in client::view::<APIGroupList>(&api.get("/apis").wait()?)?.groups {
            let versions = group.preferred_version.iter().chain(&group.versions);
            let mut paths: Vec<String> =
                versions.map(|version| format!("/apis/{}", version.group_version)).collect();
            paths.dedup();
            // An extension's server or webhook that is down must not prevent the backup of everything else.
            if let Err(error) = self.add_group(api, &paths, index) {
                index
                    .failures
                    .push(format!("a restored namespace would lack objects of {}: {error:#}", group.name));
            }
        }
        Ok(())
    }

    fn add_group(&mut self, api: &Connection, versions: &[String], index: &mut Index) -> Result<()> {
        let mut seen = BTreeSet::from(["events".to_owned()]);
        // Metrics are not stored, and their servers are often down.
        for version in versions.iter().filter(|version| !version.contains("metrics.k8s.io/")) {
            let list = api.get(version).wait().with_context(|| format!("GET {version}"))?;
            for resource in client::view::<APIResourceList>(&list)?.resources {
                let plural = resource.name.as_str();
                let is_stored =
                    ["list", "create"].iter().all(|verb| resource.verbs.iter().any(|has| has == verb));
                if resource.namespaced && is_stored && !plural.contains('/') && seen.insert(plural.to_owned())
                {
                    self.add_collection(api, &format!("{version}/{plural}"), index)?;
                }
            }
        }
        Ok(())
    }

    fn add_collection(&mut self, api: &Connection, path: &str, index: &mut Index) -> Result<()> {
        let mut page = 0;
        let mut pages = api.pages(path);
        while let Some(objects) = pages.next().wait().with_context(|| format!("GET {path}"))? {
            page += 1;
            let mut by_namespace: BTreeMap<&str, Vec<&Value>> = BTreeMap::new();
            for object in &objects {
                by_namespace
                    .entry(if path == NAMESPACES { name(object) } else { namespace(object) })
                    .or_default()
                    .push(object);
            }
            by_namespace
                .retain(|name, _| self.only_namespaces.as_ref().is_none_or(|only| only.contains(*name)));
            index.objects += by_namespace.values().map(|objects| objects.len() as u64).sum::<u64>();

            for (namespace, objects) in by_namespace {
                self.add_bytes(
                    &format!("{OBJECTS}/{namespace}{path}-{page}.json"),
                    &serde_json::to_vec(&objects)?,
                )?;
            }
        }
        Ok(())
    }

    pub fn finish(
        mut self,
        snapshot: Option<std::fs::File>,
        settings: &Settings,
        data_dir: &Path,
    ) -> Result<()> {
        if let Some(mut snapshot) = snapshot {
            self.archive.append_file(SNAPSHOT, &mut snapshot).context("read the snapshot")?;
        }
        self.add_bytes(SETTINGS, &serde_json::to_vec_pretty(settings)?)?;
        for path in settings::inputs(settings).filter(|path| !path.iter().any(|part| part == "..")) {
            self.add_tree(path, &Path::new(FILES).join(path.strip_prefix("/")?), 1, INPUT_BYTES_MAX)?;
        }
        for directory in USER_DIRECTORIES {
            self.add_tree(&data_dir.join(directory), Path::new(directory), USER_DIRECTORY_DEPTH, u64::MAX)?;
        }
        Ok(self.archive.finish()?)
    }

    /// Follows links, as the server does: these files are the administrator's, and a new machine lacks their targets.
    fn add_tree(&mut self, path: &Path, name: &Path, depth: usize, bytes_max: u64) -> Result<()> {
        // A backup takes these images from the runtime, and a restore would discard this file.
        if name == Path::new(data_dir::RESTORED_IMAGES) {
            return Ok(());
        }

        let failed = || format!("read {}", path.display());
        let metadata = match std::fs::metadata(path) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(()),
            metadata => metadata.with_context(failed)?,
        };

        if metadata.is_dir() && depth > 0 {
            self.archive.append_dir(name, path).with_context(failed)?;
            let entries = std::fs::read_dir(path).with_context(failed)?.map(|entry| Ok(entry?.file_name()));
            for entry in entries.collect::<Result<BTreeSet<_>>>().with_context(failed)? {
                self.add_tree(&path.join(&entry), &name.join(&entry), depth - 1, bytes_max)?;
            }
        } else if metadata.is_file() && metadata.len() <= bytes_max {
            let mut header = tar::Header::new_gnu();
            header.set_metadata(&metadata);
            let mut content = std::fs::File::open(path).with_context(failed)?.take(metadata.len());
            self.archive.append_data(&mut header, name, &mut content).with_context(failed)?;
            ensure!(content.limit() == 0, "{} changed while it was read", path.display());
        }
        Ok(())
    }

    fn add_bytes(&mut self, name: &str, content: &[u8]) -> Result<()> {
        let mut header = tar::Header::new_gnu();
        header.set_size(content.len() as u64);
        header.set_mode(0o600);
        header.set_uid(0);
        header.set_gid(0);
        Ok(self.archive.append_data(&mut header, name, content)?)
    }
}

/// The stored objects that are `wanted`.
pub fn read_objects(archive: impl Read, wanted: impl Fn(&Value) -> bool) -> Result<Vec<Value>> {
    let mut objects = Vec::new();
    for entry in tar::Archive::new(archive).entries()? {
        let entry = entry?;
        if !entry.path()?.starts_with(OBJECTS) {
            break;
        }
        let page: Vec<Value> = serde_json::from_str(&std::io::read_to_string(entry)?)?;
        objects.extend(page.into_iter().filter(&wanted));
    }
    Ok(objects)
}

/// Unpacks all but the objects, whose Secrets are not encrypted.
pub fn unpack(archive: impl Read, directory: &Path) -> Result<()> {
    for entry in tar::Archive::new(archive).entries()? {
        let mut entry = entry?;
        if !entry.path()?.starts_with(OBJECTS) {
            entry.unpack_in(directory)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Shortened by most objects and by the snapshot, which has fixtures of its own.
    const RELEASED: &[u8] = include_bytes!("../released/cluster.tar");

    #[test]
    fn the_first_format_is_read_and_its_objects_are_not_unpacked() {
        let objects = read_objects(RELEASED, |_| true).unwrap();
        let found = objects.iter().map(|object| (recovery::object::kind(object).1, name(object)));
        assert!(found.eq([("Namespace", "shop"), ("PersistentVolumeClaim", "db")]));

        let directory = tempfile::tempdir().unwrap();
        let path = |name: &str| directory.path().join(name);
        unpack(RELEASED, directory.path()).unwrap();
        let settings: Settings = serde_json::from_slice(&std::fs::read(path(SETTINGS)).unwrap()).unwrap();
        assert_eq!(settings["backup-keep-daily"], ["9"]);
        assert!(path("manifests/shop.yaml").exists() && !path(OBJECTS).exists());
    }

    #[test]
    fn the_images_that_a_restore_has_left_are_not_saved_twice() {
        let [data, unpacked] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let files = ["images/own.tar", data_dir::RESTORED_IMAGES];
        std::fs::create_dir(data.path().join("images")).unwrap();
        files.iter().for_each(|file| std::fs::write(data.path().join(file), "image").unwrap());

        let mut archive = Vec::new();
        Writer::new(&mut archive).finish(None, &Settings::new(), data.path()).unwrap();
        unpack(&archive[..], unpacked.path()).unwrap();
        assert_eq!(files.map(|file| unpacked.path().join(file).exists()), [true, false]);
    }
}
