//! Finds the rule that ingress-nginx would choose for a path. Pure.
//!
//! It reads paths otherwise than the API does, and restrictions are written with its reading in mind.

use std::sync::Arc;

use erased::Sort;

use super::{Path, PathType, Rule};
use crate::config::paths::normalized;
use crate::config::pattern::Pattern;

#[derive(Debug)]
struct Location {
    text: String,
    /// `None` matches every path that begins with the text.
    path: Option<Path>,
    rule: Arc<Rule>,
}

impl Location {
    /// The greatest is tried first. Expressions of one length go in reverse alphabetical order, whatever their age.
    fn precedence(&self) -> (usize, &str, bool) {
        (self.text.len(), &self.text, matches!(self.path, Some(Path::Exact(_))))
    }

    fn matches(&self, path: &str) -> bool {
        self.path.as_ref().map_or_else(|| path.starts_with(&self.text), |own| own.matches(path))
    }
}

/// The locations of one host. Empty if it has no restrictions.
#[derive(Debug, Default)]
pub struct Locations(Vec<Location>);

impl Locations {
    pub fn of<'a>(rules: impl Iterator<Item = &'a Arc<Rule>> + Clone) -> Locations {
        let is_restricted = |rule: &Arc<Rule>| {
            rule.access.is_some() || rule.clients.is_some() || rule.has_limits() || rule.script().is_some()
        };
        if !rules.clone().any(is_restricted) {
            return Locations::default();
        }

        // One expression turns all paths of the host into expressions, those of other namespaces too.
        let has_expressions = rules.clone().any(|rule| rule.path.pattern().is_some());
        let mut locations = vec![];
        for rule in rules {
            let mut add = |text: &str, path: Option<Path>| {
                locations.push(Location { text: text.to_owned(), path, rule: rule.clone() });
            };

            match &rule.path {
                Path::Pattern(_) | Path::Start(_) => add(&rule.written, Some(rule.path.clone())),
                _ if has_expressions => add(&rule.written, expression(&rule.written)),
                Path::Exact(text) => add(text, Some(rule.path.clone())),
                _ if rule.path_type == PathType::Other => add(&normalized(&rule.written), None),
                _ => {}
            }

            if rule.path_type == PathType::Prefix {
                let text = normalized(&rule.written);
                let text = text.trim_end_matches('/');
                let directory = format!("{text}/");
                add(text, Some(Path::Exact(text.to_owned())));
                add(&directory, if has_expressions { expression(&directory) } else { None });
            }
        }

        locations.order_by(|one, other| other.precedence().cmp(&one.precedence()));
        Locations(locations)
    }

    /// `path` is normalized.
    pub fn find(&self, path: &str) -> Option<&Arc<Rule>> {
        self.0.iter().find(|location| location.matches(path)).map(|location| &location.rule)
    }
}

/// Whether a path means the same as an expression, and so is not worth the memory of a compiled one.
pub fn is_plain_text(text: &str) -> bool {
    text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"/-_".contains(&byte))
}

fn expression(text: &str) -> Option<Path> {
    if is_plain_text(text) {
        return Some(Path::Start(text.to_owned()));
    }
    Pattern::start(text).ok().map(Path::Pattern)
}
