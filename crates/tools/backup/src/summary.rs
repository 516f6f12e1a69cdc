//! The lines of `isopod status`: the cluster's inventory as it is now, beside what the latest backup holds.

use anyhow::Result;
use client::ApiError;
use jiff::Timestamp;
use recovery::connection::Connection;
use recovery::local_volumes::LocalVolumes;
use recovery::rebind;
use recovery::typed::Node;
use recovery::volumes::{Volume, is_directory_of};
use serde_json::Value;

use crate::inventory::{Inventory, InventoryItem, Objects, Rule, State};
use crate::lineage::Lineage;
use crate::output::count_places;
use crate::restore::RESTORED_FROM;
use crate::status::Status;

const NAMES_SHOWN: usize = 5;

/// None for a cluster that has neither backups nor volumes.
pub fn describe(api: &Connection) -> Result<Vec<String>> {
    let status = Status::load(api)?;
    let objects = Objects::read(api)?;

    let problems = status.problems(Timestamp::now());
    let mut lines = Vec::from_iter(problems.values().map(|problem| format!("PROBLEM: the {problem}")));
    lines.extend(describe_places(&status, &Inventory::of(&objects, &status.inventory)));
    if rebind::is_pending(api)? {
        lines.push(
            "PROBLEM: a volume is being moved or restored. If that command was interrupted, repeat it".into(),
        );
    }
    lines.extend(describe_stray_directories(api, &objects)?);

    if status.is_on() {
        lines.insert(0, status.summary());
        lines.extend(status.remarks());
    } else if !lines.is_empty() {
        lines.insert(0, "off (turn them on with --backup-repository)".into());
    }
    Ok(lines.iter().map(|line| terminal::printable(line)).collect())
}

fn describe_places(status: &Status, inventory: &Inventory) -> Vec<String> {
    let mut unsaved = Vec::new();
    let mut excluded = Vec::new();
    for place in &inventory.0 {
        match (place.state_if_skipped(), status.state_of(&place.key)) {
            (Some(State::Excluded(_)), _) => excluded.push(place),
            (None, Some(State::Saved)) => {}
            _ if status.without_files.contains(&place.key) => {}
            _ => unsaved.push(place),
        }
    }

    let line = |(places, what): (Vec<&InventoryItem>, &str)| {
        let files = places.iter().filter(|place| matches!(place.rule, Rule::ProjectFile { .. }));
        let count = count_places(places.len(), files.count());
        let more = if places.len() > NAMES_SHOWN { ", …" } else { "" };
        let labels = Vec::from_iter(places.iter().take(NAMES_SHOWN).map(|place| place.label.as_str()));
        (!labels.is_empty()).then(|| format!("{count} {what}: {}{more}", labels.join(", ")))
    };
    [(unsaved, "without a current backup"), (excluded, "excluded")].into_iter().filter_map(line).collect()
}

/// After a restore, nodes may have volumes that the cluster does not know, with newer files than the backup's.
fn describe_stray_directories(api: &Connection, objects: &Objects) -> Result<Vec<String>> {
    let volumes: Vec<Volume> = objects.volumes.iter().filter_map(Volume::of).collect();
    let was_restored = !Lineage::load(api)?.ancestors.is_empty();
    let nodes = objects.nodes.iter().filter(|node| node.is_ready()).map(Node::name);

    let mut lines = Vec::new();
    for node in nodes.filter(|node| was_restored || has_left(&volumes, node)) {
        let Ok(listing) = api.local_volumes(node) else { continue };
        for path in stray_directories(node, &listing, &volumes) {
            lines.push(match former_owner(&volumes, node, path) {
                Some(volume) => format!("PROBLEM: {}", describe_newer(volume, node, path)),
                None => format!("node {node} has files that no claim uses, and that are not saved: {path}"),
            });
        }
    }
    Ok(lines)
}

/// The volume that had a stray directory before its restore. A fresh installation has claims of the same names.
fn former_owner<'a>(volumes: &'a [Volume], node: &str, path: &str) -> Option<&'a Volume> {
    volumes.iter().filter(|volume| volume.is_named_in(path)).find(|volume| {
        let origin = volume.annotation(RESTORED_FROM).unwrap_or_default();
        is_directory_of(volume.name(), path)
            || volume.left_behind() == Some((node, path))
            || origin.split_once('/').is_some_and(|(_, original)| is_directory_of(original, path))
    })
}

fn has_left(volumes: &[Volume], node: &str) -> bool {
    volumes.iter().filter_map(Volume::left_behind).any(|(left, _)| left == node)
}

fn describe_newer(volume: &Volume, node: &str, path: &str) -> String {
    format!(
        "{volume} was restored from a backup, but node {node} is back with files that may be newer. Take what you \
         need from {path}, and delete that directory"
    )
}

/// Describes the directories in a node's listing that restored PersistentVolumes have left behind.
pub fn newer_files(
    system_namespace: &Value,
    volumes: &[Value],
    node: &str,
    listing: &Value,
) -> Result<Vec<String>, ApiError> {
    let volumes: Vec<Volume> =
        volumes.iter().filter_map(|volume| Volume::read(volume).transpose()).collect::<Result<_, _>>()?;
    let is_original =
        Lineage::of(&client::view(system_namespace)?).is_ok_and(|lineage| lineage.ancestors.is_empty());
    if is_original && !has_left(&volumes, node) {
        return Ok(Vec::new());
    }

    let listing: LocalVolumes = client::view(listing)?;

    let describe = |path| Some(describe_newer(former_owner(&volumes, node, path)?, node, path));
    Ok(stray_directories(node, &listing, &volumes).into_iter().filter_map(describe).collect())
}

/// The paths in a node's listing that belong to none of the `volumes`.
pub fn stray_directories<'a>(node: &str, listing: &'a LocalVolumes, volumes: &[Volume]) -> Vec<&'a str> {
    let is_used = |directory: &str| {
        volumes.iter().any(|volume| volume.node() == node && volume.directory() == directory)
    };
    let stray = listing.volumes.iter().filter(|listed| {
        // The trash lists the replaced files.
        listed.name.starts_with("pvc-")
            && !listed.name.starts_with(volume_copy::aside::VOLUME_PREFIX)
            && !is_used(&listed.name)
    });
    stray.map(|listed| listed.path.as_str()).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use recovery::testing::typed;

    #[test]
    fn the_directory_of_a_fresh_installation_is_not_called_newer() {
        let volumes =
            [Volume(typed(json!({"metadata": {"name": "pvc-2", "annotations": {RESTORED_FROM: "b/pvc-1"}},
            "spec": {"claimRef": {"namespace": "shop", "name": "data"}}})))];

        for (name, is_own) in [("pvc-1", true), ("pvc-2", true), ("pvc-3", false)] {
            assert_eq!(
                former_owner(&volumes, "a", &format!("/v/{name}_shop_data")).is_some(),
                is_own,
                "{name}"
            );
        }
    }
}
