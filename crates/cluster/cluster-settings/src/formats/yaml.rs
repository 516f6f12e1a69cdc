//! All documents of a YAML or JSON file.
//!
//! `apimachinery::config_file` uses the same parser, but reads one document and drops its nulls. In a server's files,
//! a null clears a flag or a chart's value.

use apimachinery::codec::yaml::{self, Document as Tree, Repeated};
use serde_json::Value;

use super::{Problem, decode, problem};

/// A document and its place in the file.
pub struct Document {
    pub value: Value,
    /// The keys, in quotes, that a map has more than once. `value` has the last occurrence.
    pub repeated: Vec<Repeated>,
    lines_before: usize,
    /// `None` for JSON that is not valid YAML.
    tree: Option<Tree>,
}

impl Document {
    /// The line in the file that a path of keys (`Ok`) and indexes (`Err`) leads to.
    pub fn line_of(&self, path: &[Result<&str, usize>]) -> usize {
        let line = self.tree.as_ref().and_then(|tree| tree.line_of(path.iter().copied()));
        self.lines_before + line.unwrap_or(1)
    }

    /// The scalar that a path leads to, as it is written.
    pub fn text_of(&self, path: &[Result<&str, usize>]) -> Option<&str> {
        self.tree.as_ref()?.text_of(path.iter().copied())
    }
}

/// The documents that have more than comments. Text that belongs to no document is an error.
pub fn read(bytes: &[u8]) -> Result<Vec<Document>, Problem> {
    let file = decode(bytes)?;

    let mut documents = Vec::new();
    for (lines_before, text) in split(&file) {
        // The parser would refuse a tab before a comment.
        if text.lines().map(str::trim).all(|line| line.is_empty() || line.starts_with('#')) {
            continue;
        }

        let document = parse(&text, lines_before, Rest::Refused);
        documents.push(document.map_err(|error| Problem { line: lines_before + error.line, ..error })?);
    }
    Ok(documents)
}

/// The first document, whatever follows it. [`after_first`] returns what is left out.
pub fn read_first(bytes: &[u8]) -> Result<Option<Document>, Problem> {
    match parse(&decode(bytes)?, 0, Rest::Ignored) {
        Ok(document) => Ok(Some(document)),
        // This accepts more than the parser, such as a tab before a comment.
        Err(_) => Ok(read(bytes)?.into_iter().next()),
    }
}

/// Describes the text that [`read_first`] leaves out, if there is any.
pub fn after_first(bytes: &[u8]) -> Option<Problem> {
    let first = read_first(bytes).ok().flatten()?;
    let documents = match read(bytes) {
        Ok(documents) => documents,
        Err(error) => return Some(error),
    };

    let mut filled = documents.iter().filter(|document| !document.value.is_null());
    let second = filled.nth(usize::from(!first.value.is_null()))?;
    Some(problem(second.line_of(&[]), "a second document begins here; remove the --- above it"))
}

/// What becomes of text after the end of a document.
#[derive(PartialEq)]
enum Rest {
    Refused,
    Ignored,
}

/// The texts between the markers `---`, each with the number of lines before it. As in kubectl, the last line
/// always gets a line end, which a block scalar keeps.
fn split(text: &str) -> Vec<(usize, String)> {
    let mut parts = vec![(0, String::new())];
    for (index, line) in text.split_terminator('\n').enumerate() {
        if let Some(rest) = line.strip_prefix("---")
            && rest.chars().next().is_none_or(char::is_whitespace)
        {
            parts.push((index, format!("{}\n", rest.trim_start())));
        } else if let Some((_, part)) = parts.last_mut() {
            part.extend([line, "\n"]);
        }
    }
    parts
}

/// An error's line counts from the start of `text`.
fn parse(text: &str, lines_before: usize, rest: Rest) -> Result<Document, Problem> {
    let tree = Tree::parse(text, false);
    // YAML lacks some of JSON's escapes, and reads some of its numbers in another way.
    if let Ok(value @ Value::Object(_)) = serde_json::from_str::<Value>(text) {
        return Ok(Document { value, repeated: Vec::new(), lines_before, tree: tree.ok() });
    }

    let tree = tree.map_err(|error| explain(text, &error.naming_pasted_character(text)))?;
    if rest == Rest::Refused && has_unread_text(text) {
        let message = "text follows the end of the document; check the indentation, or add a line with ---";
        return Err(problem(first_line_where(text, has_unread_text), message));
    }

    let (json, mut repeated) = tree.to_json().map_err(|error| explain(text, &error))?;
    let value = serde_json::from_slice(&json).map_err(|error| problem(1, error.to_string()))?;
    for key in &mut repeated {
        key.line += lines_before;
    }
    Ok(Document { value, repeated, lines_before, tree: Some(tree) })
}

