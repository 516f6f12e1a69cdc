//! Puts a change into a few words. Pure.

use std::collections::BTreeSet;

use application::image_version::{Labels, short_name};
use history::{Action, ChangeKind, Entry};
use recovery::object::Id;

use crate::item::Item;
use crate::story::project;
use crate::timeline;

/// How many objects, fields or volumes a summary names before it says "and N more".
const NAMES_MAX: usize = 2;

/// Returns the one-line summary of a change, such as `changed deployment/web (image)` or
/// `restore of shop/db from backup 2026-05-01`. `writes` are the change's writes to objects, and `labels` has the
/// version labels of images.
pub(super) fn summarize(item: &Item, writes: &[&Entry], labels: &Labels) -> String {
    let change = &item.change;
    let objects = describe_objects(&item.objects, writes);
    let places = item.steps().flat_map(|step| &step.places).map(|place| place.label.clone());
    let values = item.steps().flat_map(|step| &step.values);
    let values = values.map(|values| format!("{}/{}", values.kind.to_lowercase(), values.name));
    let subjects = item.subjects().cloned();
    let data = join_first_names(subjects.chain(places).chain(values).collect());

    if let Some(update) = item.update().filter(|update| !update.changes.is_empty()) {
        let images = update.changes.iter().map(|image| {
            labels.labelled_name(&image.new, &image.old).unwrap_or_else(|| short_name(&image.new, &image.old))
        });
        return format!("update to {}", join_first_names(images.collect()));
    }

    let word = change.kind.word();
    let subject = match (change.kind, &change.undoes) {
        (ChangeKind::Objects, _) => return objects,
        (ChangeKind::Undo, Some(target)) => return format!("undo of {target}"),
        (ChangeKind::Update | ChangeKind::Undo, _) if !objects.is_empty() => {
            return format!("{word} that {objects}");
        }
        _ if data.is_empty() => word.to_owned(),
        _ => format!("{word} of {data}"),
    };

    let of_steps = || item.steps().find_map(journal::Step::source_backup);
    match item
        .entry
        .as_ref()
        .and_then(journal::Entry::backup)
        .or_else(of_steps)
        .filter(|_| change.kind == ChangeKind::Restore)
    {
        Some(backup) => format!("{subject} from backup {backup}"),
        None => subject,
    }
}

/// Says what `writes` did to each of the `changed` objects, such as `created service/web`. If `changed` is empty
/// because no object differs in the end, it describes all written objects.
fn describe_objects(changed: &BTreeSet<Id>, writes: &[&Entry]) -> String {
    let written = writes.iter().filter(|write| !write.namespace.is_empty()).map(|write| timeline::id(write));
    let ids: BTreeSet<Id> = written.filter(|id| changed.is_empty() || changed.contains(id)).collect();

    let descriptions = ids.into_iter().map(|id| {
        let own: Vec<&Entry> = writes.iter().copied().filter(|write| timeline::id(write) == id).collect();
        let is_new = own.first().is_some_and(|write| write.action == Action::Created);
        let is_gone = own.last().is_some_and(|write| write.action.is_deletion());

        let paths = own.iter().flat_map(|write| &write.changes).map(|change| change.path.as_str());
        let fields = join_first_names(
            paths.filter(|path| !project::is_bookkeeping(path)).filter_map(field_name).collect(),
        );
        match (is_gone, is_new) {
            (true, _) => format!("deleted {id}"),
            (_, true) => format!("created {id}"),
            _ if fields.is_empty() => format!("changed {id}"),
            _ => format!("changed {id} ({fields})"),
        }
    });
    join_first_names(descriptions.collect())
}

/// Returns a short name for a changed field: its environment variable, its key in `data`, or the last part of its path.
/// `None` for metadata, which tools write in addition to the change that their user meant.
fn field_name(path: &str) -> Option<String> {
    if path.contains("metadata.") {
        return None;
    }

    let variable = path.split_once("env[").and_then(|(_, rest)| rest.split(']').next());
    let key = path.strip_prefix("data.").or_else(|| path.strip_prefix("data[")?.strip_suffix(']'));
    let list = path.strip_suffix(']').and_then(|rest| rest.rsplit_once('[')).map(|(list, _)| list);
    variable.or(key).or(list.unwrap_or(path).rsplit('.').next()).map(str::to_owned)
}

/// Joins the first [`NAMES_MAX`] distinct names, and counts the others, as in `a, b and 3 more`.
fn join_first_names(mut names: Vec<String>) -> String {
    let mut seen = BTreeSet::new();
    names.retain(|name| seen.insert(name.clone()));

    let more = names.len().saturating_sub(NAMES_MAX);
    names.truncate(NAMES_MAX);
    if more > 0 { format!("{} and {more} more", names.join(", ")) } else { names.join(", ") }
}
