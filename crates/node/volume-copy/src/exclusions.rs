//! The parts of a tree that backups leave out, and that rollbacks spare. Pure.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// Begins the note about the patterns that have excluded something.
const APPLIED: &str = "excluded: ";
/// Begins the note about the others.
const UNMATCHED: &str = "nothing matches the exclusion ";
const ANY_DEPTH: &str = "**";
/// The positions in a pattern must fit into [`Positions`].
const NAMES_MAX: usize = 60;
const PATTERN_BYTES_MAX: usize = 1024;

/// Bit N is set if a path matches the first N names of a pattern. This keeps the time linear for any pattern.
type Positions = u64;

/// A path from the top of a tree, which stands for all below it too. Within a name, `*` is any text. The name `**` is
/// any number of directories.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Pattern(Vec<String>);

impl FromStr for Pattern {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Pattern, &'static str> {
        let mut names: Vec<&str> = text.split('/').filter(|name| !matches!(*name, "" | ".")).collect();
        if text.starts_with('!') {
            return Err("exceptions with ! are not supported");
        }
        if text.contains(char::is_control) {
            return Err("it contains a control character");
        }
        if names.contains(&"..") {
            return Err("it contains ..");
        }
        if names.iter().any(|name| name.contains(ANY_DEPTH) && *name != ANY_DEPTH) {
            return Err("** must stand between slashes, as in **/*.tmp");
        }
        if names.len() > NAMES_MAX || text.len() > PATTERN_BYTES_MAX {
            return Err("it is too long");
        }

        // As in Git, `cache/**` is what the directory contains.
        let last = names.last_mut().ok_or("it names no file")?;
        if *last == ANY_DEPTH {
            *last = "*";
        }
        Ok(Pattern(names.into_iter().map(str::to_owned).collect()))
    }
}

impl TryFrom<String> for Pattern {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Pattern, &'static str> {
        text.parse()
    }
}

impl From<Pattern> for String {
    fn from(pattern: Pattern) -> String {
        pattern.to_string()
    }
}

impl fmt::Display for Pattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = self.0.join("/");
        write!(f, "{}{text}", if text.starts_with('!') { "/" } else { "" })
    }
}

impl Pattern {
    /// Whether it matches the path or a directory above it.
    pub fn covers(&self, path: &[u8]) -> bool {
        self.positions_after(path) >> self.0.len() != 0
    }

    /// Whether it certainly covers all that `other` does.
    pub fn includes(&self, other: &Pattern) -> bool {
        other.0.starts_with(&self.0)
    }

    /// The patterns that mean the same from within `directory`, which this one does not cover.
    pub fn within(&self, directory: &str) -> Vec<Pattern> {
        let positions = self.positions_after(directory.as_bytes());
        let is_reached = |position: usize| positions & (1 << position) != 0;
        let is_implied =
            |position: usize| position > 0 && self.0[position - 1] == ANY_DEPTH && is_reached(position - 1);

        let starts = (0..self.0.len()).filter(|position| is_reached(*position) && !is_implied(*position));
        starts.map(|start| Pattern(self.0[start..].to_vec())).collect()
    }

    fn positions_after(&self, path: &[u8]) -> Positions {
        let mut positions = self.skip_any_depth(1);
        for name in path.split(|byte| *byte == b'/').filter(|name| !matches!(*name, b"" | b".")) {
            let mut next = positions & (1 << self.0.len());
            for (position, wanted) in self.0.iter().enumerate().filter(|(at, _)| positions & (1 << at) != 0) {
                if wanted == ANY_DEPTH {
                    next |= 1 << position;
                } else if matches_name(wanted, name).is_some() {
                    next |= 2 << position;
                }
            }
            positions = self.skip_any_depth(next);
        }
        positions
    }

    fn skip_any_depth(&self, mut positions: Positions) -> Positions {
        for (position, _) in self.0.iter().enumerate().filter(|(_, name)| *name == ANY_DEPTH) {
            positions |= (positions & (1 << position)) << 1;
        }
        positions
    }
}

fn matches_name(pattern: &str, name: &[u8]) -> Option<()> {
    let mut pieces = pattern.split('*').map(str::as_bytes);
    let rest = name.strip_prefix(pieces.next()?)?;
    let Some(last) = pieces.next_back() else { return rest.is_empty().then_some(()) };

    let mut rest = rest.strip_suffix(last)?;
    for piece in pieces {
        let start = rest.windows(piece.len()).position(|window| window == piece)?;
        rest = &rest[start + piece.len()..];
    }
    Some(())
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Exclusions(pub BTreeSet<Pattern>);

impl Exclusions {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn covers(&self, path: &[u8]) -> bool {
        self.0.iter().any(|pattern| pattern.covers(path))
    }

    pub fn union(&self, other: &Exclusions) -> Exclusions {
        Exclusions(&self.0 | &other.0)
    }

    /// What a node reports after a walk in which the patterns `matched` have excluded something.
    pub(crate) fn notes(&self, matched: &BTreeSet<Pattern>) -> Vec<String> {
        let groups = [(APPLIED, matched.clone()), (UNMATCHED, &self.0 - matched)].into_iter();
        let groups = groups.filter(|(_, patterns)| !patterns.is_empty());
        groups.map(|(words, patterns)| format!("{words}{:.500}", Exclusions(patterns).to_string())).collect()
    }
}

impl fmt::Display for Exclusions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&Vec::from_iter(self.0.iter().map(Pattern::to_string)).join(", "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pattern_starts_at_the_top_and_covers_what_is_below_a_match() {
        for (pattern, covered, other) in [
            ("thumbs", "./thumbs/a/b", "./albums/thumbs"),
            ("/thumbs/", "./thumbs", "./thumbs2"),
            ("*.tmp", "./.tmp", "./a/b.tmp"),
            ("**/*.tmp", "./a/b/c.tmp", "./a/tmp"),
            ("a/**/b", "./a/b", "./b"),
            ("cache/**", "./cache/a/b", "./cache"),
            ("a*b*b", "./abb", "./ab"),
            ("[a]?", "./[a]?", "./ab"),
            ("*", "./a", "."),
        ] {
            let pattern: Pattern = pattern.parse().unwrap();
            assert!(pattern.covers(covered.as_bytes()) && !pattern.covers(other.as_bytes()), "{pattern}");
        }
    }

    #[test]
    fn malformed_patterns_are_refused() {
        for text in ["", "/", "../a", "!keep", "**.tmp", "a\tb", &"a/".repeat(64)] {
            assert!(text.parse::<Pattern>().is_err(), "{text}");
        }
    }

    #[test]
    fn a_pattern_of_the_host_continues_within_a_mount() {
        for (pattern, expected) in [
            ("/srv/*/cache", "cache"),
            ("/srv/**/*.tmp", "**/*.tmp"),
            ("/**/a/b", "**/a/b, b"),
            ("/opt/a/b", ""),
        ] {
            let inner = pattern.parse::<Pattern>().unwrap().within("/srv/a");
            assert_eq!(Exclusions(inner.into_iter().collect()).to_string(), expected);
        }
    }

    #[test]
    fn the_first_stored_format_is_read() {
        let stored = r#"["/!odd","**/*.tmp","thumbs"]"#;
        let exclusions: Exclusions = serde_json::from_str(stored).unwrap();
        assert_eq!(serde_json::to_string(&exclusions).unwrap(), stored);
    }
}
