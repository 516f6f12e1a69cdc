//! Pieces of sentences.

use jiff::SignedDuration;
use terminal::CommandLine;

/// Names that a list shows before "and N more".
const NAMED_MAX: usize = 5;

/// `1 pod`, `2 pods`.
pub fn count(number: impl TryInto<i64>, noun: &str) -> String {
    let number = number.try_into().unwrap_or(i64::MAX);
    match noun.ends_with('s') {
        _ if number == 1 => format!("1 {noun}"),
        true => format!("{number} {noun}es"),
        false => format!("{number} {noun}s"),
    }
}

/// `a, b and c`, without repetitions: [`terminal::names`] as a part of a sentence.
pub fn list<T: ToString>(items: impl IntoIterator<Item = T>) -> String {
    let mut seen = std::collections::HashSet::new();
    let mut items: Vec<String> =
        items.into_iter().map(|item| item.to_string()).filter(|item| seen.insert(item.clone())).collect();
    if items.len() > NAMED_MAX + 1 {
        let more = items.split_off(NAMED_MAX.min(terminal::names_that_fit(&items))).len();
        items.push(format!("{more} more"));
    }
    match items.split_last() {
        None => "none".into(),
        Some((last, [])) => last.clone(),
        Some((last, others)) => format!("{} and {last}", others.join(", ")),
    }
}

/// The text as the beginning of a sentence.
pub fn capitalized(text: &str) -> String {
    let mut characters = text.chars();
    characters.next().into_iter().flat_map(char::to_uppercase).chain(characters).collect()
}

/// `14 minutes`.
pub fn span(duration: SignedDuration) -> String {
    match duration.as_secs().max(0) {
        seconds @ ..120 => count(seconds, "second"),
        seconds @ ..7200 => count(seconds / 60, "minute"),
        seconds @ ..172_800 => count(seconds / 3600, "hour"),
        seconds => count(seconds / 86_400, "day"),
    }
}

/// The text between `start` and the next `end`, or the end of the text.
pub fn between<'a>(text: &'a str, start: &str, end: &str) -> Option<&'a str> {
    text.split_once(start)?.1.split(end).next()
}

/// One line without control characters, which a terminal would obey: messages and logs are written by workloads.
pub fn line(text: &str) -> String {
    const LENGTH_MAX: usize = 600;
    let is_hidden =
        |c: char| c.is_control() || matches!(c, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
    let mut characters = text.trim_end().chars().map(|c| if is_hidden(c) { ' ' } else { c });
    let mut line: String = characters.by_ref().take(LENGTH_MAX).collect();
    if characters.next().is_some() {
        line.push_str("...");
    }
    line
}

/// The option of kubectl that selects a namespace. It is empty for an object outside of namespaces.
pub fn in_namespace(namespace: &str) -> CommandLine {
    CommandLine::flags("-n", (!namespace.is_empty()).then_some(namespace))
}

/// Whether a text has one of these lower-case phrases, in any case.
pub fn says(text: &str, phrases: &[&str]) -> bool {
    let lower = text.to_lowercase();
    phrases.iter().any(|phrase| lower.contains(phrase))
}

/// Whether a text has this word, and not just as a part of a longer one.
pub fn has_word(text: &str, word: &str) -> bool {
    let joins = |c: char| c.is_alphanumeric() || c == '_' || c == '-';
    !word.is_empty()
        && text
            .match_indices(word)
            .any(|(at, _)| !text[..at].ends_with(joins) && !text[at + word.len()..].starts_with(joins))
}

/// Whether one name looks like a misspelling of the other. Names that differ only in their numbers do not.
pub fn is_similar(a: &str, b: &str) -> bool {
    let plain = |name: &str| name.to_lowercase().replace(['-', '_', '.'], "");
    let letters = |name: &str| name.replace(|c: char| c.is_ascii_digit(), "");
    let edits_max = match a.len().max(b.len()) {
        ..4 => 0,
        4..16 => 1,
        16..256 => 2,
        _ => return false,
    };
    letters(a) != letters(b) && strsim::osa_distance(&plain(a), &plain(b)) <= edits_max
}

/// The last part of a path.
pub fn base_name(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or_default()
}

/// Compiles an expression that is written in this crate.
pub fn pattern(expression: &str) -> regex::Regex {
    regex::Regex::new(expression).expect("the expression is valid")
}
