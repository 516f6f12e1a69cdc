//! Moves replaced files, or those of a deleted volume, into a place that exists. What is in their way is kept in turn.
//!
//! First the place makes way, and then the files move in. The stage is recorded, and each can be repeated. Asking
//! for what has made way reverses an unfinished return.

use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use super::transfer::{Method, Transfer, find};
use super::{BringBack, Records, Replaced, Site, Stage, VOLUME_PREFIX, finish, host_path, keep, now};
use crate::awaited::{self, Hold};
use crate::exclusions::Exclusions;
use crate::listing::{ROOT, ancestors, shown};
use crate::node::Node;
use crate::protocol::Proceed;
use crate::room::Room;

/// Finds the files, and fails unless they can go to `path`. It changes nothing.
pub(crate) fn check(
    node: &dyn Node,
    request: &BringBack,
    path: PathBuf,
    proceed: Proceed<'_>,
) -> io::Result<Replaced> {
    let records = Records::of(node);
    let name = &request.name;
    let missing = || io::Error::other(format!("the node no longer has {name}"));
    let recorded = records.load(name)?;
    let is_file = recorded.as_ref().is_some_and(|recorded| recorded.site.is_file);
    let site = Site { place: request.place.clone(), path, is_file };

    let mut source = match recorded {
        Some(recorded) => recorded,
        None if site.is_volume() && !name.starts_with(VOLUME_PREFIX) => deleted_volume(name, &site),
        None => return Err(missing()),
    };
    let may_change_place =
        source.stage == Stage::Kept && source.site.is_volume() && source.is_exact && site.is_volume();
    if source.site.key() != site.key() && !may_change_place || site.key().as_os_str() == name.as_str() {
        let origin = source.site.path.display();
        return Err(io::Error::other(format!(
            "{name} has only a part of the files of {origin}, and fits nowhere else"
        )));
    }
    if site.is_volume() {
        source.holder = node.find_holder(name)?.ok_or_else(missing)?;
        site.tree()?;
    }
    source.follow_mount(&site.path);
    source.site = site;
    source.is_retained = request.keeps_source;
    source.tree()?;

    if source.stage == Stage::Kept && request.refuses_mix && source.is_whole && !source.is_exact {
        check_rest_unchanged(&records, &source, proceed)?;
    }
    if matches!(source.stage, Stage::Filling | Stage::Kept) && displacer(&records, &source)?.is_none() {
        records.check_settled(&source.site)?;
        let disk = crate::editing::nearest_directory(&source.site.path);
        if request.keeps_source || source.directory().metadata()?.dev() != disk.metadata()?.dev() {
            Room::of(disk, |bytes, inodes| node.reserve(bytes, inodes))?.require(source.measure(proceed)?)?;
        }

        let limit = capacity(disk)?;
        if limit < capacity(&source.holder)? {
            check_quota(source.measure(proceed)?, limit)?;
        }
    }
    Ok(source)
}

/// A directory with a project quota reports that as the size of its file system.
fn capacity(directory: &Path) -> io::Result<u64> {
    let usage = rustix::fs::statvfs(directory)?;
    Ok(usage.f_blocks * usage.f_frsize)
}

fn check_quota(bytes: u64, limit: u64) -> io::Result<()> {
    if bytes <= limit {
        return Ok(());
    }

    let [needed, limit] = [bytes, limit].map(|bytes| bytes.div_ceil(1_000_000));
    Err(io::Error::other(format!(
        "the files need {needed} MB, and the volume is limited to {limit} MB. Give the claim a larger size first"
    )))
}

