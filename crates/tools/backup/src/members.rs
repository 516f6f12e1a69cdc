//! The applications whose data is saved and returns together. With plain manifests, a database is an application of its
//! own, and only the settings of its client show the connection.

use std::collections::BTreeSet;

use anyhow::{Context, Result};
use application::dependencies::{Settings, settings_among, uses};
use application::{Application, Listing};
use client::JsonApi;
use recovery::object::core;

use crate::application_data::{ApplicationData, find_application, is_among};
use crate::databases::Database;

/// An application, with those that the user has named and those that only they use.
pub struct Members<'a> {
    /// The application comes first, and then those that the user has named.
    pub all: Vec<&'a Application>,
    named: usize,
    /// What they use and others use too, so that a restore could take away the work of those.
    shared: Vec<&'a Application>,
    /// For an update: the databases among `all`.
    databases: Vec<Database<'a>>,
}

impl<'a> Members<'a> {
    /// `listing` is that of all namespaces, and `with` names further applications in that of the first.
    pub async fn read(
        api: &JsonApi,
        listing: &'a Listing,
        application: &'a Application,
        with: &[String],
    ) -> Result<Members<'a>> {
        let mut named = vec![application];
        for name in with {
            named.push(find_application(listing, Some(&application.namespace), name)?);
        }

        Members::read_after(api, listing, named, &[]).await
    }

    /// Like [`Members::read`], for an update or its undo. A new version may migrate any database that the application
    /// uses, so these are members too, even if they are shared or in another namespace. `with` may name them as well.
    pub async fn read_for_update(
        api: &JsonApi,
        listing: &'a Listing,
        application: &'a Application,
        with: &[String],
    ) -> Result<Members<'a>> {
        let databases = Database::read(api, listing, &[application]).await?;
        let mut with = with.to_vec();
        with.retain(|name| databases.iter().all(|database| database.application.name != *name));

        let mut members = Members::read(api, listing, application, &with).await?;
        for mut database in databases {
            database.ignore_users(&members.all);
            members.add(database.application);
            members.databases.push(database);
        }
        Ok(members)
    }

    pub fn add(&mut self, application: &'a Application) {
        if !is_among(&self.all, application) {
            self.all.push(application);
        }
        self.shared.retain(|other| !std::ptr::eq(*other, application));
    }

    /// The databases that [`Members::read_for_update`] has found.
    pub fn databases(&self) -> impl Iterator<Item = &'a Application> {
        self.databases.iter().map(|database| database.application)
    }

    pub fn shared_databases(&self) -> impl Iterator<Item = &Database<'a>> {
        self.databases.iter().filter(|database| database.is_shared())
    }

    /// A sentence for each database of which `saved` has no files.
    pub fn unsaved_databases(&self, saved: &ApplicationData) -> Vec<String> {
        let unsaved = self.databases().filter(|database| !saved.has_any_of(database));
        unsaved
            .map(|Application { namespace, name, .. }| {
                format!("Its database {namespace}/{name} cannot be saved")
            })
            .collect()
    }

    /// The members once a restore has created the `returning` objects, which `listing` has already.
    pub(crate) async fn read_after(
        api: &JsonApi,
        listing: &'a Listing,
        named: Vec<&'a Application>,
        returning: &[serde_json::Value],
    ) -> Result<Members<'a>> {
        let has_candidates = neighbours(listing, &named).any(|other| !other.data.is_empty());
        let mut settings = if has_candidates { read_settings(api, listing).await? } else { Settings::new() };
        settings.extend(settings_among(returning));
        Ok(Members::find(listing, named, &settings))
    }

    pub(crate) fn find(
        listing: &'a Listing,
        mut all: Vec<&'a Application>,
        settings: &Settings,
    ) -> Members<'a> {
        let named = all.len();
        loop {
            let is_used = |server: &&Application| all.iter().any(|member| uses(member, server, settings));
            let (private, shared): (Vec<&Application>, Vec<&Application>) =
                neighbours(listing, &all).filter(is_used).partition(|server| {
                    let mut strangers = listing.applications.iter().filter(|other| !is_among(&all, other));
                    server.addresses.is_empty() && !strangers.any(|other| uses(other, server, settings))
                });

            if private.is_empty() {
                return Members { all, named, shared, databases: Vec::new() };
            }
            all.extend(private);
        }
    }

    /// Whether it is a member, or a member uses it.
    pub fn knows(&self, other: &Application) -> bool {
        is_among(&self.all, other) || is_among(&self.shared, other)
    }

    /// A sentence for each member with data that the user has not named.
    pub fn inclusions(&self) -> impl Iterator<Item = String> {
        let found = self.all[self.named..].iter().filter(|found| !found.data.is_empty());
        found.map(|found| {
            let (own, name) = (&self.all[0].name, &found.name);
            match self.shared_databases().find(|database| std::ptr::eq(database.application, *found)) {
                Some(database) => {
                    format!("the data of {name} is included, because {own} uses it. If that data returns: {database}")
                }
                None => {
                    format!("the data of {name} is included, because only the settings of {own} lead to its Service")
                }
            }
        })
    }

    /// The beginning of a sentence for each application with data that they use, and that is no member.
    pub fn omissions(&self) -> impl Iterator<Item = String> {
        let shared = self.shared.iter().filter(|shared| !shared.data.is_empty());
        shared.map(|Application { name, .. }| {
            format!("{} seems to use {name}, but others can reach that too", self.all[0].name)
        })
    }

    /// Whether the members use `other`, and others can reach it too.
    pub(crate) fn is_shared(&self, other: &Application) -> bool {
        is_among(&self.shared, other)
    }

    /// The other applications with data that the first one uses, shared or not.
    pub(crate) fn dependencies(&self) -> impl Iterator<Item = &'a Application> {
        self.all[1..].iter().chain(&self.shared).copied().filter(|other| !other.data.is_empty())
    }
}

