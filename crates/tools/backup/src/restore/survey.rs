//! Gathers the facts for a plan. It changes nothing.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Result, ensure};
use client::ApiError;
use recovery::connection::Connection;
use recovery::object::Id;
use recovery::roots::{HostPath, Root};
use recovery::typed::Node;
use recovery::volumes::Volume;
use recovery::volumes::judge_directory;
use recovery::wait::Wait;
use volume_copy::client::{exists, find_host_path};

use super::occupied;
use super::plan::occupant::Verdict;
use super::plan::{Contents, Facts, Saved, Stored, directory_for, host_paths};
use super::source::{Restore, Source};
use crate::catalog::Backup;
use crate::files::{Destination, Keeping, Selection};
use crate::index::Content;
use crate::inventory::Objects;
use crate::summary::stray_directories;

/// Summarizes the backup's volumes and host paths for the planner.
pub fn contents(source: &Source<'_>) -> Contents {
    fn saved<T: Clone>(place: &T, backup: &Backup, content: &Content) -> Saved<T> {
        let bytes =
            if content.tree.as_ref().is_some_and(|tree| tree.files == 0) { 0 } else { content.bytes.max(1) };
        Saved {
            place: place.clone(),
            backup: backup.name.clone(),
            began: backup.began,
            bytes,
            identity: content.identity.clone(),
            is_single_file: content.is_single_file,
        }
    }

    Contents {
        backup: source.backup.name.clone(),
        volumes: source
            .copies
            .iter()
            .map(|copy| saved(&copy.saved.volume, copy.backup, &copy.saved.content))
            .collect(),
        paths: source
            .paths
            .iter()
            .map(|copy| Saved {
                identity: copy.identity.clone(),
                ..saved(&copy.saved.host, copy.backup, &copy.saved.content)
            })
            .collect(),
        missing: source.index.missing.iter().map(|volume| volume.name().to_owned()).collect(),
        static_volumes: source.index.static_volumes.clone(),
        inventory: source.index.inventory.clone(),
        denied: BTreeMap::new(),
        share: None,
    }
}

/// Gathers the facts about the live cluster that the planner needs, from the API server and from the nodes.
///
/// `stored` has the saved objects if a namespace is restored, and is `None` otherwise. `contents` summarizes the
/// backup. The nodes named in `removed_nodes` are treated as deleted already.
pub fn facts(
    restore: &Restore<'_>,
    contents: &Contents,
    stored: Option<&Stored>,
    removed_nodes: Vec<String>,
) -> Result<Facts> {
    let Restore { config, api, request, .. } = *restore;
    let mut live = Objects::read(api)?;
    live.nodes.retain(|node| !removed_nodes.iter().any(|removed| removed == node.name()));
    let volumes: Vec<Volume> = live.volumes.iter().filter_map(Volume::of).collect();
    let wanted: Vec<&Volume> = volumes.iter().filter(|volume| request.covers(volume.claim().0)).collect();

    let mut facts = Facts { own_node: config.node_name.clone(), removed_nodes, ..Facts::default() };

    let mut paths = host_paths::expected(contents, &live, stored);
    paths.extend(contents.paths.iter().map(|saved| saved.place.path.clone()));
    for node in &live.nodes {
        match ask_for_volumes(api, node, &wanted, &mut facts) {
            Ok(()) => facts.paths.extend(paths.iter().filter_map(|path| {
                let host = HostPath { node: node.name().to_owned(), path: path.clone() };
                let found = host_path_state(api, &host)
                    .inspect_err(|error| terminal::note!("warning: cannot look at {host}: {error:#}"));
                Some((host, found.ok()?))
            })),
            Err(error) => drop(facts.silent.insert(node.name().to_owned(), format!("{error:#}"))),
        }
    }

    occupied::examine(restore, contents, &mut facts)?;

    let has_node = |volume: &Volume| live.nodes.iter().any(|node| node.name() == volume.node());
    facts.lost.extend(wanted.into_iter().filter(|volume| !has_node(volume)).cloned());
    for volume in &facts.lost {
        let mut newer = Vec::new();
        for (node, listing) in &facts.listings {
            for path in stray_directories(node, listing, &volumes) {
                let directory = HostPath { node: node.clone(), path: path.to_owned() };
                newer.extend(is_newer(restore, contents, volume, &directory)?.then_some(directory));
            }
        }
        facts.newer.insert(volume.name().to_owned(), newer);
    }

    facts.classes = api.list_all().wait()?;
    for object in stored.iter().flat_map(|stored| &stored.objects) {
        let present = match api.live(object).wait() {
            Err(ApiError::NotServed { .. }) => None,
            answer => answer?,
        };
        let Some(present) = present else { continue };

        facts.existing.insert(Id::of(object));
        let containers = "/spec/template/spec/containers";
        if present.pointer(containers) != object.pointer(containers) {
            facts.changed.insert(Id::of(object));
        }
    }

    tracing::debug!(silent = ?facts.silent, lost = facts.lost.len(), newer = ?facts.newer, "gathered the facts for a restore");
    Ok(Facts { live, ..facts })
}

/// Asks the node of a host path for the path's present state.
pub fn host_path_state(api: &Connection, host: &HostPath) -> Result<volume_copy::HostPathState> {
    Ok(find_host_path(api.connect(&host.node)?, Path::new(&host.path))?)
}

/// Asks `node` for its volume directories. Adds the listing to `facts`, and marks as lost each of the node's `volumes`
/// whose directory is missing. Fails if the node is not ready or does not answer.
fn ask_for_volumes(api: &Connection, node: &Node, volumes: &[&Volume], facts: &mut Facts) -> Result<()> {
    ensure!(node.is_ready(), "it is not Ready");
    let listing = api.local_volumes(node.name())?;

    let mut lost = Vec::new();
    for volume in volumes.iter().copied().filter(|volume| volume.node() == node.name()) {
        // A volume from before a change of the node's directories is not listed.
        let is_listed = listing.find(volume.directory()).is_some();
        if !is_listed && !exists(api.connect(node.name())?, Path::new(volume.path()))? {
            lost.push(volume.clone());
        }
    }

    facts.lost.extend(lost);
    facts.listings.insert(node.name().to_owned(), listing);
    Ok(())
}

/// Whether `directory`, which no PersistentVolume uses, belongs to `volume`, whose own directory or node is gone, and
/// has a later state of its files than the backup. A directory that still has the volume's own directory name counts
/// without a comparison.
fn is_newer(
    restore: &Restore<'_>,
    contents: &Contents,
    volume: &Volume,
    directory: &HostPath,
) -> Result<bool> {
    let path = Path::new(&directory.path);
    if judge_directory(volume, &directory.path) != Verdict::Same {
        return Ok(false);
    }

    // The directory still has the volume's own name if this node has got the lost node's disk.
    if path.ends_with(volume.directory()) {
        return Ok(true);
    }

    let is_own_attempt =
        contents.volume(volume.name()).is_some_and(|saved| path.ends_with(directory_for(volume, saved)));
    let copy = restore.source.copy_of(volume.name()).filter(|_| !is_own_attempt);
    let Some(copy) = copy else { return Ok(false) };

    let root = Root::Volume(volume.placed(&restore.api.ready_node(&directory.node)?, path));
    let changes = copy.files().survey(
        &Destination::Node(restore.api, &root, Keeping::Nowhere),
        &Selection { remove_extra: true, ..Selection::default() },
    )?;
    Ok(changes.newer.count > 0)
}
