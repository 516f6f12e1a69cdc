//! Why the update of a Compose project cannot be undone through its namespace, and what to run instead. Pure.

use std::collections::BTreeSet;

use history::Entry;
use jiff::Timestamp;

use super::Revert;
use crate::advice;
use crate::error::Error;
use crate::object::{NAMESPACE, annotation, kind};
use crate::timeline::{self, local};

/// Where `isopod compose up` records its work. No workload follows this annotation.
const SETTINGS: &str = "compose.isopod.io/settings";

/// Whether this would take back a namespace's record of an update, which leaves the updated services running.
pub fn reverts_record(revert: &Revert) -> bool {
    let records = annotation(&revert.earlier, SETTINGS).zip(annotation(&revert.live, SETTINGS));
    kind(&revert.live) == NAMESPACE && records.is_some_and(|(earlier, live)| earlier != live)
}

/// `writes` are those of the project's workloads, and `to` is the time that the user has asked for.
pub fn refusal(project: &str, mut writes: Vec<Entry>, to: Option<Timestamp>) -> Error {
    writes.retain(timeline::is_users_change);
    writes.sort_by_key(|write| write.time);

    let flag = to.map(|time| format!(" --to {}", local(time))).unwrap_or_default();
    let mut named = BTreeSet::new();
    let mut commands = String::new();
    for write in writes.iter().rev().filter(|write| named.insert(timeline::id(write))) {
        let command = advice::isopod(&format!("undo -n {project} {}{flag}", timeline::id(write)));
        commands.push_str(&format!("\n  {command}  # changed at {}", local(write.time)));
    }

    let remedy = if commands.is_empty() {
        format!("To find what has changed, run: {}", advice::isopod(&format!("history -n {project}")))
    } else {
        format!("Undo each service that the update changed:{commands}")
    };
    Error::Refused(format!(
        "nothing was changed: {project} is a Compose project, and reverting its namespace would revert none of its \
         services. {remedy}"
    ))
}

#[cfg(test)]
mod tests {
    use history::Action;
    use serde_json::json;

    use super::*;
    use crate::object::testing::object;
    use crate::timeline::tests::entry;

    #[test]
    fn other_changes_of_a_projects_namespace_can_be_reverted() {
        let namespace =
            |annotations| object("v1 Namespace shop", json!({"metadata": {"annotations": annotations}}));

        for (now, is_refused) in [
            (json!({SETTINGS: "bad"}), true),
            (json!({SETTINGS: "good", "a": "b"}), false),
            (json!({}), false),
        ] {
            let revert = Revert { earlier: namespace(json!({SETTINGS: "good"})), live: namespace(now) };
            assert_eq!(reverts_record(&revert), is_refused, "{revert:?}");
        }
    }

    #[test]
    fn the_refusal_names_each_changed_service_once_and_the_latest_first() {
        let write = |second, action, name: &str| {
            entry(second, action, &object(&format!("apps/v1 StatefulSet {name}"), json!({})))
        };
        let writes = vec![
            write(1, Action::Created, "cache"),
            write(2, Action::Changed, "web"),
            write(4, Action::Changed, "web"),
            write(3, Action::Changed, "db"),
        ];

        let text = refusal("shop", writes, None).to_string();
        let commands: Vec<&str> =
            text.lines().filter_map(|line| Some(line.split_once('#')?.0.trim())).collect();
        assert_eq!(commands, ["isopod undo -n shop statefulset/web", "isopod undo -n shop statefulset/db"]);
    }
}
