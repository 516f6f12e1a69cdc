//! The part of the history that is about one application.

use std::collections::BTreeSet;

use application::{Application, DeployerKind, FindError, Listing, ObjectRef, Objects, derive};
use client::{ApiError, JsonApi};
use terminal::command;

use crate::changes::{Change, ChangeKind};
use crate::client::{Client, Error};
use crate::command_error::CommandError;
use crate::entry::Entry;
use crate::query::{Category, LIMIT_MAX, Query};

/// The kinds whose objects are named after the workload that makes them.
pub const GENERATED: [&str; 4] = ["Pod", "ReplicaSet", "ControllerRevision", "Job"];

/// The kinds from which a deleted application is derived.
const DEFINING: [&str; 7] =
    ["Deployment", "StatefulSet", "DaemonSet", "CronJob", "Service", "Ingress", "PersistentVolumeClaim"];

/// The applications of a namespace. Without one, those of the whole cluster, or else of the kubeconfig's namespace.
pub async fn applications(kube: &kube::Client, namespace: Option<&str>) -> Result<Listing, FindError> {
    Ok(derive(&read(kube, namespace).await?))
}

async fn read(kube: &kube::Client, namespace: Option<&str>) -> Result<Objects, ApiError> {
    let api = JsonApi::new(kube.clone());
    match Objects::read(&api, namespace).await {
        Err(error) if namespace.is_none() && error.code() == Some(403) => {
            Objects::read(&api, Some(kube.default_namespace())).await
        }
        answer => answer,
    }
}

/// The newest deletions of the kinds that define applications, each kind's newest first.
async fn deletions(kube: &kube::Client, namespace: Option<&str>) -> Result<Vec<Entry>, Error> {
    let client = Client::new(kube.clone());
    let mut entries = Vec::new();

    for kind in DEFINING {
        let all = Query::object(kind, namespace.unwrap_or_default(), "");
        let query = Query { only: vec![Category::Deletions], with_objects: true, limit: LIMIT_MAX, ..all };
        match client.page(&query).await {
            Err(Error::Refused { code: 403, .. }) => {}
            page => entries.extend(page?.entries),
        }
    }
    Ok(entries)
}

/// Chooses the entries of one application among those of its namespace.
pub struct Filter {
    pub application: Application,
    /// Whether none of its workloads is left.
    pub is_deleted: bool,
    /// The names of the namespace's other workloads.
    neighbours: Vec<String>,
}

impl Filter {
    /// For the application of this name, or else for the deleted one that had it.
    pub async fn named(
        kube: &kube::Client,
        namespace: Option<&str>,
        name: &str,
    ) -> Result<Filter, CommandError> {
        let unknown = |error| CommandError::Unknown(name.to_owned(), error);
        let objects = read(kube, namespace).await.map_err(|error| unknown(error.into()))?;

        let scope = match Filter::new(&derive(&objects), name) {
            Ok(remains) if remains.application.workloads.is_empty() => Some(remains.application.namespace),
            Err(FindError::NotFound(_)) => objects.namespace.clone(),
            outcome => return outcome.map_err(unknown),
        };
        let deletions = deletions(kube, scope.as_deref()).await?;
        Filter::of_deleted(objects, &deletions, name).map_err(unknown)
    }

    /// Derives the application as if the deleted objects were still there, each as its last deletion found it.
    fn of_deleted(mut objects: Objects, deletions: &[Entry], name: &str) -> Result<Filter, FindError> {
        let mut seen = BTreeSet::new();
        for entry in deletions {
            if let Some(object) = entry.before_or_outline()
                && seen.insert((&entry.kind, &entry.namespace, &entry.name))
            {
                objects.add(&object);
            }
        }
        Ok(Filter { is_deleted: true, ..Filter::new(&derive(&objects), name)? })
    }

    fn new(listing: &Listing, name: &str) -> Result<Filter, FindError> {
        let application = listing.find(name)?.clone();
        let all =
            listing.applications.iter().flat_map(|other| &other.workloads).map(|workload| &workload.object);
        let others =
            all.filter(|other| other.namespace == application.namespace && !application.contains(other));

        let neighbours = others.map(|other| other.name.clone()).collect();
        Ok(Filter { application, is_deleted: false, neighbours })
    }

    fn deployer(&self) -> Option<&DeployerKind> {
        self.application.deployer.as_ref().map(|deployer| &deployer.kind)
    }

