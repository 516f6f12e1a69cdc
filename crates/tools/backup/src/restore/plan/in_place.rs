//! The part of a plan that gives existing places their saved files.

use std::path::PathBuf;

use journal::Step;
use recovery::roots::Root;
use recovery::values::Values;
use serde::Serialize;

use crate::files::{Changes, Selection};

/// The changes to the files of places that exist, and to the Secrets that go with those files. Its JSON form is shown
/// to the user.
#[derive(Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct InPlace {
    pub places: Vec<PlaceChanges>,
    /// True if files that the backup lacks are deleted.
    pub deletes_extra_files: bool,
    /// True if replaced and deleted files are kept. False with `--overwrite`.
    pub keeps_replaced_files: bool,
    /// True if the pods are stopped and the restore runs even if no file differs, as when an interrupted restore has
    /// left the pods waiting.
    pub resumes: bool,
    /// The pods that are stopped while the files are written, each as `namespace/name`.
    pub stopped_pods: Vec<String>,
    /// A line for each Secret that gets its saved values, and for each pod that restarts because of that.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub value_steps: Vec<String>,
    pub warnings: Vec<String>,
    /// True if the plan is for `--to-dir`. Replaced files that are kept are then moved aside, because a local directory
    /// has no trash.
    #[serde(skip)]
    pub is_extraction: bool,
    #[serde(skip)]
    pub purpose: Purpose,
    /// The places in the order of `places`. Empty for `--to-dir`.
    #[serde(skip)]
    pub rewrites: Vec<Rewrite>,
    /// The selected files and directories within each place. Empty means all.
    #[serde(skip)]
    pub paths: Vec<PathBuf>,
    /// The values that are replaced while the pods are stopped.
    #[serde(skip)]
    pub values: Values,
}

/// A place, and the copy in the repository that it gets.
pub struct Rewrite {
    pub root: Root,
    /// The claim by which the user has chosen the place, as `namespace/name`.
    pub claim: Option<String>,
    pub backup: String,
    /// The name of the copy within that backup.
    pub file: String,
}

/// How a restore would change the files of one volume, host path or directory.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub struct PlaceChanges {
    /// The name of the volume, host path or directory, as the user sees it.
    pub place: String,
    /// The claim in the backup that the files come from, if `--claim OLD=NEW` names another claim than the target.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub saved_claim: Option<String>,
    /// When the backup with the files began.
    pub as_of: jiff::Timestamp,
    /// Why the saved files do not all date from one instant. `None` if the copy is consistent.
    pub inconsistent: Option<String>,
    pub changes: Changes,
}

/// The reason for which files are restored in place.
#[derive(Default)]
pub enum Purpose {
    /// The user has asked for the restore with `isopod backup restore`.
    #[default]
    Restore,
    PartOf(Caller),
    /// The restore undoes this earlier restore, from the backup of the files that it has replaced.
    Undo(Box<Step>),
}

/// The update or undo that a restore is a part of.
#[derive(Clone)]
pub struct Caller {
    /// The cluster's name in plans.
    pub cluster: String,
    /// The arguments of the `isopod` command that continues the work.
    pub command: Vec<String>,
    /// The ID of its open entry in the journal. The restore's step is a step of that entry.
    pub entry: String,
}

impl InPlace {
    pub fn selection(&self) -> Selection {
        Selection { paths: self.paths.clone(), remove_extra: self.deletes_extra_files }
    }

    pub fn roots(&self) -> Vec<&Root> {
        self.rewrites.iter().map(|rewrite| &rewrite.root).collect()
    }

    pub fn is_empty(&self) -> bool {
        !self.resumes && self.changes_nothing()
    }

    /// Whether no file and no Secret differed from the backup when the plan was made.
    pub fn changes_nothing(&self) -> bool {
        let adds_files = self.places.iter().any(|place| place.changes.added.count > 0);
        !self.replaces_or_deletes() && !adds_files && self.value_steps.is_empty()
    }

    /// Whether the plan replaces or deletes any file that exists now.
    pub fn replaces_or_deletes(&self) -> bool {
        let mut all = self.places.iter().map(|place| &place.changes);
        all.any(|changes| {
            changes.replaced.count > 0
                || changes.stale_logs.count > 0
                || self.deletes_extra_files && changes.extra.count > 0
        })
    }

    /// Whether the pods that use the files must be stopped. False if the plan is empty, or only adds single missing
    /// files, which is safe under a running application.
    pub fn stops_pods(&self) -> bool {
        !self.is_empty() && (self.resumes || self.deletes_extra_files || self.replaces_or_deletes())
    }

    /// Describes the changes to the user.
    pub fn lines(&self) -> Vec<String> {
        let mut lines = Vec::new();
        for PlaceChanges { place, saved_claim, as_of, inconsistent, changes } in &self.places {
            let origin =
                saved_claim.as_ref().map(|claim| format!("the claim {claim} as of ")).unwrap_or_default();
            lines.push(format!("{place} gets the files of {origin}{}:", as_of.strftime("%F %R UTC")));
            let extra = if self.deletes_extra_files { "delete" } else { "keep" };
            for (verb, tally) in [
                ("add", &changes.added),
                ("replace", &changes.replaced),
                ("delete the later database logs", &changes.stale_logs),
                (extra, &changes.extra),
            ] {
                lines.extend((tally.count > 0).then(|| format!("  - {verb} {tally}")));
            }

            lines.push(format!(
                "  - write {}, and skip {}",
                terminal::size(changes.bytes),
                terminal::count(changes.equal as usize, "equal file")
            ));

            if self.replaces_or_deletes() && changes.newer.count > 0 {
                lines.push(format!("warning: newer than the backup: {}", changes.newer));
            }
            lines
                .extend(inconsistent.iter().map(|why| format!("warning: the copy is not consistent: {why}")));
        }

        if self.replaces_or_deletes() {
            let fate = if self.keeps_replaced_files { "goes" } else { "does not go" };
            let place = if self.is_extraction { volume_copy::aside::DIRECTORY } else { "the trash" };
            lines.push(format!("What is replaced or deleted {fate} to {place}."));
        }

        lines.extend(self.value_steps.iter().map(|step| format!("Also {step}.")));
        lines.extend(self.warnings.iter().map(|warning| format!("warning: {warning}")));
        lines.extend(self.stopped_pods.iter().map(|pod| format!("The pod {pod} is stopped meanwhile.")));
        lines
    }
}
