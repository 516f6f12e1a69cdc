//! The exit status of a command that ends with an error.

use std::fmt;

/// The error of a command that has made its change, but cannot tell whether the application is as its owner wants it.
/// For example, a new release asks for a login. The string is the message.
///
/// It keeps its [`exit_status`] under a context, but not if it is formatted into another error's message.
#[derive(Debug)]
pub struct Undecided(pub String);

impl Undecided {
    pub const EXIT_STATUS: u8 = 3;

    /// Whether `error` is an [`Undecided`], with or without contexts.
    pub fn is_cause_of(error: &anyhow::Error) -> bool {
        error.is::<Undecided>() || error.root_cause().is::<Undecided>()
    }
}

impl fmt::Display for Undecided {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Undecided {}

/// Returns the program's exit status after `error`: 3 for [`Undecided`], as for an inconclusive `isopod why`, and
/// otherwise 1.
pub fn exit_status(error: &anyhow::Error) -> u8 {
    if Undecided::is_cause_of(error) { Undecided::EXIT_STATUS } else { 1 }
}

#[cfg(test)]
mod tests {
    use anyhow::anyhow;

    use super::*;

    #[test]
    fn an_undecided_outcome_keeps_its_status_under_contexts() {
        let undecided = anyhow!(Undecided("blog asks for a login".into()));

        assert_eq!(exit_status(&undecided.context("check blog").context("update blog")), 3);
        assert_eq!(exit_status(&anyhow!("blog does not answer")), 1);
    }
}
