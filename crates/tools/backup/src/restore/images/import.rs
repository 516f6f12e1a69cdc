//! Imports the images that restored workloads need.

use anyhow::Result;
use erased::Sort;
use recovery::say;
use recovery::typed::{Node, Pod};
use recovery::wait::Wait;

use crate::catalog::Backup;
use crate::images::{self, is_used_by, lacking};
use crate::index::{IMAGES_FILE, SavedImages};
use crate::restore::source::Restore;

/// Imports into `node` the saved images that the `workloads` use and the node lacks. A failure is only a warning,
/// because it must not keep data from being restored.
pub fn import<'a>(restore: &Restore<'_>, node: &str, workloads: impl IntoIterator<Item = &'a Pod>) {
    let workloads = &Vec::from_iter(workloads);
    // Of several images with one name, the first is imported. So the archive that this node had in this backup comes
    // first.
    let mut archives: Vec<_> = restore.source.images.iter().collect();
    archives.order_by_key(|(backup, saved)| saved.node != node || backup.name != restore.source.backup.name);

    for (backup, saved) in archives {
        if let Err(error) = import_archive(restore, backup, saved, node, workloads) {
            say!("warning: cannot import the images of {} on {node}: {error:#}", saved.node);
        }
    }
}

/// Imports into each ready node the saved images that its pending pods in the restored namespaces need. Pods without
/// volumes go wherever the scheduler puts them, so their nodes are not known in advance.
pub fn import_for_pending(restore: &Restore<'_>) -> Result<()> {
    let mut pods = restore.api.list_all::<Pod>().wait()?;
    pods.retain(|pod| pod.phase() == "Pending" && restore.request.covers(pod.namespace()));

    for node in restore.api.list_all::<Node>().wait()?.iter().filter(|node| node.is_ready()).map(Node::name) {
        import(restore, node, pods.iter().filter(|pod| pod.is_on(node)));
    }
    Ok(())
}

/// Imports into `node` the images from one `saved` archive that the `workloads` use and the node lacks.
fn import_archive(
    restore: &Restore<'_>,
    backup: &Backup,
    saved: &SavedImages,
    node: &str,
    workloads: &[&Pod],
) -> Result<()> {
    let Restore { api, source, .. } = *restore;
    let mut names = saved.names.clone();
    names.retain(|image| workloads.iter().any(|workload| is_used_by(image, workload)));

    let mut names = lacking(api, node, names)?;
    if saved.file != IMAGES_FILE && !names.is_empty() {
        let stored = source.pods()?;
        names.retain(|image| may_supply(&saved.node, image, &stored));
    }
    if names.is_empty() {
        return Ok(());
    }
    images::import(api, node, &names, source.restic.read(backup.snapshot(&saved.file)?)?)
}

/// Whether `image` may be imported from the archive that was saved from `node`. False if, among the `stored` pods, only
/// pods of other nodes ran the image, or a pod of another node had pulled it from a registry.
fn may_supply(node: &str, image: &str, stored: &[Pod]) -> bool {
    let pods = stored.iter().filter(|pod| pod.phase() != "Pending" && is_used_by(image, pod));
    let (own, others): (Vec<&Pod>, Vec<&Pod>) = pods.partition(|pod| pod.is_on(node));

    let mut containers = others.iter().flat_map(|pod| pod.statuses());
    let was_pulled = containers.any(|container| container.image == image && container.image_id.contains('@'));
    others.is_empty() || !own.is_empty() && !was_pulled
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use recovery::testing::typed;

    #[test]
    fn a_node_does_not_supply_the_images_of_other_nodes_pods() {
        let pod = |node: &str, phase: &str, id: &str| -> Pod {
            typed(json!({"spec": {"nodeName": node, "containers": [{"image": "app"}]},
                "status": {"phase": phase, "containerStatuses": [{"image": "app", "imageID": id}]}}))
        };
        for (stored, is_allowed) in [
            (vec![], true),
            (vec![pod("a", "Pending", "")], true),
            (vec![pod("a", "Running", "sha256:1"), pod("b", "Running", "sha256:1")], true),
            (vec![pod("a", "Running", "app@sha256:1"), pod("b", "Running", "sha256:1")], false),
            (vec![pod("a", "Running", "sha256:1")], false),
        ] {
            assert_eq!(may_supply("b", "app", &stored), is_allowed, "{stored:?}");
        }
    }
}
