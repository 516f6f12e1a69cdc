//! Standard output and standard error. A failed write must not leave work half done, so it fails the command only at
//! its end. A reader that has left, as in `isopod status | head -1`, is no failure.
//!
//! Messages hold text that users, pods and servers have chosen. It is escaped here, so that it cannot steer a terminal
//! or pass for a message of its own.

use std::cell::RefCell;
use std::fmt::Arguments;
use std::io::{self, ErrorKind, Write};
use std::sync::OnceLock;

use crate::progress;
use crate::text::{escape, printable};

/// The first failure to write to standard output.
static FAILURE: OnceLock<io::Error> = OnceLock::new();

/// Takes a message in place of the standard streams.
type Sink = Box<dyn Fn(String)>;

thread_local! {
    static SINK: RefCell<Option<Sink>> = const { RefCell::new(None) };
}

/// Hands the messages that `work` prints on this thread to `sink`. That lets a server run a command's code for a browser.
pub fn redirect<T>(sink: impl Fn(String) + 'static, work: impl FnOnce() -> T) -> T {
    /// Restores the thread's earlier sink, also after a panic.
    struct Restore(Option<Sink>);

    impl Drop for Restore {
        fn drop(&mut self) {
            SINK.set(self.0.take());
        }
    }

    let _restore = Restore(SINK.replace(Some(Box::new(sink))));
    work()
}

/// Hands the text to this thread's sink, or returns it if there is none.
fn unless_redirected(text: String) -> Option<String> {
    SINK.with_borrow(|sink| {
        let Some(sink) = sink else { return Some(text) };
        sink(text);
        None
    })
}

/// Writes data, such as a log, to standard output without escaping it. Returns false if that failed, so that an endless
/// stream can stop.
pub fn write_bytes(bytes: &[u8]) -> bool {
    let written = progress::hidden_during(|| {
        let mut out = io::stdout().lock();
        out.write_all(bytes).and_then(|()| out.flush())
    });

    let Err(error) = written else { return true };
    if error.kind() != ErrorKind::BrokenPipe {
        FAILURE.get_or_init(|| error);
    }
    false
}

/// Writes text to standard output.
pub fn write(text: Arguments<'_>) {
    let Some(text) = unless_redirected(escaped(text)) else { return };
    write_bytes(text.as_bytes());
}

/// Writes text to standard error. If that fails, there is nowhere left to say so.
pub fn write_note(text: Arguments<'_>) {
    let Some(text) = unless_redirected(escaped(text)) else { return };
    let _ = progress::hidden_during(|| io::stderr().write_all(text.as_bytes()));
}

/// Keeps line breaks, also those of programs that end a line with CR LF, and tabs.
fn escaped(text: Arguments<'_>) -> String {
    escape(&text.to_string().replace("\r\n", "\n"), &['\n', '\t'])
}

/// The text of [`print_line!`] or [`note!`], whose format string is `template`.
///
/// A template of one line makes one message, whatever its values hold: a line break between double quotes is escaped,
/// and any other is followed by an indent. A template with line breaks, or a lone `{}` as for a table, keeps its layout.
#[doc(hidden)]
pub fn message(template: &str, text: Arguments<'_>) -> String {
    let text = text.to_string();
    let is_lone_value = template.rfind('{') == Some(0) && template.ends_with('}');
    if is_lone_value || template.contains('\n') || !text.contains('\n') {
        return text;
    }

    let parts: Vec<&str> = text.split('"').collect();
    let parts = parts.iter().enumerate().map(|(index, part)| {
        let is_quoted = index % 2 == 1 && index + 1 < parts.len();
        if is_quoted { printable(part) } else { (*part).to_owned() }
    });
    let text = Vec::from_iter(parts).join("\"");

    let lines = text.lines().enumerate().map(|(index, line)| {
        let keeps_its_place = index == 0 || line.is_empty() || line.starts_with("  ");
        if keeps_its_place { line.to_owned() } else { format!("  {line}") }
    });
    Vec::from_iter(lines).join("\n")
}

/// Fails if some output was lost, for example on a full disk.
pub fn check_written() -> anyhow::Result<()> {
    match FAILURE.get() {
        Some(error) => anyhow::bail!("the command has run, but its output could not be written: {error}"),
        None => Ok(()),
    }
}

/// Prints a line of the command's result on standard output.
#[macro_export]
macro_rules! print_line {
    () => { $crate::write(format_args!("\n")) };
    ($template:tt $($values:tt)*) => {
        $crate::write(format_args!("{}\n", $crate::message($template, format_args!($template $($values)*))))
    };
}

/// Prints a line on standard error, where it does not disturb a script that reads the result.
#[macro_export]
macro_rules! note {
    ($template:tt $($values:tt)*) => {
        $crate::write_note(format_args!("{}\n", $crate::message($template, format_args!($template $($values)*))))
    };
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn results_and_notes_are_redirected_only_during_the_work() {
        let (sender, messages) = std::sync::mpsc::channel();
        let work = || {
            print_line!("result");
            note!("note");
        };
        redirect(move |text| sender.send(text).unwrap(), work);

        assert!(SINK.with_borrow(Option::is_none));
        assert_eq!(messages.iter().collect::<Vec<_>>(), ["result\n", "note\n"]);
    }

    #[test]
    fn text_keeps_its_lines_but_cannot_steer_the_terminal() {
        let text = "a\r\n\tb\x1b[2J\rc\u{202e}\n";
        assert_eq!(escaped(format_args!("{text}")), "a\n\tb\\u001b[2J\\rc\\u202e\n");
    }

    #[test]
    fn a_value_cannot_begin_a_message_of_its_own() {
        for (error, shown) in [
            ("role \"a\nDone.\" not found", "role \"a\\nDone.\" not found"),
            ("refused\nDone.", "refused\n  Done."),
            ("a 5\" disk\r\nDone.", "a 5\" disk\n  Done."),
            ("not ready:\n  - \"a\"\n  - \"b\"", "not ready:\n  - \"a\"\n  - \"b\""),
        ] {
            let printed = message("isopod: {error}", format_args!("isopod: {error}"));
            assert_eq!(printed, format!("isopod: {shown}"));
        }
    }

    #[test]
    fn a_table_keeps_its_layout() {
        let table = "\"a\nb\"";

        assert_eq!(message("{table}", format_args!("{table}")), table);
        assert_eq!(message("Rows:\n{table}", format_args!("Rows:\n{table}")), "Rows:\n\"a\nb\"");
    }

    #[test]
    fn json_keeps_its_meaning() {
        let document = json!({"text": "\x1b\r\n\x7f\u{9b}\\\u{202e}"});
        let printed = escaped(format_args!("{document:#}"));

        assert!(printed.is_ascii() && !printed.contains('\x7f'));
        assert_eq!(serde_json::from_str::<Value>(&printed).unwrap(), document);
    }
}
