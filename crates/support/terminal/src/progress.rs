//! Progress of a transfer, on standard error: a bar on a terminal, and an occasional line in a log.

use std::io::{self, IsTerminal, Read, Write};
use std::sync::OnceLock;

use indicatif::{MultiProgress, ProgressBar, ProgressFinish, ProgressStyle};

use crate::{note, printable, size};

const WITH_TOTAL: &str = "{prefix:34!} [{bar:20}] {decimal_bytes} of {decimal_total_bytes}";
const WITHOUT_TOTAL: &str = "{prefix} {decimal_bytes}";
/// Without a terminal, a line is printed each time that so many more bytes are done.
const BYTES_PER_LINE: u64 = 500_000_000;

static BARS: OnceLock<MultiProgress> = OnceLock::new();

/// Takes the bars off the screen while other text is written.
pub(crate) fn hidden_during<T>(write: impl FnOnce() -> T) -> T {
    match BARS.get() {
        // `suspend` panics if it cannot draw. A terminal that was closed no longer counts as one.
        Some(bars) if io::stderr().is_terminal() => bars.suspend(write),
        _ => write(),
    }
}

/// Counts bytes. Clones share one bar, which disappears with the last of them.
#[derive(Clone)]
pub struct Progress(ProgressBar);

impl Progress {
    pub fn bytes(label: &str, total: Option<u64>) -> Progress {
        let bar = ProgressBar::hidden().with_style(style(WITHOUT_TOTAL));
        let bar = bar.with_prefix(printable(label)).with_finish(ProgressFinish::AndClear);
        let progress = Progress(BARS.get_or_init(MultiProgress::new).add(bar));

        if let Some(total) = total {
            progress.set_total(total);
        }
        progress
    }

    pub fn set_total(&self, total: u64) {
        self.0.set_style(style(WITH_TOTAL));
        self.0.set_length(total);
    }

    pub fn advance(&self, bytes: u64) {
        let before = self.0.position();
        let done = before + bytes;
        self.0.inc(bytes);

        // A total may be an estimate.
        if self.0.length().is_some_and(|total| total < done) {
            self.0.set_length(done);
        }
        if done / BYTES_PER_LINE > before / BYTES_PER_LINE && self.0.is_hidden() {
            note!("{} {}", self.0.prefix(), size(done));
        }
    }

    /// Counts what is read from `stream`.
    pub fn reader<R: Read>(&self, stream: R) -> impl Read + use<R> {
        Counted { stream, progress: self.clone() }
    }

    /// Counts what is written to `stream`.
    pub fn writer<W: Write>(&self, stream: W) -> impl Write + use<W> {
        Counted { stream, progress: self.clone() }
    }
}

fn style(template: &str) -> ProgressStyle {
    ProgressStyle::with_template(template).expect("the templates are constants").progress_chars("#-")
}

struct Counted<S> {
    stream: S,
    progress: Progress,
}

impl<R: Read> Read for Counted<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.stream.read(buffer).inspect(|length| self.progress.advance(*length as u64))
    }
}

impl<W: Write> Write for Counted<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.stream.write(bytes).inspect(|length| self.progress.advance(*length as u64))
    }

    fn flush(&mut self) -> io::Result<()> {
        self.stream.flush()
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn a_command_goes_on_when_its_terminal_is_closed_during_a_transfer() {
        const IS_CHILD: &str = "REPLACE_STANDARD_ERROR";
        if std::env::var_os(IS_CHILD).is_none() {
            let mut child = Command::new(std::env::current_exe().unwrap());
            let output =
                child.arg("its_terminal_is_closed").env(IS_CHILD, "1").env("TERM", "xterm").output().unwrap();
            let report = String::from_utf8_lossy(&output.stdout);
            assert!(report.contains("1 passed"), "{report}");
            return;
        }

        let terminal = nix::pty::openpty(None, None).unwrap();
        nix::unistd::dup2_stderr(&terminal.slave).unwrap();
        let progress = Progress::bytes("sending", Some(3));
        progress.advance(1);
        assert!(!progress.0.is_hidden());

        drop(terminal);
        note!("interrupted");
        progress.advance(1);
        assert_eq!(progress.0.position(), 2);
    }

    #[test]
    fn bytes_pass_unchanged_and_a_low_estimate_grows() {
        let progress = Progress::bytes("copying", Some(3));
        let mut copy = Vec::new();
        io::copy(&mut progress.reader(&b"hello"[..]), &mut progress.writer(&mut copy)).unwrap();

        assert_eq!(copy, b"hello");
        assert_eq!((progress.0.position(), progress.0.length()), (10, Some(10)));
    }
}
