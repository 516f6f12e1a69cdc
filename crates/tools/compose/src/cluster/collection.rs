//! Removes the images that `up` has replaced, once neither a workload nor the history names them.
//!
//! The kubelet never does: it did not pull them, and does not know that a stopped service or an undo needs them.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, ensure};
use application::Workload;
use client::Selection;
use history::{Category, Query};
use k8s_openapi::api::core::v1::{Pod, PodSpec};

use super::project::{Namespace, all_projects, list_workloads};
use crate::machine::Runtime;
use crate::model::Settings;
use crate::object::WORKLOAD_KINDS;
use crate::pins::LOCAL_PREFIX;

/// Collects for all projects on `node`. `recent` are pins that the history may not have recorded yet.
pub async fn run(runtime: &impl Runtime, namespace: &Namespace, node: &str, recent: &[String]) -> Result<()> {
    let mut projects = all_projects(&namespace.api).await?;
    projects.retain(|(_, settings)| settings.node.as_deref() == Some(node));
    if projects.iter().all(|(_, settings)| settings.replaced.is_empty()) {
        return Ok(());
    }

    let mut named: BTreeSet<String> = recent.iter().cloned().collect();
    let pods = namespace.api.list_objects::<Pod>(&Selection::all()).await?.into_iter().map(|pod| pod.spec);
    let workloads = list_workloads(&namespace.api, &Selection::all()).await?;
    named
        .extend(pods.chain(workloads.into_iter().map(|workload| workload.template.spec)).flat_map(images_of));
    for (project, _) in projects.iter().filter(|(_, settings)| !settings.replaced.is_empty()) {
        named.extend(in_history(project).await?);
    }

    let settings: Vec<Settings> = projects.into_iter().map(|(_, settings)| settings).collect();
    for (id, names) in obsolete(&settings, &named) {
        if runtime.release(id, &names).await? {
            terminal::note!("removed a replaced version of the image {}", names[0]);
        }
    }
    Ok(())
}

fn images_of(spec: Option<PodSpec>) -> impl Iterator<Item = String> {
    spec.into_iter().flat_map(|spec| spec.containers).filter_map(|container| container.image)
}

/// The images to which `isopod undo` could return.
async fn in_history(project: &Namespace) -> Result<BTreeSet<String>> {
    let client = history::Client::new(project.api.kube().clone());
    let mut images = BTreeSet::new();
    for kind in WORKLOAD_KINDS {
        let mut query = Query {
            only: vec![Category::Changes],
            with_objects: true,
            ..Query::object(kind, &project.name, "")
        };
        loop {
            let page = match client.page(&query).await {
                Err(history::Error::NotKept) => return Ok(images),
                page => page?,
            };
            ensure!(page.warnings.is_empty(), "the history is incomplete: {}", page.warnings.join("; "));
            for mut before in page.entries.into_iter().filter_map(|entry| entry.before) {
                before["kind"] = kind.into();
                images.extend(images_of(Workload::decode(&before)?.template.spec));
            }

            let Some(next) = page.next else { break };
            query.before = next;
        }
    }
    Ok(images)
}

/// The IDs of the images that no project needs, with the tags that `up` gave them or pulled them by.
fn obsolete<'a>(projects: &'a [Settings], named: &BTreeSet<String>) -> BTreeMap<&'a str, Vec<&'a str>> {
    let mut needed: BTreeSet<&str> =
        projects.iter().flat_map(|project| project.images.values()).map(|image| &*image.id).collect();
    let mut tags: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for (pin, id) in projects.iter().flat_map(|project| &project.replaced) {
        match pin.split_once('@') {
            _ if named.contains(pin) => needed.extend([id.as_str()]),
            Some((tag, _)) => tags.entry(id).or_default().push(tag),
            None if pin.starts_with(LOCAL_PREFIX) => tags.entry(id).or_default().push(pin),
            None => {}
        }
    }

    tags.retain(|id, _| !needed.contains(id));
    tags
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_image_stays_while_any_project_could_return_to_it() {
        let stored = serde_json::json!([
            {"replaced": {"db:1@a": "old", "db:2@b": "undoable", "db:3@c": "shared", "isopod.local/compose/a/web:d": "built"}},
            {"images": {"db": {"id": "shared"}}, "replaced": {"db@b": "undoable", "mine:1": "foreign"}},
        ]);
        let projects: Vec<Settings> = apimachinery::object::typed(&stored).unwrap();

        let expected = [("built", vec!["isopod.local/compose/a/web:d"]), ("old", vec!["db:1"])];
        assert_eq!(obsolete(&projects, &["db@b".to_owned()].into()), expected.into());
    }
}
