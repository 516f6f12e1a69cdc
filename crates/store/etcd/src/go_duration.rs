//! Lengths of time in flags and options.

use std::time::Duration;

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{text:?} is not a duration such as 1h30m, 10s or 300ms")]
pub struct InvalidDuration {
    pub text: String,
}

/// A duration as Go writes it: `1h30m`, `1.5s`, `300ms`.
pub fn duration(text: &str) -> Result<Duration, InvalidDuration> {
    apimachinery::duration::parse(text).ok_or_else(|| InvalidDuration { text: text.to_owned() })
}
