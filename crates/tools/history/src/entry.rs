//! What the history answers.

use std::collections::BTreeSet;

use erased::Sort;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::diff::FieldChange;
use crate::stamp::Stamp;

/// Begins the client of the console's writes, before the name of the login.
const CONSOLE_CLIENT: &str = "isopod-console:";
/// The API server takes no longer name of a field manager.
const CLIENT_BYTES_MAX: usize = 128;

/// The client under which a login of the console writes, such as `isopod-console:phone`.
///
/// The login's maker chooses its name. That loses its spaces and punctuation here, so that it cannot end the client's
/// part of [`Entry::author`] and name another user. The user is the one that the API server has authenticated.
pub fn console_client(login: &str) -> String {
    let is_plain = |letter: char| letter.is_alphanumeric() || "-_.@".contains(letter);

    let mut client = CONSOLE_CLIENT.to_owned();
    for letter in login.chars().map(|letter| if is_plain(letter) { letter } else { '_' }) {
        if client.len() + letter.len_utf8() > CLIENT_BYTES_MAX {
            break;
        }
        client.push(letter);
    }
    client
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Action {
    Created,
    #[default]
    Changed,
    /// Marked for deletion, which waits for a grace period or for finalizers.
    Deleting,
    Deleted,
    /// A container of the pod was started again.
    Restarted,
    /// A condition of the node changed its status.
    Condition,
    Event,
    /// A server could not record some writes.
    Gap,
}

impl Action {
    /// Whether somebody wrote the object, as opposed to something that happened to it.
    pub fn is_change(self) -> bool {
        matches!(self, Action::Created | Action::Changed | Action::Deleting | Action::Deleted)
    }

    pub fn is_deletion(self) -> bool {
        matches!(self, Action::Deleting | Action::Deleted)
    }
}

/// One thing that happened to one object. For an event, that is the object that the event is about.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Entry {
    pub time: Timestamp,
    /// The store's revision of the write.
    pub revision: u64,
    pub action: Action,
    /// Empty for the core group.
    pub group: String,
    pub kind: String,
    /// Empty for objects without one.
    pub namespace: String,
    pub name: String,
    pub uid: String,
    pub user: String,
    /// Who acted as `user`, with `kubectl --as`.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub impersonator: String,
    /// The field manager, such as `kubectl-edit`. Clients choose it freely.
    pub client: String,
    /// The restore, update, move or undo that the client has said the write is part of.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stamp: Option<Stamp>,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub subresource: String,
    /// What an event, a restart or a condition says.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub message: String,
    pub warning: bool,
    /// The fields that differ after [`Action::Changed`].
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub changes: Vec<FieldChange>,
    /// The object as the write found it, if `Query::with_objects` asks for it. A Secret has placeholders for its values.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub before: Option<Value>,
    /// Whether the caller may not see the object's earlier values. Then `before` is `None`, and `changes` have
    /// placeholders for the values that the object no longer has.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub values_hidden: bool,
}

impl Entry {
    /// `before` or, if that is hidden, an empty object of its kind and name that differs from every other state. Such
    /// an outline serves to list changes, and must never be written.
    pub fn before_or_outline(&self) -> Option<Value> {
        if !self.values_hidden {
            return self.before.clone();
        }

        let api_version = if self.group.is_empty() { "v1".to_owned() } else { format!("{}/v1", self.group) };
        let metadata = json!({"namespace": self.namespace, "name": self.name, "uid": self.uid,
            "annotations": {"isopod.io/hidden-state": self.revision.to_string()}});
        Some(json!({"apiVersion": api_version, "kind": self.kind, "metadata": metadata,
            "spec": {"selector": {}, "template": {}}}))
    }

    /// Whether the write is a reaction of Kubernetes itself, which nobody would mean by "the last change".
    pub fn is_automatic(&self) -> bool {
        let is_component = match self.user.strip_prefix("system:serviceaccount:kube-system:") {
            // People and their tools have accounts there, too. A controller writes under the name of its account.
            Some(account) => self.client == account || self.client == "kube-controller-manager",
            None => ["system:kube-", "system:node:", "system:apiserver"]
                .iter()
                .any(|name| self.user.starts_with(name)),
        };
        is_component && self.impersonator.is_empty()
    }

