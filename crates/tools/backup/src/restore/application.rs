//! Selects an application's claims and host paths for a restore in place, and restores those that the user has named.
//! `whole_application` and `for_update` restore all of them.

use std::path::Path;

use anyhow::{Result, ensure};
use application::advice;
use application::{Application, Listing, Storage};
use recovery::connection::Connection;
use recovery::roots::HostPath;
use terminal::{CommandLine, command};

use super::flags::claim_name;
use super::plan::in_place::Purpose;
use super::request::{ChosenFiles, Request};
use super::running_cluster::with_health_check;
use super::source::{Repository, Source};
use super::{chosen_files, extraction, latest, other_claims, saved_application, saved_files};
use crate::application_data::{ApplicationData, is_among, read_applications};
use crate::config::Config;
use crate::index::Index;
use crate::members::{Members, neighbours};

/// Restores those claims and host paths of the application `name` that the user has `written` on the command line, in
/// place or into `--to-dir`.
pub(super) fn run(
    config: &Config,
    api: &Connection,
    request: &Request,
    name: &str,
    written: &ChosenFiles,
) -> Result<()> {
    let application = saved_application::find(config, api, &read_applications(api)?, request, name)?;
    let files = &ChosenFiles {
        application: Some(application.name.clone()),
        ..with_stored_names(written, &application)
    };
    let request = &Request { namespace: Some(application.namespace.clone()), ..request.clone() };

    let Repository { restic, catalog, .. } = &Repository::open(config)?;
    let has_all = |source: &Source<'_>| saved_files::has_selected_files(source, request, files);
    let source = latest::open(restic, catalog, &latest::Known::load(api)?, request, has_all)?;
    if let Some(directory) = &files.to_dir {
        return extraction::run(&source, directory, request, files);
    }

    with_health_check(config, api, source, &request.with_files(files), Some(&application.name), |restore| {
        chosen_files::run(restore, files, Purpose::Restore)
    })
}

/// Returns the applications whose data is restored together, and the claims and host paths that only these applications
/// write to. Tells the user which data is included, and which is left out. `found` has the requested application and
/// those that belong with it.
pub(super) fn own_data<'a>(
    source: &Source<'_>,
    listing: &'a Listing,
    found: &Members<'a>,
) -> (Vec<&'a Application>, ApplicationData) {
    let members = saved_together(source, listing, found);
    found.inclusions().for_each(|line| terminal::note!("note: {line}"));
    let (data, left_out) = ApplicationData::own(listing, &members);
    for line in left_out {
        terminal::note!("warning: not restored, unless you name it with --claim or --bind-mount: {line}");
    }

    warn_of_dependencies(found, &members, source);
    (members, data)
}

/// Warns of each saved claim or host path that the `members` only read, and that is not part of the `restored` data.
/// The warning has the command that restores the claim or path.
pub(super) fn warn_of_kept_data(source: &Source<'_>, members: &[&Application], restored: &ApplicationData) {
    let Application { name, namespace, .. } = members[0];
    for place in saved_but_kept(&source.index, &ApplicationData::only_read(members), restored) {
        let command =
            advice::isopod(command!("backup restore", source.backup.name, "-n", namespace, name, ..place));
        terminal::note!(
            "warning: what the application only reads stays as it is. To restore it, run: {command}"
        );
    }
}

/// The names of the Secrets that belong to these applications.
pub(super) fn secrets_of(members: &[&Application]) -> Vec<String> {
    let secrets = members.iter().flat_map(|member| &member.parts).filter(|part| part.kind == "Secret");
    secrets.map(|secret| secret.name.clone()).collect()
}

/// Returns the applications whose data is restored together: the members that were `found`, and, if the backup was made
/// for this very application, the other applications whose data that backup was made to include.
pub(super) fn saved_together<'a>(
    source: &Source<'_>,
    listing: &'a Listing,
    found: &Members<'a>,
) -> Vec<&'a Application> {
    let own = ApplicationData::all(&found.all);
    let mut members = found.all.clone();
    if source.backup.application == Some(own.label()) {
        let is_saved =
            |other: &&Application| has_further_data(&source.index, &own, &ApplicationData::all(&[*other]));
        // An update saves a shared database without being asked to.
        let is_wanted = |other: &&Application| source.backup.is_manual() || !found.is_shared(other);
        members.extend(neighbours(listing, &found.all).filter(is_saved).filter(is_wanted));
    }
    members
}

