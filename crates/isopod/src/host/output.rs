//! Output that tolerates a closed stdout: `isopod status | head -1` must neither fail nor leave work half done.

use std::io::{self, ErrorKind, Write};
use std::sync::OnceLock;

/// The first failure to write, other than to a pipe whose reader has left.
static FAILURE: OnceLock<io::Error> = OnceLock::new();

pub fn write(text: std::fmt::Arguments<'_>) {
    let mut out = io::stdout().lock();
    if let Err(error) = out.write_fmt(text).and_then(|()| out.flush())
        && error.kind() != ErrorKind::BrokenPipe
    {
        FAILURE.get_or_init(|| error);
    }
}

/// Fails if some output was lost, for example on a full disk.
pub fn check_written() -> anyhow::Result<()> {
    match FAILURE.get() {
        Some(error) => anyhow::bail!("the command has run, but its output could not be written: {error}"),
        None => Ok(()),
    }
}

/// Prints a line.
macro_rules! print_line {
    () => { $crate::host::output::write(format_args!("\n")) };
    ($($text:tt)*) => { $crate::host::output::write(format_args!("{}\n", format_args!($($text)*))) };
}
pub(crate) use print_line;

/// A size, rounded up.
pub fn megabytes(bytes: u64) -> String {
    format!("{} MB", bytes.div_ceil(1_000_000))
}

/// Rows with aligned columns.
pub fn table<const N: usize>(rows: &[[String; N]]) -> String {
    let width = |column: usize| rows.iter().map(|row| row[column].len()).max().unwrap_or(0);
    let line = |row: &[String; N]| {
        let cells: Vec<String> =
            row.iter().enumerate().map(|(i, cell)| format!("{cell:<0$}", width(i))).collect();
        cells.join("   ").trim_end().to_owned()
    };
    rows.iter().map(line).collect::<Vec<_>>().join("\n")
}
