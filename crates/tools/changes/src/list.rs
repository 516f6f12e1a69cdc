//! Merges the writes to an application's objects with the entries of the journal. Pure.

use std::collections::BTreeSet;

use application::Application;
use application::image_version::Labels;
use erased::Sort;
use history::{ChangeKind, Entry, Stamp};
use jiff::Timestamp;
use journal::Journal;
use journal::updates::UpdateSummary;

use crate::item::Item;
use crate::story::{Command, Story, UPDATE_CLIENT, is_by_undo, is_by_user};
use crate::{summary, undone, upgrade_from_0_7};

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

impl Changes {
    pub(super) fn new(
        mut story: Story,
        begins: Timestamp,
        journal: &Journal,
        application: Option<&Application>,
        labels: &Labels,
    ) -> Changes {
        let mut items: Vec<Item> = journal.entries().map(Item::of_entry).collect();
        if let Some(application) = application {
            stamp_wrapped_writes(&mut story.entries, &items, application);
        }
        let writers =
            items.iter().filter(|item| application.is_some_and(|own| item.may_have_written_to(own)));
        upgrade_from_0_7::stamp_writes(&mut story.entries, &Vec::from_iter(writers.filter_map(Item::period)));
        let story = &story;

        add_commands(&mut items, story);
        add_undos(&mut items, story);
        note_creations(&mut items, story);
        if let Some(application) = application {
            let named = named_for(&items, application);
            items.retain(|item| named.contains(&item.change.id) || item.concerns(application));
        }
        items.iter_mut().for_each(|item| item.correct_time(story));
        items.order_by_key(|item| item.change.time);

        items.iter_mut().for_each(Item::note_failed_update);
        undone::mark(&mut items, story);
        for item in &mut items {
            let writes: Vec<&Entry> = item.writes.iter().map(|position| &story.entries[*position]).collect();
            item.change.summary = summary::summarize(item, &writes, labels);
            if let Some(position) = item.returns_to.and_then(|revision| story.position_of(revision)) {
                item.returning_images = story.images_before(position, &item.objects);
            }
        }

        let application = application.map(|own| (own.namespace.clone(), own.name.clone()));
        Changes { items, application, begins }
    }

    /// Returns the index in `items` of the change that `name` identifies: the ID of its entry or of a step, or the
    /// revision of one of its writes.
    pub(super) fn find(&self, name: &str) -> Option<usize> {
        self.items.iter().position(|item| item.is_called(name))
    }
}

/// Gives an update's stamp to the application's `writes` that users made while the update's wrapped command ran.
fn stamp_wrapped_writes(writes: &mut [Entry], items: &[Item], application: &Application) {
    for item in items {
        let is_own = |update: &UpdateSummary| update.is_of(&application.namespace, &application.name);
        let Some(run) = item.update().filter(is_own).and_then(|update| update.wrapped_run) else { continue };

        for write in writes.iter_mut().filter(|write| run.contains(write.revision) && is_by_user(write)) {
            write.stamp.get_or_insert_with(|| Stamp { id: item.change.id.clone(), undoes_since: None });
        }
    }
}

/// Returns the IDs of the journal entries whose commands named the application, and the IDs of their undos. These
/// entries are the application's changes even if all their files belong to its database. `items` must be sorted oldest
/// first.
fn named_for(items: &[Item], application: &Application) -> BTreeSet<String> {
    let subject = application.subject();

    let mut named: Vec<&Item> = Vec::new();
    for item in items {
        let target = item.targets.first();
        if item.subjects().any(|own| *own == subject)
            || target.is_some_and(|target| named.iter().any(|earlier| earlier.is_called(target)))
        {
            named.push(item);
        }
    }
    named.into_iter().map(|item| item.change.id.clone()).collect()
}

/// Returns the change that the stamp of `write` names, or else a new change of this `kind`.
fn item_of<'a>(items: &'a mut Vec<Item>, story: &Story, write: &Entry, kind: ChangeKind) -> &'a mut Item {
    match items.iter().position(|item| item.owns(story, write, kind)) {
        Some(index) => &mut items[index],
        None => items.push_mut(Item::of_write(kind, write)),
    }
}

/// Adds the writes of users and of updates to `items`.
fn add_commands(items: &mut Vec<Item>, story: &Story) {
    for Command { writes, returns_to, objects } in story.changes() {
        let first = &story.entries[writes[0]];
        let kind = if first.client == UPDATE_CLIENT { ChangeKind::Update } else { ChangeKind::Objects };
        let item = item_of(items, story, first, kind);

        writes.into_iter().for_each(|position| item.add_write(story, position));
        item.returns_to = item.returns_to.or(returns_to.map(|position| story.entries[position].revision));
        item.objects.extend(objects);
    }
}

/// Adds the writes of undos and restores to `items`. An undo without a journal entry is dropped if it has left no
/// object different. An undo has no entry if it was of a single object, or if its user may not write the journal.
fn add_undos(items: &mut Vec<Item>, story: &Story) {
    for (position, write) in story.entries.iter().enumerate().filter(|(_, write)| is_by_undo(write)) {
        item_of(items, story, write, ChangeKind::Undo).add_write(story, position);
    }

    for item in items.iter_mut() {
        let mut writes = item.writes.clone();
        writes.retain(|position| is_by_undo(&story.entries[*position]));

        let objects = story.changed_objects(&writes);
        if !objects.is_empty() {
            item.returns_to.get_or_insert(story.entries[writes[0]].revision);
        }
        item.objects.extend(objects);
    }
    items.retain(|item| {
        item.change.kind != ChangeKind::Undo || item.entry.is_some() || !item.objects.is_empty()
    });
}

fn note_creations(items: &mut [Item], story: &Story) {
    let ids = story.ids();
    for item in items {
        let position = item.returns_to.and_then(|revision| story.position_of(revision));
        item.is_creation = position.is_some_and(|position| !story.has_workload_before(&ids, position));
    }
}
