//! Writes saved files into volumes and host paths, as a step of [`recovery::executor`].

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use journal::{Action, Journal, Place, Source};
use recovery::connection::Connection;
use recovery::executor::{Executor, PlannedStep, Stop, Stopped};
use recovery::mounts::{self, Mount};
use recovery::projects::Project;
use recovery::restore_from_trash::note_displaced;
use recovery::roots::{HostPath, Root};
use recovery::typed::Namespace;
use recovery::wait::Wait;
use recovery::{holds, say};
use volume_copy::awaited::Hold;
use volume_copy::{aside, client};

use super::keeping::Displaced;
use super::occupied;
use super::plan::in_place::{InPlace, Purpose, Rewrite};
use super::plan::occupant::{path_receipt, volume_receipt};
use super::request::Request;
use super::source::Restore;
use crate::files::{Changes, Destination, Files, Keeping, Selection};

/// The warning for a user who later restores the files that the undo of an update has replaced.
pub(crate) const UPDATED_FILES: &str = "those files are as the newer images left them, and return only under those \
    images. After an undo, undoing it brings back both. After a failed update, first run isopod update with --retry";

/// A volume or host path that a restore writes to, together with the saved files that it gets.
#[derive(Clone)]
pub struct Target<'a> {
    pub files: Files<'a>,
    /// The volume or host path that gets the files.
    pub root: Root,
    /// The identity (a value that tells it from a later one at the same path) of the directory or file that is at
    /// `root` now, and must be moved aside before the write. `None` if nothing has to be moved.
    pub occupant: Option<String>,
}

/// The selection that makes a target equal to the backup: all saved files are written, and other files are deleted.
pub fn everything() -> Selection {
    Selection { remove_extra: true, ..Selection::default() }
}

