//! The journal's stored form: a ConfigMap with one JSON [`Record`] for each entry and each step, under its ID.
//!
//! The commands and servers of the previous release read and write the same records during an upgrade. They know work
//! by its command line, and drop unknown fields. So everything that the types say is derived from these fields.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Not;

use erased::Sort;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::ConfigMap;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::entry::{Entry, State, Work};
use crate::journal::Journal;
use crate::place::{Place, ReplacedBackup, ReplacedValues};
use crate::scope::Scope;
use crate::step::{Action, Effect, Signed, Source, Step};
use crate::updates::UpdateSummary;

/// The name of the journal's ConfigMap in `kube-system`, where only administrators can read it.
pub const CONFIG_MAP: &str = "isopod-journal";

#[derive(Clone, Copy, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
enum Kind {
    Restore,
    #[serde(rename = "wayBack")]
    Undo,
    Move,
    #[default]
    #[serde(rename = "step")]
    Other,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Record {
    kind: Kind,
    command: Vec<String>,
    time: Timestamp,
    has_changed: bool,
    source: Option<String>,
    is_from_trash: bool,
    keeps_on_nodes: bool,
    places: Vec<Place>,
    backup: Option<ReplacedBackup>,
    values: Vec<ReplacedValues>,
    #[serde(skip_serializing_if = "Option::is_none")]
    caveat: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    part_of: Option<String>,
    #[serde(skip_serializing_if = "Not::not")]
    is_open: bool,
    #[serde(skip_serializing_if = "Not::not")]
    is_cancelled: bool,
    #[serde(skip_serializing_if = "Not::not")]
    has_failed: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    began: Option<Timestamp>,
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    scopes: BTreeSet<Scope>,
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    subjects: BTreeSet<String>,
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    filled: BTreeSet<String>,
    #[serde(rename = "takesBack", skip_serializing_if = "Option::is_none")]
    undoes: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    update: Option<Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    rebinding: Option<Signed>,
}

impl Journal {
    /// Parses the journal's ConfigMap. A damaged record becomes an unfinished change to an unknown volume.
    pub fn stored_in(config_map: &ConfigMap) -> Journal {
        let texts = config_map.data.iter().flatten();
        let mut records: Vec<_> = texts.map(|(id, text)| (id.clone(), Record::parse(id, text))).collect();
        // A step needs its entry.
        records.order_by_key(|(_, record)| (record.part_of.is_some(), record.time));

        let mut journal = Journal::default();
        for (id, record) in records {
            match record.part_of {
                Some(_) => journal.insert(record.into_step(id), BTreeSet::new()),
                None => journal.entries.push(record.into_entry(id)),
            }
        }
        journal.entries.order_by_key(|entry| entry.time);
        journal
    }
}

/// The keys and values of the ConfigMap that stand for `entry` and its steps.
pub(crate) fn texts(entry: &Entry) -> BTreeMap<String, String> {
    let mut records: BTreeMap<&String, Record> =
        entry.steps.iter().map(|step| (&step.id, Record::of_step(step))).collect();
    let own = records.entry(&entry.id).or_insert_with(|| Record::of_entry(entry));
    (own.began, own.scopes) = (Some(entry.began), entry.scopes.clone());

    records.into_iter().map(|(id, record)| (id.clone(), json!(record).to_string())).collect()
}

impl Record {
    fn parse(id: &str, text: &str) -> Record {
        let is_whole =
            |record: &Record| record.update.iter().all(|own| UpdateSummary::deserialize(own).is_ok());

        serde_json::from_str(text).ok().filter(is_whole).unwrap_or_else(|| {
            let label = format!("an unknown volume (the entry {id} in kube-system/{CONFIG_MAP} is damaged)");
            let places = vec![Place { label, ..Place::default() }];
            Record { has_changed: true, keeps_on_nodes: true, places, ..Record::default() }
        })
    }