    /// Whether [`Filter::selects`] needs `Entry::before`, for the marks of deleted objects.
    pub fn needs_objects(&self) -> bool {
        self.deployer().is_some_and(|kind| *kind != DeployerKind::Compose)
    }

    pub fn selects(&self, entry: &Entry) -> bool {
        let application = &self.application;
        if self.deployer() == Some(&DeployerKind::Compose) {
            return entry.kind != "Node";
        }

        let metadata =
            entry.before.as_ref().and_then(|object| apimachinery::object::typed(&object["metadata"]).ok());
        application.contains(&ObjectRef::new(&entry.kind, &entry.namespace, &entry.name))
            || metadata.is_some_and(|metadata| application.includes(&entry.kind, &metadata))
            || GENERATED.contains(&entry.kind.as_str()) && self.has_made(&entry.name)
    }

    /// The pod `web-admin-0` is that of `web-admin`, even if there is a workload `web`.
    fn has_made(&self, name: &str) -> bool {
        let fit = |workload: &String| name.starts_with(&format!("{workload}-")).then_some(workload.len());
        let own = self.application.workloads.iter().filter_map(|workload| fit(&workload.object.name)).max();
        own > self.neighbours.iter().filter_map(fit).max()
    }

    /// How to undo the last of the application's `changes`.
    pub fn hint(&self, changes: &[Change]) -> Option<String> {
        let Application { name, namespace, deployer, .. } = &self.application;
        let last = changes.last()?;
        if let Some(advice) = last.advice_on_data() {
            return Some(advice);
        }

        match deployer.as_ref().filter(|_| last.kind == ChangeKind::Objects) {
            Some(release) if release.kind == DeployerKind::Helm => {
                let home = release.namespace.as_ref().unwrap_or(namespace);
                let rollback =
                    format!("to undo the last upgrade: {}", command!("helm rollback -n", home, name));
                Some(Change::last_by_helm(changes).and_then(Change::advice_on_data).unwrap_or(rollback))
            }
            Some(controller) if controller.overwrites_changes() => {
                Some(format!("{controller} would overwrite an undo. {}", controller.advice()))
            }
            _ => last.undo_command.as_ref().map(|command| format!("to undo the last change: {command}")),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn an_application_has_the_entries_of_its_parts_and_pods_but_not_its_neighbours() {
        let deployment = |name: &str| {
            let container =
                json!({"name": "a", "envFrom": [{"configMapRef": {"name": format!("{name}.conf")}}]});
            json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"namespace": "shop", "name": name},
                "spec": {"selector": {}, "template": {"spec": {"containers": [container]}}}})
        };
        let listing = derive(&Objects::from_values(&[deployment("web"), deployment("web-admin")]));
        let filter = Filter::new(&listing, "web").unwrap();

        for (kind, name, expected) in [
            ("Deployment", "web", true),
            ("ConfigMap", "web.conf", true),
            ("Pod", "web-5d9-x2", true),
            ("Pod", "web-admin-5d9-x2", false),
            ("Deployment", "web-admin", false),
            ("ConfigMap", "web-admin.conf", false),
        ] {
            let entry =
                Entry { kind: kind.into(), namespace: "shop".into(), name: name.into(), ..Entry::default() };
            assert_eq!(filter.selects(&entry), expected, "{kind}/{name}");
        }
    }

    #[test]
    fn a_deleted_application_is_known_by_the_last_state_of_its_objects() {
        let deletion = |name: &str, release: &str| {
            let annotations = json!({"meta.helm.sh/release-name": release});
            let before = json!({"apiVersion": "apps/v1", "kind": "Deployment",
                "metadata": {"namespace": "shop", "name": name, "annotations": annotations},
                "spec": {"selector": {}, "template": {}}});
            let (kind, namespace) = ("Deployment".into(), "shop".into());
            Entry { kind, namespace, name: name.into(), before: Some(before), ..Entry::default() }
        };
        let deletions = [deletion("web", "wiki"), deletion("db", "other"), deletion("web", "earlier")];
        let named = |name| Filter::of_deleted(Objects::default(), &deletions, name);

        let filter = named("wiki").unwrap();
        assert_eq!(filter.application.namespace, "shop");
        assert!(filter.is_deleted && filter.selects(&deletions[0]) && !filter.selects(&deletions[1]));
        assert!(matches!(named("earlier"), Err(FindError::NotFound(_))));
    }
}
