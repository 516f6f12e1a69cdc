//! What the checks have found so far.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;

use client::ApiError;
use membership::tasks::Task;
use why::{Object, Problem, Step, Verdict};

use crate::clock_reading::Reading;

/// The problems in a form that may leave the cluster: without logs, messages of programs or values of Secrets.
///
/// A key identifies a problem from one check to the next. It is a path that ends with a slash, such as `disk/a/data/`.
/// Notifications store these keys, so they must stay the same across releases.
#[derive(Debug, Default)]
pub struct Notices {
    /// The text of each problem, by its key.
    pub problems: BTreeMap<String, String>,
    /// Problems whose keys begin with one of these could not be ruled out.
    pub undecided: Vec<String>,
    /// The sets of `problems` that have one cause, and are worth one message.
    pub groups: Vec<NoticeGroup>,
}

/// The same problem on several nodes.
#[derive(Debug)]
pub struct NoticeGroup {
    /// The keys of the single problems.
    pub keys: BTreeSet<String>,
    pub text: String,
}

#[derive(Default)]
pub struct Findings {
    pub problems: Vec<Problem>,
    /// The kinds of objects that the caller may not read.
    pub unread: BTreeSet<String>,
    /// The other subjects that the caller may not check, such as servers and disks.
    pub forbidden: BTreeSet<String>,
    pub unobserved: Vec<String>,
    /// The causes of the problems that became evidence of another.
    pub folded: Vec<&'static str>,
    pub tasks: Vec<Task>,
    /// The times in the machines' answers, which are compared once all are there.
    pub clocks: Vec<Reading>,
    pub notices: Notices,
    pub is_outage: bool,
}

/// The subject of a problem that is about no API object.
pub fn cluster() -> Object {
    Object::new("Cluster", None, "cluster")
}

impl Findings {
    pub fn of_outage(step: Step) -> Findings {
        let mut findings = Findings { is_outage: true, ..Findings::default() };
        findings.list(step);
        findings.notices.undecided.push(String::new());
        findings
    }

    /// Adds a problem without a notice.
    pub fn list(&mut self, step: Step) {
        self.problems.push(Problem { step, affected: Vec::new() });
    }

    /// Adds a problem whose text is made only of names and numbers. Its evidence may be anything.
    pub fn add(&mut self, key: String, step: Step) {
        self.notices.problems.insert(key, step.text.clone());
        self.list(step);
    }

    /// Unwraps an answer about `what`. Without one, the problems whose keys begin with `prefix` are undecided.
    pub fn read<T>(&mut self, what: &str, prefix: &str, answer: Result<T, ApiError>) -> Option<T> {
        match answer {
            Ok(answer) => return Some(answer),
            Err(error) if error.code() == Some(403) => {
                self.forbidden.insert(what.to_owned());
                self.notices.undecided.push(prefix.to_owned());
            }
            Err(error) => self.unchecked(what, prefix, error),
        }
        None
    }

    pub fn unchecked(&mut self, what: &str, prefix: &str, error: impl Display) {
        let step = Step::broken("unchecked", cluster(), format!("The {what} could not be checked."));
        let step = Step { verdict: Verdict::Unknown, ..step.with([error.to_string()]) };
        self.add(format!("{prefix}unchecked/"), step);
        self.notices.undecided.push(prefix.to_owned());
    }

    /// Names the forbidden subjects as skipped, so that they leave the verdict alone.
    pub fn skip_forbidden(&mut self) {
        let forbidden = std::mem::take(&mut self.forbidden);
        let skipped = Vec::from_iter(forbidden.difference(&self.unread).cloned()).join(", ");
        if !skipped.is_empty() {
            self.unobserved.insert(0, format!("Not checked, as you may not read them: {skipped}."));
        }
    }

    pub fn merge(&mut self, other: Findings) {
        self.problems.extend(other.problems);
        self.unread.extend(other.unread);
        self.forbidden.extend(other.forbidden);
        self.unobserved.extend(other.unobserved);
        self.folded.extend(other.folded);
        self.tasks.extend(other.tasks);
        self.clocks.extend(other.clocks);
        self.notices.problems.extend(other.notices.problems);
        self.notices.undecided.extend(other.notices.undecided);
        self.is_outage |= other.is_outage;
    }
}
