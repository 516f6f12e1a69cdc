//! Resolves the command's arguments to the thing to undo: one object, or an application.

use application::advice;
use application::dependencies::{Settings, settings_among, uses};
use application::{Application, Deployer, FindError, Listing, ObjectRef, Objects, Unread};
use client::{ApiError, JsonApi};
use erased::Sort;
use history::{Category, Entry, Query};
use jiff::{SignedDuration, Timestamp};
use recovery::recreate;
use recovery::typed::Namespace;
use terminal::command;

use crate::error::{Error, cannot};
use changes::records::Records;
use changes::story::project;
use changes::story::read::includes;
use changes::timeline::{self, COMMAND_DURATION};
use changes::{Reversal, project_in};

/// How far before the deletion of an application's last workload the history is searched for other objects that the
/// same command deleted.
const DELETION_MAX: SignedDuration = SignedDuration::from_mins(15);
const WORKLOAD_KINDS: [&str; 4] = ["Deployment", "StatefulSet", "DaemonSet", "CronJob"];

/// The object or application that the user asks to undo, and the state to which it is to return.
#[derive(Default)]
pub struct Target {
    /// The object's kind, in any spelling that kubectl accepts, such as `cm`. Empty for an application.
    pub kind: String,
    pub namespace: String,
    pub name: String,
    pub application: Option<Application>,
    /// The other applications that were deleted together with `application`. Set only if the undo recreates a deleted
    /// application, which only the history still knows.
    pub deletion: Option<Deletion>,
    /// The earlier time to whose state the undo returns the target. `None` undoes one change instead.
    pub to: Option<Timestamp>,
    /// The change of the application's objects that is to be undone, if one was chosen from its list of changes.
    pub reversal: Option<Reversal>,
    pub values_from: Option<String>,
}

/// For a deleted application: the other applications that the same command deleted, and that are still missing.
#[derive(Default)]
pub struct Deletion {
    /// The deleted applications that the target application uses, such as its database. They are recreated with it.
    pub needed: Vec<Application>,
    /// The applications that the same command has deleted, but that the target application does not use. They are not
    /// recreated, and only cause a warning.
    pub others: Vec<Application>,
    /// The kinds of workloads that the user may not list, such as `statefulsets`. The history hides their deletions
    /// too.
    pub unlisted: Vec<String>,
}

impl Target {
    pub fn object(kind: &str, namespace: &str, name: &str) -> Target {
        Target { kind: kind.into(), namespace: namespace.into(), name: name.into(), ..Target::default() }
    }

    pub fn application(application: Application) -> Target {
        Target { application: Some(application), ..Target::default() }
    }

    pub fn is_namespace(&self) -> bool {
        matches!(self.kind.to_lowercase().trim_end_matches('.'), "ns" | "namespace" | "namespaces")
    }

    /// The namespace that the target is in or, if the target is a Namespace, its name.
    pub fn scope(&self) -> &str {
        match &self.application {
            Some(application) => &application.namespace,
            None if self.is_namespace() => &self.name,
            None => &self.namespace,
        }
    }

    /// Resolves a name that the user has given without a kind to the application of that name, whether it exists or was
    /// deleted. The result is instead a deleted Namespace if that had the name or held the application, or a single
    /// deleted workload if the name is not that of a whole application. `None` for `namespace` searches all.
    pub async fn named(kube: &kube::Client, namespace: Option<&str>, name: &str) -> Result<Target, Error> {
        let found = match history::applications(kube, namespace).await.and_then(|all| all.find(name).cloned())
        {
            Ok(application) if is_intact(&application) => return Ok(Target::application(application)),
            Ok(remains) => Ok(remains),
            Err(FindError::NotFound(absence)) => Err(absence),
            Err(error) => return Err(Error::Refused(error.to_string())),
        };

        let api = JsonApi::new(kube.clone());
        let mut records = Records::new(kube.clone());
        let scope = found.as_ref().map_or(namespace, |remains| Some(remains.namespace.as_str()));
        let may_be_namespace = scope.is_none_or(|scope| scope == name);

        // A project that is down may have left nothing but its namespace, which records each of its commands.
        let namesake = if may_be_namespace { find_namespace(&api, name).await? } else { None };
        if namesake.as_ref().is_some_and(|record| project::is_member(record.json())) {
            return Ok(Target::application(project_in(name)));
        }

        let last = last_deleted_workload(&mut records, scope, kube.default_namespace(), name).await?;
        if may_be_namespace
            && namesake.is_none()
            && let Some(end) = deletions(&mut records, "Namespace", "", name).await?.last()
            && last.as_ref().is_none_or(|last| last.namespace != name && last.time < end.time)
        {
            return Ok(Target::object("namespace", "", name));
        }

        if let Some(last) = last {
            return Target::deleted(&api, &mut records, name, &last).await;
        }
        found.map(Target::application).map_err(|absence| {
            Error::Refused(format!("{absence}\nFor one object, write KIND/NAME, such as configmap/settings"))
        })
    }

