//! The part of a cluster's volumes and host paths that belongs to one application.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::Result;
use application::{Application, Data, Listing, Storage};
use journal::lock::Extent;
use journal::{Place, Scope};
use recovery::connection::Connection;
use recovery::roots::Root;
use recovery::volumes::normalized;
use recovery::wait::Wait;
use serde::{Deserialize, Serialize};

use crate::inventory::{Inventory, InventoryItem, Objects, State};
use crate::status::Status;

/// The claims and host paths that a backup or a restore of an application concerns.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ApplicationData {
    pub application: String,
    pub namespace: String,
    pub claims: BTreeSet<String>,
    pub host_paths: BTreeSet<String>,
    /// The data of the application's databases in other namespaces, with one part for each namespace.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub elsewhere: Vec<ApplicationData>,
}

impl ApplicationData {
    fn empty(application: &Application) -> ApplicationData {
        let Application { name, namespace, .. } = application;
        ApplicationData { application: name.clone(), namespace: namespace.clone(), ..Default::default() }
    }

    /// The data in each namespace, beginning with the application's own.
    pub(crate) fn parts(&self) -> impl Iterator<Item = &ApplicationData> {
        std::iter::once(self).chain(&self.elsewhere)
    }

    /// The part for the namespace of `member`.
    fn part_of(&mut self, member: &Application) -> &mut ApplicationData {
        if member.namespace == self.namespace {
            return self;
        }
        match self.elsewhere.iter().position(|part| part.namespace == member.namespace) {
            Some(position) => &mut self.elsewhere[position],
            None => self.elsewhere.push_mut(ApplicationData::empty(member)),
        }
    }

    /// All that the `members` have in their namespaces, and the files that define a Compose project. It is named after
    /// the first.
    pub(crate) fn all(members: &[&Application]) -> ApplicationData {
        let mut all = ApplicationData::empty(members[0]);
        for member in members {
            let part = all.part_of(member);
            for data in &member.data {
                part.add(&data.storage);
            }
            part.host_paths.extend(member.project.iter().flat_map(|project| project.files.clone()));
        }
        all
    }

    /// What the `members` write to, and what can be restored without harm to the other applications in `listing`.
    /// Also returns a sentence for each place that is left out for their sake.
    pub fn own(listing: &Listing, members: &[&Application]) -> (ApplicationData, Vec<String>) {
        let mut own = ApplicationData::empty(members[0]);
        let mut left_out = Vec::new();
        let all = members.iter().flat_map(|member| member.data.iter().map(move |data| (member, data)));
        for (member, data) in all.filter(|(_, data)| data.is_written()) {
            let mut others = listing.applications.iter().filter(|other| !is_among(members, other));
            let sharer = others.find(|other| other.data.iter().any(|theirs| is_written_within(theirs, data)));

            if let Some(Application { namespace, name, .. }) = sharer {
                left_out.push(format!("{}: the application {namespace}/{name} writes to it too", data.name));
            } else if !own.part_of(member).add(&data.storage) {
                left_out.push(format!("{}: it belongs to another namespace", data.name));
            }
        }
        (own, left_out)
    }

    /// What the `members` mount, but only to read it.
    pub(crate) fn only_read(members: &[&Application]) -> ApplicationData {
        let mut read = ApplicationData::empty(members[0]);
        for data in members.iter().flat_map(|member| &member.data).filter(|data| !data.is_written()) {
            read.add(&data.storage);
        }
        read
    }

    /// What a backup of the data locks while it begins.
    pub(crate) fn extent(&self) -> Extent {
        let scope = Scope::Application { namespace: self.namespace.clone(), name: self.application.clone() };
        let mut extent = Extent::of_scopes([scope]);
        for ApplicationData { namespace, claims, host_paths, .. } in self.parts() {
            extent.volumes.extend(claims.iter().map(|claim| format!("{namespace}/{claim}")));
            extent.paths.extend(host_paths.iter().map(|path| (String::new(), path.clone())));
        }
        extent
    }