impl<'a> Target<'a> {
    pub fn new(files: Files<'a>, root: Root) -> Target<'a> {
        Target { files, root, occupant: None }
    }

    /// The target's volume or host path, as a destination that is compared or written through its node. `keeping` says
    /// where the files go that a write replaces.
    pub fn destination<'b>(&'b self, restore: &Restore<'b>, keeping: Keeping) -> Destination<'b> {
        Destination::Node(restore.api, &self.root, keeping)
    }

    /// Fails if the target is a host path whose symbolic links lead to a path that the request does not allow. A pod
    /// may have planted such a link, to have files written there.
    pub fn check_links(&self, restore: &Restore<'_>) -> Result<()> {
        let Root::Host(host) = &self.root else { return Ok(()) };
        let real =
            super::survey::host_path_state(restore.api, host)?.real_path.to_string_lossy().into_owned();
        ensure!(
            real == host.path || restore.request.allows(&real),
            "{host} leads to {real:?}. If that is right, name it in --host-paths"
        );
        Ok(())
    }

    /// Writes the selected files that differ from the backup. Records in `place`, the target's record in the journal,
    /// which replaced files the node has kept.
    fn write(
        &self,
        restore: &Restore<'_>,
        selection: &Selection,
        keeping: Keeping,
        place: &mut Place,
    ) -> Result<()> {
        let Restore { lock, source, request, .. } = *restore;
        lock.verify()?;
        self.check_links(restore)?;

        self.move_aside(restore, place)?;
        // The receipt is also written beforehand, so that a repeated command recognizes a half-written directory. A
        // restore that deletes extra files needs no such proof, and its replaced files keep the earlier receipt.
        if !selection.remove_extra {
            self.store_receipt(restore, selection)?;
        }

        let changes = self.files.restore(&self.destination(restore, keeping), selection);
        let changes = changes.with_context(|| format!("cannot restore {}", self.root))?;
        self.finish_keeping(restore, place)?;
        self.store_receipt(restore, selection)?;

        source.damaged.set(source.damaged.get() + changes.damaged.count);
        let label = self.root.to_string();
        report(&label, &label, &self.files, &changes, request)?;
        restore.record_filled(&place.key)?;
        self.advise_compose(restore)
    }

    /// Tells the user to run `compose up` if the restored host path contains a Compose project's files. Only that
    /// command reads Compose files and files of variables.
    fn advise_compose(&self, restore: &Restore<'_>) -> Result<()> {
        let Root::Host(host) = &self.root else { return Ok(()) };
        // A whole cluster is restored with the objects that were made from those files.
        if restore.request.is_whole_cluster() {
            return Ok(());
        }

        for project in restore
            .api
            .list_all::<Namespace>()
            .wait()?
            .iter()
            .filter_map(|scope| Project::of(&scope.metadata))
        {
            if project.files.iter().any(|file| Path::new(file).starts_with(&host.path)) {
                let command = application::advice::isopod("compose up");
                say!(
                    "note: to apply the settings in {}, run in {}: {command}",
                    host.path,
                    project.directory().display()
                );
            }
        }
        Ok(())
    }

    /// Has the node put the files that the write has replaced into its trash, and records that in the journal's
    /// `place`.
    fn finish_keeping(&self, restore: &Restore<'_>, place: &mut Place) -> Result<()> {
        let root = &self.root;
        let kept = client::finish_keeping(restore.api.connect(root.node())?, root.place())
            .with_context(|| format!("cannot put the replaced files of {root} into the trash"))?;

        note_displaced(place, &kept);
        Ok(())
    }

    /// Has the node move aside the directory or file that is in the target's way (`occupant`), if there is one, and
    /// records the new name in the journal's `place`.
    fn move_aside(&self, restore: &Restore<'_>, place: &mut Place) -> Result<()> {
        let Target { files, root, occupant: Some(identity) } = self else { return Ok(()) };
        let connection = restore.api.connect(root.node())?;
        let moved = client::move_aside(connection, root.path().as_ref(), identity, files.content.bytes)
            .with_context(|| format!("cannot move {root} aside"))?;

        say!("moved {root} to {}, where it stays until you delete it", moved.path.display());
        place.kept = aside::name_at(&moved.path).map(str::to_owned);
        Ok(())
    }

    /// Stores a receipt for the target: a note of the saved volume or directory whose files it has got, by which later
    /// restores recognize it. Does nothing if only some paths are selected, because a few files do not make a directory
    /// the saved one.
    fn store_receipt(&self, restore: &Restore<'_>, selection: &Selection) -> Result<()> {
        let Restore { api, source, .. } = *restore;
        let file = &self.files.content.file;
        if !selection.paths.is_empty() {
            return Ok(());
        }

        if let Some(volume) = self.root.mounted() {
            let mount = Mount::find(api, volume.clone())?.context("the volume is no longer mounted")?;
            let receipt = path_receipt(self.files.content.identity.as_deref(), &mount.identity());
            return mounts::set_receipt(api, volume, Some(receipt));
        }
        if let Root::Host(host) = &self.root {
            let copy = source.paths.iter().find(|copy| copy.saved.content.file == *file);
            return copy.map_or(Ok(()), |copy| occupied::store_receipt(api, copy, host));
        }
        if let Some(copy) = source.copies.iter().find(|copy| copy.saved.content.file == *file) {
            let receipt = volume_receipt(&source.backup.name, copy.saved.volume.name());
            client::set_receipt(api.connect(self.root.node())?, self.root.place(), &receipt)?;
        }
        Ok(())
    }

    /// Reads the selected files from the backup, and fails if any is damaged. With `--partial` it reads nothing,
    /// because the restore would go on anyway.
    pub fn verify(&self, selection: &Selection, request: &Request) -> Result<()> {
        if !request.partial {
            let damaged = self.files.check_selected(selection)?;
            ensure!(
                damaged.count == 0,
                "the backup of {} has damaged files: {damaged}. To restore the rest, add --partial",
                self.root
            );
        }
        Ok(())
    }
}

/// Builds the executor's step (a journal record, with the pods to `stop`) for writing the `targets`. It does not run
/// the step. The step also lists the Secrets and ConfigMaps whose values the restore has replaced so far.
pub fn work<'a>(
    restore: &Restore<'_>,
    targets: &'a [Target<'_>],
    selection: &Selection,
    stop: Stop,
) -> PlannedStep<'a> {
    let roots = targets.iter().map(|target| &target.root).collect();

    let mut work = PlannedStep::new(Action::Restore(source(restore)), restore.command(), roots, stop);
    work.step.part_of = restore.entry_id();
    work.step.places.iter_mut().for_each(|place| place.paths.clone_from(&selection.paths));
    work.step.values = restore.source.replaced_values.borrow().clone();
    work
}

fn source(restore: &Restore<'_>) -> Source {
    Source::Backup(restore.source.backup.name.clone())
}