    /// Chooses the target whose undo recreates the deleted application `name`: the application, its namespace if that
    /// is gone too, or else a single workload. `last` is the deletion of the application's last workload.
    async fn deleted(
        api: &JsonApi,
        records: &mut Records,
        name: &str,
        last: &Entry,
    ) -> Result<Target, Error> {
        let scope = &last.namespace;
        let workload = Target::object(&last.kind.to_lowercase(), scope, &last.name);
        let since = Some(last.time - DELETION_MAX);
        let around = Query { only: vec![Category::Deletions], since, ..Query::object("", scope, "") };
        let entries = match records.read(around).await {
            Err(changes::Error::History(history::Error::Refused { code: 403, .. })) => return Ok(workload),
            entries => entries?,
        };

        // The name may be that of one workload in a larger application.
        let live = require_workloads(application::list(api, Some(scope)).await, scope)?;
        let Some((application, deletion, began)) = deleted_application(name, last, &entries, &live) else {
            return Ok(workload);
        };
        let to = Some(began - SignedDuration::from_millis(1));

        let is_gone = match api.find_object::<Namespace>(None, scope).await {
            Ok(record) => record.is_none_or(|record| record.is_terminating()),
            // A user who may not read the namespace learns of its absence when the creation fails.
            Err(_) => false,
        };
        if is_gone {
            return Ok(Target {
                to: to.filter(|_| !last.is_automatic()),
                ..Target::object("namespace", "", scope)
            });
        }

        // A controller has deleted the workload after the deletion of something else, such as a HelmChart. That other
        // deletion has to be undone.
        if last.is_automatic() {
            let history = advice::isopod(command!("history -n", scope));
            return Err(Error::Refused(format!(
                "nothing was changed: a controller has deleted {name} from the namespace {scope}, as it does after the \
                 deletion of a HelmChart or an owner. Undo that instead. To find it, run: {history}"
            )));
        }
        Ok(Target { deletion: Some(deletion), to, ..Target::application(application) })
    }
}

/// Returns the listing in `answer`, the result of listing the applications in the namespace `scope`. Fails if a request
/// for its workloads has failed, because running applications would then count as deleted. A kind of workload that the
/// user is forbidden to list is no failure: a user may have access only to Deployments.
fn require_workloads(answer: Result<Listing, ApiError>, scope: &str) -> Result<Listing, Error> {
    let listing = answer.map_err(cannot(format!("list the applications in {scope}")))?;

    if let Some(gap) = unread_workloads(&listing).find(|gap| !gap.is_forbidden) {
        return Err(Error::Refused(format!("cannot list the {} in {scope}: {}", gap.resource, gap.reason)));
    }
    Ok(listing)
}

fn unread_workloads(listing: &Listing) -> impl Iterator<Item = &Unread> {
    let resources = WORKLOAD_KINDS.map(|kind| format!("{}s", kind.to_lowercase()));
    listing.unread.iter().filter(move |gap| resources.contains(&gap.resource))
}

/// Whether the application exists with its workloads. False if only its claims are left, or if an interrupted undo has
/// begun to recreate it.
fn is_intact(application: &Application) -> bool {
    let mut managers =
        application.workloads.iter().flat_map(|workload| workload.metadata.managed_fields.iter().flatten());
    !application.workloads.is_empty()
        && managers.all(|entry| entry.manager.as_deref() != Some(recreate::MANAGER))
}

/// Reads the Namespace `name`. `None` if it does not exist, is being deleted, or the user may not read it.
async fn find_namespace(api: &JsonApi, name: &str) -> Result<Option<Namespace>, Error> {
    let record = match api.find_object::<Namespace>(None, name).await {
        Err(ApiError::Refused { code: 403, .. }) => None,
        answer => answer.map_err(cannot(format!("read namespace/{name}")))?,
    };
    Ok(record.filter(|record| !record.is_terminating()))
}

