//! Finds the saved files of the claims and bind mounts that the user has named, and compares them with a destination.

use std::io;
use std::path::{Component, Path};

use anyhow::{Context, Result, ensure};
use application::advice;
use recovery::projects::Project;
use recovery::roots::HostPath;
use recovery::typed::{Claim, Namespace, Pod};
use recovery::volumes::normalized;
use terminal::command;

use super::plan::in_place::PlaceChanges;
use super::request::{ChosenFiles, Request};
use super::source::Source;
use super::{other_claims, own_storage, survey};
use crate::files::{Destination, Files, Selection};

/// Whether the backup has every claim and host path that `--claim` and `--bind-mount` select, with the paths of
/// `--path` in each. It decides which backup `latest` means.
pub fn has_selected_files(source: &Source<'_>, request: &Request, chosen: &ChosenFiles) -> Result<bool> {
    // Damage must not pass for absence, and so lead to an older backup.
    source.objects_of(request.namespace.as_deref().unwrap_or_default())?;

    let claims = chosen.claims.iter().map(|claim| files_of_claim(source, request, chosen.saved_name(claim)));
    let mounts =
        chosen.bind_mounts.iter().map(|written| Ok(files_of_mount(source, request, chosen, written)?.1));
    let selection = Selection { paths: chosen.paths.clone(), remove_extra: false };
    for files in claims.chain(mounts) {
        let Ok(files) = files else { return Ok(false) };
        if !chosen.paths.is_empty() && selection.narrow(&files.listing()?).is_err() {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Finds the saved files of `claim` in the request's namespace. The backup may have them as a volume or as a host path.
/// Fails if the backup lacks them.
pub fn files_of_claim<'a>(source: &'a Source<'a>, request: &Request, claim: &str) -> Result<Files<'a>> {
    let scope = request.namespace.as_deref().unwrap_or_default();
    let objects = source.objects_of(scope)?;
    let mut contents = survey::contents(source);
    contents.narrow(scope, &objects, request)?;

    let stored = Claim::among(&objects)?.into_iter().find(|stored| stored.name() == claim);
    let mut volume = stored.as_ref().map_or("", Claim::volume_name);
    if stored.is_none() && request.is_copy() {
        let mut borrowed =
            own_storage::borrowed_volumes(&Pod::among(&objects)?, scope, &contents).into_iter();
        volume = borrowed
            .find(|(path, _)| own_storage::claim_name(path) == claim)
            .map_or("", |(_, shared)| shared.name());
    }

    let on_host = contents
        .path_of(volume)
        .and_then(|saved| source.paths.iter().find(|copy| copy.saved.host == saved.place));
    let mut converted = source.paths.iter().filter(|copy| {
        let host = &copy.saved.host;
        request.is_copy()
            && own_storage::claim_name(&host.path) == claim
            && contents.paths_in(scope).any(|saved| saved.place == *host)
    });
    let on_host = on_host.or_else(|| converted.next_back());

    let files = source
        .copy_of(volume)
        .filter(|_| contents.volume(volume).is_some())
        .map(|copy| copy.files())
        .or(on_host.map(|copy| copy.files()));
    files.with_context(|| {
        let saved: Vec<&str> = source.backup.claims_in(scope).into_keys().collect();
        let other = other_claims::advise(&saved, &[claim]).map(|advice| format!("\n{advice}"));
        let (name, list) = (&source.backup.name, list_command(source));
        format!("backup {name} has no files of {scope}/{claim}. See {list}{}", other.unwrap_or_default())
    })
}

/// The command that lists the contents of this backup.
fn list_command(source: &Source<'_>) -> String {
    advice::isopod(command!("backup list", source.backup.name))
}

/// The absolute path of a bind mount that is `written` as in the project's Compose file, such as `./html`. `None` if
/// `written` has the form `NODE:PATH`.
fn in_project(project: &Project, written: &str) -> Option<String> {
    let mut path = project.directory().to_owned();
    for part in Path::new(written).components() {
        match part {
            Component::ParentDir => path = path.parent()?.to_owned(),
            part => path.push(part),
        }
    }
    (!written.contains(":/")).then(|| normalized(&path.to_string_lossy()))
}

/// Completes a path of `--bind-mount` to `/PATH` or `NODE:/PATH`. A relative path begins at the directory of the
/// namespace's Compose project.
pub fn complete_path(source: &Source<'_>, request: &Request, written: &str) -> Result<String> {
    let written = normalized(written);
    let objects = source.objects_of(request.namespace.as_deref().unwrap_or_default())?;
    let project = Namespace::among(&objects)?.iter().find_map(|stored| Project::of(&stored.metadata));
    Ok(project.and_then(|project| in_project(&project, &written)).unwrap_or(written))
}

/// Finds the saved host path whose files one of the `chosen` bind mounts gets, and returns it with those files.
pub fn files_of_mount<'a>(
    source: &'a Source<'a>,
    request: &Request,
    chosen: &ChosenFiles,
    written: &str,
) -> Result<(&'a HostPath, Files<'a>)> {
    let scope = request.namespace.as_deref().unwrap_or_default();
    let written = complete_path(source, request, chosen.saved_path(written))?;
    let mut contents = survey::contents(source);
    let objects = source.objects_of(scope)?;

    // With `--to-dir`, an administrator may extract files that the namespace itself is not allowed to get.
    if chosen.to_dir.is_none() {
        contents.narrow(scope, &objects, request)?;
        ensure!(
            !contents.denied.contains_key(&written),
            "no pod of the namespace {scope} had mounted {written} at the backup. To get its files, add --to-dir"
        );
    }

    let mut copies = source.paths.iter().filter(|copy| {
        let host = &copy.saved.host;
        (host.path == written || host.to_string() == written)
            && contents.paths_in(scope).any(|saved| saved.place == *host)
    });

    let copy = copies.next().with_context(|| {
        format!(
            "backup {} has no path {written} for the namespace {scope}. See {}, or name another backup from {}",
            source.backup.name,
            list_command(source),
            advice::isopod("backup list")
        )
    })?;
    ensure!(copies.next().is_none(), "several nodes have {written}. Name one, as in {}", copy.saved.host);
    Ok((&copy.saved.host, copy.files()))
}

/// Compares the selected `files` with `destination`, whose name for the user is `place`.
pub fn compare(
    source: &Source<'_>,
    place: String,
    files: &Files<'_>,
    destination: &Destination<'_>,
    selection: &Selection,
) -> Result<PlaceChanges> {
    let changes = files
        .compare(destination, selection)
        .map_err(|error| suggest_backup(error, source, files, selection))
        .with_context(|| format!("cannot compare {place} with the backup"))?;
    Ok(PlaceChanges {
        place,
        saved_claim: None,
        as_of: files.backup.began,
        inconsistent: files.content.report.inconsistent.clone(),
        changes,
    })
}

/// If `error` says that the backup lacks a selected file, adds the name of the newest backup that has all selected
/// files. Any other error is returned unchanged.
fn suggest_backup(
    error: anyhow::Error,
    source: &Source<'_>,
    files: &Files<'_>,
    selection: &Selection,
) -> anyhow::Error {
    let is_missing =
        error.downcast_ref::<io::Error>().is_some_and(|error| error.kind() == io::ErrorKind::NotFound);
    if !is_missing || selection.paths.is_empty() {
        return error;
    }

    terminal::note!("{error}; looking in the other backups");
    let restic = source.restic;
    let mut others =
        source.catalog.past_of(&source.backup.lineage).filter(|other| other.name != files.backup.name);
    let newest = others.find(|backup| {
        let Ok(index) = backup.index(restic) else { return false };
        index.contents().any(|(_, content)| {
            is_same_place(&content.file, &files.content.file)
                && Files { restic, backup, content }.has(selection)
        })
    });

    match newest {
        Some(backup) => anyhow::anyhow!("{error}. The newest backup that has it is {}", backup.name),
        None => anyhow::anyhow!(
            "{error}, and no other readable backup has it. The path begins at the top of the volume"
        ),
    }
}

/// Whether two file names in the repository stand for the same host path, or for volumes of the same claim.
fn is_same_place(one: &str, other: &str) -> bool {
    let claim = |name: &str| name.rsplit_once('_').map(|(claim, _)| claim.to_owned());
    one == other || !one.starts_with("host_") && claim(one) == claim(other)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bind_mount_can_be_named_as_in_its_compose_file() {
        let project = serde_json::from_str(r#"{"directory": "/srv/blog"}"#).unwrap();
        for (written, expected) in [
            ("./html", Some("/srv/blog/html")),
            ("../media", Some("/srv/media")),
            ("/mnt", Some("/mnt")),
            ("a:/mnt", None),
        ] {
            assert_eq!(in_project(&project, written).as_deref(), expected);
        }
    }
}
