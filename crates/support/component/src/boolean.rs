//! Booleans in flags.

/// Reads a boolean as Go does. A flag without a value is true.
pub(crate) fn parse(text: &str) -> Option<bool> {
    match text {
        "" | "1" | "t" | "T" | "true" | "True" | "TRUE" => Some(true),
        "0" | "f" | "F" | "false" | "False" | "FALSE" => Some(false),
        _ => None,
    }
}
