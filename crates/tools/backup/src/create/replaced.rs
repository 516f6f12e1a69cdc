//! The backup of the files that a restore is about to replace. Restoring it undoes that restore.
//!
//! It has the form of an application's backup, but is never `latest`, and stands in for no other backup.

use std::path::Path;

use anyhow::{Context, Result};
use jiff::Timestamp;
use recovery::connection::Connection;
use recovery::mounts::Mount;
use recovery::roots::Root;
use volume_copy::client;
use volume_copy::exclusions::Exclusions;

use super::Run;
use super::places::Shape;
use crate::catalog::{Backup, Catalog};
use crate::config::Config;
use crate::files::Earlier;
use crate::inventory::{InventoryItem, Rule, State};
use crate::lineage::Lineage;
use crate::restic::Restic;

/// A backup that has its objects, and waits for the pods to stop.
pub struct ReplacedFiles<'a> {
    run: Run<'a>,
    namespace: String,
}

impl<'a> ReplacedFiles<'a> {
    /// Does what needs no stopped pods. That also shows whether the repository takes anything.
    pub fn begin(
        config: &'a Config,
        api: &'a Connection,
        restic: &'a Restic,
        namespace: &str,
        name: &str,
        roots: &[&Root],
    ) -> Result<ReplacedFiles<'a>> {
        let backup = Backup {
            application: Some(format!("{namespace}/{name}").replace(',', "%2C")),
            has_replaced_files: true,
            ..Backup::begin(Lineage::load(api)?, Timestamp::now())
        };
        let mut run = Run::new(config, api, restic, backup);

        // Restic does not store again what its index lists, even if the file with that data is lost.
        restic.check_structure()?;
        let of_volumes =
            roots.iter().filter_map(|root| root.in_journal().claim).map(|(namespace, _)| namespace);
        run.save_namespaces(of_volumes.chain([namespace.to_owned()]).collect())?;
        Ok(ReplacedFiles { run, namespace: namespace.to_owned() })
    }

    /// Saves each root without the files that the restore leaves alone. Returns the backup's name and its size, or
    /// `None` if none of the roots exists.
    pub fn finish(
        mut self,
        earlier: &Catalog,
        roots: &[(&Root, Exclusions)],
    ) -> Result<Option<(String, u64)>> {
        let mut present = Vec::new();
        for (root, _) in roots {
            present.extend(self.find(root)?.map(|shape| ((*root).clone(), shape)));
        }
        if present.is_empty() {
            return Ok(None);
        }

        let excluded = roots.iter().map(|(root, excluded)| (root.key(), excluded.clone())).collect();
        self.run.save_locked(present, &excluded, &Earlier::new(earlier))?;
        self.run.refuse_flaw()?;

        let bytes = self.run.index.contents().map(|(_, content)| content.bytes).sum();
        self.run.write_index(false)?;
        Ok(Some((self.run.backup.name, bytes)))
    }

    /// Adds a root to the inventory, unless it is a host path that does not exist.
    fn find(&mut self, root: &Root) -> Result<Option<Shape>> {
        let api = self.run.api;
        let shape = match root {
            Root::Volume(volume) if volume.needs_mount() => {
                let mount = Mount::find(api, volume.clone())?.context("the volume is no longer mounted")?;
                Shape::Mount { identity: mount.identity(), is_used_elsewhere: false }
            }
            Root::Volume(_) => Shape::Directory,
            Root::Host(host) => {
                let found = client::find_host_path(api.connect(&host.node)?, Path::new(&host.path))?;
                if !found.exists {
                    return Ok(None);
                }
                self.run.index.identities.extend(found.identity.map(|identity| (root.key(), identity)));
                if found.is_file { Shape::File } else { Shape::Directory }
            }
        };

        let place = InventoryItem {
            key: root.key(),
            label: root.to_string(),
            root: Some(root.clone()),
            namespaces: [self.namespace.clone()].into(),
            volumes: Vec::new(),
            rule: Rule::Requested,
        };
        self.run.index.inventory.push(place.entry(State::Saved));
        Ok(Some(shape))
    }
}
