//! The plan of `isopod server --cluster-reset`. The server carries it out, because it must open the store.

use std::path::Path;

use anyhow::{Result, ensure};
use terminal::{Consent, Steps};

/// Shows the plan and asks, if the start is a reset. Returns false after a dry run.
pub fn may_start(is_reset: bool, data_dir: &Path, consent: Consent) -> Result<bool> {
    if !is_reset {
        ensure!(
            !consent.dry_run && !consent.yes,
            "--dry-run and --yes need --cluster-reset. To check a server's flags, run isopod config check"
        );
        return Ok(true);
    }

    membership::check_resettable(data_dir)?;
    let steps = [
        "Check that the other servers have no quorum.",
        "Remove all other servers from the cluster.",
        "Keep this server's objects, keys and revocations. Changes that only the others have are lost.",
    ];
    let plan = Steps::new("Make this the only server?", steps.map(String::from).into());
    consent.approve(&format!("{} on this machine", data_dir.display()), &plan)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_dry_run_never_starts_a_server() {
        let dry_run = Consent { dry_run: true, ..Consent::default() };
        for (is_reset, want) in
            [(false, "need --cluster-reset"), (true, "does not belong to a multi-server cluster")]
        {
            let error = may_start(is_reset, Path::new("/absent"), dry_run).unwrap_err().to_string();
            assert!(error.contains(want), "{error}");
        }
    }
}
