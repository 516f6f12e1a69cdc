//! Chooses the backup to restore. The name `latest` stands for the newest backup that has what the user has asked for.

use std::collections::BTreeMap;

use anyhow::{Result, bail};
use application::advice;
use k8s_openapi::api::core::v1::ConfigMap;
use recovery::connection::Connection;
use recovery::object::Id;
use recovery::rebind::find_claim;
use recovery::records;
use recovery::typed::Claim;
use terminal::{CommandLine, command};

use super::plan::Plan;
use super::request::{Request, Subject, saved_and_target};
use super::saved_files;
use super::source::Source;
use crate::application_status;
use crate::catalog::{Backup, Catalog, LATEST};
use crate::lineage::Lineage;
use crate::restic::Restic;
use crate::status::{self, Status};

/// What a cluster knows of its own backups.
#[derive(Default)]
pub struct Known {
    /// The cluster's identity in backups. `None` if no cluster runs.
    pub lineage: Option<Lineage>,
    /// The status of the cluster's backups, and the status of each application's newest backup.
    statuses: Vec<Status>,
}

impl Known {
    pub fn load(api: &Connection) -> Result<Known> {
        let mut config_maps = Vec::new();
        for name in [status::CONFIG_MAP, application_status::CONFIG_MAP] {
            config_maps.extend(records::load(api, name)?);
        }
        Ok(Known { lineage: Some(Lineage::load(api)?), ..Known::of_stored(&config_maps) })
    }

    /// Reads the statuses among some ConfigMaps of the namespace `kube-system`.
    pub fn of_stored(config_maps: &[ConfigMap]) -> Known {
        let mut statuses = Vec::new();
        for config_map in config_maps {
            match config_map.metadata.name.as_deref() {
                Some(status::CONFIG_MAP) => statuses.push(Status::stored_in(config_map)),
                Some(application_status::CONFIG_MAP) => {
                    statuses.extend(application_status::statuses(config_map).map(|(_, status)| status));
                }
                _ => {}
            }
        }
        Known { lineage: None, statuses }
    }

    /// Fails if `latest` has led to `chosen`, although the cluster has made a newer backup in `repository`, which the
    /// repository's `catalog` lacks.
    pub fn check_is_latest(
        &self,
        chosen: &Backup,
        repository: &str,
        catalog: &Catalog,
        request: &Request,
    ) -> Result<()> {
        let missing =
            self.statuses.iter().filter_map(|status| status.last_backup_missing_from(repository, catalog));
        match missing.max() {
            Some(last) if request.backup == LATEST && last > chosen.began => bail!(
                "nothing was changed, because the cluster's backup of {} is not in {repository}. If that is on another \
                 disk, mount it. If another server has a directory of that name, restore there. To restore the older \
                 backup of {} instead, run: {}",
                last.strftime("%F %R UTC"),
                chosen.began.strftime("%F %R UTC"),
                restore_by_name(chosen, request)
            ),
            _ => Ok(()),
        }
    }
}

/// The command of `request`, with the name of `backup` in place of `latest`.
fn restore_by_name(backup: &Backup, request: &Request) -> String {
    let mut arguments = request.arguments(&backup.name);
    if let Subject::Files(files) = &request.subject
        && let Some(directory) = &files.to_dir
    {
        arguments.extend(["--to-dir".to_owned(), directory.display().to_string()]);
    }
    arguments.extend(request.replaces_cluster().then(|| "--force".to_owned()));
    advice::isopod(command!("backup restore", ..CommandLine::arguments(arguments)))
}

/// Opens the backup that the request names, and announces it to the user. Fails if `latest` would mean an older backup
/// than one that is `known` to the cluster.
///
/// For `latest` with a namespace, this is the newest backup for which `has_all` is true. If there is none, it is the
/// newest backup of the whole cluster, and the restore then says what that backup lacks.
pub fn open<'a>(
    restic: &'a Restic,
    catalog: &'a Catalog,
    known: &Known,
    request: &Request,
    has_all: impl Fn(&Source<'a>) -> Result<bool>,
) -> Result<Source<'a>> {
    let source = choose(restic, catalog, known.lineage.as_ref(), request, has_all)?;
    known.check_is_latest(source.backup, &restic.location(), catalog, request)?;
    source.announce(request)
}

fn choose<'a>(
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

            if request.subject == Subject::Namespace {
                check_skipped_backups(&newer, backup, request)?;
            }
            return Ok(source);
        }
    }
    Source::read(restic, catalog, catalog.select(&request.backup, own)?)
}

