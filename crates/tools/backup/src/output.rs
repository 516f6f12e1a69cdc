//! What commands print.

/// Prints a line, which may hold names that pods or nodes have chosen.
macro_rules! say {
    ($($argument:tt)*) => {
        terminal::print_line!("{}", terminal::printable(&format!($($argument)*)))
    };
}
pub(crate) use say;
