//! Gathers the facts about host paths that have files already. From these facts, `plan::occupant` decides whether the
//! files stay.

use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
use journal::Journal;
use recovery::connection::Connection;
use recovery::roots::{HostPath, Root};
use volume_copy::{HostPathState, Reserve, aside, awaited, client, host_paths};

use super::plan::occupant::{self, Occupant, Verdict};
use super::plan::{Contents, Facts};
use super::request::Request;
use super::source::{PathCopy, Restore, Source};
use super::survey;
use crate::config::Config;
use crate::files::{Destination, Keeping, Selection};

/// A ConfigMap in `kube-system` with the receipts that are on no node, by the keys of their host paths. Nothing adds to
/// it.
const RECEIPTS: &str = "isopod-restored-paths";

/// Has the node store a receipt: a note that the directory at `host` has got the files of `copy`. Later restores then
/// recognize that directory as the successor of the saved directory.
pub fn store_receipt(api: &Connection, copy: &PathCopy<'_>, host: &HostPath) -> Result<()> {
    if let Some(present) = survey::host_path_state(api, host)?.identity {
        let receipt = occupant::path_receipt(copy.identity.as_deref(), &present);
        client::set_receipt(api.connect(&host.node)?, Root::Host(host.clone()).place(), &receipt)?;
    }
    Ok(())
}

/// Adds to `facts` what a plan must know about host paths that have files: the receipts that the cluster keeps (notes
/// of which saved directory a path has got), which paths equal the backup, and which cannot be moved aside.
/// `facts.paths` must be filled already.
pub fn examine(restore: &Restore<'_>, contents: &Contents, facts: &mut Facts) -> Result<()> {
    let Restore { api, source, request, .. } = *restore;
    facts.receipts =
        recovery::records::load(api, RECEIPTS)?.and_then(|record| record.data).unwrap_or_default();
    facts.unfinished = Journal::load(api)?.unfinished_places().map(|place| place.key.clone()).collect();
    facts.mends_own_cluster =
        !request.is_whole_cluster() && api.cluster_id()? == source.backup.lineage.root();

    let requested: Vec<_> = match &request.namespace {
        _ if request.is_copy() => Vec::new(),
        Some(namespace) => contents.paths_in(namespace).collect(),
        None => contents.paths.iter().collect(),
    };

    for saved in requested {
        let copy = source.copy_at(&saved.place)?;
        for (host, found) in facts.paths.iter().filter(|(host, _)| host.path == saved.place.path) {
            let has_own_copy =
                *host != saved.place && contents.paths.iter().any(|other| other.place == *host);
            let is_kept = request.keeps(host) && !found.is_held;
            if has_own_copy || is_kept || facts.verdict(saved, host, found) != Verdict::Foreign {
                continue;
            }

            let root = Root::Host(host.clone());
            let destination = match !found.is_admitted && host.node == facts.own_node {
                true => Destination::Local(Path::new(&host.path)),
                false => Destination::Node(api, &root, Keeping::Nowhere),
            };
            if has_saved_content(copy, &destination) {
                facts.equal.insert((saved.place.clone(), host.clone()));
                continue;
            }

            let movable = check_dispensable(source, found, request).and_then(|()| {
                Ok(client::check_move_aside(api.connect(&host.node)?, host.path.as_ref(), saved.bytes)?)
            });
            facts.immovable.extend(movable.err().map(|error| (host.clone(), format!("{error:#}"))));
        }
    }
    Ok(())
}

/// The saved host paths that a whole cluster's restore would write on this machine, and finds occupied by other files
/// than the backup's.
#[derive(Default)]
pub struct Paths {
    /// Every saved host path that the restore would write on this machine, and that has other files than the backup.
    pub all: Vec<String>,
    /// The paths in `all` whose files can be moved aside. Any other path fails the restore, unless `--partial` is set.
    pub movable: Vec<String>,
}

/// The node among the backup's `nodes` that this machine replaces: the node named `own_node`, or else the first node,
/// which is the server that made the backup.
fn predecessor<'a>(nodes: &'a [String], own_node: &str) -> Option<&'a String> {
    nodes.iter().find(|node| *node == own_node).or(nodes.first())
}

/// Finds the saved host paths that have other files on this machine, before a whole cluster's restore. Only the paths
/// of the node that this machine replaces count, and only if the request allows them and does not keep them. It needs
/// no server. The paths of other nodes are judged later, when it is known whether those nodes are lost.
pub fn on_this_machine(source: &Source<'_>, config: &Config, request: &Request) -> Result<Paths> {
    let own_node = config.node_name.as_str();
    let records = aside::Records::beside(&config.data_dir.join(awaited::RECORDS));
    let contents = survey::contents(source);
    let node = predecessor(&source.index.nodes, own_node);
    let mut occupied = Paths::default();

    for wanted in contents.paths.iter().filter(|saved| Some(&saved.place.node) == node) {
        let path = &wanted.place.path;
        let here = HostPath { node: own_node.to_owned(), path: path.clone() };
        if !request.allows(path) || request.keeps(&wanted.place) {
            continue;
        }

        let found =
            &host_paths::examine(Path::new(path)).with_context(|| format!("cannot look at {path}"))?;
        let receipt = records
            .receipt(&found.real_path)
            .with_context(|| format!("cannot read the receipt of {path}"))?;
        let is_foreign = |has_saved_content| {
            let present = Occupant::HostPath {
                wanted: wanted.into(),
                found,
                receipt: receipt.as_deref(),
                is_in_service: false,
                has_saved_content,
            };
            occupant::judge(present) == Verdict::Foreign
        };

        let copy = source.copy_at(&wanted.place)?;
        if !is_foreign(false) || !is_foreign(has_saved_content(copy, &Destination::Local(Path::new(path)))) {
            continue;
        }

        let check_movable = || -> Result<()> {
            if let Some(inner) = request.kept_within(path) {
                bail!("it contains {inner}, which stays");
            }
            check_dispensable(source, found, request)?;
            Ok(aside::check(&found.real_path, wanted.bytes, |_, _| Reserve::default())?)
        };
        let movable = check_movable()
            .map_err(|error| anyhow::anyhow!(super::plan::immovable(&here, &format!("{error:#}"))));
        occupied.movable.extend(request.tolerate(movable)?.map(|()| path.clone()));
        occupied.all.push(path.clone());
    }
    Ok(occupied)
}

/// Whether `destination` has the same content as the saved `copy`. False if the two cannot be compared.
fn has_saved_content(copy: &PathCopy<'_>, destination: &Destination<'_>) -> bool {
    copy.files()
        .compare(destination, &Selection::default())
        .inspect_err(
            |error| tracing::debug!(path = %copy.saved.host, %error, "cannot compare a path with the backup"),
        )
        .is_ok_and(|changes| !changes.has_other_content)
}

/// Fails if the `found` host path must not be moved aside, because the machine may depend on it or it contains the
/// backup repository.
fn check_dispensable(source: &Source<'_>, found: &HostPathState, request: &Request) -> Result<()> {
    let path = found.real_path.to_string_lossy();
    ensure!(
        !recovery::system_paths::is_system(&path) && !request.controls_machine(&path),
        "the machine may depend on it"
    );
    ensure!(
        !Path::new(&source.restic.location()).starts_with(&found.real_path),
        "it contains the backup repository"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_machine_stands_for_an_agent_only_under_its_name() {
        let nodes = ["server", "agent"].map(String::from);
        for (own, expected) in [("server", "server"), ("new", "server"), ("agent", "agent")] {
            assert_eq!(predecessor(&nodes, own).unwrap(), expected);
        }
    }
}