    /// Whether the write is a part of a restart from the console.
    pub fn is_by_console(&self) -> bool {
        self.client.starts_with(CONSOLE_CLIENT)
    }

    /// `alice (kubectl-edit)`, or `alice as bob (kubectl-edit)`.
    pub fn author(&self) -> String {
        let acting = if self.impersonator.is_empty() { "" } else { " as " };
        let user = [&self.impersonator, acting, &self.user].concat();
        if self.client.is_empty() { user } else { format!("{user} ({})", self.client) }
    }

    /// The message, or the first changed fields: `spec.replicas: 2 -> 3`.
    pub fn summary(&self) -> String {
        const FIELDS_MAX: usize = 2;
        if self.changes.is_empty() {
            return self.message.clone();
        }
        let mut shown: Vec<&FieldChange> = self.changes.iter().collect();
        // Tools and controllers change annotations beside what their user meant.
        shown.order_by_key(|change| change.path.starts_with("metadata."));
        // Several containers may have got the same image.
        shown.dedup_by(|one, other| {
            one.is_of_image() && (&one.before, &one.after) == (&other.before, &other.after)
        });

        let mut parts: Vec<String> = shown.iter().take(FIELDS_MAX).map(ToString::to_string).collect();
        if shown.len() > FIELDS_MAX {
            parts.push(format!("and {} more", shown.len() - FIELDS_MAX));
        }
        parts.join(", ")
    }
}

/// Entries about some objects of one kind and namespace, which the history has dropped for lack of space.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Omission {
    /// `Changed` stands for creations too, and `Deleted` for both steps of a deletion.
    pub action: Action,
    pub group: String,
    pub kind: String,
    pub namespace: String,
    /// The times of the first and the last of the entries. Others between them may have been kept.
    pub since: Timestamp,
    pub until: Timestamp,
    /// The hashes of the objects' names; `None` for any name.
    pub names: Option<BTreeSet<u32>>,
}

impl Omission {
    /// Whether this object may be among those whose entries were dropped.
    pub fn may_concern(&self, kind: &str, namespace: &str, name: &str) -> bool {
        self.kind == kind
            && self.namespace == namespace
            && self.names.as_ref().is_none_or(|names| names.contains(&name_hash(name)))
    }
}

/// Stands for an object's name in an [`Omission`], and in the index of the files.
pub(crate) fn name_hash(name: &str) -> u32 {
    crc32fast::hash(name.as_bytes())
}

/// The newest entries that match a query, newest first.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Page {
    pub entries: Vec<Entry>,
    /// If there may be older ones, the value of `Query::before` that gets them.
    pub next: Option<String>,
    /// How far back the history reaches.
    pub begins: Timestamp,
    /// Whether Secrets are encrypted at rest, so that no entry names one. Set only for `Query::with_objects`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub omits_secrets: bool,
    /// Whether values are hidden because the caller may not read the Secrets of a namespace as it is now. They are also
    /// hidden in the entries of an earlier namespace of the same name.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub needs_secret_access: bool,
    /// The entries that would match, had they not been dropped for lack of space. Set only for `Query::with_objects`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub omissions: Vec<Omission>,
    /// Why entries or values may be missing.
    pub warnings: Vec<String>,
}

/// An object as it was.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Past {
    /// Without its status and what the server assigns, so that it can be applied.
    pub object: Value,
    /// Why it may have been otherwise.
    pub warnings: Vec<String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_name_of_a_login_cannot_pass_for_another_author() {
        for (login, author) in [
            ("phone", "alice (isopod-console:phone)"),
            ("x), by root (helm", "alice (isopod-console:x___by_root__helm)"),
            ("a\nb\u{202e}", "alice (isopod-console:a_b_)"),
        ] {
            let entry = Entry { user: "alice".into(), client: console_client(login), ..Entry::default() };
            assert_eq!(entry.author(), author);
            assert!(entry.is_by_console() && !entry.is_automatic());
        }
        assert_eq!(console_client(&"ü".repeat(200)).len(), 127);
    }
}
