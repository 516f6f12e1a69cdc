//! Backups that fail or are overdue.

use backup::status::{CONFIG_MAP as STATUS, Status};

use crate::answer::Step;
use crate::chain::broken;
use crate::facts::{Facts, Flow, Optional};
use crate::json::Json;
use crate::kinds::CONFIG_MAP;

/// `None` also for a user who may not read their status, and whose concern they are not.
pub fn problem(facts: &Facts) -> Flow<Option<Step>> {
    let Some(stored) = facts.get(CONFIG_MAP, "kube-system", STATUS).optional()?.flatten() else {
        return Ok(None);
    };
    let problem = Status::of(stored).problem(facts.now);
    Ok(problem.map(|problem| {
        broken("backup", stored.id(), format!("The {problem}.")).fix(
            "Remove the cause, then run isopod backup create. To turn backups off, start the servers with \
             --backup-repository none.",
        )
    }))
}
