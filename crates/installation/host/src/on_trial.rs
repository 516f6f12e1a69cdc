//! Whether `isopod upgrade` is only trying this release, while another is still installed and may return at any moment.
//!
//! Until the trial ends, a server or agent must store nothing that the installed release cannot read. Work that would
//! do so does not start if [`is_on_trial`], and requests for it fail through [`refuse`]. Nothing has to wait for the
//! trial's end, which always restarts the process.

use anyhow::{Result, bail};

/// Holds the installed release's version. The unit's drop-in sets it, and the processes of a server inherit it.
pub const VARIABLE: &str = "ISOPOD_ON_TRIAL";

/// The version of the installed release, if this one is on trial.
pub fn installed_release() -> Option<String> {
    std::env::var(VARIABLE).ok().filter(|version| !version.is_empty())
}

/// Whether this process belongs to a release on trial.
pub fn is_on_trial() -> bool {
    installed_release().is_some()
}

/// Fails on trial. `what` names what would be stored, such as `a backup`.
pub fn refuse(what: &str) -> Result<()> {
    let Some(installed) = installed_release() else { return Ok(()) };
    bail!(
        "this server is trying a new release, and the installed {installed} might be unable to read {what} that it \
         makes. Try again when isopod upgrade has ended"
    )
}