/// Reads the deletions of this kind, namespace and name from the history. Returns an empty list if the user may not
/// read them.
async fn deletions(
    records: &mut Records,
    kind: &str,
    namespace: &str,
    name: &str,
) -> Result<Vec<Entry>, Error> {
    match records
        .read(Query { only: vec![Category::Deletions], ..Query::object(kind, namespace, name) })
        .await
    {
        Err(changes::Error::History(history::Error::Refused { code: 403, .. })) => Ok(Vec::new()),
        entries => Ok(entries?),
    }
}

/// Finds the write that began the last deletion of a workload that is called `name`, or whose deployer (such as its
/// Helm release) is. Searches the namespace `scope`, or without one first `default_namespace` and then all.
async fn last_deleted_workload(
    records: &mut Records,
    scope: Option<&str>,
    default_namespace: &str,
    name: &str,
) -> Result<Option<Entry>, Error> {
    let is_meant = |entry: &Entry| {
        let deployer = entry.before.as_ref().and_then(Deployer::of_object);
        entry.name == name || deployer.is_some_and(|deployer| deployer.name.as_deref() == Some(name))
    };

    for namespace in scope.map_or(vec![default_namespace, ""], |scope| vec![scope]) {
        let mut entries = Vec::new();
        for kind in WORKLOAD_KINDS {
            entries.extend(deletions(records, kind, namespace, "").await?.into_iter().filter(is_meant));
        }
        entries.order_by_key(|entry| (entry.time, entry.revision));
        if let Some(last) = timeline::last_deletion(&entries) {
            return Ok(Some(last.clone()));
        }
    }
    Ok(None)
}

/// Reconstructs the deleted application `name` from the `deletions` in its namespace. `last` is the deletion of its
/// last workload. Returns the application, the other applications that were deleted with it, and the time at which the
/// deleting command began. `live` lists the applications that exist now. `None` if that workload was in no application
/// called `name`.
fn deleted_application(
    name: &str,
    last: &Entry,
    deletions: &[Entry],
    live: &Listing,
) -> Option<(Application, Deletion, Timestamp)> {
    let firsts = deletions.iter().filter(|entry| timeline::deletion(deletions, &entry.uid) == Some(*entry));
    let objects = firsts.clone().filter_map(|entry| entry.before.as_ref());
    let listing = application::derive(&Objects::from_values(objects.clone()));
    let workload = ObjectRef::new(&last.kind, &last.namespace, &last.name);
    let application = listing.named(name).into_iter().find(|application| application.contains(&workload))?;

    let same_command = firsts.filter(|entry| {
        (&entry.user, &entry.client) == (&last.user, &last.client)
            && WORKLOAD_KINDS.contains(&entry.kind.as_str())
            && entry.time.duration_since(last.time).abs() <= COMMAND_DURATION
    });
    let is_missing = |other: &&Application| {
        !other.contains(&workload)
            && same_command.clone().any(|entry| is_of(other, entry))
            && !live.named(&other.name).into_iter().any(is_intact)
    };
    let missing = listing.applications.iter().filter(is_missing).cloned().collect();
    let deletion = Deletion::new(application, missing, &settings_among(objects), live);

    let is_own = |entry: &&Entry| {
        entry.user == last.user && deletion.needed.iter().chain([application]).any(|own| is_of(own, entry))
    };
    let mut began = last.time;
    for entry in deletions.iter().rev().filter(is_own) {
        if (began - COMMAND_DURATION..began).contains(&entry.time) {
            began = entry.time;
        }
    }
    Some((application.clone(), deletion, began))
}

fn is_of(application: &Application, entry: &Entry) -> bool {
    entry.before.as_ref().is_some_and(|object| includes(application, object))
}

impl Deletion {
    fn new(
        application: &Application,
        mut others: Vec<Application>,
        settings: &Settings,
        live: &Listing,
    ) -> Deletion {
        let mut needed = Vec::new();
        while let Some(position) = others.iter().position(|server| {
            needed.iter().chain([application]).any(|client| uses(client, server, settings))
        }) {
            needed.push(others.remove(position));
        }

        let unlisted = unread_workloads(live).map(|gap| gap.resource.clone()).collect();
        Deletion { needed, others, unlisted }
    }
}

#[cfg(test)]
mod tests {
    use history::Action;
    use serde_json::{Value, json};

    use super::*;
    use recovery::testing::object;

