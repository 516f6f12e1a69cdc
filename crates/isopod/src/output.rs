//! Output that tolerates a closed stdout: `isopod status | head -1` must neither fail nor leave work half done.

use std::io::Write;

pub fn write(text: std::fmt::Arguments<'_>) {
    let mut out = std::io::stdout().lock();
    // There is no reader left to report a failure to.
    let _ = out.write_fmt(text).and_then(|()| out.flush());
}

/// Prints a line.
macro_rules! print_line {
    () => { $crate::output::write(format_args!("\n")) };
    ($($text:tt)*) => { $crate::output::write(format_args!("{}\n", format_args!($($text)*))) };
}
pub(crate) use print_line;
