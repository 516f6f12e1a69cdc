//! Values for the fields of log lines.

/// A controller may own thousands of pods.
const NAMES_MAX: usize = 5;

/// The first few names and the number of the others. `None`, which omits the field, if there are no names.
pub(crate) fn some_names<'a>(mut names: impl Iterator<Item = &'a str>) -> Option<String> {
    let first = names.by_ref().take(NAMES_MAX).collect::<Vec<_>>().join(", ");

    match names.count() {
        0 if first.is_empty() => None,
        0 => Some(first),
        others => Some(format!("{first} and {others} more")),
    }
}
