//! Chooses the backup to restore. The name `latest` stands for the newest backup that has what the user has asked for.

use std::collections::BTreeMap;

use anyhow::{Result, bail};
use application::advice;
use recovery::connection::Connection;
use recovery::object::Id;
use recovery::rebind::find_claim;
use recovery::typed::Claim;
use terminal::command;

use super::request::{Request, Subject, saved_and_target};
use super::rollback;
use super::source::Source;
use crate::catalog::{Backup, Catalog, LATEST};
use crate::lineage::Lineage;
use crate::restic::Restic;

/// Opens the backup that the request names, and announces it to the user. `own` is the running cluster's lineage (its
/// identity in backups), if known.
///
/// For `latest` with a namespace, this is the newest backup for which `has_all` is true. If there is none, it is the
/// newest backup of the whole cluster, and the restore then says what that backup lacks.
pub fn open<'a>(
    restic: &'a Restic,
    catalog: &'a Catalog,
    own: Option<&Lineage>,
    request: &Request,
    has_all: impl Fn(&Source<'a>) -> Result<bool>,
) -> Result<Source<'a>> {
    if let Some(namespace) = request.namespace.as_deref().filter(|_| request.backup == LATEST) {
        let mut newer = Vec::new();
        for backup in catalog.candidates(own, namespace) {
            let source = Source::read(restic, catalog, backup)?;
            if !has_all(&source)? {
                newer.push(backup);
                continue;
            }

            if request.subject == Subject::Namespace
                && let Some(warning) = check_skipped_backups(&newer, backup)?
            {
                terminal::note!("warning: {warning}");
            }
            return source.announce(request);
        }
    }
    Source::open(restic, catalog, catalog.select(&request.backup, own)?, request)
}

/// Returns a warning if a namespace is restored from `chosen` although single applications have `newer` backups, which
/// are listed newest first. Returns `None` if no application has a newer backup.
///
/// Fails instead of warning if `chosen` is an application's backup too. Such a backup is complete only for an earlier
/// state of the namespace, so the restore would leave applications out.
fn check_skipped_backups(newer: &[&Backup], chosen: &Backup) -> Result<Option<String>> {
    let mut newest = BTreeMap::new();
    for backup in newer {
        if let Some(application) = backup.application.as_deref().and_then(|label| label.split_once('/')) {
            newest.entry(application).or_insert(&backup.name);
        }
    }
    if newest.is_empty() {
        return Ok(None);
    }

    let restore = |((namespace, name), backup): ((&str, &str), &String)| {
        format!("\n  {}", advice::isopod(command!("backup restore", backup, "-n", namespace, name)))
    };
    let commands: String = newest.into_iter().map(restore).collect();
    let text = format!(
        "the backups after {} each have only a part of the namespace. These commands restore their applications:{commands}",
        chosen.name
    );

    if !chosen.is_of_whole_cluster() {
        bail!(
            "nothing was changed, because {text}\nFor the earlier state, name that backup instead of latest"
        );
    }
    Ok(Some(text))
}

/// Whether the backup has the files, values or namespace that the `request` asks for. It decides which backup `latest`
/// means, for requests that name no application.
pub fn has_requested(source: &Source<'_>, api: &Connection, request: &Request) -> Result<bool> {
    let scope = request.namespace.as_deref().unwrap_or_default();
    match &request.subject {
        Subject::Files(files) => rollback::has_selected_files(source, request, files),
        Subject::Values(wanted) => {
            let saved: Vec<String> =
                source.objects_of(scope)?.iter().map(|object| Id::of(object).to_string()).collect();
            Ok(wanted.iter().all(|value| saved.iter().any(|name| name == saved_and_target(value).0)))
        }
        _ if !source.backup.is_of_whole_cluster() => has_all_needed_files(source, api, request, scope),
        _ => Ok(!source.objects_of(scope)?.is_empty()),
    }
}

/// Whether one application's backup has all the files that a restore of the namespace `scope` needs. Such a backup has
/// all objects of the namespace, but not the files of the other applications.
fn has_all_needed_files(
    source: &Source<'_>,
    api: &Connection,
    request: &Request,
    scope: &str,
) -> Result<bool> {
    let objects = source.objects_of(scope)?;
    let saved = source.backup.claims_in(scope);
    for claim in Claim::among(&objects)?.iter().filter(|claim| !saved.contains_key(claim.name())) {
        let live = find_claim(api, claim.key())?;
        if request.is_copy() || live.is_none_or(|live| live.uid() != claim.uid()) {
            return Ok(false);
        }
    }

    // An application's backup has neither imported images nor other applications' host paths, which another cluster
    // would need.
    let own = Lineage::load(api)?;
    let Some(whole) = source.catalog.of_whole_clusters().rfind(|backup| backup.is_past_of(&own)) else {
        return Ok(source.backup.is_past_of(&own));
    };
    let inventory = whole.index(source.restic)?.inventory;
    let mut paths = inventory
        .iter()
        .filter(|entry| entry.namespaces.contains(scope))
        .filter_map(|entry| entry.host.as_ref());
    Ok(paths.all(|host| source.copy_at(host).is_ok() || !whole.volumes().contains_key(&*host.key())))
}

/// The name of the newest backup that has the files of all these `claims`, among those that `latest` can mean for the
/// cluster whose lineage is `own`. `None` if no backup has them all.
pub fn with_claims(catalog: &Catalog, own: &Lineage, namespace: &str, claims: &[&str]) -> Option<String> {
    let has_all = |backup: &&Backup| {
        let saved = backup.claims_in(namespace);
        claims.iter().all(|claim| saved.contains_key(claim))
    };
    catalog.candidates(Some(own), namespace).find(has_all).map(|backup| backup.name.clone())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn backup(name: &str, application: Option<&str>) -> Backup {
        let begun = Backup::begin(Lineage::original("a"), jiff::Timestamp::UNIX_EPOCH);
        Backup { name: name.into(), application: application.map(Into::into), ..begun }
    }

    #[test]
    fn a_namespaces_restore_never_passes_over_newer_backups_of_its_applications_in_silence() {
        let newer = [backup("4", Some("a/todo")), backup("3", Some("a/notes")), backup("2", Some("a/todo"))];
        let newer: Vec<&Backup> = newer.iter().collect();
        let commands = |text: String| {
            let lines = text.lines().filter_map(|line| line.split_once("isopod backup restore "));
            lines.map(|(_, arguments)| arguments.to_owned()).collect::<Vec<_>>()
        };

        let warning = check_skipped_backups(&newer, &backup("1", None)).unwrap().unwrap();
        assert_eq!(commands(warning), ["3 -n a notes", "4 -n a todo"]);

        let refusal = check_skipped_backups(&newer, &backup("1", Some("a/notes"))).unwrap_err();
        assert_eq!(commands(refusal.to_string()), ["3 -n a notes", "4 -n a todo"]);

        assert_eq!(
            check_skipped_backups(&[&backup("2", None)], &backup("1", Some("a/notes"))).unwrap(),
            None
        );
    }
}
