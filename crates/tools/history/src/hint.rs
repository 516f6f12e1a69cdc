//! The command that undoes the last action in a listing of the history. Pure.

use apimachinery::status::qualified;
use application::compose::LAST_COMMAND;
use jiff::{SignedDuration, Timestamp};
use serde_json::Value;
use terminal::{CommandLine, command};

use crate::entry::{Action, Entry};
use crate::query::{Category, LIMIT_MAX, Query};

/// Deletions by one user with shorter pauses between them are taken for one command.
const PAUSE_MAX: SignedDuration = SignedDuration::from_secs(2);
/// How long a command may take that waits for hooks or pods, as Helm's do.
const COMMAND_MAX: SignedDuration = SignedDuration::from_mins(15);

/// The `isopod undo` command for one object.
pub fn undo_command(group: &str, kind: &str, namespace: &str, name: &str) -> CommandLine {
    let kind = qualified(&kind.to_lowercase(), group);
    let scope = CommandLine::flags("-n", (!namespace.is_empty()).then_some(namespace));
    command!("isopod undo", ..scope, format!("{kind}/{name}"))
}

/// The last thing that somebody did among `listed`, which are of one namespace and oldest first. Unless `name` is
/// empty, only the object of that name counts, and not its pods.
pub fn last_action<'a>(listed: &'a [Entry], name: &str) -> Option<&'a Entry> {
    let is_meant = |entry: &&Entry| entry.action.is_change() && (name.is_empty() || entry.name == name);
    let changes = || listed.iter().rev().filter(is_meant);
    changes()
        .find(|entry| is_namespace(entry))
        .filter(|entry| entry.action.is_deletion())
        .or_else(|| changes().find(|entry| !entry.is_automatic() && !entry.namespace.is_empty()))
}

/// Asks for the other writes of the command that made `last`. A listing's filters and limit may hide them.
pub fn context(last: &Entry) -> Query {
    Query {
        only: vec![Category::Changes],
        // The last write of a namespace's deletion is a controller's.
        user: if last.is_automatic() { String::new() } else { last.user.clone() },
        skip_system: last.is_automatic(),
        since: Some(last.time - COMMAND_MAX),
        until: Some(last.time),
        limit: LIMIT_MAX,
        with_objects: true,
        ..Query::object("", scope(last), "")
    }
}

/// How to undo the command that made `last`. `context` is the answer to [`context`], newest first.
pub fn undo(last: &Entry, context: &[Entry], clock: impl Fn(Timestamp) -> String) -> Option<String> {
    // The steps of an undo, a restore or a volume's move cannot be taken back one by one.
    let is_own = |entry: &Entry| entry.client.starts_with("isopod-");
    let just_before = |entry: &Entry| clock(entry.time - SignedDuration::from_millis(1));
    let namespace = scope(last);
    let whole = undo_command("", "Namespace", "", namespace);

    let mut writes: Vec<&Entry> = context
        .iter()
        .filter(|entry| entry.revision <= last.revision && !entry.is_automatic())
        .filter(|entry| is_own(entry) || !is_controlled_pod(entry))
        // Only the note with which a `compose down` begins separates two runs of deletions.
        .filter(|entry| !is_compose_note(entry) || records_command(entry))
        .skip_while(|entry| is_compose_note(entry))
        .skip_while(|entry| is_namespace(last) && !(is_namespace(entry) && entry.action == Action::Deleting))
        .collect();
    if let Some(&newest) = writes.first() {
        writes.retain(|entry| entry.user == newest.user && !continues_deletion(entry));
        if continues_deletion(newest) && !writes.first()?.action.is_deletion() {
            return None;
        }
    }
    let start = start_of_deletions(&writes);

    if is_namespace(last) {
        let to = CommandLine::flags("--to", start.map(just_before));
        return Some(format!("to restore the deleted namespace: {}", whole.append(&to)));
    }
    let mut newest = *writes.first().filter(|entry| entry.action != Action::Created && !is_own(entry))?;
    if let Some(start) = start {
        return Some(format!(
            "to undo the last deletions: {}",
            command!(..whole, "--to", just_before(start))
        ));
    }

    // Reverting Helm's record would leave the release pending, which blocks all upgrades.
    if let Some((name, version)) = release(newest).filter(|_| newest.action == Action::Changed) {
        let upgrade =
            writes.iter().take_while(|entry| entry.name != newest.name || entry.action != Action::Created);
        let has_new_image =
            upgrade.clone().flat_map(|entry| &entry.changes).any(crate::FieldChange::is_of_image);
        match upgrade
            .clone()
            .find(|entry| entry.kind == "PersistentVolumeClaim" && entry.action.is_deletion())
        {
            // A rollback would put an empty claim in its place.
            Some(claim) => newest = claim,
            None if version == "1" => return None,
            // A rollback could start the older image on migrated data. The undo knows whether it would.
            None if has_new_image => {
                let undo = command!("isopod undo -n", namespace, name);
                return Some(format!("to see how the last upgrade can be undone: {undo} --dry-run"));
            }
            None => {
                return Some(format!(
                    "to undo the last upgrade: {}",
                    command!("helm rollback -n", namespace, name)
                ));
            }
        }
    }

    let command = undo_command(&newest.group, &newest.kind, &newest.namespace, &newest.name);
    Some(format!("to undo the last change: {}", command!(..command, "--to", just_before(newest))))
}

