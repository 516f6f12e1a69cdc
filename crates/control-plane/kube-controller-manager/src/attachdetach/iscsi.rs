//! iSCSI volumes have no attacher: a kubelet logs in once its node's status lists the volume as attached. A target
//! accepts several nodes, so that list alone keeps an exclusive volume on one.

use std::collections::{BTreeSet, HashMap};

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Node;
use kube::api::ListParams;
use parking_lot::Mutex;

use super::{Action, Controller, NodeState, PAUSE, Present, Volume, plan};

/// Stands for the driver. No CSI driver can have this name.
pub(super) const PLUGIN: &str = "kubernetes.io/iscsi";

#[derive(Default)]
pub(super) struct Disks {
    /// Pairs of a node and a handle. Read once from the nodes: their cache may lack what was just written.
    held: Mutex<Option<BTreeSet<(String, String)>>>,
    unwanted: Mutex<HashMap<String, Timestamp>>,
}

impl Disks {
    pub(super) fn is_empty(&self) -> bool {
        self.held.lock().as_ref().is_none_or(BTreeSet::is_empty)
    }

    pub(super) fn has_unwanted(&self) -> bool {
        !self.unwanted.lock().is_empty()
    }
}

/// The handles of the disks that a node's status lists as attached.
fn listed(node: &NodeState) -> Vec<String> {
    let handles = node.attached.iter().filter_map(|name| name.strip_prefix(PLUGIN)?.strip_prefix('/'));
    handles.map(str::to_owned).collect()
}

fn attachments(held: &BTreeSet<(String, String)>, wanted: &BTreeSet<(String, Volume)>) -> Vec<Present> {
    let mut all = Vec::new();
    for (node, handle) in held {
        let known = wanted.iter().find(|(_, volume)| volume.handle == *handle);
        let name = known.map(|(_, volume)| volume.name.clone()).unwrap_or_default();
        all.push(Present {
            name: format!("{node}/{handle}"),
            node: node.clone(),
            volume: name.clone(),
            source: Some(Volume { name, driver: PLUGIN.into(), handle: handle.clone(), shared: false }),
            attached: true,
            deleting: false,
            own: true,
        });
    }
    all
}

impl Controller {
    /// Gives free disks to the nodes that want them. Returns all that nodes have, and what is to be detached or refused.
    pub(super) async fn plan_disks(
        &self,
        wanted: &BTreeSet<(String, Volume)>,
        nodes: &HashMap<String, NodeState>,
        now: Timestamp,
    ) -> kube::Result<(Vec<Present>, Vec<Action>)> {
        let is_unknown = self.disks.held.lock().is_none();
        if is_unknown {
            if wanted.is_empty() && nodes.values().all(|node| listed(node).is_empty()) {
                return Ok((Vec::new(), Vec::new()));
            }
            let live = self.ctx.client.all::<Node>().list(&ListParams::default()).await?;
            let mut held = BTreeSet::new();
            for node in live.items {
                let name = node.metadata.name.clone().unwrap_or_default();
                held.extend(listed(&NodeState::from(node)).into_iter().map(|handle| (name.clone(), handle)));
            }
            *self.disks.held.lock() = Some(held);
        }
        Ok(self.assign_disks(wanted, nodes, now))
    }

    fn assign_disks(
        &self,
        wanted: &BTreeSet<(String, Volume)>,
        nodes: &HashMap<String, NodeState>,
        now: Timestamp,
    ) -> (Vec<Present>, Vec<Action>) {
        let (mut held, mut unwanted) = (self.disks.held.lock(), self.disks.unwanted.lock());
        let held = held.get_or_insert_default();
        let (present, mut known) = (attachments(held, wanted), nodes.clone());
        // The machine of a deleted Node may still write, so it counts as unresponsive.
        for disk in present.iter().filter(|disk| !nodes.contains_key(&disk.node)) {
            known.entry(disk.node.clone()).or_default().in_use.extend(disk.source.iter().map(Volume::unique));
        }
        if self.ctx.config.volumes.disable_force_detach_on_timeout {
            unwanted.clear();
        }
        let mut actions = Vec::new();
        for action in plan(wanted, &present, &known, &mut unwanted, now) {
            match action {
                Action::Attach { volume, node } => {
                    held.insert((node, volume.handle));
                }
                other => actions.push(other),
            }
        }
        (attachments(held, wanted), actions)
    }

    /// Frees a disk that has left its node's status, unless the node has begun to use it meanwhile.
    pub(super) async fn release_disk(&self, disk: &Present, forced: Option<&str>) -> kube::Result<()> {
        let Some(volume) = &disk.source else { return Ok(()) };
        let live = self.ctx.client.all::<Node>().get_opt(&disk.node).await?;
        let (node, name) = (live.map(NodeState::from).unwrap_or_default(), volume.unique());
        if node.attached.contains(&name) || forced.is_none() && node.in_use.contains(&name) {
            return Ok(());
        }
        self.disks.held.lock().get_or_insert_default().remove(&(disk.node.clone(), volume.handle.clone()));
        self.queue.add_after((), PAUSE);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use crate::support::fake_api::FakeApi;

    #[tokio::test]
    async fn an_exclusive_disk_moves_only_after_its_node_has_let_go_of_it() {
        const NAME: &str = "kubernetes.io/iscsi/192.0.2.1:iqn.2026-01.example:disk:3";
        let list = json!([{"name": NAME, "devicePath": ""}]);
        let old = json!({"metadata": {"name": "a"}, "status": {"volumesAttached": list}});
        let new = json!({"metadata": {"name": "b"}});
        let metadata = json!({"namespace": "n", "name": "c", "uid": "c"});
        let claim = json!({"name": "v", "persistentVolumeClaim": {"claimName": "c"}});
        let source = json!({"targetPortal": "192.0.2.1", "iqn": "iqn.2026-01.example:disk", "lun": 3});
        let pod =
            json!({"metadata": metadata, "spec": {"nodeName": "b", "containers": [], "volumes": [claim]}});
        let claim = json!({"metadata": metadata, "spec": {"volumeName": "pv"}, "status": {"phase": "Bound"}});
        let volume = json!({"metadata": {"name": "pv"},
            "spec": {"claimRef": {"uid": "c"}, "accessModes": ["ReadWriteOnce"], "iscsi": source}});
        let nodes = json!({"apiVersion": "v1", "kind": "NodeList", "metadata": {}, "items": [old, new]});
        let api = FakeApi::with(vec![
            ("nodes", old),
            ("nodes", new),
            ("pods", pod),
            ("persistentvolumeclaims", claim),
            ("persistentvolumes", volume),
        ])
        .await;
        tokio::spawn(crate::attachdetach::run(api.ctx.clone()));
        // The node turns out to use the disk at first.
        let mut uses = vec![json!([]), json!([NAME])];
        loop {
            let request = api.request().await;
            match request.line.as_str() {
                "GET /api/v1/nodes" => request.answer(200, &nodes).await,
                "GET /api/v1/nodes/a" => {
                    let status = json!({"volumesInUse": uses.pop().unwrap()});
                    let live = json!({"metadata": {"name": "a"}, "status": status});
                    request.answer(200, &live).await;
                    api.apply("nodes", &live);
                    api.apply("nodes", &json!({"metadata": {"name": "a"}}));
                }
                "PATCH /api/v1/nodes/b/status" => {
                    assert_eq!(request.body["status"]["volumesAttached"], list);
                    assert!(uses.is_empty(), "the disk is still in use");
                    return;
                }
                _ => drop(request.accept().await),
            }
        }
    }
}
