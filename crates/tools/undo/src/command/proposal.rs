//! What the user is shown before an undo of objects: the plan, and the backups that have its data.

use application::advice;
use changes::{Changes, FirstUpdate};
use terminal::{WithoutTerminal, command};

use crate::plan::Plan;
use crate::target::Target;
use crate::{Config, data};

/// The parts of a plan that the user is shown for approval. The plan itself cannot be printed, because it holds the
/// values of Secrets.
#[derive(serde::Serialize)]
pub struct Proposal<'a> {
    /// The plan's lines for structured output. Unlike `lines`, they name images by their full references.
    steps: Vec<String>,
    #[serde(skip)]
    lines: Vec<String>,
    losses: &'a [String],
    /// The command to suggest for claims whose files the undo cannot recover, which restores them from a backup. `None`
    /// if no files are lost, or with `--partial`.
    #[serde(skip)]
    restore: Option<String>,
    #[serde(skip)]
    is_empty: bool,
    #[serde(skip)]
    accepts_losses: bool,
}

impl<'a> Proposal<'a> {
    /// `accepts_losses` stands for `--partial`.
    pub fn new(config: &Config, target: &Target, plan: &'a Plan, accepts_losses: bool) -> Proposal<'a> {
        Proposal {
            steps: plan.lines_with(history::FieldChange::lines),
            lines: plan.lines(),
            losses: &plan.losses,
            restore: advise_on_lost_files(config, target.scope(), plan).filter(|_| !accepts_losses),
            is_empty: plan.is_empty(),
            accepts_losses,
        }
    }
}

impl terminal::Plan for Proposal<'_> {
    fn lines(&self) -> Vec<String> {
        self.lines.clone()
    }

    fn is_empty(&self) -> bool {
        self.is_empty
    }

    fn refusal(&self) -> Option<String> {
        let backups =
            self.restore.as_ref().map(|command| format!(". If a backup has the files, run: {command}"));
        let backups = backups.unwrap_or_default();

        let advice = match self.restore.is_some() {
            true => ". --partial restores the rest, with new, empty volumes in place of lost ones",
            false => ". --partial restores the rest",
        };
        (!self.losses.is_empty() && !self.accepts_losses)
            .then(|| format!("nothing was changed{}{backups}", if self.is_empty { "" } else { advice }))
    }

    fn without_terminal(&self) -> WithoutTerminal {
        WithoutTerminal::ReadAnswer
    }
}

/// Returns the name of the backup whose data suits the earlier images to which the plan returns, if one is known. If an
/// undone update has no known backup, this adds a warning to the plan.
pub fn choose_backup(plan: &mut Plan, target: &Target, changes: Option<&Changes>) -> Option<String> {
    let first = changes.zip(target.to).and_then(|(changes, time)| changes.first_update_after(time));
    let Some(FirstUpdate { id, backup }) = first.filter(|_| data::exchanges_images(&plan.reverts)) else {
        return data::backup_before(&plan.reverts, target.reversal.as_ref());
    };

    if backup.is_none() && target.application.as_ref().is_some_and(|own| !own.data.is_empty()) {
        plan.warnings.push(format!(
            "the data is not restored, because no backup from before the update {id} is known. If an update has \
             migrated the data, the images that return may damage it. To look for an earlier backup, run: {}",
            advice::isopod("backup list")
        ));
    }
    backup
}

/// Returns the command that restores from a backup the claims whose files the undo cannot recover. `None` if no claim
/// has lost its files.
fn advise_on_lost_files(config: &Config, namespace: &str, plan: &Plan) -> Option<String> {
    let claims: Vec<&str> = plan.lost_claims.iter().map(String::as_str).collect();
    let restore = || command!("backup restore", data::backup_of(config, namespace, &claims), "-n", namespace);
    (!claims.is_empty()).then(|| advice::isopod(restore()))
}
