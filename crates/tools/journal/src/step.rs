//! A step: the part of an entry that one run of the executor does.

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use terminal::{CommandLine, command};

use crate::extent::Extent;
use crate::place::{Place, ReplacedBackup, ReplacedValues};

/// What a [`Step`] does.
#[derive(Clone, Debug, PartialEq)]
pub enum Action {
    /// Replaces files or values because the user has asked for that. `isopod undo` reverses it.
    Restore(Source),
    /// Puts back what an earlier step has replaced. `isopod undo` reverses it.
    Undo(Source),
    /// Writes the files that the rest of its entry needs: those of new volumes, or those that suit the old images of an
    /// undone update. `isopod undo` does not reverse it, because the replaced files do not suit the entry's objects.
    Fill(Source),
    /// Keeps pods stopped while an update saves their data and sets the new images. It writes no files.
    ExchangeImages,
    /// Takes volumes to another node.
    Move,
    /// Replaces PersistentVolumes, claims or pods, by a plan that `recovery::rebind` defines. Such a step is
    /// unfinished for as long as it is in the journal.
    Rebind(Signed),
    /// Has written files, but its record does not say which. Any restore of its places continues it.
    Unknown,
}

/// Where a step gets its files.
#[derive(Clone, Debug, PartialEq)]
pub enum Source {
    Backup(String),
    /// The directories with these names in the nodes' trash.
    Trash(Vec<String>),
    /// The step has no files, and changes only Secrets and ConfigMaps.
    None,
}

/// A text in the journal, and the signature that shows that a server has written it. The signature is in base64.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Signed {
    pub text: String,
    pub signature: String,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Effect {
    NoneYet,
    Changed,
    Cancelled,
}

/// A change to the files in some places, or to the values of Secrets and ConfigMaps. It is unfinished while one of its
/// places is. Until [`Step::begin_changes`], it can be cancelled.
#[derive(Clone, Debug, PartialEq)]
pub struct Step {
    /// The step's name, such as `replaced-1f3a9c20be`. The trash lists the replaced files under this name too.
    pub id: String,
    /// The ID of the step's entry. `None` if the step is the whole change, and its entry has the step's ID.
    pub part_of: Option<String>,
    pub action: Action,
    /// The ID of the earlier step that this step undoes as a whole.
    pub undoes: Option<String>,
    /// The arguments of the `isopod` command that continues the step, for messages.
    pub command: Vec<String>,
    pub places: Vec<Place>,
    pub values: Vec<ReplacedValues>,
    /// The backup of the files that the places had before the step.
    pub backup: Option<ReplacedBackup>,
    /// Whether the nodes keep replaced files, because no backup has saved those files.
    pub keeps_on_nodes: bool,
    /// A warning that is shown before this step is undone. It says what the replaced files need in order to work again.
    pub caveat: Option<String>,
    /// When the step's command last wrote it to the journal.
    pub time: Timestamp,
    pub(crate) effect: Effect,
}

impl Step {
    /// Makes a step that has no ID and no entry yet, and has changed nothing.
    pub fn new(action: Action, command: Vec<String>, places: Vec<Place>) -> Step {
        Step {
            id: String::new(),
            part_of: None,
            action,
            undoes: None,
            command,
            places,
            values: Vec::new(),
            backup: None,
            keeps_on_nodes: false,
            caveat: None,
            time: Timestamp::default(),
            effect: Effect::NoneYet,
        }
    }

    /// Records that the step may have changed something, so that it can no longer be cancelled.
    pub fn begin_changes(&mut self) {
        self.effect = Effect::Changed;
    }

    /// Records that the step has done all its work.
    pub fn finish(&mut self) {
        self.end(Effect::Changed);
    }

    /// Ends a step that has changed nothing. It has replaced no files, so it has none in the trash.
    pub(crate) fn cancel(&mut self) {
        if !self.has_changed() {
            self.end(Effect::Cancelled);
            (self.backup, self.keeps_on_nodes, self.caveat) = (None, false, None);
        }
    }

