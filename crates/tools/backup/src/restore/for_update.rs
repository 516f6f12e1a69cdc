//! The restore of the backup of an update. Its caller exchanges the images between [`BackupRestore::stop_pods`] and
//! [`StoppedPods::restore_files`], so that neither version sees the other's data.

use anyhow::Result;
use application::check::Check;
use recovery::connection::Connection;
use recovery::mounts::Holder;
use recovery::values::Returning;

use super::application::{has_all_data, has_data, require_places, select_saved};
use super::in_place::{self, Writing};
use super::latest::{self, Known};
use super::plan::Plan;
use super::plan::in_place::{Caller, InPlace, Purpose};
use super::request::{ChosenFiles, Request};
use super::running_cluster::Session;
use super::source::{Repository, Source};
use super::{chosen_files, proposal};
use crate::application_data::ApplicationData;
use crate::config::Config;
use crate::lineage::Lineage;

/// The most backups that [`find_backup_of_data`] reads. Each takes a call of restic.
const CANDIDATES_MAX: usize = 10;

/// A restore in place of one application's data, as a part of an update or undo. That command has asked the user, and
/// checks the outcome. All methods block.
pub struct BackupRestore<'a> {
    session: Session<'a>,
    files: ChosenFiles,
    caller: Caller,
}

impl<'a> BackupRestore<'a> {
    /// Selects the places of `data` in the `backup` that a [`crate::UpdateBackup`] has made.
    pub fn of_data(
        config: &'a Config,
        api: &'a Connection,
        check: &'a Check,
        repository: &'a Repository,
        backup: &str,
        data: &ApplicationData,
        caller: Caller,
    ) -> Result<BackupRestore<'a>> {
        let (source, request) = open(config, api, repository, backup, data, &caller)?;
        let files = select(&source, data)?;
        let request = for_files(request, &source, &files);
        Ok(BackupRestore { session: Session::begin(config, api, check, source, request)?, files, caller })
    }

    /// Shows the plan, stops the pods that use the data, and saves the present files.
    ///
    /// `has_begun` says that an earlier attempt has stopped the pods. If that attempt has also restored the files and
    /// let pods use them, this does nothing and returns `None`.
    pub fn stop_pods(&self, has_begun: bool) -> Result<Option<StoppedPods<'_>>> {
        match self.plan_and_stop(has_begun) {
            Ok(Some(stopped)) => Ok(Some(stopped)),
            ended => self.session.end(ended.map(drop)).map(|()| None),
        }
    }

    fn plan_and_stop(&self, has_begun: bool) -> Result<Option<StoppedPods<'_>>> {
        let restore = &self.session.restore();
        let mut holders = Vec::new();
        let purpose = Purpose::PartOf(self.caller.clone());
        let compared = chosen_files::compare(restore, &self.files, purpose, &mut holders)?;
        if has_begun && !compared.resumes {
            return Ok(None);
        }

        // Files that are still unchanged can change until their pods have stopped.
        let compared = InPlace { resumes: true, ..compared };
        let plan =
            Plan::from(chosen_files::with_effects(compared, restore, &self.files, Returning::default())?);
        let is_approved = proposal::approve(restore.request, &plan)?;
        let Some(part) = plan.in_place.as_ref().filter(|_| is_approved) else { return Ok(None) };

        in_place::verify(restore, part)?;
        Ok(Some(StoppedPods {
            session: &self.session,
            writing: in_place::stop_pods(restore, part)?,
            holders,
        }))
    }
}

/// A [`BackupRestore`] whose pods have ended. No pod starts on the data until it is restored.
#[must_use]
pub struct StoppedPods<'a> {
    session: &'a Session<'a>,
    writing: Writing<'a>,
    holders: Vec<Holder<'a>>,
}

impl StoppedPods<'_> {
    /// Writes the saved files, and lets the pods start. If `exchanged`, the outcome of the caller's own change, is an
    /// error, the restore stays unfinished instead.
    pub fn restore_files(self, exchanged: Result<()>) -> Result<()> {
        let outcome = self.writing.continue_after(exchanged).and_then(Writing::finish);
        drop(self.holders);
        self.session.end(outcome)
    }
}

/// The name of the newest backup of this cluster that has all of `data`, among those whose name `is_wanted`.
pub fn find_backup_of_data(
    config: &Config,
    api: &Connection,
    data: &ApplicationData,
    is_wanted: &dyn Fn(&str) -> bool,
) -> Result<Option<String>> {
    let Repository { restic, catalog, .. } = &Repository::open(config)?;
    let lineage = Lineage::load(api)?;

    let candidates =
        catalog.candidates(Some(&lineage), &data.namespace).filter(|backup| is_wanted(&backup.name));
    for backup in candidates.take(CANDIDATES_MAX) {
        if has_all_data(&Source::read(restic, catalog, backup)?, data) {
            return Ok(Some(backup.name.clone()));
        }
    }
    Ok(None)
}

fn open<'a>(
    config: &Config,
    api: &Connection,
    Repository { restic, catalog, .. }: &'a Repository,
    backup: &str,
    data: &ApplicationData,
    caller: &Caller,
) -> Result<(Source<'a>, Request)> {
    let request = Request {
        backup: backup.to_owned(),
        namespace: Some(data.namespace.clone()),
        consent: terminal::Consent::YES,
        ..Request::default()
    };
    let request = request.on_server(config, &caller.cluster)?;

    let source =
        latest::open(restic, catalog, &Known::load(api)?, &request, |source| Ok(has_data(source, data)))?;
    Ok((source, request))
}

fn select(source: &Source<'_>, data: &ApplicationData) -> Result<ChosenFiles> {
    let mut files = select_saved(source, data);
    let parts = data.elsewhere.iter().map(|part| (part.namespace.clone(), select_saved(source, part)));
    files.elsewhere = parts.filter(|(_, part)| part.has_places()).collect();

    let files = require_places(files, source, data)?;
    Ok(ChosenFiles { application: Some(data.application.clone()), ..files })
}

/// Gives `request` the `files` as its subject, and lets it write to the host paths behind their static volumes, except
/// for paths that can give control of the machine.
///
/// An update or undo has no `--host-paths` flag, but its user has agreed to the restore of the application's data.
fn for_files(request: Request, source: &Source<'_>, files: &ChosenFiles) -> Request {
    let volumes = source.index.static_volumes.iter();
    let own = volumes.filter(|volume| {
        let (namespace, name) = volume.claim();
        files.elsewhere.get(namespace).unwrap_or(files).claims.iter().any(|claim| claim == name)
    });
    let paths = own.map(|volume| volume.path()).filter(|path| !request.controls_machine(path));
    Request { host_paths: paths.map(Into::into).collect(), ..request.with_files(files) }
}
