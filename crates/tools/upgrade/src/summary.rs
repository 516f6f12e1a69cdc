//! Keeps the output short when many machines have the same to say.

use std::collections::BTreeMap;

use terminal::count;
use why::words::list;

/// How many different reasons an error gives.
const REASONS_MAX: usize = 3;
/// How many lines a list of obstacles or problems has.
const LINES_MAX: usize = 20;

/// Machines whose texts say the same.
pub struct Group<'a> {
    pub names: Vec<&'a str>,
    /// The first machine's text.
    pub text: String,
}

/// Merges the texts of machines, and keeps their order. Two texts are the same if their first lines differ only in the
/// name of the Node. Further lines have a machine's log.
pub fn group<'a>(texts: impl IntoIterator<Item = (&'a str, String)>) -> Vec<Group<'a>> {
    let mut groups: Vec<Group<'a>> = Vec::new();
    let mut indexes = BTreeMap::new();
    for (name, text) in texts {
        let key = text.lines().next().unwrap_or_default().replace(&format!("node/{name}"), "");
        let index = *indexes.entry(key).or_insert(groups.len());
        match groups.get_mut(index) {
            Some(group) => group.names.push(name),
            None => groups.push(Group { names: vec![name], text }),
        }
    }
    groups
}

/// One text for the reasons of several machines. It names the machines only if their reasons differ.
pub fn reasons<'a>(reasons: impl IntoIterator<Item = (&'a str, String)>) -> String {
    let mut groups = group(reasons);
    if groups.len() == 1 {
        return groups.remove(0).text;
    }

    let others = groups.split_off(groups.len().min(REASONS_MAX));
    let mut lines: Vec<String> =
        groups.iter().map(|group| format!("on {}, {}", list(&group.names), group.text)).collect();
    if !others.is_empty() {
        lines.push(format!("on {}, for other reasons", list(others.iter().flat_map(|group| &group.names))));
    }
    lines.join("\n")
}

/// Cuts a long list of lines, each of which is about one `noun`, and says how many are left out.
pub fn shorten(mut lines: Vec<String>, noun: &str) -> Vec<String> {
    if lines.len() > LINES_MAX + 1 {
        let omitted = lines.split_off(LINES_MAX).len();
        lines.push(format!("  and {}", count(omitted, &format!("more {noun}"))));
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn machines_with_one_reason_share_it_and_only_the_first_log_is_shown() {
        for (given, want) in [
            (vec![("a", "it has crashed\nlog of a")], "it has crashed\nlog of a"),
            (
                vec![("a", "it has crashed\nlog of a"), ("b", "it has crashed\nlog of b")],
                "it has crashed\nlog of a",
            ),
            (
                vec![("a", "see node/a"), ("b", "it hangs"), ("c", "see node/c")],
                "on a and c, see node/a\non b, it hangs",
            ),
            (
                vec![("a", "1"), ("b", "2"), ("c", "3"), ("d", "4"), ("e", "5")],
                "on a, 1\non b, 2\non c, 3\non d and e, for other reasons",
            ),
        ] {
            assert_eq!(reasons(given.into_iter().map(|(name, text)| (name, text.to_owned()))), want);
        }
    }
}
