//! An application's list of changes, as users see it. The crate `changes` builds the list.

use jiff::Timestamp;
use serde::Serialize;
use terminal::printable;

/// All that one command has done to an application.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Change {
    /// The value for `isopod undo --change`: the ID of an entry of the journal, such as `change-1f3a9c20be`, or else the
    /// store's revision of the first write, such as `4711`. Neither is ever used for another change.
    pub id: String,
    pub kind: ChangeKind,
    /// When the change began.
    pub time: Timestamp,
    /// Who made its first write to an object. The journal records no users.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub author: Option<String>,
    /// A few words, such as `changed deployment/web (image)`. They include no values.
    pub summary: String,
    pub state: ChangeState,
    /// For an undo, the ID of the change that it undoes.
    #[serde(rename = "takesBack", skip_serializing_if = "Option::is_none")]
    pub undoes: Option<String>,
    /// The command that undoes the change. `None` if that would refuse, or do nothing.
    #[serde(rename = "wayBack", skip_serializing_if = "Option::is_none")]
    pub undo_command: Option<String>,
    /// If the undo would return to an older image: a sentence that says which data returns with it, or why the undo
    /// would refuse. Other tools, such as `helm rollback`, must then not be advised.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub data_note: Option<String>,
    /// The store's revisions of its writes to the application's objects.
    pub revisions: Vec<u64>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum ChangeKind {
    /// Writes by kubectl, Compose, Helm or any other client.
    #[default]
    Objects,
    Update,
    Restore,
    Move,
    Undo,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum ChangeState {
    #[default]
    Done,
    /// Its command still runs, or was interrupted.
    Unfinished,
    /// Its command ended before it had changed anything.
    Cancelled,
    /// Its command failed or was given up, and may have done a part of its work.
    Failed,
    #[serde(rename = "takenBack")]
    Undone,
}

impl Change {
    /// The last of these changes that Helm has made, alone or within an update. `helm rollback` would undo that one.
    pub fn last_by_helm(changes: &[Change]) -> Option<&Change> {
        changes.iter().rfind(|change| {
            let is_by_helm =
                change.author.as_ref().is_some_and(|author| author.to_lowercase().ends_with("(helm)"));
            change.state == ChangeState::Done && (is_by_helm || change.kind == ChangeKind::Update)
        })
    }

    /// The [`Change::data_note`], followed by the command that undoes the change if there is one.
    pub fn advice_on_data(&self) -> Option<String> {
        let command = self
            .undo_command
            .as_ref()
            .map(|command| format!(". To undo the change {}, run: {command}", self.id));
        Some(format!("{}{}", self.data_note.as_ref()?, command.unwrap_or_default()))
    }
}

impl ChangeKind {
    pub fn word(self) -> &'static str {
        match self {
            ChangeKind::Objects => "change",
            ChangeKind::Update => "update",
            ChangeKind::Restore => "restore",
            ChangeKind::Move => "move",
            ChangeKind::Undo => "undo",
        }
    }
}

impl ChangeState {
    pub fn word(self) -> &'static str {
        match self {
            ChangeState::Done => "done",
            ChangeState::Unfinished => "unfinished",
            ChangeState::Cancelled => "cancelled",
            ChangeState::Failed => "failed",
            ChangeState::Undone => "undone",
        }
    }
}

/// One row for each change.
pub(crate) fn table(changes: &[Change], clock: impl Fn(Timestamp) -> String) -> String {
    if changes.is_empty() {
        return String::new();
    }

    let mut rows = vec![["CHANGE", "TIME", "STATE", "DETAILS"].map(str::to_owned)];
    for change in changes {
        let author = change.author.as_ref().map(|author| format!(", by {author}")).unwrap_or_default();
        let details = format!("{}{author}", change.summary);
        rows.push([&change.id, &clock(change.time), change.state.word(), &details].map(printable));
    }
    terminal::table(&rows) + "\n"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_json_of_a_change_has_its_documented_names() {
        let (undoes, undo_command) = (Some("7".into()), Some("isopod undo".into()));
        let change = Change { state: ChangeState::Undone, undoes, undo_command, ..Change::default() };

        let json = serde_json::json!(change);
        assert_eq!([&json["state"], &json["takesBack"], &json["wayBack"]], ["takenBack", "7", "isopod undo"]);
    }

    #[test]
    fn the_table_names_each_change_and_shows_users_text_as_text() {
        let edit = Change {
            id: "4711".into(),
            summary: "changed service/web (port)".into(),
            author: Some("bob (\x1b[2J)".into()),
            state: ChangeState::Undone,
            ..Change::default()
        };
        let undo = Change { id: "change-1f".into(), summary: "undo of 4711".into(), ..Change::default() };

        let expected = "\
CHANGE      TIME                      STATE    DETAILS
4711        1970-01-01T00:00:00.000   undone   changed service/web (port), by bob (\\u001b[2J)
change-1f   1970-01-01T00:00:00.000   done     undo of 4711
";
        assert_eq!(table(&[edit, undo], |time| time.strftime("%FT%T%.3f").to_string()), expected);
    }
}
