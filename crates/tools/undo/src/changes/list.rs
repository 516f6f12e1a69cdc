//! Merges the writes to an application's objects with the entries of the journal. Pure.

use std::collections::{BTreeMap, BTreeSet};

use application::image_version::Labels;
use application::jobs::{Job, Kind, Scope, subject_for};
use application::updates::{UpdateOutcome, UpdateSummary};
use application::{Application, ObjectRef};
use erased::Sort;
use history::{Change, ChangeKind, ChangeState, Entry};
use jiff::{SignedDuration, Timestamp};
use recovery::object::Id;

use super::summary;
use crate::story::{Command, Story, UPDATE_CLIENT, is_by_undo, is_by_user};
use crate::timeline::BACKUP_CLIENT;

/// How far a write's time may lie outside the period of a journal entry, and the write still count as that entry's. The
/// entry has the clock of the command's machine, and the write has the server's clock.
const CLOCK_MARGIN: SignedDuration = SignedDuration::from_secs(2);
/// The longest pause between two writes that still count as one undo, if the undo has no journal entry. An undo waits
/// for pods between its writes.
const UNDO_PAUSE_MAX: SignedDuration = SignedDuration::from_mins(2);

/// The list of changes of one application, or of the whole journal: edits of objects, updates, restores, moves and
/// undos.
pub struct Changes {
    /// The changes, the oldest first.
    pub(super) items: Vec<Item>,
    /// The namespace and name of the application. `None` for the list of the whole journal.
    pub(super) application: Option<(String, String)>,
    /// The earliest time that the history of objects covers.
    pub(super) begins: Timestamp,
}

/// One change in the list, with the facts that are needed to undo it.
#[derive(Default)]
pub(super) struct Item {
    pub change: Change,
    /// The journal's records of the change: first that of the whole command (its entry), then those of its steps, the
    /// oldest first. Empty if only the history of objects has the change.
    pub jobs: Vec<Job>,
    /// The change's writes to objects, as indexes into [`Story::entries`].
    writes: Vec<usize>,
    /// When the change last wrote an object, or `None` if it wrote none. An update writes long after its journal entry
    /// was opened, because its backup comes first.
    pub last_write: Option<Timestamp>,
    /// The revision of a write: undoing the change returns the objects to their state just before that write. `None` if
    /// the change has left no object different.
    pub returns_to: Option<u64>,
    /// True if the application had no workload before the change. Such a change cannot be undone, because undo removes
    /// no application.
    pub is_creation: bool,
    /// The objects that the change has created, deleted or left different.
    pub objects: BTreeSet<Id>,
    /// The IDs among `jobs`, the journal's records of this change, whose work a later undo has reversed already.
    pub undone_jobs: BTreeSet<String>,
    /// The ID of the undo that has undone this change, or the change's own ID for an update that has undone itself.
    /// `None` if the change is not undone.
    pub undone_by: Option<String>,
}

impl Changes {
    pub(super) fn new(
        story: &Story,
        begins: Timestamp,
        jobs: &[Job],
        application: Option<&Application>,
        labels: &Labels,
    ) -> Changes {
        let mut items = journal_items(jobs);
        let named = application.map(|application| named_for(&items, application)).unwrap_or_default();
        let is_named = |item: &Item| named.contains(&item.change.id);
        items.retain(|item| is_named(item) || application.is_none_or(|own| item.may_have_written_to(own)));

        add_commands(&mut items, story);
        add_undos(&mut items, story);
        note_creations(&mut items, story);
        items.retain(|item| is_named(item) || application.is_none_or(|own| item.concerns(own)));
        items.order_by_key(|item| item.change.time);

        items.iter_mut().for_each(Item::note_failed_update);
        infer_targets(&mut items, story);
        mark_undone(&mut items);
        name_targets(&mut items);
        for item in &mut items {
            let writes: Vec<&Entry> = item.writes.iter().map(|position| &story.entries[*position]).collect();
            item.change.summary = summary::summarize(item, &writes, labels);
        }

        let application = application.map(|own| (own.namespace.clone(), own.name.clone()));
        Changes { items, application, begins }
    }