    /// Returns false for a claim of another namespace.
    fn add(&mut self, storage: &Storage) -> bool {
        match storage {
            Storage::Claim { namespace, .. } if *namespace != self.namespace => return false,
            Storage::Claim { name, .. } => self.claims.insert(name.clone()),
            Storage::HostPath { path } => self.host_paths.insert(normalized(path)),
        };
        true
    }

    pub fn is_empty(&self) -> bool {
        self.parts().all(|part| part.claims.is_empty() && part.host_paths.is_empty())
    }

    /// Whether this has a claim or host path that `application` writes to.
    pub(crate) fn has_any_of(&self, application: &Application) -> bool {
        let has = |storage: &Storage| match storage {
            Storage::Claim { namespace, name } => {
                self.parts().any(|part| part.namespace == *namespace && part.claims.contains(name))
            }
            Storage::HostPath { path } => {
                self.parts().any(|part| part.host_paths.contains(&normalized(path)))
            }
        };
        application.data.iter().any(|data| data.is_written() && has(&data.storage))
    }

    /// The claims and host paths, for a message.
    pub fn places(&self) -> String {
        let mut names: Vec<String> = self.claims.iter().chain(&self.host_paths).cloned().collect();
        for ApplicationData { namespace, claims, host_paths, .. } in &self.elsewhere {
            names.extend(claims.iter().map(|claim| format!("{namespace}/{claim}")).chain(host_paths.clone()));
        }
        names.join(", ")
    }

    /// Names the application in a backup's tags, which restic divides at commas.
    pub(crate) fn label(&self) -> String {
        format!("{}/{}", self.namespace, self.application).replace(',', "%2C")
    }

    /// Removes what backups do not save, and returns a sentence for each such place.
    pub fn keep_covered(&mut self, api: &Connection) -> Result<Vec<String>> {
        let mut objects = Objects::read(api)?;
        objects.try_templates(api);
        Ok(self.keep_covered_by(&Inventory::of(&objects, &Status::load(api)?.inventory)))
    }

    pub(crate) fn keep_covered_by(&mut self, inventory: &Inventory) -> Vec<String> {
        let mut covered =
            ApplicationData { claims: BTreeSet::new(), host_paths: BTreeSet::new(), ..self.clone() };
        let mut left_out = Vec::new();
        for part in &mut covered.elsewhere {
            left_out.extend(part.keep_covered_by(inventory));
        }

        for place in
            inventory.0.iter().filter(|place| self.claim_of(place).or(self.host_path_of(place)).is_some())
        {
            if let Some(State::Excluded(why) | State::Problem(why)) = place.state_if_skipped() {
                left_out.push(format!("{}: {why}", place.label));
            } else {
                covered.claims.extend(self.claim_of(place).cloned());
                covered.host_paths.extend(self.host_path_of(place).cloned());
            }
        }

        // The system directories that a node's agent mounts, for example, are no places of a backup at all.
        let is_known =
            |path: &&String| inventory.0.iter().any(|place| self.host_path_of(place) == Some(*path));
        let unknown = self.host_paths.iter().filter(|path| !is_known(path));
        left_out.extend(unknown.map(|path| format!("{path}: backups do not save it")));

        *self = covered;
        left_out
    }

    pub(crate) fn includes(&self, place: &InventoryItem) -> bool {
        self.parts().any(|part| part.claim_of(place).or(part.host_path_of(place)).is_some())
    }

    fn claim_of(&self, place: &InventoryItem) -> Option<&String> {
        self.claims.iter().find(|claim| {
            let is_static =
                place.volumes.iter().any(|volume| volume.claim() == (&*self.namespace, claim.as_str()));
            is_static || place.label == format!("{}/{claim}", self.namespace)
        })
    }

    fn host_path_of(&self, place: &InventoryItem) -> Option<&String> {
        match &place.root {
            Some(Root::Host(host)) if place.namespaces.contains(&self.namespace) => {
                self.host_paths.get(&host.path)
            }
            _ => None,
        }
    }
}

pub(crate) fn is_among(applications: &[&Application], wanted: &Application) -> bool {
    applications.iter().any(|application| std::ptr::eq(*application, wanted))
}

