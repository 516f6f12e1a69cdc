//! The condition of an `if`.

use percent_encoding::utf8_percent_encode;

use crate::config::allowance::Exhausted;
use crate::config::paths::{self, ESCAPED};
use crate::config::pattern::Pattern;
use crate::config::template::{Groups, OwnVariables, Template, Variables};

#[derive(Debug, PartialEq)]
enum Subject {
    /// `$uri`, which is decoded.
    Path,
    /// `$request_uri`, which is as the client wrote it.
    Target(Template),
    Other(Template),
}

#[derive(Debug, PartialEq)]
enum Test {
    IsSet,
    Equals(Template),
    Matches(Pattern),
}

#[derive(Debug, PartialEq)]
pub struct Condition {
    subject: Subject,
    test: Test,
    is_negated: bool,
}

/// The words after `if` without their parentheses, which may be words of their own.
fn terms<'a>(words: &[&'a str]) -> Option<Vec<&'a str>> {
    let mut terms = words.to_vec();
    let last = terms.pop()?.strip_suffix(')')?;
    terms.extend(Some(last).filter(|last| !last.is_empty()));

    let first = terms.first().copied()?.strip_prefix('(')?;
    terms.splice(..1, Some(first).filter(|first| !first.is_empty()));
    Some(terms)
}

/// The regular expression in the words after `if`.
pub fn expression(words: &[&str]) -> Option<String> {
    match terms(words)?[..] {
        [_, "~" | "!~", text] => Some(text.to_owned()),
        [_, "~*" | "!~*", text] => Some(format!("(?i){text}")),
        _ => None,
    }
}

impl Condition {
    /// Reads the words after `if`.
    pub fn read(words: &[&str], own: &OwnVariables) -> Option<Condition> {
        let terms = terms(words)?;
        let subject = match *terms.first().filter(|variable| variable.starts_with('$'))? {
            "$uri" | "${uri}" => Subject::Path,
            variable @ "$request_uri" => Subject::Target(Template::parse_with(variable, own).ok()?),
            variable => Subject::Other(Template::parse_with(variable, own).ok()?),
        };
        let test = match terms[1..] {
            [] => Test::IsSet,
            ["=" | "!=", text] => Test::Equals(Template::parse_with(text, own).ok()?),
            _ => Test::Matches(Pattern::anywhere(&expression(words)?).ok()?),
        };

        let is_negated = terms.get(1).is_some_and(|operator| operator.starts_with('!'));
        Some(Condition { subject, test, is_negated })
    }

    /// Whether nginx would find the condition true.
    pub fn holds(&self, request: &Variables<'_>) -> Result<bool, Exhausted> {
        match &self.subject {
            Subject::Path => self.holds_for(&paths::decoded(request.uri.path()), request),
            Subject::Target(text) | Subject::Other(text) => {
                self.holds_for(text.render(request)?.as_bytes(), request)
            }
        }
    }

    /// Whether it is true of the path as some backend would read it.
    pub fn holds_in_any_reading(&self, request: &Variables<'_>) -> Result<bool, Exhausted> {
        if self.holds(request)? {
            return Ok(true);
        }

        let texts = match &self.subject {
            Subject::Other(_) => vec![],
            Subject::Path => paths::readings(request.uri.path()),
            Subject::Target(text) => {
                let target = text.render(request)?;
                let (path, query) = target.split_at(target.find('?').unwrap_or(target.len()));
                let spelt = |path: &String| format!("{}{query}", utf8_percent_encode(path, ESCAPED));
                paths::readings(path).iter().map(spelt).collect()
            }
        };
        for text in texts {
            if self.holds_for(text.as_bytes(), request)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn holds_for(&self, text: &[u8], request: &Variables<'_>) -> Result<bool, Exhausted> {
        request.allowance.spend(match &self.test {
            Test::Matches(pattern) => pattern.cost(text),
            Test::IsSet | Test::Equals(_) => text.len(),
        })?;

        let passes = match &self.test {
            Test::IsSet => !matches!(text, b"" | b"0"),
            Test::Equals(other) => text == other.render(request)?.as_bytes(),
            Test::Matches(pattern) => pattern.matches(text),
        };
        Ok(passes != self.is_negated)
    }

    /// Replaces `groups` if the condition has an expression, even if that does not match. The search for
    /// [`Condition::holds`] has paid for this one.
    pub fn capture(&self, request: &Variables<'_>, groups: &mut Option<Groups>) -> Result<(), Exhausted> {
        let Test::Matches(pattern) = &self.test else { return Ok(()) };
        *groups = match &self.subject {
            Subject::Path => {
                // The written path may be much longer than the decoded one.
                request.allowance.spend(request.uri.path().len())?;
                Groups::of(pattern, request.uri.path())
            }
            Subject::Target(text) | Subject::Other(text) => Groups::in_text(pattern, text.render(request)?),
        };
        Ok(())
    }
}
