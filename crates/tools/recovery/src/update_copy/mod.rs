//! The copy of an application's data that an update leaves on the nodes, if it cannot use a backup repository.
//!
//! Each place (a volume or host path) is copied within its own node, and is then an item of that node's trash. The items
//! share one [`CopyName`]. [`Copying`] makes them, and [`Restoring`] moves them back into their places, which uses them
//! up. Both need only the API, and block.

mod copying;
mod name;
mod restoring;

use std::collections::BTreeSet;

use anyhow::Result;
use futures::StreamExt as _;
use journal::{Journal, Source, Step};

pub use self::copying::{Copying, Original};
pub use self::name::CopyName;
pub use self::restoring::{Restoring, StoppedPods};
use crate::connection::Connection;
use crate::node_directories::{self, LIST_TIMEOUT, PARALLEL_REQUESTS};
use crate::trash::item::DeletedVolume;
use crate::wait::Wait;

/// Whether the data that an update has saved can return.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum SavedDataState {
    Restorable,
    /// It may exist, but this user or machine cannot reach it now.
    OutOfReach,
    /// It has expired, or was erased. A copy on the nodes is also gone once it has been restored.
    Gone,
}

/// How messages call the saved data of this name, such as `backup 20270109-155106-1f3a`.
pub fn describe(saved_data: &str) -> String {
    match CopyName::parse(saved_data) {
        Some(name) => format!("the copy {name}"),
        None if is_backup(saved_data) => format!("backup {saved_data}"),
        None => format!("the trash ({saved_data})"),
    }
}

/// Whether the saved data of this name is in the repository, and not on the nodes. See [`CopyName::find`].
pub fn is_backup(saved_data: &str) -> bool {
    CopyName::parse(saved_data).is_none() && !saved_data.starts_with("replaced-")
}

/// The name of the backup, or of the update's copy, whose files `step` restores.
pub fn restored_by(step: &Step) -> Option<&str> {
    match step.source() {
        Source::Trash(names) => names.first().map(String::as_str).filter(|name| !is_backup(name)),
        _ => step.source_backup(),
    }
}

/// Asks the nodes whether they have all that the copy still has to restore.
pub fn state(api: &Connection, name: &CopyName) -> Result<SavedDataState> {
    match Parts::find(api, name) {
        Err(error) if journal::is_forbidden(&error) => Ok(SavedDataState::OutOfReach),
        parts => Ok(parts?.state(name)),
    }
}

/// What the nodes have of a copy.
struct Parts {
    items: Vec<DeletedVolume>,
    /// The nodes that have not answered, and so may have further items.
    silent_nodes: Vec<String>,
    /// The step of an unfinished command that has begun to restore the copy, and so may have used items up.
    interrupted: Option<Step>,
}

impl Parts {
    fn find(api: &Connection, name: &CopyName) -> Result<Parts> {
        let interrupted = interrupted_restore(&Journal::load_if_allowed(api)?, name);
        let mut parts = Parts { items: Vec::new(), silent_nodes: Vec::new(), interrupted };
        let nodes = match &parts.interrupted {
            Some(step) => nodes_of(step),
            None => node_directories::names(api, None).wait()?,
        };

        let lister = &api.with_timeout(LIST_TIMEOUT);
        let ask = |node: String| async move { (node_directories::list(lister, &node, "").await, node) };
        let mut answers = futures::stream::iter(nodes).map(ask).buffer_unordered(PARALLEL_REQUESTS);

        // A node that is down and has no part of the copy must not delay the command.
        while parts.items.len() < name.places()
            && let Some((answer, node)) = answers.next().wait()
        {
            match answer {
                Ok(listing) => {
                    let items = listing.replaced.into_iter().map(|files| DeletedVolume::new(&node, files));
                    parts
                        .items
                        .extend(items.filter(|item| name.names_in_trash().any(|own| item.is_called(own))));
                }
                Err(_) => parts.silent_nodes.push(node),
            }
        }
        Ok(parts)
    }

    fn state(&self, name: &CopyName) -> SavedDataState {
        if self.items.len() >= name.places() {
            SavedDataState::Restorable
        } else if !self.silent_nodes.is_empty() {
            SavedDataState::OutOfReach
        } else if self.interrupted.is_some() {
            SavedDataState::Restorable
        } else {
            SavedDataState::Gone
        }
    }
}

fn nodes_of(step: &Step) -> Vec<String> {
    let nodes: BTreeSet<&String> = step.places.iter().map(|place| &place.node).collect();
    nodes.into_iter().cloned().collect()
}

/// The last step that has begun to restore the copy, among those of the unfinished entries.
pub(crate) fn interrupted_restore(journal: &Journal, name: &CopyName) -> Option<Step> {
    let mut steps = journal.entries().filter(|entry| !entry.is_finished()).flat_map(|entry| entry.steps());
    let source = source(name);
    steps.rfind(|step| step.has_changed() && *step.source() == source).cloned()
}

fn source(name: &CopyName) -> Source {
    Source::Trash(vec![name.to_string()])
}

#[cfg(test)]
mod tests {
    use journal::Action;
    use serde_json::json;

    use super::*;
    use crate::testing::typed;

    #[test]
    fn a_copy_returns_only_as_a_whole_unless_its_restore_has_begun() {
        use SavedDataState::{Gone, OutOfReach, Restorable};
        let name = CopyName::parse("20270109-155106-1f3a.copy2").unwrap();
        let item = DeletedVolume::new(
            "a",
            typed(json!({"name": "x", "deleted": "2027-01-01T00:00:00Z", "bytes": 1})),
        );

        for (case, items, has_silent_node, has_begun, expected) in [
            ("whole", 2, false, false, Restorable),
            ("another node is down", 2, true, false, Restorable),
            ("its node is down", 1, true, false, OutOfReach),
            ("a part was erased", 1, false, false, Gone),
            ("used up", 0, false, false, Gone),
            ("half restored", 1, false, true, Restorable),
            ("half restored, and its node is down", 0, true, true, OutOfReach),
        ] {
            let parts = Parts {
                items: vec![item.clone(); items],
                silent_nodes: has_silent_node.then(|| "b".to_owned()).into_iter().collect(),
                interrupted: has_begun
                    .then(|| Step::new(Action::Fill(source(&name)), Vec::new(), Vec::new())),
            };
            assert_eq!(parts.state(&name), expected, "{case}");
        }
    }
}