/// Writes the selected files into the `targets`, as one step of a larger restore that has changed other things already.
/// `stop` says which pods are stopped meanwhile.
pub fn write(restore: &Restore<'_>, targets: &[Target<'_>], selection: &Selection, stop: Stop) -> Result<()> {
    if targets.is_empty() {
        return Ok(());
    }

    let was_empty = stop == Stop::RunningPods;
    let moves_aside = targets.iter().any(|target| target.occupant.is_some());
    let mut work = work(restore, targets, selection, if moves_aside { Stop::AllPods } else { stop });
    work.step.begin_changes();
    work.step.places.iter_mut().for_each(|place| place.was_empty = was_empty);
    if was_empty && !moves_aside || restore.request.is_whole_cluster() {
        work.step.action = Action::Fill(source(restore));
    }
    Writing::begin(restore, work, targets, selection, true)?.finish()
}

/// The places that the `plan` restores in place, with their saved files.
fn targets<'a>(restore: &Restore<'a>, plan: &InPlace) -> Result<Vec<Target<'a>>> {
    let mut targets = Vec::new();
    for Rewrite { root, backup, file, .. } in &plan.rewrites {
        targets.push(Target::new(restore.source.find_files(backup, file)?, root.clone()));
    }
    Ok(targets)
}

/// Fails if the `plan` would stop pods for saved files that are damaged.
pub fn verify(restore: &Restore<'_>, plan: &InPlace) -> Result<()> {
    if !plan.stops_pods() {
        return Ok(());
    }
    targets(restore, plan)?.iter().try_for_each(|target| target.verify(&plan.selection(), restore.request))
}

/// Begins the step for the `plan`: stops the pods, saves the present files, and replaces the values of Secrets.
pub fn stop_pods<'a>(restore: &Restore<'a>, plan: &InPlace) -> Result<Writing<'a>> {
    restore.lock.verify()?;
    let (targets, selection) = (&targets(restore, plan)?, &plan.selection());

    let mut work =
        work(restore, targets, selection, if plan.stops_pods() { Stop::AllPods } else { Stop::NoPods });
    work.step.values = plan.values.in_journal();
    for (place, rewrite) in work.step.places.iter_mut().zip(&plan.rewrites) {
        place.static_claim = rewrite.claim.clone().filter(|_| place.claim.is_none());
    }

    match &plan.purpose {
        Purpose::Restore => {}
        Purpose::PartOf(caller) => {
            work.step.action = Action::Fill(source(restore));
            work.step.command.clone_from(&caller.command);
            work.step.part_of = Some(caller.entry.clone());
            work.step.caveat = Some(UPDATED_FILES.to_owned());
        }
        Purpose::Undo(step) => {
            work.step.action = Action::Undo(source(restore));
            work.step.command = ["trash", "restore", &step.id].map(str::to_owned).into();
            work.step.undoes = Some(step.id.clone());
            for place in &mut work.step.places {
                let restored = step.places.iter().find(|restored| restored.key == place.key);
                place.static_claim = restored.and_then(|restored| restored.static_claim.clone());
            }
        }
    }

    // An interrupted attempt may have begun a backup of the replaced files, which this one has to go on with.
    let journal = Journal::load(restore.api)?;
    let continues = plan.roots().iter().any(|root| journal.unfinished(&root.key()).is_some());
    let writing = Writing::begin(restore, work, targets, selection, continues || !plan.changes_nothing())?;
    // The executor does not count a step that stops no pods as a change.
    writing.continue_after(restore.begin_changes().and_then(|()| restore.write_values(&plan.values)))
}

/// A step whose pods are stopped, and whose present files are saved. Only the new files are still to be written.
#[must_use]
pub struct Writing<'a> {
    restore: Restore<'a>,
    targets: Vec<Target<'a>>,
    selection: Selection,
    keeping: Keeping,
    stopped: Stopped<'a>,
}

impl<'a> Writing<'a> {
    /// Has the executor begin `work` and stop the pods, and saves the files that the `targets` will lose. Unless
    /// the caller `expects_changes`, no backup is made, and the nodes keep any files that have changed meanwhile.
    pub fn begin(
        restore: &Restore<'a>,
        work: PlannedStep<'_>,
        targets: &[Target<'a>],
        selection: &Selection,
        expects_changes: bool,
    ) -> Result<Writing<'a>> {
        targets.iter().try_for_each(|target| target.check_links(restore))?;

        // Where no file is in the way, the node keeps any files that turn up meanwhile. A new file system has no files
        // to keep.
        let displaces = work.stop == Stop::AllPods && work.step.places.iter().any(|place| !place.was_empty);
        let displaced = displaces
            .then(|| Displaced::prepare(restore, targets, selection, expects_changes))
            .transpose()?;
        let fills_mounts = !displaces
            && targets.iter().all(|target| target.root.mounted().is_some())
            && work.stop != Stop::NoPods;

        let mut writing = Writing {
            restore: *restore,
            targets: targets.to_vec(),
            selection: selection.clone(),
            keeping: if restore.request.overwrite || fills_mounts {
                Keeping::Nowhere
            } else {
                Keeping::OnNode
            },
            stopped: Executor::on_server(restore.api, restore.check, restore.lock).stop(work)?,
        };
        let saved = writing.save(displaced);
        writing.continue_after(saved)
    }

