//! Settings that the user has written down and that no server can follow, such as a misspelt name.
//!
//! A command that somebody waits for refuses them. A server or agent that boots starts without them, because its
//! applications must come back, and reports them as a problem.

use std::path::Path;

use anyhow::{Result, ensure};

use super::{Catalogue, Settings};
use crate::settings::k3s;

/// Other programs and scripts have variables that begin with `ISOPOD_` too, so only a name that is this close to a
/// flag's counts as a slip: one edit for so many letters.
const LETTERS_FOR_EACH_EDIT: usize = 8;

impl Settings {
    /// Fails with the list of [`Settings::mistakes`], if there are any.
    pub fn refuse_mistakes(&self) -> Result<()> {
        ensure!(
            self.mistakes.is_empty(),
            "the configuration is not valid:\n  - {}",
            self.mistakes.join("\n  - ")
        );
        Ok(())
    }

    /// Notes that `file` sets a flag that Isopod does not have.
    pub(super) fn note_unknown(&mut self, catalogue: &Catalogue, flag: &str, file: &Path) {
        let place = format!("{}: unknown flag {}", file.display(), flag.escape_debug());
        match (k3s::counterpart(flag), catalogue.nearest(flag)) {
            (Some(advice), _) if k3s::may_skip(flag) => {
                self.warnings.push(format!("{place}, skipping it. {advice}"))
            }
            (Some(advice), _) => self.mistakes.push(format!("{place}. {advice}")),
            (None, Some(nearest)) => {
                self.mistakes.push(format!("{place}. The nearest flag is {}", nearest.name))
            }
            (None, None) => self.mistakes.push(place),
        }
    }
}

/// Describes the variable `name` if it looks like a slip in the variable of a flag.
pub fn of_variable(catalogue: &Catalogue, name: &str) -> Option<String> {
    let flag = name.strip_prefix("ISOPOD_").filter(|_| catalogue.variables().all(|known| known != name))?;
    let nearest =
        catalogue.nearest(flag).filter(|nearest| nearest.edits <= flag.len() / LETTERS_FOR_EACH_EDIT)?;
    Some(format!("unknown variable {name}. The nearest variable is {}", nearest.variable.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_variable_that_resembles_a_flags_is_a_mistake() {
        let catalogue = Catalogue::new();
        for (name, meant) in [
            ("ISOPOD_SECRET_ENCRYPTION", Some("ISOPOD_SECRETS_ENCRYPTION")),
            ("ISOPOD_BIND_ADRESS", Some("ISOPOD_BIND_ADDRESS")),
            ("ISOPOD_CONFIG", Some("ISOPOD_CONFIG_FILE")),
            ("ISOPOD_BIND_ADDRESS", None),
            ("ISOPOD_CONFIG_FILE", None),
            ("ISOPOD_ON_TRIAL", None),
            ("ISOPOD_RUNNING_SERVER", None),
            ("ISOPOD_PODS", None),
            ("ISOPOD_VERSION", None),
            ("BIND_ADRESS", None),
        ] {
            let mistake = of_variable(&catalogue, name);
            assert_eq!(mistake.as_deref().and_then(|text| text.rsplit(' ').next()), meant, "{name}");
        }
    }
}