/// Whether the backup has a claim or host path of `other` that a backup of only the data in `own` would not have.
fn has_further_data(index: &Index, own: &ApplicationData, other: &ApplicationData) -> bool {
    let has_claim = |claim: &String| index.all_volumes().any(|volume| volume.claim().1 == claim);

    let outer = own
        .host_paths
        .iter()
        .map(String::as_str)
        .chain(index.static_volumes.iter().map(|volume| volume.path()));
    let has_path = |path: &String| {
        index.paths.iter().any(|saved| saved.host.path == *path)
            && !outer.clone().any(|outer| Path::new(path).starts_with(outer))
    };
    other.claims.difference(&own.claims).any(has_claim) || other.host_paths.iter().any(has_path)
}

/// Returns a `--claim` or `--bind-mount` flag for each claim or host path in `read` (the data that an application only
/// reads) that the backup has, and that is not covered by the `restored` data.
fn saved_but_kept(index: &Index, read: &ApplicationData, restored: &ApplicationData) -> Vec<CommandLine> {
    let has_claim = |claim: &&String| {
        index.all_volumes().any(|volume| volume.claim() == (&*read.namespace, claim.as_str()))
    };
    let claims = read.claims.difference(&restored.claims).filter(has_claim);

    let is_kept = |path: &&String| {
        index.paths.iter().any(|saved| saved.host.path == **path)
            && !restored.host_paths.iter().any(|outer| Path::new(path).starts_with(outer))
    };
    let paths = read.host_paths.iter().filter(is_kept).map(|path| command!("--bind-mount", path));
    claims.map(|claim| command!("--claim", claim)).chain(paths).collect()
}

/// Warns of each application that the `restored` applications seem to use, and whose own data is not restored. Restored
/// files may not fit a database that keeps its newer state.
fn warn_of_dependencies(found: &Members<'_>, restored: &[&Application], source: &Source<'_>) {
    let backup = source.backup;
    for other in found.dependencies().filter(|other| !is_among(restored, other)) {
        let Application { name, namespace, .. } = other;
        let is_saved = backup.is_of_whole_cluster() || has_data(source, &ApplicationData::all(&[other]));
        let command = backup.restore_command(namespace, name);
        let remedy = is_saved.then(|| format!(". To restore that data too, run: {command}"));
        terminal::note!(
            "warning: {} seems to use {name}, whose data stays as it is{}",
            restored[0].name,
            remedy.unwrap_or_default()
        );
    }
}

/// Whether the backup can serve as the source for an application's `data`.
///
/// A backup that was made for another application must have all of the claims and host paths. A backup of the cluster
/// needs only one, because it may lack the newer ones. The application's own backup always counts, because it may have
/// only the data of its database.
pub(super) fn has_data(source: &Source<'_>, data: &ApplicationData) -> bool {
    let claims = data.claims.iter().map(|claim| has_claim(source, &data.namespace, claim));
    let paths = data.host_paths.iter().map(|path| !saved_within(source, &data.namespace, path).is_empty());
    let found: Vec<bool> = claims.chain(paths).collect();

    match &source.backup.application {
        Some(label) => *label == data.label() || found.contains(&true) && !found.contains(&false),
        None => found.contains(&true),
    }
}

/// Whether the backup has every claim and host path of `data`.
pub(super) fn has_all_data(source: &Source<'_>, data: &ApplicationData) -> bool {
    data.parts().all(|ApplicationData { namespace, claims, host_paths, .. }| {
        claims.iter().all(|claim| has_claim(source, namespace, claim))
            && host_paths.iter().all(|path| !saved_within(source, namespace, path).is_empty())
    })
}