    fn end(&mut self, effect: Effect) {
        self.effect = effect;
        for place in &mut self.places {
            (place.is_finished, place.kept_before) = (true, None);
        }
    }

    pub fn has_changed(&self) -> bool {
        self.effect == Effect::Changed
    }

    pub fn is_cancelled(&self) -> bool {
        self.effect == Effect::Cancelled
    }

    pub fn is_finished(&self) -> bool {
        self.rebinding().is_none() && self.unfinished_places().next().is_none()
    }

    /// Whether the step is unfinished, and ending it now leaves everything as it was.
    pub fn can_be_cancelled(&self) -> bool {
        !self.has_changed() && !self.is_finished()
    }

    /// Whether the step has begun to write files, and has not finished all its places.
    pub fn is_half_written(&self) -> bool {
        self.has_changed() && !self.is_finished() && self.action != Action::ExchangeImages
    }

    pub fn entry_id(&self) -> &str {
        self.part_of.as_deref().unwrap_or(&self.id)
    }

    pub fn unfinished_places(&self) -> impl Iterator<Item = &Place> {
        self.places.iter().filter(|place| !place.is_finished)
    }

    pub fn source(&self) -> &Source {
        match &self.action {
            Action::Restore(source) | Action::Undo(source) | Action::Fill(source) => source,
            _ => &Source::None,
        }
    }

    /// The name of the backup from which the step gets its files.
    pub fn source_backup(&self) -> Option<&str> {
        if let Source::Backup(name) = self.source() { Some(name) } else { None }
    }

    pub fn is_from_trash(&self) -> bool {
        matches!(self.source(), Source::Trash(_))
    }

    pub(crate) fn rebinding(&self) -> Option<&Signed> {
        if let Action::Rebind(signed) = &self.action { Some(signed) } else { None }
    }

    /// Whether the undo of the step's entry reverses this step.
    pub fn is_reversible(&self) -> bool {
        matches!(self.action, Action::Restore(_) | Action::Undo(_))
    }

    /// The things that the step's command locks: the step itself, and its places.
    pub fn extent(&self) -> Extent {
        Extent::of_places(&self.id, &self.places)
    }

    /// The names under which `isopod trash` lists the files that the step has replaced.
    pub fn names_in_trash(&self) -> Vec<&str> {
        if self.backup.is_some() {
            return vec![&self.id];
        }

        // The name on the node ends with the claim's name, which the trash shows in another column.
        let kept = self.places.iter().filter_map(|place| place.kept.as_deref()?.split('_').next());
        // Files from the trash may have displaced each other, and so are restored in the opposite order.
        if self.is_from_trash() { kept.rev().collect() } else { kept.collect() }
    }

    /// Whether the step is unfinished, and has not yet learnt under which names the nodes keep its replaced files. Only
    /// the nodes can then say which files it has replaced so far.
    pub fn awaits_names(&self) -> bool {
        self.unfinished_places().any(|place| place.kept_before.is_some())
    }

    /// Whether `isopod trash restore` can undo the step when given its ID. It can if a backup has the replaced files,
    /// or if the step is unfinished and the nodes keep them.
    pub fn is_undone_by_id(&self) -> bool {
        self.backup.is_some() || self.keeps_on_nodes && !self.is_finished() && self.action != Action::Unknown
    }

    /// The arguments of the `isopod trash restore` that restores the files which this step has replaced, if any. That
    /// command also works if the step is not in the journal.
    pub fn trash_command(&self) -> Option<CommandLine> {
        let names = match self.is_undone_by_id() {
            true => vec![self.id.as_str()],
            false if self.is_finished() => self.names_in_trash(),
            false => Vec::new(),
        };
        (!names.is_empty()).then(|| command!("trash restore", ..CommandLine::arguments(names)))
    }
}
