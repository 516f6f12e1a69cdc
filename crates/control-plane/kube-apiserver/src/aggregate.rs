//! Several errors as one message, in upstream's format.

use std::fmt::Display;

/// One error as it is, several in brackets.
pub(crate) fn aggregate(errors: &[impl Display]) -> String {
    match errors {
        [one] => one.to_string(),
        many => format!("[{}]", many.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")),
    }
}
