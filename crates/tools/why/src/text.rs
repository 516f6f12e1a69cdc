//! Answers as `isopod why` prints them.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt::{self, Display, Formatter};

use erased::Sort;

use crate::answer::{Answer, DeployedBy, Object, Overview, Problem, Step, Verdict};
use crate::chain::QUOTED;
use crate::words::{count, line, list};

const EVIDENCE_MAX: usize = 12;

impl Display for Step {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let mark = match self.verdict {
            Verdict::Ok => "ok",
            Verdict::Skipped => "skip",
            Verdict::Stopped => "stop",
            Verdict::Waiting => "wait",
            Verdict::Unknown => "?",
            Verdict::Broken => "FAIL",
        };
        writeln!(f, "{mark:<6}{}", self.text)?;
        if let Some(changed) = &self.changed {
            writeln!(f, "      {changed}")?;
        }

        let (log, details): (Vec<_>, Vec<_>) =
            self.evidence.iter().partition(|text| text.starts_with(QUOTED));
        for text in log.iter().chain(&details).take(EVIDENCE_MAX) {
            writeln!(f, "      {text}")?;
        }
        if let more @ 1.. = self.evidence.len().saturating_sub(EVIDENCE_MAX) {
            writeln!(f, "      and {} with -o json", count(more, "more line"))?;
        }

        if let Some(fix) = &self.fix {
            writeln!(f, "      Fix: {fix}")?;
        }
        if let Some(DeployedBy { name, advice: Some(advice), .. }) = self.deployer.as_deref() {
            writeln!(f, "      It comes from {name}. {advice}")?;
        }
        if let Some(command) = &self.undo_command {
            match &self.undoes {
                Some(change) => writeln!(f, "      If this broke it ({change}): {command}")?,
                None => writeln!(f, "      To undo it instead: {command}")?,
            }
        }
        if let Some(command) = &self.abandon {
            writeln!(f, "      To give it up instead: {command}")?;
        }
        Ok(())
    }
}

impl Display for Answer {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        // The findings come first, the worst at the top. The checks that led to them keep their order.
        let mut steps: Vec<&Step> = self.steps.iter().collect();
        steps.order_by_key(|step| Reverse(step.verdict.max(Verdict::Skipped)));
        steps.into_iter().try_for_each(|step| step.fmt(f))
    }
}

impl Problem {
    /// `Deployment shop/web and 3 pods`: few objects of a kind by their names, and more by their number.
    pub fn affected_text(&self) -> String {
        let mut kinds: BTreeMap<(bool, &str), Vec<&Object>> = BTreeMap::new();
        for object in &self.affected {
            kinds.entry((object.kind == "Pod", &object.kind)).or_default().push(object);
        }
        let parts = kinds.into_iter().flat_map(|((is_pod, kind), objects)| match (is_pod, objects.len()) {
            (true, number @ 2..) => vec![count(number, "pod")],
            (false, number @ 3..) => vec![count(number, kind)],
            _ => objects.iter().map(ToString::to_string).collect(),
        });
        line(&list(parts))
    }

    /// Its step, with what it affects as the first evidence.
    pub(crate) fn as_step(&self) -> Step {
        let mut step = self.step.clone();
        let is_named = self.affected == [step.object.clone()] && step.text.contains(&step.object.to_string());
        if !is_named && !self.affected.is_empty() {
            step.evidence.insert(0, format!("Affects {}.", self.affected_text()));
        }
        step
    }
}

impl Display for Overview {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        for text in self.unobserved.iter().take(EVIDENCE_MAX) {
            writeln!(f, "skip  {text}")?;
        }
        for (index, problem) in self.problems.iter().enumerate() {
            write!(f, "{}{}", if index > 0 { "\n" } else { "" }, problem.as_step())?;
        }
        match (self.problems.is_empty(), self.unread.is_empty()) {
            (true, true) if self.unobserved.is_empty() => return writeln!(f, "ok    Nothing is broken."),
            (true, true) => return writeln!(f, "ok    Nothing is broken in what was checked."),
            (true, false) => writeln!(f, "ok    Nothing that you may read is broken.")?,
            (false, true) => return Ok(()),
            (false, false) => writeln!(f)?,
        }
        writeln!(f, "?     Not checked, as you cannot read them: {}.", line(&list(&self.unread)))
    }
}
