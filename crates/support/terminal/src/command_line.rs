//! The commands that messages advise. People paste them into a shell, so no name or path in them may be read as code.

use std::fmt::{self, Display};

use crate::text::{is_unsafe, printable};

/// Builds a [`CommandLine`] from a list of arguments.
///
/// - A literal is written as it is. It may have several words, and placeholders such as `<file>`.
/// - `..line` adds all of another [`CommandLine`], which may be empty.
/// - Any other expression is displayed as exactly one argument, in quotes if it needs them.
///
/// ```
/// use terminal::{CommandLine, command};
///
/// let namespace = "shop";
/// let paths = CommandLine::flags("--bind-mount", ["/srv/old media"]);
/// assert_eq!(
///     command!("isopod backup restore latest -n", namespace, ..paths).to_string(),
///     "isopod backup restore latest -n shop --bind-mount '/srv/old media'"
/// );
/// ```
#[macro_export]
macro_rules! command {
    (@[$line:expr]) => { $line };
    (@[$line:expr] $words:literal $(, $($rest:tt)*)?) => {
        $crate::command!(@[$line.words($words)] $($($rest)*)?)
    };
    (@[$line:expr] ..$other:expr $(, $($rest:tt)*)?) => {
        $crate::command!(@[$line.append(&$other)] $($($rest)*)?)
    };
    (@[$line:expr] $argument:expr $(, $($rest:tt)*)?) => {
        $crate::command!(@[$line.argument(&$argument)] $($($rest)*)?)
    };
    ($($part:tt)+) => { $crate::command!(@[$crate::CommandLine::default()] $($part)+) };
}

/// A command for a shell, or a part of one, whose variable arguments are all quoted. [`command!`] builds it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[must_use]
pub struct CommandLine(String);

impl CommandLine {
    /// One argument for each value.
    pub fn arguments(values: impl IntoIterator<Item = impl Display>) -> CommandLine {
        values.into_iter().fold(CommandLine::default(), |line, value| line.argument(&value))
    }

    /// The flag before each value, such as `--claim a --claim b`. Without values, as for `None`, it is empty.
    pub fn flags(flag: &'static str, values: impl IntoIterator<Item = impl Display>) -> CommandLine {
        values.into_iter().fold(CommandLine::default(), |line, value| line.words(flag).argument(&value))
    }

    /// Adds words without quoting them. The lifetime keeps out text that was read or formatted at run time.
    pub fn words(self, words: &'static str) -> CommandLine {
        self.push(words)
    }

    /// Adds exactly one argument.
    pub fn argument(self, value: &dyn Display) -> CommandLine {
        self.push(&shell_word(&value.to_string()))
    }

    /// Adds all of another line.
    pub fn append(self, other: &CommandLine) -> CommandLine {
        self.push(&other.0)
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn push(mut self, text: &str) -> CommandLine {
        if !self.is_empty() && !text.is_empty() {
            self.0.push(' ');
        }
        self.0.push_str(text);
        self
    }
}

impl From<&'static str> for CommandLine {
    fn from(words: &'static str) -> CommandLine {
        CommandLine::default().words(words)
    }
}

impl AsRef<str> for CommandLine {
    fn as_ref(&self) -> &str {
        &self.0
    }
}

impl Display for CommandLine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// One word for a shell, in quotes if the shell would split or expand it. It never takes a second line.
pub fn shell_word(word: &str) -> String {
    if !word.is_empty() && word.chars().all(|c| c.is_ascii_alphanumeric() || "-_./:=,@+".contains(c)) {
        return word.to_owned();
    }
    if word.chars().any(is_unsafe) {
        // Only in this kind of quotes does a shell turn the escapes back into the characters. A shell that lacks
        // them, such as dash, would take `\'` for their end.
        return format!("$'{}'", printable(&word.replace('\\', r"\\").replace('\'', r"\x27")));
    }
    format!("'{}'", word.replace('\'', r"'\''"))
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn an_advised_argument_stays_one_word() {
        let words = ["/srv/a-b", "", "media old", "it's", "$(id)"];
        assert_eq!(words.map(shell_word), ["/srv/a-b", "''", "'media old'", r"'it'\''s'", "'$(id)'"]);
        assert_eq!(shell_word("it's\nDone.\\"), r"$'it\x27s\nDone.\\'");
    }

    #[test]
    fn literals_stay_as_they_are_and_empty_parts_leave_no_gap() {
        let name = "a;b";
        let none = CommandLine::flags("-n", None::<&str>);
        let claims = CommandLine::flags("--claim", ["a", "b c"]);

        let line = command!("kubectl get", ..none, name, "-f <file>", ..claims);
        assert_eq!(line.to_string(), "kubectl get 'a;b' -f <file> --claim a --claim 'b c'");
    }

    #[test]
    fn a_shell_reads_each_argument_back_unchanged() {
        let values =
            ["", "a b", "$(echo x)", "`echo x`", "a;echo x", "*", "~", "{a,b}", "'\"\\", "a'b\n\x1b#"];
        let line = command!(r"printf '%s\0'", ..CommandLine::arguments(values));

        let output = Command::new("bash").args(["-c", line.as_ref()]).output().unwrap();
        let printed = String::from_utf8(output.stdout).unwrap();
        assert_eq!(printed.split_terminator('\0').collect::<Vec<_>>(), values);
    }
}
