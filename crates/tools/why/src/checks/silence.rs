//! Findings that an annotation silences.

use application::verdict::{IGNORE, ignores};
use serde_json::Value;

use crate::answer::{Object, Step, Verdict};
use crate::chain::{Chain, step};

use crate::facts::{Facts, Flow, Stop};
use crate::json::{Json, Read};

/// A pod, its Job and that Job's CronJob.
const GENERATIONS_MAX: usize = 3;

/// Whether the object's annotation silences findings with this cause.
pub fn is_ignored(object: &Value, cause: &str) -> bool {
    ignores(object.annotation(IGNORE), cause)
}

/// The object that silences a finding: the subject, the object to repair, an owner of either, or the subject's namespace.
pub fn by(facts: &Facts, subject: &Value, finding: &Step) -> Flow<Option<Object>> {
    let find = |id: &Object| match super::find(facts, id) {
        Err(Stop::Wanted) => Err(Stop::Wanted),
        found => Ok(found.ok()),
    };
    let namespace = match subject.namespace() {
        "" => None,
        name => find(&Object::new("Namespace", None, name))?,
    };

    for mut next in [Some(subject), find(&finding.object)?, namespace] {
        for _ in 0..GENERATIONS_MAX {
            let Some(object) = next else { break };
            if is_ignored(object, finding.cause.unwrap_or("all")) {
                return Ok(Some(object.id()));
            }
            let Some(owner) = object.controller() else { break };
            next = find(&object.beside(owner.text("kind"), owner.text("name")))?;
        }
    }
    Ok(None)
}

/// Turns the silenced findings of a chain into skipped steps.
pub fn apply(chain: &mut Chain<'_>, subject: &Value, mut flow: Flow) -> Flow {
    let last = match &mut flow {
        Err(Stop::End(last)) => Some(&mut **last),
        _ => None,
    };
    for finding in chain.steps.iter_mut().chain(last).filter(|finding| finding.verdict > Verdict::Stopped) {
        if let Some(object) = by(chain.facts, subject, finding)? {
            let note = format!("Silenced by the annotation {IGNORE} of {object}.");
            *finding = step(Verdict::Skipped, finding.object.clone(), &finding.text).with([note]);
        }
    }
    flow
}
