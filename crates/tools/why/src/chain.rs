//! The steps of one answer, as the checks add them.

use jiff::SignedDuration;
use serde_json::Value;
use terminal::{CommandLine, command};

use crate::answer::{Answer, Log, Object, Step, Verdict};
use crate::facts::{Facts, Flow, Stop, Unread};
use crate::words::{in_namespace, line};

/// How long a component may take for something before its silence is a fault.
pub const PATIENCE: SignedDuration = SignedDuration::from_secs(10);
/// Begins the lines of evidence that come from a log.
pub const QUOTED: &str = "| ";
const SLOW_MAX: SignedDuration = SignedDuration::from_mins(10);

pub fn step(verdict: Verdict, object: Object, text: impl AsRef<str>) -> Step {
    let text = line(text.as_ref());
    Step {
        verdict,
        cause: None,
        text,
        object,
        evidence: vec![],
        changed: None,
        fix: None,
        log: None,
        undo_command: None,
        abandon: None,
        undoes: None,
        deployer: None,
        dependent: None,
        since: None,
    }
}

pub fn broken(cause: &'static str, object: Object, text: impl AsRef<str>) -> Step {
    Step { cause: Some(cause), ..step(Verdict::Broken, object, text) }
}

/// A finding that is probably a mistake, but is not shown to do harm.
pub fn doubt(cause: &'static str, object: Object, text: impl AsRef<str>) -> Step {
    Step { cause: Some(cause), ..step(Verdict::Unknown, object, text) }
}

pub fn stopped(cause: &'static str, object: Object, text: impl AsRef<str>) -> Step {
    Step { cause: Some(cause), ..step(Verdict::Stopped, object, text) }
}

pub fn waiting(object: Object, text: impl AsRef<str>) -> Step {
    step(Verdict::Waiting, object, text)
}

pub fn unknown(object: Object, text: impl AsRef<str>) -> Step {
    step(Verdict::Unknown, object, text)
}

impl Step {
    /// A finding of another crate. Its texts are made safe for a terminal, here and in the methods that add more.
    pub fn broken(cause: &'static str, object: Object, text: impl AsRef<str>) -> Step {
        broken(cause, object, text)
    }

    pub fn with<T: AsRef<str>>(mut self, evidence: impl IntoIterator<Item = T>) -> Step {
        let lines = evidence.into_iter().map(|text| line(text.as_ref()));
        self.evidence.extend(lines.filter(|text| !text.is_empty()));
        self
    }

    pub fn fix(self, text: impl AsRef<str>) -> Step {
        Step { fix: Some(line(text.as_ref())), log: None, ..self }
    }

    /// Advises to read a log of a pod in `namespace`.
    pub(crate) fn see_log(self, namespace: &str, log: Log) -> Step {
        let container = CommandLine::flags("-c", log.container.as_deref());
        let command = command!("kubectl logs", log.pod, ..in_namespace(namespace), ..container)
            .words(if log.previous { "--previous" } else { "" });
        Step { log: Some(Box::new(log)), ..self.fix(format!("See {command}")) }
    }

    pub(crate) fn quotes_log(&self) -> bool {
        self.evidence.iter().any(|line| line.starts_with(QUOTED))
    }

    /// Only waiting, unless it has been so for longer than [`PATIENCE`].
    pub(crate) fn after(self, duration: SignedDuration) -> Step {
        match duration < PATIENCE {
            true => Step { verdict: Verdict::Waiting, cause: None, fix: None, log: None, ..self },
            false => self,
        }
    }

    /// For what has been waiting too long to be merely slow, without a cause in sight.
    pub(crate) fn lasting(self, duration: SignedDuration) -> Step {
        if duration < SLOW_MAX { self } else { Step { verdict: Verdict::Unknown, ..self } }
    }

    /// Whether `other` adds nothing to it.
    fn covers(&self, other: &Step) -> bool {
        let has_same_text = self.text == other.text;
        let has_same_cause = self.cause.is_some() && self.cause == other.cause;

        // A finding that was silenced stays so.
        let is_silenced = self.verdict == Verdict::Skipped && has_same_text;

        self.object == other.object
            && (is_silenced || self.verdict >= other.verdict && (has_same_text || has_same_cause))
    }

    /// Ends the chain.
    pub(crate) fn end<T>(self) -> Flow<T> {
        Err(Stop::End(Box::new(self)))
    }
}

impl Unread {
    pub fn step(&self, object: Object) -> Step {
        let what = &self.what;
        match &self.error {
            None => unknown(object, format!("You may not read {what}.")),
            Some(error) => unknown(object, format!("Cannot read {what}: {error}")),
        }
    }
}

pub struct Chain<'a> {
    pub facts: &'a Facts,
    pub steps: Vec<Step>,
    /// Whether it is one of many, which leaves out what only adds detail.
    pub is_brief: bool,
    /// Whether it has come to a webhook's server, whose own pods that webhook may be refusing.
    pub is_behind_webhook: bool,
    /// How many containers' dependencies it has followed. They may form a circle.
    pub depth: u8,
}

