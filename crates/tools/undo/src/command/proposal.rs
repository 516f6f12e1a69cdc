//! What the user is shown before an undo of objects: the plan, and the data that returns with it.

use application::advice;
use terminal::{WithoutTerminal, command};

use crate::data_choice::DataChoice;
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
    /// Why the images must not return without their data, and the choices.
    #[serde(skip)]
    data_refusal: Option<String>,
    #[serde(skip)]
    is_empty: bool,
    #[serde(skip)]
    accepts_losses: bool,
}

impl<'a> Proposal<'a> {
    /// `accepts_losses` stands for `--partial`.
    pub fn new(
        config: &Config,
        target: &Target,
        plan: &'a Plan,
        data: &DataChoice,
        accepts_losses: bool,
    ) -> Proposal<'a> {
        Proposal {
            steps: [plan.lines_with(history::FieldChange::lines), data.lines()].concat(),
            lines: [plan.lines(), data.lines()].concat(),
            data_refusal: if let DataChoice::Refused(text) = data { Some(text.clone()) } else { None },
            losses: &plan.losses,
            restore: advise_on_lost_files(config, target.scope(), plan).filter(|_| !accepts_losses),
            is_empty: plan.is_empty() && data.returning().is_none(),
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
        if self.data_refusal.is_some() {
            return self.data_refusal.clone();
        }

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

/// Returns the command that restores from a backup the claims whose files the undo cannot recover. `None` if no claim
/// has lost its files.
fn advise_on_lost_files(config: &Config, namespace: &str, plan: &Plan) -> Option<String> {
    let claims: Vec<&str> = plan.lost_claims.iter().map(String::as_str).collect();
    let restore = || command!("backup restore", data::backup_of(config, namespace, &claims), "-n", namespace);
    (!claims.is_empty()).then(|| advice::isopod(restore()))
}
