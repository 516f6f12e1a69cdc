//! Lists the PersistentVolumes with their claims, nodes and usage, for `isopod volume list`.

use anyhow::{Context, Result};
use apimachinery::quantity::Quantity;
use client::JsonApi;
use erased::Sort;
use serde::Serialize;
use serde_json::Value;
use terminal::{Output, note, size, table};

use crate::node_directories::{self, FindDownNodes, LIST_TIMEOUT, Listing};

/// One PersistentVolume in the output of `isopod volume list`.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Volume {
    volume: Option<String>,
    /// The volume's claim, as `NAMESPACE/NAME`. `None` if it has no claim.
    claim: Option<String>,
    phase: Option<String>,
    storage_class: Option<String>,
    capacity_bytes: Option<u64>,
    /// The node that has the volume's directory. Only `local-path` volumes have this and the following fields.
    node: Option<String>,
    path: Option<String>,
    used_bytes: Option<u64>,
}

impl Volume {
    fn of(object: &Value) -> Result<Volume> {
        let text = |pointer: &str| object.pointer(pointer).and_then(Value::as_str).map(str::to_owned);
        let claim = text("/spec/claimRef/namespace").zip(text("/spec/claimRef/name"));
        let capacity = text("/spec/capacity/storage").and_then(|text| Quantity::parse(&text).ok());
        let local_path = crate::volumes::Volume::read(object)?;

        Ok(Volume {
            volume: text("/metadata/name"),
            claim: claim.map(|(namespace, name)| format!("{namespace}/{name}")),
            phase: text("/status/phase"),
            storage_class: text("/spec/storageClassName"),
            capacity_bytes: capacity.and_then(|capacity| capacity.value().try_into().ok()),
            node: local_path.as_ref().map(|volume| volume.node().to_owned()),
            path: local_path.as_ref().map(|volume| volume.path().to_owned()),
            used_bytes: None,
        })
    }

    fn is_on(&self, node: &str) -> bool {
        self.node.as_deref() == Some(node)
    }

    /// Sets `used_bytes` from the node's `listing`. Directories are matched by name and not by path, because a node's
    /// volumes may have moved to another disk.
    fn read_usage(&mut self, listing: &Listing) {
        let name = self.path.as_deref().and_then(|path| path.rsplit('/').next());
        let directory = listing.volumes.iter().find(|directory| Some(directory.name.as_str()) == name);
        self.used_bytes = directory.and_then(|directory| directory.used_bytes);
    }

    fn row(&self) -> [String; 7] {
        let is_placeholder =
            |bytes| self.node.is_some() && crate::volumes::Volume::is_placeholder_capacity(bytes);
        let cells = [
            self.claim.clone(),
            self.node.clone(),
            self.phase.clone(),
            self.used_bytes.map(size),
            self.capacity_bytes.filter(|bytes| !is_placeholder(*bytes)).map(size),
            self.storage_class.clone(),
            self.volume.clone(),
        ];
        cells.map(|cell| cell.filter(|text| !text.is_empty()).unwrap_or_else(|| "-".into()))
    }
}

/// Prints all PersistentVolumes, or only the `local-path` volumes on the node `only`. `find_down` names the nodes that
/// are known to be down.
pub async fn run(api: &JsonApi, only: Option<&str>, output: Output, find_down: FindDownNodes) -> Result<()> {
    let objects = api.list("/api/v1/persistentvolumes").await.context("list the volumes")?;
    let mut volumes: Vec<Volume> = objects.iter().map(Volume::of).collect::<Result<_>>()?;
    volumes.retain(|volume| only.is_none_or(|node| volume.is_on(node)));
    volumes.order_by(|a, b| a.claim.cmp(&b.claim));

    // A deleted node may still have volumes, so the node must exist only if no volume names it.
    if volumes.is_empty() && only.is_some() {
        node_directories::names(api, only).await?;
    }

    let mut names: Vec<String> = volumes.iter().filter_map(|volume| volume.node.clone()).collect();
    names.sort();
    names.dedup();
    let mut failures = Vec::new();
    for (node, answer) in
        node_directories::list_all(&api.with_timeout(LIST_TIMEOUT), names, "?usage=true", find_down).await
    {
        let on_node = volumes.iter_mut().filter(|volume| volume.is_on(&node));
        match answer {
            Ok(listing) => on_node.for_each(|volume| volume.read_usage(&listing)),
            Err(error) => failures.push((node.clone(), error)),
        }
    }
    for (nodes, error) in node_directories::describe_failures(&failures) {
        note!("isopod: warning: the usage of the volumes on {nodes} is not known: {error}");
    }

    output.print_list(&volumes, || {
        if volumes.is_empty() {
            return "there are no volumes".into();
        }
        let header = ["CLAIM", "NODE", "STATUS", "USED", "CAPACITY", "CLASS", "VOLUME"].map(String::from);
        table([header].into_iter().chain(volumes.iter().map(Volume::row)))
    })
}
