//! Names the characters that pasting brings into a YAML file. The parser's own messages name neither them nor their line.

use super::{Document, Problem};

impl Problem {
    /// The pasted character that causes this problem of `text`, with its line. Any other problem stays as it is.
    #[must_use]
    pub fn naming_pasted_character(self, text: &str) -> Problem {
        if let Some(line) = line_with(text, |line| line.starts_with("```")).filter(|line| *line <= self.line)
        {
            return Problem::new(line, "``` belongs to the page that this text is from; remove the line");
        }

        let indentation = text.lines().nth(self.line.saturating_sub(1)).unwrap_or_default();
        if indentation.trim_start_matches(' ').starts_with('\t') {
            return Problem::new(self.line, "the line is indented with a tab; use spaces");
        }

        if let Some(line) = line_with(text, is_in_syntax)
            && Document::parse(&text.replace(is_unusual_space, " "), false).is_ok()
        {
            return Problem::new(
                line,
                "the line has a no-break or other special space; type a plain space instead",
            );
        }
        self
    }
}

fn line_with(text: &str, is_wanted: impl Fn(&str) -> bool) -> Option<usize> {
    text.lines().position(is_wanted).map(|index| index + 1)
}

fn is_unusual_space(character: char) -> bool {
    character.is_whitespace() && !character.is_ascii()
}

/// Whether a line has an unusual space where YAML needs a plain one: in the indentation, or after a colon or a dash.
fn is_in_syntax(line: &str) -> bool {
    let mut before = line.match_indices(is_unusual_space).map(|(at, _)| line[..at].trim_start());
    before.any(|before| before.is_empty() || before == "-" || before.ends_with(':'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pasted_character_is_named_with_its_own_line() {
        for (text, line, words) in [
            ("a:\u{a0}1\nb: 2\n", 1, "no-break"),
            ("# a\u{a0}comment\na: 1\nb:\u{a0}2\nc: 3\n", 3, "no-break"),
            ("a:\n-\u{2003}x\n- y\nb: 1\n", 2, "special space"),
            ("a:\n\tb: 1\n", 2, "tab"),
            ("a: 1\n\tb: 1\n", 2, "tab"),
            ("```yaml\na: 1\n```\n", 1, "```"),
            ("a: 1\n```\n", 2, "```"),
            ("a: \"x:\u{a0}y\"\nb: [\n", 2, "did not find expected"),
        ] {
            let problem = Document::parse(text, false).err().expect(text).naming_pasted_character(text);
            assert!(problem.line == line && problem.message.contains(words), "{text:?}: {problem:?}");
        }
    }
}