/// The first write of the deletions that `writes`, newest first, begin with; `None` unless there are several.
fn start_of_deletions<'a>(writes: &[&'a Entry]) -> Option<&'a Entry> {
    let mut count = 0;
    while let Some(entry) = writes.get(count) {
        if count > 0 && !is_same_command(entry, writes[count - 1]) {
            break;
        }
        match start_of_uninstall(&writes[count..]) {
            Some(position) => count += position + 1,
            None if entry.action.is_deletion() => count += 1,
            None => break,
        }
    }
    (count > 1).then(|| writes[count - 1])
}

/// `isopod compose down` waits for what it has deleted before it goes on, which takes long on a busy machine.
fn is_same_command(earlier: &Entry, later: &Entry) -> bool {
    let has_waited = earlier.client == "isopod" && later.client == earlier.client;
    later.time <= earlier.time + if has_waited { COMMAND_MAX } else { PAUSE_MAX }
}

/// `isopod compose down` writes to the namespace when it begins, and notes the services' addresses there later.
fn is_compose_note(entry: &Entry) -> bool {
    is_namespace(entry) && entry.action == Action::Changed && entry.client == "isopod"
}

fn records_command(entry: &Entry) -> bool {
    entry.changes.iter().any(|change| change.path.contains(LAST_COMMAND))
}

/// If the first of `writes` is part of a `helm uninstall`, the position of the write that began that.
fn start_of_uninstall(writes: &[&Entry]) -> Option<usize> {
    let (name, _) = release(writes.first()?)?;
    let (position, status) = writes.iter().enumerate().find_map(|(position, entry)| {
        release(entry).filter(|(other, _)| *other == name)?;
        let change = entry.changes.iter().find(|change| change.path == "metadata.labels.status")?;
        Some((position, change.after.as_ref()?.as_str().filter(|status| *status != "uninstalled")?))
    })?;
    (status == "uninstalling").then_some(position)
}

/// The name and version of the Helm release whose record was written.
fn release(entry: &Entry) -> Option<(&str, &str)> {
    entry
        .name
        .strip_prefix("sh.helm.release.v1.")
        .filter(|_| entry.group.is_empty() && entry.kind == "Secret")?
        .rsplit_once(".v")
}

/// Tools edit the finalizers of what they are deleting. Only the deletion itself can be undone.
fn continues_deletion(entry: &Entry) -> bool {
    let is_terminating = |object: &Value| object["metadata"]["deletionTimestamp"].is_string();
    entry.action == Action::Changed && entry.before.as_ref().is_some_and(is_terminating)
}

/// Such a pod needs no undo. Deleting it often just completes the deletion of its claim, which does.
fn is_controlled_pod(entry: &Entry) -> bool {
    let owners = entry.before.as_ref().and_then(|pod| pod["metadata"]["ownerReferences"].as_array());
    entry.kind == "Pod" && owners.is_some_and(|owners| owners.iter().any(|owner| owner["controller"] == true))
}

fn is_namespace(entry: &Entry) -> bool {
    entry.group.is_empty() && entry.kind == "Namespace"
}

