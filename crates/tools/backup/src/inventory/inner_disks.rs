//! The file systems that are mounted inside a saved host path. Pods see their files, but a copy stays on one file system,
//! so each is a place of its own.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::Result;
use recovery::roots::{HostPath, Root};
use recovery::system_paths::is_system;
use volume_copy::HostPathState;

use super::inclusions::included;
use super::places::EXCLUDED;
use super::{Entry, InventoryItem, Objects, Rule, State, is_excluded};

/// Whether `path` is within `directory`, and not the same.
pub fn is_below(path: &str, directory: &str) -> bool {
    Path::new(path).parent().is_some_and(|parent| parent.starts_with(directory))
}

/// The places within `outer`. `earlier` are the entries of the last backup, and `examine` asks the node about a path.
pub fn find(
    outer: &InventoryItem,
    objects: &Objects,
    earlier: &[Entry],
    examine: impl Fn(&HostPath) -> Result<HostPathState>,
) -> Result<Vec<InventoryItem>> {
    let Some(Root::Host(host)) = &outer.root else { return Ok(Vec::new()) };
    let found = examine(host)?;

    // A node must not choose other paths, because a restore may write them on a server.
    let mounted = found
        .inner_mounts
        .iter()
        .filter(|inner| inner.split('/').all(|part| !matches!(part, "" | "." | "..")));
    let mut paths: BTreeSet<String> =
        mounted.map(|inner| format!("{}/{inner}", host.path.trim_end_matches('/'))).collect();

    // A disk that is not mounted leaves an empty directory, and must be missed.
    let covered = earlier.iter().filter(|entry| !matches!(entry.state, State::Excluded(_)));
    for former in covered.filter_map(|entry| entry.host.as_ref()) {
        if former.node == host.node && is_below(&former.path, &host.path) && !paths.contains(&former.path) {
            let left = examine(former)?;
            paths.extend(
                (left.is_empty && left.real_path.starts_with(&found.real_path)).then(|| former.path.clone()),
            );
        }
    }

    let place = |path: String| {
        let rule = rule_of(&path, outer, objects);
        let inner = HostPath { node: host.node.clone(), path };
        InventoryItem {
            key: inner.key(),
            label: inner.to_string(),
            root: Some(Root::Host(inner)),
            namespaces: outer.namespaces.clone(),
            volumes: Vec::new(),
            rule,
        }
    };
    Ok(paths.into_iter().filter(|path| !is_system(path)).map(place).collect())
}

fn rule_of(path: &str, outer: &InventoryItem, objects: &Objects) -> Rule {
    let scopes = objects.namespaces.iter().filter(|scope| outer.namespaces.contains(scope.name()));
    let rules = scopes.map(|scope| {
        let templates = objects.templates_in(scope.name()).map(|template| &template.metadata);
        let owners = Vec::from_iter(templates.chain([&scope.metadata]));

        if is_excluded(&owners, path) {
            Rule::Exclude(EXCLUDED.into())
        } else if included(&owners).any(|chosen| chosen == Path::new(path)) {
            Rule::Requested
        } else {
            Rule::Save
        }
    });
    rules.max().unwrap_or(Rule::Save)
}
