//! The databases whose data an update saves and restores with that of an application.

use std::fmt;

use anyhow::{Context, Result};
use application::databases::{self, Wiring};
use application::{Application, Listing};
use client::JsonApi;

use crate::application_data::is_among;

/// An application with data that another application uses as its database.
pub struct Database<'a> {
    pub application: &'a Application,
    /// The further applications that use it.
    other_users: Vec<&'a Application>,
}

impl<'a> Database<'a> {
    /// Finds the databases of the `clients`, among the applications of all namespaces in `listing`.
    pub(crate) async fn read(
        api: &JsonApi,
        listing: &'a Listing,
        clients: &[&'a Application],
    ) -> Result<Vec<Database<'a>>> {
        let failed = "find the databases of the application";
        let found = databases::used_by(api, listing, clients).await.context(failed)?;
        if found.is_empty() {
            return Ok(Vec::new());
        }

        let mut wiring = Wiring::default();
        wiring.read(api, &listing.applications.iter().collect::<Vec<_>>()).await.context(failed)?;
        Ok(Database::among(listing, clients, &found, &wiring))
    }

    fn among(
        listing: &'a Listing,
        clients: &[&Application],
        found: &[&'a Application],
        wiring: &Wiring,
    ) -> Vec<Database<'a>> {
        let strangers =
            listing.applications.iter().filter(|other| !is_among(clients, other) && !is_among(found, other));
        let describe = |application: &&'a Application| {
            let users = strangers.clone().filter(|other| wiring.uses_database(other, application));
            Database { application, other_users: users.collect() }
        };
        found.iter().map(describe).collect()
    }

    /// No longer counts the `members`, whose data returns together with the database, as its other users.
    pub(crate) fn ignore_users(&mut self, members: &[&Application]) {
        self.other_users.retain(|user| !is_among(members, user));
    }

    /// Whether a restore could take away the work of others: further applications use it, or it is published.
    pub fn is_shared(&self) -> bool {
        !self.other_users.is_empty() || !self.application.addresses.is_empty()
    }
}

impl fmt::Display for Database<'_> {
    /// Says who loses work if the data of a shared database is restored.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Application { namespace, name, addresses, .. } = self.application;
        let mut users: Vec<String> = self.other_users.iter().map(|user| user.name.clone()).collect();
        users.extend((!addresses.is_empty()).then(|| "clients outside the cluster".to_owned()));
        write!(
            f,
            "the database {namespace}/{name} is also used by {}, whose later writes to it go to the trash too",
            terminal::names(&users)
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::members::tests::application;

    #[test]
    fn a_database_is_shared_if_others_use_it_or_can_reach_it() {
        for (of_worker, node_port, users) in [
            ("", None, None),
            ("db", None, Some("by worker,")),
            ("", Some(30000), Some("by clients outside")),
        ] {
            let objects = [
                application("web", "db", None),
                application("db", "", node_port),
                application("worker", of_worker, None),
            ];
            let listing = application::derive(&application::Objects::from_values(objects.as_flattened()));
            let [web, db] = ["web", "db"].map(|name| listing.find(name).unwrap());

            let found = Database::among(&listing, &[web], &[db], &Wiring::default());
            assert_eq!(found[0].is_shared(), users.is_some(), "{of_worker} {node_port:?}");
            assert!(users.is_none_or(|users| found[0].to_string().contains(users)), "{}", found[0]);
        }
    }
}