/// The other applications in the namespace of the `members`.
pub(crate) fn neighbours<'a>(
    listing: &'a Listing,
    members: &[&Application],
) -> impl Iterator<Item = &'a Application> {
    let is_neighbour =
        move |other: &&Application| other.namespace == members[0].namespace && !is_among(members, other);
    listing.applications.iter().filter(is_neighbour)
}

async fn read_settings(api: &JsonApi, listing: &Listing) -> Result<Settings> {
    let parts = BTreeSet::from_iter(listing.applications.iter().flat_map(|application| &application.parts));

    let mut objects = Vec::new();
    for part in parts.into_iter().filter(|part| matches!(part.kind.as_str(), "ConfigMap" | "Secret")) {
        let failed =
            || format!("read {part} in {}, to find the databases of the application", part.namespace);
        objects.extend(api.live(&core(&part.kind, &part.namespace, &part.name)).await.with_context(failed)?);
    }
    Ok(settings_among(&objects))
}

#[cfg(test)]
pub(crate) mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// A Deployment in `home` with a claim and a Service, whose variable has this value.
    pub fn application(name: &str, value: &str, node_port: Option<u16>) -> [Value; 2] {
        let metadata = json!({"namespace": "home", "name": name});
        let container =
            json!({"env": [{"name": "A", "value": value}], "envFrom": [{"secretRef": {"name": name}}]});
        let spec =
            json!({"containers": [container], "volumes": [{"persistentVolumeClaim": {"claimName": name}}]});
        [
            json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": metadata,
                "spec": {"template": {"metadata": {"labels": {"app": name}}, "spec": spec}}}),
            json!({"apiVersion": "v1", "kind": "Service", "metadata": metadata,
                "spec": {"selector": {"app": name}, "ports": [{"port": 1, "nodePort": node_port}]}}),
        ]
    }

    #[test]
    fn a_database_is_included_only_if_nobody_else_can_be_using_it() {
        for (of_web, in_secret, of_wiki, node_port, members_and_shared) in [
            ("db:3306", "", "", None, [2, 0]),
            ("", "postgres://user:word@db.home.svc/blog", "", None, [2, 0]),
            ("db-0.db", "", "", None, [2, 0]),
            ("wiki", "", "db", None, [3, 0]),
            ("db", "", "db", None, [1, 1]),
            ("db", "", "", Some(30000), [1, 1]),
            ("/var/db db://host db.other my-db db_name", "", "", None, [1, 0]),
        ] {
            let objects = [
                application("web", of_web, None),
                application("db", "", node_port),
                application("wiki", of_wiki, None),
            ];
            let listing = application::derive(&application::Objects::from_values(objects.as_flattened()));
            let secret = application::ObjectRef::new("Secret", "home", "web");
            let settings = [(secret, vec![in_secret.to_owned()])].into();

            let members = Members::find(&listing, vec![listing.find("web").unwrap()], &settings);
            assert_eq!(
                [members.all.len(), members.omissions().count()],
                members_and_shared,
                "{of_web} {in_secret}"
            );
        }
    }
}
