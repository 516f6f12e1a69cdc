//! Why a command cannot ask its cluster anything.

use std::fmt::{self, Display};

use why::{Object, Step, Verdict};

const LINE_CHARS_MAX: usize = 600;

#[derive(Clone, Debug)]
pub struct Outage {
    /// A stable name for scripts.
    pub cause: &'static str,
    text: String,
    evidence: Vec<String>,
    fix: String,
}

impl Outage {
    pub fn new(cause: &'static str, text: impl Into<String>, fix: impl Into<String>) -> Outage {
        Outage { cause, text: text.into(), evidence: Vec::new(), fix: fix.into() }
    }

    /// Adds lines of evidence. They come from logs and servers, so control characters are left out.
    pub fn with(mut self, lines: impl IntoIterator<Item = impl Display>) -> Outage {
        for line in lines {
            let line = line.to_string().replace(char::is_control, " ");
            self.evidence.push(line.chars().take(LINE_CHARS_MAX).collect());
        }
        self
    }

    pub fn into_step(self) -> Step {
        Step {
            verdict: Verdict::Broken,
            cause: Some(self.cause),
            text: self.text,
            object: Object::new("Service", Some("default"), "kubernetes"),
            evidence: self.evidence,
            changed: None,
            dependent: None,
            since: None,
            fix: Some(self.fix),
            undo_command: None,
            undoes: None,
            log: None,
            abandon: None,
            deployer: None,
        }
    }
}

impl Display for Outage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}", self.text)?;
        for line in &self.evidence {
            writeln!(f, "  {line}")?;
        }
        write!(f, "  Fix: {}", self.fix)
    }
}

impl std::error::Error for Outage {}