/// Whether rolling `own` back would change `theirs`. A file manager that mounts a directory above it does not count.
fn is_written_within(theirs: &Data, own: &Data) -> bool {
    let is_within = match (&theirs.storage, &own.storage) {
        (Storage::HostPath { path: inner }, Storage::HostPath { path: outer }) => {
            Path::new(inner).starts_with(outer)
        }
        (one, other) => one == other,
    };
    is_within && theirs.is_written()
}

/// The applications of all namespaces.
pub(crate) fn read_applications(api: &Connection) -> Result<Listing> {
    let listing = application::list(api, None).wait()?;
    for unread in &listing.unread {
        terminal::note!(
            "warning: cannot read the {}, so applications may lack parts: {}",
            unread.resource,
            unread.reason
        );
    }
    Ok(listing)
}

/// Finds an application in a listing of all namespaces, so that what it shares with others is known.
pub fn find_application<'a>(
    listing: &'a Listing,
    namespace: Option<&str>,
    name: &str,
) -> Result<&'a Application> {
    let mut named = listing.named(name);
    named.retain(|application| namespace.is_none_or(|namespace| namespace == application.namespace));
    if let [only] = named[..] {
        return Ok(only);
    }

    // The model has the words for both failures.
    let mut narrowed = Listing { namespace: namespace.map(str::to_owned), ..listing.clone() };
    narrowed
        .applications
        .retain(|application| namespace.is_none_or(|namespace| namespace == application.namespace));
    narrowed.find(name)?;
    anyhow::bail!("found no application {name}")
}

/// The scopes of a change to a place: the applications that use the place, or else its `namespace`.
pub fn scopes_of(listing: &Listing, place: &Place, namespace: &str) -> Vec<Scope> {
    let users = listing.applications.iter().filter(|application| application.has_data_in(place));
    let scopes: Vec<Scope> = users.map(Application::scope).collect();
    if scopes.is_empty() { vec![Scope::Namespace(namespace.into())] } else { scopes }
}

#[cfg(test)]
mod tests {
    use application::{Mount, ObjectRef};

    use super::*;

    fn with_path(name: &str, path: &str, is_read_only: bool) -> Application {
        let mount = Mount {
            workload: ObjectRef::new("Deployment", "home", name),
            path: "/data".into(),
            is_read_only,
        };
        let storage = Storage::HostPath { path: path.into() };
        let data = Data { name: path.into(), aliases: Vec::new(), storage, mounts: vec![mount] };
        Application {
            name: name.into(),
            namespace: "home".into(),
            data: vec![data],
            ..Application::default()
        }
    }

    #[test]
    fn a_database_in_another_namespace_has_a_part_of_its_own_in_the_stored_form() {
        let database = Application { namespace: "db".into(), ..with_path("postgres", "/srv/db", false) };
        let applications = vec![with_path("site", "/srv/site", false), database];
        let listing = Listing { applications, ..Listing::default() };
        let (own, _) = ApplicationData::own(&listing, &listing.applications.iter().collect::<Vec<_>>());

        let stored = r#"{"application": "site", "namespace": "home", "claims": [], "hostPaths": ["/srv/site"],
            "elsewhere": [{"application": "postgres", "namespace": "db", "claims": [], "hostPaths": ["/srv/db"]}]}"#;
        assert_eq!(own, serde_json::from_str(stored).unwrap());
        assert!(own.has_any_of(&listing.applications[1]) && own.extent().paths.len() == 2);
    }

    #[test]
    fn what_another_application_writes_to_is_not_restored() {
        for (path, is_read_only, is_companion, returns) in [
            ("/srv/films", false, false, false),
            ("/srv/films/new", false, false, false),
            ("/srv/films", false, true, true),
            ("/srv/films", true, false, true),
            ("/srv", false, false, true),
        ] {
            let applications =
                vec![with_path("player", "/srv/films", false), with_path("other", path, is_read_only)];
            let listing = Listing { applications, ..Listing::default() };
            let members = Vec::from_iter(listing.applications.iter().take(1 + usize::from(is_companion)));

            let (own, left_out) = ApplicationData::own(&listing, &members);
            assert_eq!([own.host_paths.contains("/srv/films"), left_out.is_empty()], [returns; 2], "{path}");
        }
    }
}
