//! Finds the objects of an application, and reads their [`Story`].

use std::collections::BTreeSet;

use application::{Application, Deployer, DeployerKind, ObjectRef};
use client::{ApiError, JsonApi};
use erased::Sort;
use history::{Category, Entry, Omission, Query};
use jiff::Timestamp;
use recovery::error::cannot;
use recovery::object::{CLAIM, Id, controller, core, kind, name, namespace};
use serde_json::{Value, json};

use super::{Story, project};
use crate::error::Error;
use crate::records::Records;
use crate::timeline;

/// The `apiVersion` and kind of each type of object that the undo of a whole application covers.
pub const KINDS: [(&str, &str); 12] = [
    ("apps/v1", "Deployment"),
    ("apps/v1", "StatefulSet"),
    ("apps/v1", "DaemonSet"),
    ("batch/v1", "CronJob"),
    ("batch/v1", "Job"),
    ("v1", "Service"),
    ("networking.k8s.io/v1", "Ingress"),
    ("networking.k8s.io/v1", "NetworkPolicy"),
    ("gateway.networking.k8s.io/v1", "HTTPRoute"),
    ("v1", "ConfigMap"),
    ("v1", "Secret"),
    ("v1", "PersistentVolumeClaim"),
];

fn is_project(application: &Application) -> bool {
    application.deployer.as_ref().is_some_and(|deployer| deployer.kind == DeployerKind::Compose)
}

/// Whether the object belongs to the application and is written by its user, as opposed to a controller or a
/// certificate issuer.
fn is_member(application: &Application, object: &Value) -> bool {
    if is_project(application) {
        return project::is_member(object);
    }

    let is_named = application
        .workloads
        .iter()
        .any(|workload| workload.object == ObjectRef::new(kind(object).1, namespace(object), name(object)));
    let is_generated =
        controller(object).is_some() && kind(object) != CLAIM || object["type"] == "kubernetes.io/tls";
    is_named || !is_generated && !recovery::helm::is_record(object) && includes(application, object)
}

/// Returns an [`Application`] that stands for the Compose project of a namespace. It lists no workloads, because a
/// project's objects are found by their labels.
pub fn project_in(namespace: &str) -> Application {
    let name = Some(namespace.to_owned());
    let deployer =
        Deployer { kind: DeployerKind::Compose, name: name.clone(), namespace: name, status: None };
    Application {
        name: namespace.into(),
        namespace: namespace.into(),
        deployer: Some(deployer),
        ..Application::default()
    }
}

/// Whether an object of any kind belongs to the application.
pub fn includes(application: &Application, object: &Value) -> bool {
    client::view(&object["metadata"]).is_ok_and(|metadata| application.includes(kind(object).1, &metadata))
}

/// An application's story, and what its reading has come across.
pub struct Reading {
    pub story: Story,
    /// The writes to the namespace's other objects of the same kinds.
    pub others: Vec<Entry>,
    /// The kinds that the story lacks, because the user may not list them.
    pub unlisted: Vec<&'static str>,
}

/// Reads the recorded writes and the present state of the application's objects.
pub async fn read(api: &JsonApi, records: &mut Records, application: &Application) -> Result<Reading, Error> {
    let scope = &application.namespace;
    let is_project = is_project(application);
    let objects = application.workloads.iter().map(|workload| &workload.object).chain(&application.parts);
    let named: BTreeSet<&str> = objects.map(|object| object.kind.as_str()).collect();

    let (mut live, mut entries, mut unlisted) = (Vec::new(), Vec::new(), Vec::new());
    for (api_version, kind) in KINDS {
        let is_needed = named.contains(kind) || application.deployer.is_some() && kind != "HTTPRoute";
        if !is_needed {
            continue;
        }

        let sample = json!({"apiVersion": api_version, "kind": kind, "metadata": {"namespace": scope}});
        match api.list(&api.collection_of(&sample).await?).await {
            Ok(objects) => live.extend(objects),
            Err(ApiError::Refused { code: 403, .. }) => {
                unlisted.push(kind);
                continue;
            }
            Err(error) => return Err(cannot(format!("list the kind {kind} in {scope}"))(error).into()),
        }
        entries.extend(records.read_permitted(writes_to(kind, scope, "")).await?);
    }
    if is_project {
        let namespace = api.live(&core("Namespace", "", scope)).await;
        live.extend(namespace.map_err(cannot(format!("read namespace/{scope}")))?);
        entries.extend(records.read(writes_to("Namespace", "", scope)).await?);
    }

    let states = live.iter().chain(entries.iter().filter_map(|entry| entry.before.as_ref()));
    let members: BTreeSet<Id> = states.filter(|object| is_member(application, object)).map(Id::of).collect();
    let live = live.into_iter().map(|object| (Id::of(&object), object));
    let live = live.filter(|(id, _)| members.contains(id)).collect();

    entries.order_by_key(|entry| (entry.time, entry.revision));
    let (entries, others) = entries.into_iter().partition(|entry| members.contains(&timeline::id(entry)));
    Ok(Reading { story: Story { entries, live, is_project }, others, unlisted })
}

pub(crate) fn writes_to(kind: &str, namespace: &str, name: &str) -> Query {
    Query { only: vec![Category::Changes], ..Query::object(kind, namespace, name) }
}

/// Whether the object `id` may be among those whose writes the history has dropped.
pub fn concerns(omission: &Omission, id: &Id) -> bool {
    omission.may_concern(&id.kind, &id.namespace, &id.name)
}

/// The objects of an application, with those that it names but of which nothing is left.
pub fn members(application: &Application, story: &Story) -> BTreeSet<Id> {
    let mut ids = story.ids();
    for part in &application.parts {
        if !ids.iter().any(|id| id.kind == part.kind && id.name == part.name) {
            ids.insert(Id::new(("", &part.kind), &part.namespace, &part.name));
        }
    }
    ids
}

/// The last dropped write of any of these objects, with its time.
pub fn last_dropped<'a>(omissions: &[Omission], ids: &'a BTreeSet<Id>) -> Option<(&'a Id, Timestamp)> {
    let dropped = omissions
        .iter()
        .filter_map(|omission| Some((ids.iter().find(|id| concerns(omission, id))?, omission.until)));
    dropped.max_by_key(|(_, time)| *time)
}
