//! CSI drivers that register are entered in the node's CSINode, with their topology as labels of the node.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::storage::v1::CSINode;
use kube::api::{Patch, PatchParams, PostParams};
use serde_json::{Value, json};

use super::api::{Empty, NodeGetCapabilitiesResponse, NodeGetInfoResponse};
use super::{Capabilities, Csi, Driver, Error, Plugin};
use crate::plugins::{Handler, PluginInfo, Refusal};

const NODE_IDS: &str = "csi.volume.kubernetes.io/nodeid";
const RETRY: Duration = Duration::from_secs(5);

#[async_trait]
impl Handler for Csi {
    async fn register(self: Arc<Self>, info: &PluginInfo) -> Result<(), Refusal> {
        Ok(connect(&self, info).await?)
    }

    async fn deregister(self: Arc<Self>, info: &PluginInfo) {
        disconnect(&self, &info.name).await;
    }
}

/// Takes up a driver that has registered.
async fn connect(csi: &Csi, info: &PluginInfo) -> Result<(), Error> {
    if !info.supported_versions.iter().any(|v| v.trim_start_matches('v').starts_with("1.")) {
        let (driver, versions) = (info.name.clone(), info.supported_versions.clone());
        return Err(Error::UnsupportedVersions { driver, versions });
    }
    // Otherwise the end of the first would deregister the second. It is tried again until the first has gone.
    if csi.driver(&info.name).is_ok() {
        return Err(Error::AlreadyRegistered(info.name.clone()));
    }
    let socket = csi.paths.host_path(Path::new(&info.endpoint));
    let plugin = Plugin::new(&socket).with_metrics(csi.metrics.csi_calls(&info.name));
    let node: NodeGetInfoResponse = plugin.call("/csi.v1.Node/NodeGetInfo", Empty {}).await?;
    let capabilities: NodeGetCapabilitiesResponse =
        plugin.call("/csi.v1.Node/NodeGetCapabilities", Empty {}).await?;
    let types = capabilities.capabilities.iter().filter_map(|c| c.rpc.as_ref()).map(|rpc| rpc.r#type());
    let capabilities = Capabilities::of(types);
    enter(csi, &info.name, Some(&node)).await?;
    let root = csi.paths.root_named_by(Path::new(&info.endpoint)).await;
    csi.drivers.lock().insert(info.name.clone(), Driver { plugin, capabilities, root });
    tracing::info!(driver = info.name, "a CSI driver has registered");
    csi.pods.retry_starts();
    Ok(())
}

/// Forgets a driver whose socket has gone.
async fn disconnect(csi: &Csi, name: &str) {
    csi.drivers.lock().remove(name);
    tracing::info!(driver = name, "a CSI driver has deregistered");
    if let Err(error) = enter(csi, name, None).await {
        tracing::warn!(driver = name, %error, "failed to remove a deregistered CSI driver from this node's CSINode object");
    }
}

/// Asks a registered driver about this node again, and enters the answer.
pub(super) async fn refresh(csi: &Csi, name: &str) -> Result<(), Error> {
    let driver = csi.driver(name)?;
    let node: NodeGetInfoResponse = driver.plugin.call("/csi.v1.Node/NodeGetInfo", Empty {}).await?;
    enter(csi, name, Some(&node)).await
}

/// Gives a Node its CSINode, and enters all drivers. If it was deleted and created again, that and its topology labels
/// went with it, and without them no volume is attached.
pub async fn enter_again(csi: Arc<Csi>) {
    while let Err(error) = ensure_csinode(&csi).await {
        tracing::warn!(%error, "failed to create or update this node's CSINode object, which CSI volumes need to attach; will retry");
        tokio::time::sleep(RETRY).await;
    }
    let names: Vec<String> = csi.drivers.lock().keys().cloned().collect();
    futures::future::join_all(names.into_iter().map(|name| refresh_until_done(csi.clone(), name))).await;
}

async fn refresh_until_done(csi: Arc<Csi>, name: String) {
    loop {
        match refresh(&csi, &name).await {
            Ok(()) | Err(Error::NotRegistered(_)) => return,
            Err(error) => {
                tracing::warn!(driver = name, %error, "failed to add a CSI driver to this node's CSINode object; will retry")
            }
        }
        tokio::time::sleep(RETRY).await;
    }
}

/// The CSINode's driver list with one entry replaced or removed.
fn drivers(old: &Value, name: &str, node: Option<&NodeGetInfoResponse>) -> Vec<Value> {
    let others = old.as_array().into_iter().flatten().filter(|d| d["name"] != name);
    let mut all: Vec<Value> = others.cloned().collect();
    if let Some(node) = node {
        let keys: Vec<&String> = node.accessible_topology.iter().flat_map(|t| t.segments.keys()).collect();
        let mut driver = json!({"name": name, "nodeID": node.node_id, "topologyKeys": keys});
        if node.max_volumes_per_node > 0 {
            // CSI's limit has 64 bits, the API's 32.
            let count = i32::try_from(node.max_volumes_per_node).unwrap_or(i32::MAX);
            driver["allocatable"] = json!({"count": count});
        }
        all.push(driver);
    }
    all
}

/// The driver lists to write one after the other. An entry's node ID and topology keys are immutable, so one in which they
/// differ is removed first.
fn updates(old: &Value, name: &str, node: Option<&NodeGetInfoResponse>) -> Vec<Vec<Value>> {
    let new = drivers(old, name, node);
    let immutable = |list: &[Value]| {
        let entry = list.iter().find(|driver| driver["name"] == name)?;
        Some((entry["nodeID"].clone(), entry["topologyKeys"].as_array().cloned().unwrap_or_default()))
    };
    match (old.as_array().and_then(|old| immutable(old)), immutable(&new)) {
        (Some(was), Some(now)) if was != now => vec![drivers(old, name, None), new],
        _ => vec![new],
    }
}

/// Refuses a driver that contradicts the node's labels: volumes and pods were placed by them.
fn check_topology(
    reported: &BTreeMap<&String, &String>,
    labels: &BTreeMap<String, String>,
) -> Result<(), Error> {
    for (key, value) in reported {
        if let Some(old) = labels.get(*key).filter(|old| old != value) {
            let (key, reported, label) = (key.to_string(), value.to_string(), old.clone());
            return Err(Error::TopologyCollision { key, reported, label });
        }
    }
    Ok(())
}

/// Writes a driver into the node's annotation, its labels and its CSINode; `None` takes it out again.
async fn enter(csi: &Csi, name: &str, info: Option<&NodeGetInfoResponse>) -> Result<(), Error> {
    let _guard = csi.entering.lock().await;
    let own = &csi.node.name;
    let nodes = csi.client.all::<Node>();
    let node = nodes.get(own).await?;
    let annotations = node.metadata.annotations.clone().unwrap_or_default();
    let mut ids: BTreeMap<String, String> =
        annotations.get(NODE_IDS).and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default();
    match info {
        Some(info) => drop(ids.insert(name.to_owned(), info.node_id.clone())),
        None => drop(ids.remove(name)),
    }
    let ids = (!ids.is_empty()).then(|| json!(ids).to_string());
    let labels: BTreeMap<&String, &String> =
        info.iter().flat_map(|i| i.accessible_topology.iter()).flat_map(|t| &t.segments).collect();
    check_topology(&labels, &node.metadata.labels.clone().unwrap_or_default())?;
    let patch = json!({"metadata": {"annotations": {NODE_IDS: ids}, "labels": labels}});
    nodes.patch(own, &PatchParams::default(), &Patch::Merge(patch)).await?;
    write_csinode(csi, &node, |old| updates(old, name, info)).await
}

async fn ensure_csinode(csi: &Csi) -> Result<(), Error> {
    let _guard = csi.entering.lock().await;
    let node = csi.client.all::<Node>().get(&csi.node.name).await?;
    write_csinode(csi, &node, |old| vec![old.as_array().cloned().unwrap_or_default()]).await
}

/// Creates or updates the CSINode. `lists` gets its drivers, and returns those to write one after the other.
async fn write_csinode(
    csi: &Csi,
    node: &Node,
    lists: impl FnOnce(&Value) -> Vec<Vec<Value>>,
) -> Result<(), Error> {
    let own = &csi.node.name;
    let all = csi.client.all::<CSINode>();
    let old = all.get_opt(own).await?;
    let (known, mut value) = match old {
        Some(old) => (true, serde_json::to_value(old)?),
        None => (false, json!({"metadata": {"name": own}})),
    };
    // One that an earlier Node of this name owns would be garbage collected.
    value["metadata"]["ownerReferences"] =
        json!([{"apiVersion": "v1", "kind": "Node", "name": own, "uid": node.metadata.uid}]);
    for drivers in lists(&value["spec"]["drivers"]) {
        value["spec"]["drivers"] = json!(drivers);
        let wanted: CSINode = apimachinery::object::typed(&value)?;
        let written = match known {
            true => all.replace(own, &PostParams::default(), &wanted).await,
            false => all.create(&PostParams::default(), &wanted).await,
        };
        value["metadata"]["resourceVersion"] = json!(written?.metadata.resource_version);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::volumes::csi::api::Topology;

    #[test]
    fn a_driver_is_listed_once_in_the_csinode() {
        let topology = Topology { segments: [("topology.x/node".to_owned(), "n".to_owned())].into() };
        let info = NodeGetInfoResponse {
            node_id: "n".into(),
            max_volumes_per_node: 5,
            accessible_topology: Some(topology),
        };
        let old =
            json!([{"name": "other", "nodeID": "o", "topologyKeys": null}, {"name": "x", "nodeID": "old"}]);
        let now = drivers(&old, "x", Some(&info));
        assert_eq!(now.len(), 2);
        assert_eq!(
            now[1],
            json!({"name": "x", "nodeID": "n", "topologyKeys": ["topology.x/node"], "allocatable": {"count": 5}})
        );
        assert_eq!(drivers(&old, "x", None), [old[0].clone()]);
    }

    #[test]
    fn a_driver_with_another_node_id_or_topology_is_removed_from_the_csinode_first() {
        let info = NodeGetInfoResponse { node_id: "n".into(), max_volumes_per_node: 5, ..Default::default() };
        for (entry, lengths) in [
            (json!({"name": "x", "nodeID": "old", "topologyKeys": []}), &[0, 1][..]),
            (json!({"name": "x", "nodeID": "n", "topologyKeys": ["zone"]}), &[0, 1]),
            (json!({"name": "x", "nodeID": "n", "topologyKeys": [], "allocatable": {"count": 4}}), &[1]),
            (json!({"name": "x", "nodeID": "n"}), &[1]),
            (json!({"name": "other", "nodeID": "o"}), &[2]),
        ] {
            let lists = updates(&json!([entry]), "x", Some(&info));
            assert_eq!(lists.iter().map(Vec::len).collect::<Vec<_>>(), lengths, "{entry}");
        }
        assert_eq!(updates(&json!([{"name": "x", "nodeID": "n"}]), "x", None).len(), 1);
    }

    #[test]
    fn a_driver_may_add_topology_labels_but_not_change_them() {
        let labels = BTreeMap::from([("zone".to_owned(), "a".to_owned())]);
        for (key, value, accepted) in [("zone", "a", true), ("rack", "b", true), ("zone", "b", false)] {
            let (key, value) = (key.to_owned(), value.to_owned());
            assert_eq!(check_topology(&[(&key, &value)].into(), &labels).is_ok(), accepted, "{key}={value}");
        }
    }

    #[test]
    fn a_volume_limit_is_capped_at_what_a_csinode_holds() {
        let info = NodeGetInfoResponse { max_volumes_per_node: i64::MAX, ..Default::default() };
        assert_eq!(drivers(&Value::Null, "x", Some(&info))[0]["allocatable"]["count"], i32::MAX);
    }
}