    /// Returns the index in `items` of the change that `name` identifies: the ID of one of its journal jobs, or the
    /// revision of one of its writes.
    pub(super) fn find(&self, name: &str) -> Option<usize> {
        self.items.iter().position(|item| item.is_called(name))
    }
}

impl Item {
    fn of_entry(entry: &Job, jobs: &[Job]) -> Item {
        let steps = jobs.iter().filter(|step| step.part_of.as_ref() == Some(&entry.id));
        let jobs: Vec<Job> = std::iter::once(entry).chain(steps).cloned().collect();

        let kind = match entry.kind {
            _ if entry.update.is_some() => ChangeKind::Update,
            Kind::Move => ChangeKind::Move,
            _ if jobs.iter().any(|job| job.kind == Kind::WayBack) => ChangeKind::Undo,
            // The undo of a claim's deletion has no entry but the job that refills the claim.
            Kind::Step if entry.is_from_trash => ChangeKind::Undo,
            // For the undo of an update, Isopod 0.6.0 recorded only the job that restored the files.
            Kind::Step if entry.command.first().is_some_and(|word| word == "undo") => ChangeKind::Undo,
            _ => ChangeKind::Restore,
        };
        let state = match jobs.iter().all(Job::is_finished) {
            false => ChangeState::Unfinished,
            true if entry.is_cancelled => ChangeState::Cancelled,
            true if entry.has_failed => ChangeState::Failed,
            true => ChangeState::Done,
        };

        let time = entry.began.unwrap_or(entry.time);
        let takes_back = jobs.iter().find_map(target_of).map(str::to_owned);
        let change = Change { id: entry.id.clone(), kind, time, state, takes_back, ..Change::default() };
        Item { change, jobs, ..Item::default() }
    }

    fn of_write(kind: ChangeKind, first: &Entry) -> Item {
        let change = Change { id: first.revision.to_string(), kind, time: first.time, ..Change::default() };
        Item { change, ..Item::default() }
    }

    fn add_write(&mut self, story: &Story, position: usize) {
        let write = &story.entries[position];
        self.writes.push(position);
        self.last_write = self.last_write.max(Some(write.time));
        self.change.revisions.push(write.revision);
        self.change.author.get_or_insert_with(|| write.author());
    }

    /// Marks an update as undone if it failed and has set the old images again itself. Such an update has left nothing
    /// to undo.
    fn note_failed_update(&mut self) {
        if self.update().and_then(|update| update.outcome).is_some_and(UpdateOutcome::is_taken_back) {
            (self.returns_to, self.objects) = (None, BTreeSet::new());
            self.undone_by = Some(self.change.id.clone());
        }
    }

    /// The summary of the update that this change is. `None` unless the change is an update with a journal entry.
    pub fn update(&self) -> Option<UpdateSummary> {
        UpdateSummary::of(self.jobs.first()?)
    }

    /// Whether `name` is the ID of one of the change's journal jobs, or the revision of one of its writes. Any of these
    /// identifies the change, because a running command knows only its own steps and writes.
    pub fn is_called(&self, name: &str) -> bool {
        self.jobs.iter().any(|job| job.id == name)
            || name.parse().is_ok_and(|revision: u64| self.change.revisions.contains(&revision))
    }

    /// Returns the change's jobs (records in the journal) that have replaced files, or values of Secrets and
    /// ConfigMaps, which an undo restores. The oldest is first, and cancelled jobs do not count. The jobs of an update
    /// or of an update's undo are left out, because the files that they replaced suit only the other images.
    pub fn reversible_jobs(&self) -> impl Iterator<Item = &Job> {
        let is_alone =
            matches!(&self.jobs[..], [job] if job.is_from_trash || self.change.kind == ChangeKind::Restore);
        self.jobs.iter().filter(move |job| {
            (is_alone || matches!(job.kind, Kind::Restore | Kind::WayBack))
                && has_data(job)
                && !job.is_cancelled
        })
    }