/// Fails if `latest` has led to a `plan` that gives a lost volume or host path older files than the backup of a single
/// application has.
pub fn check_lost_places(source: &Source<'_>, own: &Lineage, plan: &Plan, request: &Request) -> Result<()> {
    if request.backup != LATEST {
        return Ok(());
    }

    let volumes = plan.lost_volumes.iter().filter_map(|transfer| transfer.saved());
    let mut keys: Vec<String> = volumes.map(|saved| saved.place.name().to_owned()).collect();
    keys.extend(plan.paths.iter().map(|(saved, _)| saved.place.key()));

    let mut newer = backups_after(source, own);
    newer.retain(|backup| keys.iter().any(|key| backup.volumes().contains_key(key.as_str())));
    check_skipped_backups(&newer, source.backup, request)
}

/// The backups of the cluster `own` that began after the one that is restored, the newest first.
pub fn backups_after<'a>(source: &Source<'a>, own: &Lineage) -> Vec<&'a Backup> {
    source.catalog.past_of(own).filter(|backup| backup.began > source.backup.began).collect()
}

/// The command that restores each single application from its newest among the `backups`, which are listed newest first.
pub fn restores_of_applications(backups: &[&Backup]) -> Vec<String> {
    let mut newest = BTreeMap::new();
    for backup in backups {
        if let Some(application) = backup.owner() {
            newest.entry(application).or_insert(backup);
        }
    }
    newest.into_iter().map(|((namespace, name), backup)| backup.restore_command(namespace, name)).collect()
}

/// Fails if `latest` has led to `chosen`, although single applications have `newer` backups, which are listed newest
/// first.
fn check_skipped_backups(newer: &[&Backup], chosen: &Backup, request: &Request) -> Result<()> {
    let commands = restores_of_applications(newer);
    if commands.is_empty() {
        return Ok(());
    }

    bail!(
        "nothing was changed, because the backups after {} each have only a part of what is to be restored. For the \
         earlier state, run:\n  {}\nThese commands restore the applications that have newer backups:\n  {}",
        chosen.name,
        restore_by_name(chosen, request),
        commands.join("\n  ")
    )
}

/// Whether the backup has the files, values or namespace that the `request` asks for. It decides which backup `latest`
/// means, for requests that name no application.
pub fn has_requested(source: &Source<'_>, api: &Connection, request: &Request) -> Result<bool> {
    let scope = request.namespace.as_deref().unwrap_or_default();
    match &request.subject {
        Subject::Files(files) => saved_files::has_selected_files(source, request, files),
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

    fn latest_of_namespace() -> Request {
        let namespace = Some("a".into());
        Request { backup: LATEST.into(), subject: Subject::Namespace, namespace, ..Request::default() }
    }

    fn advised_restores(refusal: anyhow::Error) -> Vec<String> {
        let text = refusal.to_string();
        let lines = text.lines().filter_map(|line| line.split_once("isopod backup restore "));
        lines.map(|(_, arguments)| arguments.to_owned()).collect()
    }

    #[test]
    fn a_namespaces_restore_never_passes_over_newer_backups_of_its_applications() {
        let newer = [backup("4", Some("a/todo")), backup("3", Some("a/notes")), backup("2", Some("a/todo"))];
        let newer: Vec<&Backup> = newer.iter().collect();
        let request = latest_of_namespace();

        for application in [None, Some("a/notes")] {
            let refusal = check_skipped_backups(&newer, &backup("1", application), &request).unwrap_err();
            assert_eq!(advised_restores(refusal), ["1 -n a", "3 -n a notes", "4 -n a todo"]);
        }
        check_skipped_backups(&[&backup("2", None)], &backup("1", Some("a/notes")), &request).unwrap();
    }

    #[test]
    fn latest_is_refused_while_the_repository_lacks_a_newer_backup_of_the_cluster_or_of_an_application() {
        use crate::catalog::tests::{day, stored};
        let catalog = Catalog::of([1, 3].map(|number| stored("a", number, "", Some(""))).concat());
        let (older, newer) = (&catalog.0[0], &catalog.0[1]);
        let request = latest_of_namespace();

        for name in [status::CONFIG_MAP, application_status::CONFIG_MAP] {
            let status = serde_json::json!({"lastBackup": day(2), "repositories": ["/r"]}).to_string();
            let config_map = serde_json::json!({"metadata": {"name": name}, "data": {"status": status}});
            let known = Known::of_stored(&[recovery::testing::typed(config_map)]);

            let refusal = known.check_is_latest(older, "/r", &catalog, &request).unwrap_err();
            assert_eq!(advised_restores(refusal), [format!("{} -n a", older.name)]);

            known.check_is_latest(newer, "/r", &catalog, &request).unwrap();
            known.check_is_latest(older, "/another", &catalog, &request).unwrap();
            known
                .check_is_latest(
                    older,
                    "/r",
                    &catalog,
                    &Request { backup: older.name.clone(), ..request.clone() },
                )
                .unwrap();
        }
    }
}