/// Whether the backup has the claim's files, as a volume or as the host path of a static volume.
fn has_claim(source: &Source<'_>, namespace: &str, claim: &str) -> bool {
    let copied = source.copies.iter().filter(|copy| !copy.is_origin).map(|copy| &copy.saved.volume);
    let on_hosts = source.index.static_volumes.iter().filter(|volume| {
        source.paths.iter().any(|copy| Path::new(&copy.saved.host.path) == Path::new(volume.path()))
    });
    copied.chain(on_hosts).any(|volume| volume.claim() == (namespace, claim))
}

/// The host paths at and below `path` that the backup has saved for `namespace`.
pub(super) fn saved_within<'a>(source: &'a Source<'_>, namespace: &str, path: &str) -> Vec<&'a HostPath> {
    let entries = source.index.inventory.iter().filter(|entry| entry.namespaces.contains(namespace));
    let hosts = entries.filter_map(|entry| entry.host.as_ref());
    hosts.filter(|host| Path::new(&host.path).starts_with(path) && source.copy_at(host).is_ok()).collect()
}

/// Selects the application's claims and host paths that the backup has, including disks that are mounted inside those
/// paths. Warns of each claim or path that the backup lacks.
pub(super) fn select_saved(source: &Source<'_>, data: &ApplicationData) -> ChosenFiles {
    let name = &source.backup.name;
    let mut files = ChosenFiles::default();
    for claim in &data.claims {
        if has_claim(source, &data.namespace, claim) {
            files.claims.push(claim.clone());
        } else {
            terminal::note!(
                "warning: the claim {claim} stays as it is, because backup {name} does not have it"
            );
        }
    }

    for path in &data.host_paths {
        let within = saved_within(source, &data.namespace, path);
        if within.is_empty() {
            terminal::note!("warning: {path} stays as it is, because backup {name} does not have it");
        }
        files.bind_mounts.extend(within.iter().map(|host| host.to_string()));
    }

    advise_on_moved_paths(source, data).iter().for_each(|advice| terminal::note!("{advice}"));

    files.bind_mounts.sort();
    files.bind_mounts.dedup();
    files
}

/// Suggests `--bind-mount OLD=NEW` if the application has a host path that the backup lacks, and had another one then.
fn advise_on_moved_paths(source: &Source<'_>, data: &ApplicationData) -> Option<String> {
    let is_saved = |path: &&str| !saved_within(source, &data.namespace, path).is_empty();
    let new: Vec<&str> = data.host_paths.iter().map(String::as_str).filter(|path| !is_saved(path)).collect();
    if new.is_empty() {
        return None;
    }

    let listing = saved_application::derive(&source.objects_of(&data.namespace).ok()?);
    let earlier = ApplicationData::own(&listing, &[*listing.named(&data.application).first()?]).0;
    let old: Vec<&str> =
        earlier.host_paths.difference(&data.host_paths).map(String::as_str).filter(is_saved).collect();
    other_claims::advise_on_paths(&old, &new)
}

/// Returns `files` unchanged if it selects at least one claim or host path. Otherwise fails.
pub(super) fn require_places(
    files: ChosenFiles,
    source: &Source<'_>,
    data: &ApplicationData,
) -> Result<ChosenFiles> {
    let saved: Vec<&str> = source.backup.claims_in(&data.namespace).into_keys().collect();
    let live: Vec<&str> = data.claims.iter().map(String::as_str).collect();
    ensure!(
        files.has_places(),
        "backup {} has none of the claims and host paths that {} uses now{}",
        source.backup.name,
        data.application,
        other_claims::advise(&saved, &live).map(|advice| format!("\n{advice}")).unwrap_or_default()
    );
    Ok(files)
}

