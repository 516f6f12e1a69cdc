//! Finds the last change of each application, in the history of its objects and in the journal of restores.

use std::collections::HashMap;
use std::time::Duration;

use application::{Application, ObjectRef};
use client::JsonApi;
use history::{Category, Entry, Query};
use jiff::Timestamp;
use journal::{Journal, Work};
use serde::Serialize;

use crate::objects::key_to;

/// How many objects' last changes one request asks for.
const PAGE_SIZE: usize = 1000;
/// The list is worth showing without the history.
const HISTORY_WITHIN: Duration = Duration::from_secs(5);

/// An application's last change, as the page gets it.
#[derive(Debug, PartialEq, Serialize)]
pub struct LastChange {
    time: Timestamp,
    /// Who made the change. The journal records no users, so for its entries this is the kind of work, such as `restore`.
    author: String,
    /// The key of the object that was changed, or of the application.
    object: String,
}

/// The evidence for the last changes of some applications.
#[derive(Default)]
pub struct LastChanges {
    /// The last write to each object by a person or their tools.
    writes: HashMap<ObjectRef, Entry>,
    /// Empty for a viewer who may not read it.
    journal: Journal,
    /// Whether an application without any of the `writes` has none in the whole history.
    pub is_complete: bool,
}

impl LastChanges {
    pub async fn read(api: &JsonApi, namespace: Option<&str>, applications: &[Application]) -> LastChanges {
        let mut found = LastChanges::default();
        let searching = tokio::time::timeout(HISTORY_WITHIN, found.search(api, namespace, applications));
        let (searched, journal) = tokio::join!(searching, Journal::read_if_allowed(api));

        match searched {
            Ok(Ok(())) => found.is_complete = true,
            Ok(Err(error)) => tracing::debug!(%error, "failed to read the history"),
            Err(_) => tracing::debug!("the search of the history has timed out"),
        }
        match journal {
            Ok(journal) => found.journal = journal,
            Err(error) => tracing::debug!(%error, "failed to read the journal"),
        }
        found
    }

    /// Goes back through the history until each application has a write. All applications share each request.
    async fn search(
        &mut self,
        api: &JsonApi,
        namespace: Option<&str>,
        applications: &[Application],
    ) -> Result<(), history::Error> {
        let history = history::Client::new(api.kube().clone());
        let mut query = Query {
            namespace: namespace.unwrap_or_default().to_owned(),
            only: vec![Category::Changes],
            skip_system: true,
            last_of_each: true,
            limit: PAGE_SIZE,
            ..Query::default()
        };

        let mut lacking: Vec<&Application> = applications.iter().collect();
        loop {
            let page = history.page(&query).await?;
            for entry in page.entries {
                self.writes
                    .entry(ObjectRef::new(&entry.kind, &entry.namespace, &entry.name))
                    .or_insert(entry);
            }

            lacking.retain(|application| self.last_write(application).is_none());
            match page.next.filter(|_| !lacking.is_empty()) {
                Some(next) => query.before = next,
                None => return Ok(()),
            }
        }
    }

    /// Returns the application's last change. `None` if there is none, or if it is not known.
    pub fn of(&self, application: &Application) -> Option<LastChange> {
        let write = self.last_write(application);
        if write.is_none() && !self.is_complete {
            return None;
        }

        // Work that has written an object shows as that write, which names its user.
        let work =
            self.last_work(application).filter(|work| write.is_none_or(|write| write.time < work.began));
        if let Some(work) = work {
            let object = key_to(&application.object());
            return Some(LastChange { time: work.began, author: kind_of(work).to_owned(), object });
        }

        write.map(|write| LastChange {
            time: write.time,
            author: write.author(),
            object: key_to(&ObjectRef::new(&write.kind, &write.namespace, &write.name)),
        })
    }

    fn last_write(&self, application: &Application) -> Option<&Entry> {
        let objects = application.workloads.iter().map(|workload| &workload.object).chain(&application.parts);
        objects.filter_map(|object| self.writes.get(object)).max_by_key(|write| (write.time, write.revision))
    }

    /// Returns the last restore, undo, move or update that has changed the application's files.
    fn last_work(&self, application: &Application) -> Option<&journal::Entry> {
        let own = self
            .journal
            .entries()
            .filter(|entry| entry.steps().any(|step| step.has_changed() && application.is_restored_by(step)));
        own.max_by_key(|entry| entry.began)
    }
}

fn kind_of(entry: &journal::Entry) -> &'static str {
    match entry.work {
        Work::Update { .. } => "update",
        _ if entry.is_move() => "move",
        _ if entry.undoes().is_some() => "undo",
        _ => "restore",
    }
}

#[cfg(test)]
mod tests {
    use application::{Data, Storage};
    use kube::client::Body;
    use serde_json::json;

    use super::*;

    fn application(name: &str) -> Application {
        let storage = Storage::Claim { namespace: "home".into(), name: name.into() };
        Application {
            namespace: "home".into(),
            name: name.into(),
            parts: [ObjectRef::new("ConfigMap", "home", name)].into(),
            data: vec![Data { name: name.into(), aliases: Vec::new(), storage, mounts: Vec::new() }],
            ..Application::default()
        }
    }

    fn write(name: &str, second: i64) -> Entry {
        Entry {
            time: Timestamp::from_second(second).unwrap(),
            kind: "ConfigMap".into(),
            namespace: "home".into(),
            name: name.into(),
            user: format!("user-{second}"),
            ..Entry::default()
        }
    }

    #[tokio::test]
    async fn the_search_goes_past_other_changes_but_no_further_than_the_applications_need() {
        let answer = async |request: http::Request<Body>| {
            let body = match Query::parse(request.uri().query().unwrap_or_default()).unwrap().before.as_str()
            {
                _ if request.uri().path() != history::PATH => json!({"metadata": {}}),
                "" => json!({"entries": [write("wiki", 30), write("other", 20)], "next": "second"}),
                "second" => json!({"entries": [write("wiki", 15), write("blog", 10)], "next": "third"}),
                other => panic!("asked for the {other} page"),
            };
            http::Response::builder().body(Body::from(body.to_string().into_bytes()))
        };
        let api = JsonApi::new(kube::Client::new(tower::service_fn(answer), "home"));
        let applications = [application("blog"), application("wiki")];

        let changes = LastChanges::read(&api, None, &applications).await;

        assert_eq!(applications.map(|own| changes.of(&own).unwrap().author), ["user-10", "user-30"]);
    }

    #[test]
    fn a_restore_of_files_is_a_change() {
        let restore = json!({"time": Timestamp::from_second(20).unwrap(), "hasChanged": true, "places": [{"label": "home/blog", "isFinished": true}]});
        let journal = journal::testing::journal(json!({"restore-1": restore}));

        for (name, written_at, expected) in
            [("blog", 10, "restore"), ("blog", 30, "user-30"), ("wiki", 10, "user-10")]
        {
            let writes = [(ObjectRef::new("ConfigMap", "home", name), write(name, written_at))].into();
            let changes = LastChanges { writes, journal: journal.clone(), is_complete: true };

            assert_eq!(changes.of(&application(name)).unwrap().author, expected);
        }
    }
}