    /// Whether an undo without `--change` skips this change when it looks for the last one. It skips a removal that the
    /// next command has reversed, such as a Compose `down` before an `up`, and that next command only if the two
    /// together have changed nothing. It also skips a restore that was one step of a command which the journal lacks.
    pub fn is_passed_over(&self) -> bool {
        match self.jobs.first() {
            Some(entry) => entry.kind == Kind::Step && self.change.kind == ChangeKind::Restore,
            None => self.returns_to.is_none(),
        }
    }

    fn scopes(&self) -> impl Iterator<Item = &Scope> {
        self.jobs.iter().flat_map(|job| &job.scopes)
    }

    /// Whether the command of this journal entry may have written to the application's objects. The time of a write
    /// alone does not show that, because commands on other applications can run at the same time.
    fn may_have_written_to(&self, application: &Application) -> bool {
        let own = Scope::of(application);
        let mut values = self.jobs.iter().flat_map(|job| &job.values);

        self.scopes().any(|scope| scope.contains(&own))
            || self.jobs.iter().any(|job| job.concerns(application))
            || values.any(|values| {
                application.contains(&ObjectRef::new(&values.kind, &values.namespace, &values.name))
            })
    }

    /// Whether this change belongs in the application's list of changes. It does if it has written the application's
    /// objects or files, and in some cases if it was only aimed at the application.
    fn concerns(&self, application: &Application) -> bool {
        if let Some(update) = self.update().filter(|_| self.writes.is_empty()) {
            return (&update.namespace, &update.application) == (&application.namespace, &application.name);
        }
        if !self.writes.is_empty() || self.jobs.iter().any(|job| job.concerns(application)) {
            return true;
        }

        // A restore's scopes also have the applications that only had to stop for it. An application without workloads
        // does not show which files it uses.
        let own = Scope::of(application);
        let is_of_other_files = self.jobs.iter().any(has_data) && !application.workloads.is_empty();
        let may_have_meant_it = self.change.state != ChangeState::Done;
        !is_of_other_files
            && self.scopes().any(|scope| *scope == own || may_have_meant_it && scope.contains(&own))
    }

    /// Returns how far `time` lies outside the period in which the command of this journal entry ran, or zero within
    /// it. `None` if the change has no journal entry.
    fn distance(&self, time: Timestamp) -> Option<SignedDuration> {
        let last = self.jobs.iter().map(|job| job.time).max()?;
        let end = if self.change.state == ChangeState::Unfinished { time } else { last };
        Some(self.change.time.duration_since(time).max(time.duration_since(end)).max(SignedDuration::ZERO))
    }
}

fn has_data(job: &Job) -> bool {
    !job.places.is_empty() || !job.values.is_empty()
}

/// Returns the ID of the change that the journal's `job` undoes, or `None` if it names none. Isopod 0.6.0 did not store
/// `takes_back`, so there the ID is the last word of the job's command.
fn target_of(job: &Job) -> Option<&str> {
    let named = job.command.last().filter(|word| job.kind == Kind::WayBack && word.starts_with("replaced-"));
    job.takes_back.as_ref().or(named).map(String::as_str)
}

/// Makes a change for each entry of the journal (the record of a whole restore, update, move or undo), together with
/// the entry's steps. A step whose entry has expired counts as an entry itself. The jobs of one restore by Isopod 0.6.0
/// become one change.
fn journal_items(jobs: &[Job]) -> Vec<Item> {
    let is_entry = |job: &&Job| jobs.iter().all(|other| Some(&other.id) != job.part_of.as_ref());

    let mut items: Vec<Item> = Vec::new();
    for entry in jobs.iter().filter(is_entry) {
        match items.last_mut().filter(|last| continues_restore(&last.jobs, entry)) {
            Some(restore) => {
                restore.jobs.push(entry.clone());
                if !entry.is_finished() {
                    restore.change.state = ChangeState::Unfinished;
                }
            }
            None => items.push(Item::of_entry(entry, jobs)),
        }
    }
    items
}