/// The parser stops silently at malformed text after a document. It then finds no later document either.
fn has_unread_text(text: &str) -> bool {
    // Two are added because `text` may have none.
    Tree::parse(&format!("{text}\n--- one\n--- two\n"), true).is_ok_and(|tree| tree.next.is_none())
}

/// The last line of the shortest beginning of `text` that has a fault.
fn first_line_where(text: &str, has_fault: impl Fn(&str) -> bool) -> usize {
    let line_ends: Vec<usize> = text.match_indices('\n').map(|(at, _)| at).collect();
    1 + line_ends.partition_point(|end| !has_fault(&text[..=*end]))
}

/// Replaces the parser's messages that quote a value, or that name a later line than the mistake's.
fn explain(text: &str, error: &yaml::Problem) -> Problem {
    let message = error.message.as_str();
    if message == "could not find expected ':'" {
        let fails_alike =
            |start: &str| Tree::parse(start, false).is_err_and(|other| other.message == message);
        return problem(first_line_where(text, fails_alike), message);
    }

    let starts_with = |starts: &[&str]| starts.iter().any(|start| message.starts_with(start));
    let message = if starts_with(&["unknown anchor"]) {
        "unknown anchor; put a value that begins with * in quotes"
    } else if starts_with(&["invalid map key", "unsupported map key"]) {
        "a key must be a string; put a value that begins with { in quotes"
    } else if starts_with(&["cannot decode"]) {
        "the value does not fit its tag"
    } else {
        message
    };
    problem(error.line, message)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::formats::saved_forms;

    #[test]
    fn every_document_is_read_however_the_file_was_saved() {
        for (text, expected) in [
            ("# first\na: 1\n--- # second\nb:\n...\n---\n\t# none\n---", json!([{"a": 1}, {"b": null}])),
            ("--- {a: 1}\n---\t\nb: 2", json!([{"a": 1}, {"b": 2}])),
            ("a: |\n  ---\n  # kept\n---\nb: |\n  end", json!([{"a": "---\n# kept\n"}, {"b": "end\n"}])),
            ("---\n{\n\t\"a\": \"\\ud83d\\ude00\", \"b\": 1.0}", json!([{"a": "😀", "b": 1.0}])),
            ("a: x#y$z # comment\n", json!([{"a": "x#y$z"}])),
            ("# nothing\n", json!([])),
        ] {
            for bytes in saved_forms(text) {
                let values = read(&bytes).unwrap().into_iter().map(|document| document.value);
                assert_eq!(Value::from_iter(values), expected, "{text}");
            }
        }
    }

    #[test]
    fn an_error_has_its_line_in_the_file_and_quotes_no_value() {
        for (mistake, line) in [
            ("a:\n\tb: SECRET\n", 5),
            ("a: 1\nSECRET\n\n# comment\nc: 1\n", 5),
            ("a: *SECRET\n", 4),
            ("a: {{ SECRET }}\n", 4),
            ("a: !!int SECRET\n", 4),
            ("~: SECRET\n", 4),
            ("# comment\n a: 1\nb: SECRET\nc: 1\n", 6),
            ("a: 1\n...\nb: SECRET", 6),
            ("{\"a\": 1}\n{\"b\": \"SECRET\"}\n", 5),
        ] {
            for bytes in saved_forms(&format!("# first\nfine: 1\n---\n{mistake}")) {
                let error = read(&bytes).err().expect(mistake);
                assert!(error.line == line && !error.message.contains("SECRET"), "{mistake}: {error}");
            }
        }
    }

    #[test]
    fn text_after_the_first_document_is_left_out_and_reported() {
        for (text, line) in [
            ("---\na: 1\n---\n", None),
            ("a: 1\n---\nb: 2\n", Some(3)),
            ("a: 1\n---\nb: *c\n", Some(3)),
            (" a: 1\nb: 2\n", Some(2)),
        ] {
            assert_eq!(read_first(text.as_bytes()).unwrap().unwrap().value, json!({"a": 1}), "{text}");
            assert_eq!(after_first(text.as_bytes()).map(|problem| problem.line), line, "{text}");
        }
    }
}