impl<'a> Chain<'a> {
    pub fn new(facts: &'a Facts) -> Chain<'a> {
        Chain { facts, steps: vec![], is_brief: false, is_behind_webhook: false, depth: 0 }
    }

    pub fn ok(&mut self, object: Object, text: impl AsRef<str>) {
        self.steps.push(step(Verdict::Ok, object, text));
    }

    pub fn skip(&mut self, object: Object, text: impl AsRef<str>) {
        self.steps.push(step(Verdict::Skipped, object, text));
    }

    /// Adds the steps of another chain. Of two that say the same, the one with the worse verdict stays.
    pub fn merge(&mut self, steps: impl IntoIterator<Item = Step>) {
        for step in steps {
            if !self.steps.iter().any(|known| known.covers(&step)) {
                self.steps.retain(|known| !step.covers(known));
                self.steps.push(step);
            }
        }
    }

    /// Adds a remark to the last step, which changes no verdict.
    pub fn note(&mut self, text: impl AsRef<str>) {
        let note = line(&format!("Note: {}", text.as_ref()));
        if let Some(last) = self.steps.last_mut().filter(|last| !last.evidence.contains(&note)) {
            last.evidence.push(note);
        }
    }

    /// An overview without probes may be repeated every few seconds, and shown to others, so it reads no logs.
    pub fn reads_logs(&self) -> bool {
        !self.is_brief || self.facts.options.probe
    }

    /// Notes a part that is stopped, and goes on to the other parts.
    pub fn past_stopped<T>(&mut self, flow: Flow<T>) -> Flow {
        match flow {
            Err(Stop::End(step)) if step.verdict == Verdict::Stopped => {
                self.steps.push(*step);
                Ok(())
            }
            other => other.map(drop),
        }
    }

    /// A chain whose steps are kept apart.
    pub fn branch(&self) -> Chain<'a> {
        Chain { steps: vec![], ..*self }
    }

    /// Checks objects until one is broken, and goes on as the worst did. The steps of the sound ones are dropped.
    pub fn worst<'v>(
        &mut self,
        objects: impl IntoIterator<Item = &'v Value>,
        check: impl Fn(&mut Chain<'a>, &'v Value) -> Flow,
    ) -> Flow {
        /// Each may take requests of its own.
        const UNSOUND_MAX: usize = 20;
        let mut unsound = vec![];
        for object in objects {
            let mut branch = self.branch();
            let (verdict, stop) = match check(&mut branch, object) {
                Ok(()) => continue,
                Err(Stop::End(step)) => (step.verdict, Stop::End(step)),
                Err(Stop::Unread(unread)) => (Verdict::Unknown, Stop::Unread(unread)),
                Err(other) => return Err(other),
            };
            unsound.push((verdict, stop, branch.steps));
            if verdict == Verdict::Broken || unsound.len() == UNSOUND_MAX {
                break;
            }
        }
        let Some((_, stop, steps)) = unsound.into_iter().rev().max_by_key(|(verdict, ..)| *verdict) else {
            return Ok(());
        };
        self.steps.extend(steps);
        Err(stop)
    }

    pub fn answer(mut self, flow: Flow, subject: &Object) -> Answer {
        match flow {
            Err(Stop::End(step)) => self.steps.push(*step),
            Err(Stop::Unread(unread)) => self.steps.push(unread.step(subject.clone())),
            _ => {}
        }
        let verdicts =
            self.steps.iter().map(|step| step.verdict).filter(|verdict| *verdict != Verdict::Skipped);
        Answer { verdict: verdicts.max().unwrap_or(Verdict::Skipped), steps: self.steps }
    }
}

/// Adds a line of evidence, before the others, to the step that ends a chain.
pub fn noting(flow: Flow, text: &str) -> Flow {
    flow.map_err(|mut stop| {
        if let Stop::End(step) = &mut stop {
            step.evidence.insert(0, line(text));
        }
        stop
    })
}

/// Goes on unless the chain ends broken: for what may explain a symptom that is reported in any case.
pub fn if_broken(flow: Flow) -> Flow {
    match flow {
        Err(Stop::End(step)) if step.verdict != Verdict::Broken => Ok(()),
        Err(Stop::Unread(_)) => Ok(()),
        other => other,
    }
}

/// For what somebody is trying to reach: that it is stopped is then the fault.
pub fn needed(flow: Flow) -> Flow {
    match flow {
        Err(Stop::End(step)) if step.verdict == Verdict::Stopped => {
            Step { verdict: Verdict::Broken, ..*step }.end()
        }
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_cause_is_one_step_with_the_worst_verdict() {
        let object = |name| Object::new("Deployment", Some("shop"), name);
        let failure = broken("crash", object("web"), "It fails.");
        let suspicion = doubt("crash", object("web"), "It may fail.");
        let silenced = step(Verdict::Skipped, object("web"), "It fails.");
        let neighbour = broken("crash", object("db"), "It fails.");

        for (first, second, expected) in [
            (&suspicion, &failure, vec![&failure]),
            (&failure, &suspicion, vec![&failure]),
            (&stopped("crash", object("web"), "It fails."), &failure, vec![&failure]),
            (&silenced, &failure, vec![&silenced]),
            (&neighbour, &failure, vec![&neighbour, &failure]),
        ] {
            let facts = Facts::new(crate::Options::default());
            let mut chain = Chain::new(&facts);
            chain.merge([first.clone(), second.clone()]);
            assert_eq!(Vec::from_iter(&chain.steps), expected);
        }
    }
}