    fn into_entry(self, id: String) -> Entry {
        let (began, scopes) = (self.began.unwrap_or(self.time), self.scopes.clone());
        if !self.places.is_empty() || !self.values.is_empty() || self.rebinding.is_some() || is_of_step(&id) {
            return Entry { began, ..Entry::of_step(self.into_step(id), scopes) };
        }

        let own_state = match self {
            Record { is_open: true, has_changed: true, .. } => State::Changing,
            Record { is_open: true, .. } => State::Begun,
            Record { is_cancelled: true, .. } => State::Cancelled,
            Record { has_failed: true, .. } => State::Failed,
            _ => State::Done,
        };
        let Record { command, time, source: backup, subjects, filled, .. } = self;
        let work = match (self.update, self.kind) {
            (Some(record), _) => Work::Update { record, backup },
            (None, Kind::Move) => Work::Move { claims: subjects },
            (None, Kind::Undo) => Work::Undo { change: self.undoes },
            (None, _) => {
                let flags = command.windows(2).filter(|pair| pair[0] == "--keep-node");
                Work::Restore {
                    subjects,
                    backup,
                    filled,
                    kept_nodes: flags.map(|pair| pair[1].clone()).collect(),
                }
            }
        };
        Entry { id, work, command, scopes, began, time, own_state, steps: Vec::new() }
    }

    fn into_step(self, id: String) -> Step {
        let Record { part_of, undoes, command, places, values, backup, keeps_on_nodes, caveat, time, .. } =
            self;
        let source = match self.source {
            Some(name) if self.is_from_trash => Source::Trash(vec![name]),
            None if self.is_from_trash => Source::Trash(trash_names_in(&command)),
            Some(name) => Source::Backup(name),
            None => Source::None,
        };
        let action = match (self.rebinding, self.kind) {
            (Some(plan), _) => Action::Rebind(plan),
            (None, Kind::Restore) => Action::Restore(source),
            (None, Kind::Undo) => Action::Undo(source),
            (None, Kind::Move) => Action::Move,
            _ if source != Source::None => Action::Fill(source),
            _ if part_of.is_some() && command.first().is_some_and(|word| word == "update") => {
                Action::ExchangeImages
            }
            _ => Action::Unknown,
        };
        let effect = match (self.has_changed, self.is_cancelled) {
            (true, _) => Effect::Changed,
            (false, true) => Effect::Cancelled,
            (false, false) => Effect::NoneYet,
        };
        Step {
            id,
            part_of,
            action,
            undoes,
            command,
            places,
            values,
            backup,
            keeps_on_nodes,
            caveat,
            time,
            effect,
        }
    }

    fn of_entry(entry: &Entry) -> Record {
        let record = Record {
            command: entry.command.clone(),
            time: entry.time,
            has_changed: entry.has_own_change(),
            is_open: entry.is_open(),
            is_cancelled: entry.own_state == State::Cancelled,
            has_failed: entry.own_state == State::Failed,
            source: entry.backup().map(str::to_owned),
            subjects: entry.subjects().cloned().collect(),
            ..Record::default()
        };
        match entry.work.clone() {
            Work::Restore { filled, .. } => Record { kind: Kind::Restore, filled, ..record },
            Work::Update { record: update, .. } => Record { update: Some(update), ..record },
            Work::Move { .. } => Record { kind: Kind::Move, ..record },
            Work::Undo { change } => Record { kind: Kind::Undo, undoes: change, ..record },
            Work::OneStep => record,
        }
    }

    fn of_step(step: &Step) -> Record {
        let Step { part_of, undoes, command, places, values, backup, keeps_on_nodes, caveat, time, .. } =
            step.clone();
        Record {
            kind: match step.action {
                Action::Restore(_) => Kind::Restore,
                Action::Undo(_) => Kind::Undo,
                Action::Move => Kind::Move,
                _ => Kind::Other,
            },
            has_changed: step.has_changed(),
            is_cancelled: step.is_cancelled(),
            is_open: step.rebinding().is_some(),
            rebinding: step.rebinding().cloned(),
            source: match step.source() {
                // The command of an update or undo does not name the copy that it restores.
                Source::Trash(names) if *names != trash_names_in(&command) => names.first().cloned(),
                _ => step.source_backup().map(str::to_owned),
            },
            is_from_trash: step.is_from_trash(),
            part_of,
            undoes,
            command,
            places,
            values,
            backup,
            keeps_on_nodes,
            caveat,
            time,
            ..Record::default()
        }
    }
}

/// The names in the command `trash restore [--allow-mixed] NAME...`.
fn trash_names_in(command: &[String]) -> Vec<String> {
    command.iter().skip(2).filter(|word| !word.starts_with("--")).cloned().collect()
}

/// Whether the executor has made this ID. A step that replaces nothing, and only ends another, has no other mark.
fn is_of_step(id: &str) -> bool {
    id.starts_with("replaced-")
}