    fn deletion((second, object): (i64, Value)) -> Entry {
        let id = recovery::object::Id::of(&object);
        Entry {
            action: Action::Deleted,
            time: Timestamp::from_second(second).unwrap(),
            uid: id.to_string(),
            kind: id.kind,
            namespace: id.namespace,
            name: id.name,
            before: Some(object),
            ..Entry::default()
        }
    }

    #[test]
    fn a_failed_listing_of_workloads_stops_the_undo_with_its_reason() {
        let refusal = ApiError::Refused { code: 500, message: "no leader".into() };
        let error = require_workloads(Err(refusal), "shop").unwrap_err();
        assert_eq!(error.to_string(), "cannot list the applications in shop: no leader");

        for (resource, is_forbidden, expected) in [
            ("statefulsets", false, Some("cannot list the statefulsets in shop: no leader")),
            ("statefulsets", true, None),
            ("httproutes", false, None),
        ] {
            let gap = Unread { resource: resource.into(), reason: "no leader".into(), is_forbidden };
            let listing = Listing { unread: vec![gap], ..Listing::default() };

            let error = require_workloads(Ok(listing), "shop").err().map(|error| error.to_string());
            assert_eq!(error.as_deref(), expected, "{resource}");
        }
    }

    #[test]
    fn a_deleted_application_names_the_kinds_of_workloads_that_the_user_may_not_list() {
        let template = json!({"metadata": {"labels": {"app": "web"}}, "spec": {"containers": [{}]}});
        let deletions =
            [deletion((60, object("apps/v1 Deployment web", json!({"spec": {"template": template}}))))];
        let unread = ["statefulsets", "cronjobs", "httproutes"].map(|resource| Unread {
            resource: resource.into(),
            reason: "forbidden".into(),
            is_forbidden: true,
        });
        let live = Listing { unread: unread.into(), ..Listing::default() };

        let (_, found, _) = deleted_application("web", &deletions[0], &deletions, &live).unwrap();
        assert_eq!(found.unlisted, ["statefulsets", "cronjobs"]);
    }

    #[test]
    fn a_deleted_application_returns_with_what_it_uses_if_the_same_command_has_deleted_that() {
        let workload = |name: &str| {
            let container = json!({"envFrom": [{"configMapRef": {"name": name}}]});
            let template =
                json!({"metadata": {"labels": {"app": name}}, "spec": {"containers": [container]}});
            object(&format!("apps/v1 Deployment {name}"), json!({"spec": {"template": template}}))
        };
        let names = |list: &[Application]| String::from_iter(list.iter().map(|own| own.name.as_str()));

        for (host, second, is_back, expected) in [
            ("db", 55, false, ("db", "", 55)),
            ("elsewhere", 55, false, ("", "db", 60)),
            ("db", 20, false, ("", "", 60)),
            ("db", 55, true, ("", "", 60)),
        ] {
            let deletions = [
                (second, object("v1 Service db", json!({"spec": {"selector": {"app": "db"}}}))),
                (second, workload("db")),
                (60, object("v1 ConfigMap web", json!({"data": {"HOST": host}}))),
                (60, workload("web")),
            ]
            .map(deletion);
            let live = application::derive(&Objects::from_values(&is_back.then(|| workload("db"))));

            let (_, found, began) = deleted_application("web", &deletions[3], &deletions, &live).unwrap();
            assert_eq!((&*names(&found.needed), &*names(&found.others), began.as_second()), expected);
        }
    }

    #[test]
    fn a_deleted_application_has_its_own_parts_and_begins_with_the_command_that_deleted_it() {
        let labels = json!({"app": "web"});
        let container = json!({"envFrom": [{"configMapRef": {"name": "old"}}]});
        let template = json!({"metadata": {"labels": labels}, "spec": {"containers": [container]}});
        let deletions = [
            (0, object("v1 ConfigMap old", json!({}))),
            (55, object("v1 ConfigMap foreign", json!({}))),
            (59, object("v1 Service front", json!({"spec": {"selector": labels}}))),
            (60, object("apps/v1 Deployment web", json!({"spec": {"template": template}}))),
        ]
        .map(deletion);

        let live = Listing::default();
        let (application, _, began) = deleted_application("web", &deletions[3], &deletions, &live).unwrap();
        let members =
            deletions.each_ref().map(|entry| includes(&application, entry.before.as_ref().unwrap()));
        assert_eq!((members, began.as_second()), ([true, false, true, true], 59));
        assert!(deleted_application("other", &deletions[3], &deletions, &live).is_none());
    }
}