/// Returns the IDs of the journal entries whose commands named the application, and the IDs of their undos. These
/// entries are the application's changes even if all their files belong to its database. `items` must be sorted oldest
/// first.
fn named_for(items: &[Item], application: &Application) -> BTreeSet<String> {
    let subject = subject_for(application);

    let mut named: Vec<&Item> = Vec::new();
    for item in items {
        let target = item.change.takes_back.as_ref();
        if item.jobs.iter().any(|job| job.subjects.contains(&subject))
            || target.is_some_and(|target| named.iter().any(|earlier| earlier.is_called(target)))
        {
            named.push(item);
        }
    }
    named.into_iter().map(|item| item.change.id.clone()).collect()
}

/// Whether `next` is a further job of the restore that has run `jobs`. Isopod 0.6.0 restored a namespace in several
/// jobs on different volumes or host paths, without a journal entry that groups them.
fn continues_restore(jobs: &[Job], next: &Job) -> bool {
    let is_of_0_6_0 = |job: &Job| job.kind == Kind::Restore && job.began.is_none() && !job.is_cancelled;
    let mut places = jobs.iter().flat_map(|job| &job.places);

    is_of_0_6_0(next)
        && !next.places.is_empty()
        && jobs.iter().all(|job| is_of_0_6_0(job) && job.command == next.command)
        && !places.any(|place| next.places.iter().any(|own| own.key == place.key))
}

/// Returns the index in `items` of the journal entry whose command has made `write`, judging by the write's client and
/// time. `None` if no entry fits.
fn entry_of_write(items: &[Item], write: &Entry) -> Option<usize> {
    let is_by_update = write.client == UPDATE_CLIENT;
    if !is_by_update && !is_by_undo(write) && write.client != BACKUP_CLIENT {
        return None;
    }

    let candidates = items.iter().enumerate().filter(|(_, item)| {
        item.change.state != ChangeState::Cancelled
            && (!is_by_update || item.change.kind == ChangeKind::Update)
    });
    let near = candidates.filter_map(|(index, item)| {
        let distance = item.distance(write.time).filter(|distance| *distance <= CLOCK_MARGIN)?;
        Some((distance, std::cmp::Reverse(item.change.time), index))
    });
    near.min().map(|(_, _, index)| index)
}

/// Adds the writes of users and of updates to `items`. The writes of each command join the command's journal entry, or
/// become a new item if there is none.
fn add_commands(items: &mut Vec<Item>, story: &Story) {
    for Command { writes, returns_to, objects } in story.changes() {
        let first = &story.entries[writes[0]];
        let is_by_one_client = writes.iter().all(|position| story.entries[*position].client == first.client);

        let index = entry_of_write(items, first).filter(|_| is_by_one_client).unwrap_or_else(|| {
            let kind = if first.client == UPDATE_CLIENT { ChangeKind::Update } else { ChangeKind::Objects };
            items.push(Item::of_write(kind, first));
            items.len() - 1
        });

        let item = &mut items[index];
        writes.into_iter().for_each(|position| item.add_write(story, position));
        item.returns_to = item.returns_to.or(returns_to.map(|position| story.entries[position].revision));
        item.objects.extend(objects);
    }
}

/// Adds the writes of undos, and of restores that recreate objects, to `items`: each to the change of its journal
/// entry, or else to a new change. Without an entry, an undo that has left no object different is dropped. An undo has
/// no entry if it was of a single object, if its user may not write the journal, or if Isopod 0.6.0 made it.
fn add_undos(items: &mut Vec<Item>, story: &Story) {
    let mut writes_by_item: BTreeMap<usize, Vec<usize>> = BTreeMap::new();
    let mut running: Option<(usize, Timestamp)> = None;

    for (position, write) in story.entries.iter().enumerate() {
        if !is_by_undo(write) {
            running = running.filter(|_| !is_by_user(write));
            continue;
        }

        let continued = running.filter(|(_, last)| write.time <= *last + UNDO_PAUSE_MAX);
        let index = entry_of_write(items, write).or(continued.map(|(index, _)| index)).unwrap_or_else(|| {
            items.push(Item::of_write(ChangeKind::Undo, write));
            items.len() - 1
        });
        running = items[index].jobs.is_empty().then_some((index, write.time));
        writes_by_item.entry(index).or_default().push(position);
    }

    for (index, writes) in writes_by_item {
        let item = &mut items[index];
        let objects = story.changed_objects(&writes);
        if !objects.is_empty() {
            item.returns_to.get_or_insert(story.entries[writes[0]].revision);
        }
        if !objects.is_empty() || !item.jobs.is_empty() {
            writes.into_iter().for_each(|position| item.add_write(story, position));
        }
        item.objects.extend(objects);
    }
    items.retain(|item| !item.jobs.is_empty() || !item.writes.is_empty());
}