    fn save(&mut self, displaced: Option<Displaced<'_>>) -> Result<()> {
        let Stopped { step, found, .. } = &mut self.stopped;
        if let Some(displaced) = displaced {
            self.keeping = displaced.save(step, *found)?;
            step.keeps_on_nodes = self.keeping == Keeping::OnNode;
        }
        step.keeps_on_nodes |= self.targets.iter().any(|target| target.occupant.is_some());
        self.stopped.begin_writing()
    }

    /// Fails the step if `outcome`, the result of a change while its pods are stopped, is an error.
    pub fn continue_after(self, outcome: Result<()>) -> Result<Writing<'a>> {
        match outcome {
            Ok(()) => Ok(self),
            Err(error) => Err(self.stopped.fail(error)),
        }
    }

    /// Writes the files, and lets the pods start again.
    pub fn finish(self) -> Result<()> {
        let Writing { restore, targets, selection, keeping, mut stopped } = self;
        let mut places = targets.iter().zip(&mut stopped.step.places);
        let written =
            places.try_for_each(|(target, place)| target.write(&restore, &selection, keeping, place));
        stopped.end(written)
    }
}

/// Tells the user what has been restored. `origin` names where the `files` were saved from, and `label` where they were
/// written. Fails if files were damaged, unless `--partial` is set.
pub fn report(
    origin: &str,
    label: &str,
    files: &Files<'_>,
    changes: &Changes,
    request: &Request,
) -> Result<()> {
    if changes.damaged.count > 0 {
        request.tolerate::<()>(Err(anyhow::anyhow!(
            "the backup of {origin} has damaged files: {}",
            changes.damaged
        )))?;
    }
    if let Some(why) = &files.content.report.inconsistent {
        say!("warning: the copy of {origin} is not consistent: {why}");
    }

    let extent = if changes.damaged.count > 0 { " in part" } else { "" };
    say!(
        "restored {label}{extent}: {}, as of {}",
        terminal::size(changes.bytes),
        files.backup.began.strftime("%F %R UTC")
    );
    Ok(())
}

/// Lets pods use a host path that the plan leaves with its present files, and drops an interrupted restore of it from
/// the journal. Pods go on waiting if that restore has half overwritten the files.
pub fn release_kept(api: &Connection, host: &HostPath) -> Result<()> {
    for path in abandon(&mut Journal::load(api)?, host) {
        holds::set_on_path(api, &host.node, &path, Hold::Released)?;
    }
    Journal::edit(api, |journal| drop(abandon(journal, host))).map(drop)
}

/// Drops the unfinished restore of `host` from the `journal`, unless that restore was overwriting existing files, which
/// are half written by now. Returns the paths to release: `host`'s path and those that the dropped restore made pods
/// wait for, unless an unfinished step still needs them closed.
fn abandon(journal: &mut Journal, host: &HostPath) -> BTreeSet<String> {
    let abandoned = journal.abandon(|_, place| place.key == host.key() && place.was_empty);
    let held = abandoned.into_iter().flat_map(|place| place.held).chain([host.path.clone()]);
    held.filter(|path| !journal.unfinished_places().any(|other| other.held.contains(path))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeping_a_path_ends_its_displacement_but_no_restore_in_place_or_other_restore() {
        let host = HostPath { node: "a".into(), path: "/srv/data".into() };
        for (key, was_empty, released_and_left) in
            [(host.key(), true, [2, 0]), (host.key(), false, [0, 1]), ("other".into(), true, [0, 1])]
        {
            let held = ["/srv".to_owned(), host.path.clone()].into();
            let place = Place { key, was_empty, held, ..Place::default() };
            let mut journal =
                journal::testing::journal(serde_json::json!({"replaced-1": {"places": [place]}}));

            let released = abandon(&mut journal, &host).len();
            assert_eq!([released, journal.unfinished_places().count()], released_and_left);
        }
    }
}