/// Fails if a file that would stay is newer than the returning ones. A repeated restore resets its time.
fn check_rest_unchanged(records: &Records, source: &Replaced, proceed: Proceed<'_>) -> io::Result<()> {
    if !source.site.path.is_dir() {
        return Ok(());
    }
    let returning = source.tree()?;
    let added = records.paths(&source.name)?;

    let mut changed = None;
    source.site.tree()?.walk(|found| {
        let path = &found.entry.path;
        let modified = found
            .metadata
            .mtime()
            .saturating_mul(1000)
            .saturating_add(found.metadata.mtime_nsec() / 1_000_000);
        let is_newer = found.metadata.is_file() && modified > source.began;
        if is_newer && returning.resolve(path).is_err() && !ancestors(path).any(|above| added.contains(above))
        {
            changed = Some(shown(path));
        }
        proceed()
    })?;

    let Some(changed) = changed else { return Ok(()) };
    Err(io::Error::other(format!(
        "{} has only the files that the restore changed, and {changed} has been written since. That mix would corrupt \
         a database: stop the application, and repeat that restore first. For independent files, add --allow-mixed",
        source.short_name()
    )))
}

/// The unfinished return for which these files have made way.
fn displacer(records: &Records, files: &Replaced) -> io::Result<Option<Replaced>> {
    Ok(records.under_way(&files.site)?.filter(|_| files.stage == Stage::Filling))
}

/// Goes through the stages backwards, so that an interruption leaves both directions open. Returns what is in the trash
/// again.
fn reverse(
    node: &dyn Node,
    mut abandoned: Replaced,
    displaced: &Replaced,
    proceed: Proceed<'_>,
) -> io::Result<Option<Replaced>> {
    let records = Records::of(node);
    let site = &displaced.site;
    abandoned.follow_mount(&site.path);

    if abandoned.stage == Stage::Returning {
        let mut transfer = Transfer::new(abandoned.place_tree()?, abandoned.tree()?);
        let top = find(&transfer.to, ROOT)?.ok_or(io::ErrorKind::NotFound)?;
        for path in records.paths(&displaced.name)? {
            transfer.tree(&path, Method::Move, proceed)?;
        }
        crate::editing::reset_metadata(&transfer.to, &top.entry)?;
        transfer.to.sync()?;

        abandoned.stage = Stage::Vacating;
        records.save(&abandoned)?;
    }

    let mut transfer = Transfer::new(displaced.tree()?, site.tree()?);
    transfer.tree(ROOT, Method::Move, proceed)?;
    transfer.to.sync()?;
    records.remove(&displaced.name)?;
    displaced.remove_emptied_directory();

    if abandoned.is_retained {
        return records.remove(&abandoned.name).map(|()| None);
    }
    keep(&records, abandoned, proceed).map(Some)
}

fn deleted_volume(name: &str, site: &Site) -> Replaced {
    Replaced {
        name: name.to_owned(),
        site: site.clone(),
        holder: PathBuf::new(),
        began: now(),
        bytes: 0,
        is_whole: true,
        is_exact: true,
        receipt: Some(name.to_owned()),
        expires: true,
        is_retained: false,
        stage: Stage::Kept,
        update: None,
        excluded: Exclusions::default(),
    }
}

/// Returns what has made way.
pub(crate) fn run(
    node: &dyn Node,
    request: &BringBack,
    path: PathBuf,
    proceed: Proceed<'_>,
) -> io::Result<Vec<Replaced>> {
    let records = &Records::of(node);
    let requested = &Site { place: request.place.clone(), path: path.clone(), is_file: false };
    let _lock = records.lock(requested)?;
    let release = || {
        request
            .held
            .iter()
            .try_for_each(|path| awaited::set(&node.awaited_path_records(), path, Hold::Released))
    };

    // The files may have gone since the plan, and then no repeated command would let the pods start.
    let checked = check(node, request, path, proceed);
    if checked.is_err()
        && records.check_settled(requested).is_ok()
        && records.unfinished(requested)?.is_empty()
    {
        release()?;
    }
    let mut source = checked?;
    let site = &source.site.clone();
    if let Some(abandoned) = displacer(records, &source)? {
        let kept = reverse(node, abandoned, &source, proceed)?;
        return release().map(|()| Vec::from_iter(kept));
    }

    if matches!(source.stage, Stage::Filling | Stage::Kept) {
        // What an abandoned restore has displaced must not get mixed with what makes way now.
        finish(node, site, Some(&source.name), proceed)?;
        source.stage = Stage::Vacating;
        records.save(&source)?;
    }
    // Outside the trash, the files cannot expire halfway.
    if site.is_volume() {
        source.holder = node.take_from_trash(&source.name)?;
        records.save(&source)?;
    }

    exchange(records, &mut source, proceed)
        .map_err(|error| io::Error::new(error.kind(), format!("{error}{}", records.way_back(site))))?;

    let displaced = finish(node, site, None, proceed)?;
    release()?;
    if source.is_whole {
        records.set_receipt(site.key(), source.receipt.as_deref().filter(|_| source.is_exact))?;
    }

    records.remove(&source.name)?;
    if !request.keeps_source {
        source.remove_emptied_directory();
    }
    Ok(displaced)
}