fn note_creations(items: &mut [Item], story: &Story) {
    let ids = story.ids();
    for item in items {
        let position = item.returns_to.and_then(|revision| story.position_of(revision));
        item.is_creation = position.is_some_and(|position| !story.has_workload_before(&ids, position));
    }
}

/// For each undo that does not record which change it has undone, infers that from the history: the latest changes
/// whose objects the undo has left as they were before.
fn infer_targets(items: &mut [Item], story: &Story) {
    for index in 0..items.len() {
        let (earlier, rest) = items.split_at_mut(index);
        let undo = &mut rest[0];
        let is_unnamed = undo.change.kind == ChangeKind::Undo && undo.change.takes_back.is_none();
        let Some(&last) = undo.writes.iter().max().filter(|_| is_unnamed) else { continue };

        // The changes that came after an undone change, and whose objects the undo has overwritten too.
        let mut overwritten: Vec<&mut Item> = Vec::new();
        // The undo's objects for which no undone change has been found yet.
        let mut unexplained = undo.objects.clone();
        for item in earlier.iter_mut().rev().filter(|item| item.change.kind != ChangeKind::Undo) {
            let Some(first) = item.returns_to.and_then(|revision| story.position_of(revision)) else {
                continue;
            };
            let is_candidate = item.undone_by.is_none()
                && item.change.kind != ChangeKind::Restore
                && !item.objects.is_disjoint(&undo.objects);

            if is_candidate && story.is_as_before(&item.objects, first, last) {
                undo.change.takes_back = Some(item.change.id.clone());
                unexplained.retain(|id| !item.objects.contains(id));
                for reverted in overwritten.drain(..).chain([item]) {
                    reverted.undone_by = Some(undo.change.id.clone());
                }
            } else if unexplained.is_empty() {
                break;
            } else if is_candidate && item.objects.is_subset(&undo.objects) {
                overwritten.push(item);
            }
        }
    }
}

/// Marks the changes that have been undone. An undo counts only if it has succeeded, and has not been undone itself.
fn mark_undone(items: &mut [Item]) {
    for index in (0..items.len()).rev() {
        let undo = &items[index];
        let by = undo.change.id.clone();
        if undo.change.kind != ChangeKind::Undo {
            continue;
        }
        if undo.change.state != ChangeState::Done || undo.undone_by.is_some() {
            let inferred = items.iter_mut().filter(|item| item.undone_by.as_ref() == Some(&by));
            inferred.for_each(|item| item.undone_by = None);
            continue;
        }

        let names: Vec<String> = undo.jobs.iter().filter_map(target_of).map(str::to_owned).collect();
        for name in names {
            let Some(item) = items.iter_mut().find(|item| item.is_called(&name)) else { continue };
            let is_one_job = item.reversible_jobs().any(|job| job.id == name);
            item.undone_jobs.insert(name);
            if !is_one_job || item.reversible_jobs().all(|job| item.undone_jobs.contains(&job.id)) {
                item.undone_by = Some(by.clone());
            }
        }
    }

    for item in items.iter_mut().filter(|item| item.undone_by.is_some()) {
        if matches!(item.change.state, ChangeState::Done | ChangeState::Failed) {
            item.change.state = ChangeState::TakenBack;
        }
    }
}

/// Sets each undo's `takes_back` to the ID under which the list shows the undone change, instead of the name of one of
/// that change's steps or writes.
fn name_targets(items: &mut [Item]) {
    for index in 0..items.len() {
        let Some(name) = &items[index].change.takes_back else { continue };
        if let Some(id) = items.iter().find(|item| item.is_called(name)).map(|item| item.change.id.clone()) {
            items[index].change.takes_back = Some(id);
        }
    }
}
