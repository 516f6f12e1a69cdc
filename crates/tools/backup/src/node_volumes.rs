//! The volumes and host paths that only one node has, with their backups.

use recovery::roots::Root;
use recovery::volumes::Volume;
use serde::Serialize;

use crate::inventory::{Inventory, InventoryItem, Objects, Rule};
use crate::status::{Status, VolumeBackup};

/// A volume or host path that is out of reach while its node is down.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct NodeVolume {
    #[serde(skip)]
    pub node: String,
    /// As backups call it.
    pub name: String,
    pub host_path: Option<String>,
    pub backup: VolumeBackup,
}

/// Leaves out storage that several nodes can mount.
pub fn node_volumes(objects: &Objects, status: &Status) -> Vec<NodeVolume> {
    let mut places = Inventory::of(objects, &status.inventory).0;
    places.retain(|place| {
        !matches!(place.rule, Rule::ProjectFile { .. }) && !status.without_files.contains(&place.key)
    });

    let describe = |place: &InventoryItem| {
        let host = place.root.as_ref().filter(|root| matches!(root, Root::Host(_)));
        Some(NodeVolume {
            node: only_node(place, objects)?.to_owned(),
            name: place.label.clone(),
            host_path: host.map(|root| root.path().to_owned()),
            backup: status.of_place(&place.key),
        })
    };
    places.iter().filter_map(describe).collect()
}

fn only_node<'a>(place: &'a InventoryItem, objects: &'a Objects) -> Option<&'a str> {
    if let Some(root) = place.root.as_ref().filter(|root| root.mounted().is_none()) {
        return Some(root.node());
    }

    // A driver may keep its volumes on a node's own disks.
    let object = objects.volumes.iter().find(|volume| volume.name() == place.key)?;
    object.spec().node_affinity.as_ref()?;
    let volume = Volume::stored(object);
    let mut allowed = objects.nodes.iter().filter(|node| volume.may_be_on(node));
    let first = allowed.next()?;
    allowed.next().is_none().then(|| first.name())
}