fn exchange(records: &Records, source: &mut Replaced, proceed: Proceed<'_>) -> io::Result<()> {
    if source.stage == Stage::Vacating {
        vacate(records, source, proceed)?;
        source.stage = Stage::Returning;
        records.save(source)?;
    }

    let mut transfer = Transfer::new(source.tree()?, source.site.tree()?);
    transfer.renames_directories = source.update.is_some();
    transfer.tree(ROOT, if source.is_retained { Method::Copy } else { Method::Move }, proceed)?;
    transfer.to.sync()
}

/// Whether the place's directories may hold anything that has to stay in them: excluded files, mount points, or the
/// replaced files of a host path within the place.
fn has_staying_parts(records: &Records, source: &Replaced) -> io::Result<bool> {
    let place = &source.site.path.canonicalize()?;
    let is_below = |path: &Path| path != place && path.starts_with(place);

    Ok(!source.excluded.is_empty()
        || mounts::MountTable::read()?.mounts().any(|mount| is_below(&mount.point))
        || records.list()?.iter().any(|other| is_below(&other.holder)))
}

/// Moves away what has the paths of the returning files, and what the place did not have with them.
fn vacate(records: &Records, source: &Replaced, proceed: Proceed<'_>) -> io::Result<()> {
    let site = &source.site;
    if site.path.metadata().is_ok_and(|present| present.is_dir() == site.is_file) {
        host_path::check(&site.path, 0, |_, _| crate::Reserve::default())?;
        host_path::rename(records, &Site { is_file: !site.is_file, ..site.clone() })?;
    }
    if !site.path.try_exists()? {
        crate::editing::create_parents(&site.path)?;
        return if site.is_file { Ok(()) } else { std::fs::create_dir(&site.path) };
    }

    let mut successor =
        match records.unfinished(site)?.pop().filter(|begun| begun.site.is_file == site.is_file) {
            Some(begun) => begun,
            None => Replaced::begin(records, site, source.is_whole)?,
        };
    successor.excluded.clone_from(&source.excluded);
    let mut transfer = Transfer::new(source.place_tree()?, successor.tree()?);
    transfer.renames_directories = source.update.is_some() && !has_staying_parts(records, source)?;

    let mut paths = records.paths(&source.name)?;
    if source.is_whole && source.is_exact {
        paths = [ROOT.to_vec()].into();
    } else {
        source.tree()?.walk(|returning| {
            let present = find(&transfer.from, &returning.entry.path)?;
            if returning.metadata.is_dir() && present.is_some_and(|present| present.metadata.is_dir()) {
                transfer.directory(&returning.entry.path)?;
            } else {
                paths.insert(returning.entry.path);
            }
            proceed()
        })?;
    }

    let vacated = records.path_list(&successor.name)?;
    for path in &paths {
        vacated.add(path)?;
        transfer.tree(path, Method::Move, proceed)?;
    }
    vacated.sync()?;
    transfer.to.sync()?;

    successor.is_exact = source.is_exact;
    records.save(&successor)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_beyond_the_quota_are_refused_with_both_sizes() {
        assert!(check_quota(2_000_000, 2_000_000).is_ok());
        let error = check_quota(5_000_000, 2_000_000).unwrap_err().to_string();
        assert!(error.contains("need 5 MB") && error.contains("to 2 MB"), "{error}");
    }
}