fn scope(entry: &Entry) -> &str {
    if is_namespace(entry) { &entry.name } else { &entry.namespace }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::diff::FieldChange;
    use crate::record::{Millis, timestamp};

    const RECORD: &str = "sh.helm.release.v1.web.v2";

    fn deleted(kind: &str, name: &str, time: Millis) -> Entry {
        Entry {
            action: Action::Deleting,
            kind: kind.into(),
            namespace: "shop".into(),
            name: name.into(),
            time: timestamp(time),
            ..Entry::default()
        }
    }

    fn marked(status: &str, time: Millis) -> Entry {
        let change =
            FieldChange { path: "metadata.labels.status".into(), before: None, after: Some(status.into()) };
        Entry { action: Action::Changed, changes: vec![change], ..deleted("Secret", RECORD, time) }
    }

    /// The command alone, with times in milliseconds.
    fn hint(entries: &[Entry]) -> String {
        let context: Vec<Entry> = entries.iter().rev().cloned().collect();
        let hint =
            undo(last_action(entries, "").unwrap(), &context, |time| time.as_millisecond().to_string());
        hint.map(|hint| hint.split_once(": ").unwrap().1.to_owned()).unwrap_or_default()
    }

    #[test]
    fn the_hint_covers_all_that_one_command_deleted() {
        let entries = [
            deleted("Secret", "a", 1001),
            deleted("Secret", "b", 9001),
            deleted("Secret", "c", 9500),
            deleted("Namespace", "shop", 9900),
        ];

        assert_eq!(hint(&entries[..2]), "isopod undo -n shop secret/b --to 9000");
        assert_eq!(hint(&entries[..3]), "isopod undo namespace/shop --to 9000");
        assert_eq!(hint(&entries), "isopod undo namespace/shop --to 9000");
        assert_eq!(hint(&entries[3..]), "isopod undo namespace/shop");
    }

    #[test]
    fn a_change_of_an_object_that_is_being_deleted_is_part_of_its_deletion() {
        let before = Some(json!({"metadata": {"deletionTimestamp": "1970-01-01T00:00:01Z"}}));
        let finalizers = Entry { action: Action::Changed, before, ..deleted("Service", "web", 1200) };
        let service = deleted("Service", "web", 1001);
        let claim = deleted("PersistentVolumeClaim", "data", 1100);
        let unrelated = Entry { action: Action::Changed, ..deleted("Secret", "a", 1001) };

        assert_eq!(hint(&[service.clone(), finalizers.clone()]), "isopod undo -n shop service/web --to 1000");
        assert_eq!(hint(&[service, claim, finalizers.clone()]), "isopod undo namespace/shop --to 1000");
        assert_eq!(hint(&[unrelated, finalizers]), "");
    }

    #[test]
    fn a_name_that_a_shell_would_run_is_quoted() {
        assert_eq!(hint(&[deleted("Role", "a;id", 1001)]), "isopod undo -n shop 'role/a;id' --to 1000");
    }

    #[test]
    fn the_hint_covers_an_uninstall_that_waited() {
        for end in [deleted("Secret", RECORD, 60_000), marked("uninstalled", 60_000)] {
            let entries =
                [marked("deployed", 900), marked("uninstalling", 1001), deleted("Service", "web", 1100), end];
            assert_eq!(hint(&entries), "isopod undo namespace/shop --to 1000");
        }
    }

    #[test]
    fn an_upgrade_is_left_to_helm_unless_it_deleted_a_claim() {
        let after_deleting = |kind| hint(&[deleted(kind, "a", 1001), marked("deployed", 1100)]);

        assert_eq!(after_deleting("Service"), "helm rollback -n shop web");
        assert_eq!(
            after_deleting("PersistentVolumeClaim"),
            "isopod undo -n shop persistentvolumeclaim/a --to 1000"
        );
    }

    #[test]
    fn neither_a_replaced_pod_nor_a_volume_move_is_offered() {
        let claim = deleted("PersistentVolumeClaim", "a", 1001);
        let before = Some(json!({"metadata": {"ownerReferences": [{"controller": true}]}}));
        let pod = Entry { before, ..deleted("Pod", "db-0", 9000) };

        assert_eq!(
            hint(&[claim.clone(), pod.clone()]),
            "isopod undo -n shop persistentvolumeclaim/a --to 1000"
        );
        assert_eq!(hint(&[claim, Entry { client: "isopod-backup".into(), ..pod }]), "");
    }

    #[test]
    fn the_hint_covers_only_the_last_of_two_compose_downs() {
        let by_compose = |kind, name, time| Entry { client: "isopod".into(), ..deleted(kind, name, time) };
        let begins = |time| {
            let path = format!("metadata.annotations[{LAST_COMMAND}]");
            let changes = vec![FieldChange { path, before: None, after: Some("down".into()) }];
            let note = by_compose("Namespace", "shop", time);
            Entry { action: Action::Changed, namespace: String::new(), changes, ..note }
        };
        let entries = [
            begins(900),
            by_compose("StatefulSet", "db", 1001),
            by_compose("Service", "db", 5000),
            begins(60_000),
            by_compose("Deployment", "web", 60_101),
            by_compose("Service", "web", 65_000),
        ];

        assert_eq!(hint(&entries), "isopod undo namespace/shop --to 60100");
        assert_eq!(hint(&entries[..5]), "isopod undo -n shop deployment/web --to 60100");
        assert_eq!(hint(&entries[..4]), "isopod undo namespace/shop --to 1000");
    }

    #[test]
    fn the_hint_covers_all_of_a_slow_compose_down() {
        let mut entries = [
            ("StatefulSet", 1001),
            ("Namespace", 11_900),
            ("Service", 12_000),
            ("PersistentVolumeClaim", 16_000),
        ]
        .map(|(kind, time)| Entry { client: "isopod".into(), ..deleted(kind, "a", time) });
        entries[1].action = Action::Changed;

        assert_eq!(hint(&entries), "isopod undo namespace/shop --to 1000");
    }
}
