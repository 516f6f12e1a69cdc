//! Standard output and standard error. A failed write must not leave work half done, so it fails the command only at
//! its end. A reader that has left, as in `isopod status | head -1`, is no failure.

use std::fmt::Arguments;
use std::io::{self, ErrorKind, Write};
use std::sync::OnceLock;

use crate::progress;

/// The first failure to write to standard output.
static FAILURE: OnceLock<io::Error> = OnceLock::new();

/// Writes to standard output. Returns false if that failed, so that an endless stream can stop.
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
    write_bytes(text.to_string().as_bytes());
}

/// Writes text to standard error. If that fails, there is nowhere left to say so.
pub fn write_note(text: Arguments<'_>) {
    let text = text.to_string();
    let _ = progress::hidden_during(|| io::stderr().write_all(text.as_bytes()));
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
    ($($text:tt)*) => { $crate::write(format_args!("{}\n", format_args!($($text)*))) };
}

/// Prints a line on standard error, where it does not disturb a script that reads the result.
#[macro_export]
macro_rules! note {
    ($($text:tt)*) => { $crate::write_note(format_args!("{}\n", format_args!($($text)*))) };
}
