//! Finds an application in the backups, which may be the only place that still knows it.

use anyhow::{Result, anyhow};
use application::{Application, FindError, Listing};
use recovery::connection::Connection;
use serde_json::Value;

use super::request::Request;
use super::source::{Repository, read_objects};
use crate::application_data::find_application;
use crate::catalog::{Backup, LATEST};
use crate::config::Config;
use crate::lineage::Lineage;

/// Groups saved `objects` into the applications that they form.
pub fn derive(objects: &[Value]) -> Listing {
    application::derive(&application::Objects::from_values(objects))
}

/// Whether [`find_application`] has failed only because no application has the name.
fn is_absence(error: &anyhow::Error) -> bool {
    matches!(error.downcast_ref(), Some(FindError::NotFound(_)))
}

/// Finds the application `name` among the `live` ones. If it is not there, finds it in the requested backup, or for
/// [`LATEST`] in the newest backup that has it.
pub fn find(
    config: &Config,
    api: &Connection,
    live: &Listing,
    request: &Request,
    name: &str,
) -> Result<Application> {
    let absence = match find_application(live, request.namespace.as_deref(), name) {
        Err(error) if is_absence(&error) => error,
        found => return found.cloned(),
    };

    let Repository { restic, catalog, .. } = &Repository::open(config)?;
    let own = Lineage::load(api)?;
    let scope = request.namespace.as_deref();
    let chosen = catalog.select(&request.backup, Some(&own));
    let candidates: Vec<&Backup> = if request.backup == LATEST {
        let lineages = [Some(&own), chosen.as_ref().ok().map(|whole| &whole.lineage)];
        let is_candidate = |backup: &&Backup| {
            lineages.iter().flatten().any(|lineage| backup.is_past_of(lineage))
                && backup.namespace().zip(scope).is_none_or(|(saved, scope)| saved == scope)
        };
        catalog.finished().rev().filter(is_candidate).collect()
    } else {
        vec![chosen?]
    };

    for (position, backup) in candidates.iter().enumerate() {
        if position == 1 {
            terminal::note!("the newest backup has no application {name}; looking in the other backups");
        }

        let objects = read_objects(restic, backup, |object| !recovery::values::has_values(object))?;
        match find_application(&derive(&objects), scope, name) {
            Err(error) if is_absence(&error) => {}
            found => return found.cloned(),
        }
    }

    Err(match candidates[..] {
        [only] => anyhow!("{absence}\nBackup {} has no application of that name either", only.name),
        _ => anyhow!("{absence}\nNo backup has an application of that name either"),
    })
}
