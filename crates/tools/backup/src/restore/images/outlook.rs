//! Foresees, before a restored server runs, which workloads may have to stay stopped.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::Result;
use recovery::object::Id;
use terminal::command;

use super::later::{LaterImages, Use};
use super::places::{self, SavedStorage};
use super::workloads::defines_pods;
use crate::restore::source::Source;

/// The precautions against starting older images on newer files that a whole cluster's restore can determine before its
/// server runs.
#[derive(Default)]
pub struct Outlook {
    /// The volume directories and host paths on this machine whose files a newer image may have used. Pods must wait
    /// for them until the restore has stopped the workloads with the older images.
    pub held_paths: Vec<String>,
    /// A sentence for the plan about each workload that may be left stopped, because a newer image may have used its
    /// files.
    pub steps: Vec<String>,
}

/// Finds, from the backups and this machine's files alone, the workloads that a whole cluster's restore may have to
/// leave stopped because a newer image may have used their files, and the paths that their pods must wait for.
pub fn look_ahead(source: &Source<'_>, own_node: &str) -> Result<Outlook> {
    let mut outlook = Outlook::default();
    let has_files = |path: &str| {
        Path::new(path).exists() && !volume_copy::host_paths::is_empty(Path::new(path)).unwrap_or(false)
    };

    for (id, places) in suspects(source, &LaterImages::read(source)?)? {
        let mut step = format!(
            "leave {id} in {} stopped if it keeps its files, because a newer image may have used them",
            id.namespace
        );

        let here: Vec<&SavedStorage> = places.iter().filter(|place| has_files(&place.path)).collect();
        outlook.held_paths.extend(here.iter().map(|place| place.path.clone()));

        // A node that keeps running starts the saved pods as soon as it reaches the server.
        let former_name = source.index.nodes.first();
        let nodes = places.iter().map(|place| &place.node);
        let others: BTreeSet<&String> = nodes
            .filter(|node| *node != own_node && Some(*node) != former_name && !node.is_empty())
            .collect();
        for node in &others {
            step += &format!(
                ". If node {node} still runs, it may start the older image first: stop Isopod there for now, and add {}",
                command!("--keep-node", node)
            );
        }

        let may_keep_files =
            !here.is_empty() || !others.is_empty() || places.iter().any(SavedStorage::is_mounted);
        outlook.steps.extend(may_keep_files.then_some(step));
    }
    Ok(outlook)
}

/// Finds the saved workloads for which another image is known to have run since the backup. They stay stopped if their
/// files have changed. Returns each workload with the volumes and host paths that it writes to.
pub fn suspects(source: &Source<'_>, later: &LaterImages) -> Result<Vec<(Id, Vec<SavedStorage>)>> {
    if later.is_empty() {
        return Ok(Vec::new());
    }

    let all = places::all_saved(source);
    let mut found = Vec::new();
    for workload in source.workloads()?.iter().filter(|workload| defines_pods(workload)) {
        let own: Vec<&SavedStorage> = all.iter().filter(|place| place.is_written_by(workload)).collect();
        if !own.is_empty() && matches!(later.use_of(workload, &own), Use::OtherImage(_)) {
            found.push((Id::of(&workload.object), own.into_iter().cloned().collect()));
        }
    }
    Ok(found)
}