/// Translates the values of `--claim` and `--bind-mount` from the names in the application's definition, such as
/// `db_data` and `./html`, to claim names and absolute paths. Other values stay as they are.
fn with_stored_names(files: &ChosenFiles, application: &Application) -> ChosenFiles {
    let claims = |written: &String| {
        let is_called = |data: &&application::Data| {
            data.aliases.iter().chain([&data.name]).any(|name| claim_name(name) == *written)
        };
        let found = application.data.iter().filter(is_called).filter_map(|data| match &data.storage {
            Storage::Claim { namespace, name } if *namespace == application.namespace => Some(name.clone()),
            _ => None,
        });

        let found: Vec<String> = found.collect();
        if found.is_empty() { vec![written.clone()] } else { found }
    };
    let path = |written: &String| match application.data_named(written).first().map(|data| &data.storage) {
        Some(Storage::HostPath { path }) => path.clone(),
        _ => written.clone(),
    };

    // A name that stands for the claims of several replicas fits neither side of `OLD=NEW`.
    let one_claim = |written: &String| match &claims(written)[..] {
        [only] => only.clone(),
        _ => written.clone(),
    };
    let targets = |written: &String| match files.saved_names.contains_key(written) {
        true => vec![one_claim(written)],
        false => claims(written),
    };

    ChosenFiles {
        claims: files.claims.iter().flat_map(targets).collect(),
        saved_names: files.saved_names.iter().map(|(new, old)| (one_claim(new), one_claim(old))).collect(),
        bind_mounts: files.bind_mounts.iter().map(path).collect(),
        saved_paths: files.saved_paths.iter().map(|(new, old)| (path(new), path(old))).collect(),
        ..files.clone()
    }
}

#[cfg(test)]
mod tests {
    use application::Data;
    use serde_json::json;

    use super::*;
    use recovery::testing::typed;

    #[test]
    fn another_application_returns_too_if_its_data_is_in_the_backup_for_its_own_sake() {
        let saved = |claim: &str| json!({"volume": {"spec": {"claimRef": {"name": claim}}}, "file": "f", "bytes": 1, "report": {}});
        let index =
            Index { volumes: ["html", "db"].map(|claim| typed(saved(claim))).into(), ..Index::default() };
        let data =
            |claim: &str| ApplicationData { claims: [claim.to_owned()].into(), ..ApplicationData::default() };

        for (claim, returns) in [("db", true), ("html", false), ("unsaved", false)] {
            assert_eq!(has_further_data(&index, &data("html"), &data(claim)), returns, "{claim}");
        }
    }

    #[test]
    fn a_saved_place_that_does_not_return_is_named() {
        let saved = |path: &str| json!({"host": {"node": "one", "path": path}, "file": "f", "bytes": 1, "report": {}});
        let paths = ["/srv/blog/app.conf", "/srv/blog/html/theme"].map(|path| typed(saved(path))).into();
        let index = Index { paths, ..Index::default() };
        let data = |path: &str| ApplicationData {
            host_paths: [path.to_owned()].into(),
            ..ApplicationData::default()
        };

        for (read, expected) in [
            ("/srv/blog/app.conf", "--bind-mount /srv/blog/app.conf"),
            ("/srv/blog/html/theme", ""),
            ("/etc/localtime", ""),
        ] {
            let kept = saved_but_kept(&index, &data(read), &data("/srv/blog/html"));
            assert_eq!(kept.iter().map(ToString::to_string).collect::<String>(), expected);
        }
    }

    #[test]
    fn data_can_be_named_as_its_owner_does() {
        let data = |name: &str, storage| Data {
            name: name.into(),
            aliases: Vec::new(),
            storage,
            mounts: Vec::new(),
        };
        let claim = |name: &str| Storage::Claim { namespace: "blog".into(), name: name.into() };
        let data = vec![
            data("db_data", claim("db-data-db-0")),
            data("db_data", claim("db-data-db-1")),
            data("./html", Storage::HostPath { path: "/srv/blog/html".into() }),
        ];
        let application = Application { namespace: "blog".into(), data, ..Application::default() };
        let written = ChosenFiles {
            claims: vec![claim_name("db_data"), "other".into()],
            bind_mounts: vec!["./html/".into()],
            ..ChosenFiles::default()
        };

        let stored = with_stored_names(&written, &application);
        assert_eq!(stored.claims, ["db-data-db-0", "db-data-db-1", "other"]);
        assert_eq!(stored.bind_mounts, ["/srv/blog/html"]);
    }
}
