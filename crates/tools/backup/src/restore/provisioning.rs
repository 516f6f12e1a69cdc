//! Waits for the volume of a new claim, which a user has created to restore files into another StorageClass.

use anyhow::{Context, Result};
use application::advice;
use recovery::connection::Connection;
use recovery::rebind::find_claim;
use recovery::typed::Claim;
use recovery::wait::{CONTROLLER_TIMEOUT, wait_until};
use terminal::command;

/// The annotation by which the cluster asks a provisioner for a claim's volume.
const PROVISIONER: &str = "volume.kubernetes.io/storage-provisioner";

/// Whether a provisioner has been asked for the claim's volume, so that the claim gets bound without further help.
/// False if the claim is bound already, or waits for a pod or a user.
fn is_being_provisioned(claim: &Claim) -> bool {
    claim.phase() == "Pending" && claim.annotation(PROVISIONER).is_some()
}

/// Waits until no provisioner is at work for the claim `name` in the namespace `scope`. Fails after a timeout.
pub(super) fn await_volume(api: &Connection, scope: &str, name: &str) -> Result<()> {
    let is_settled = || Ok(!find_claim(api, (scope, name))?.as_ref().is_some_and(is_being_provisioned));
    if is_settled()? {
        return Ok(());
    }

    terminal::note!("waiting for the volume of {scope}/{name}");
    wait_until(&format!("the claim {scope}/{name} has a volume"), CONTROLLER_TIMEOUT, is_settled)
        .with_context(|| {
            let why = advice::isopod(command!("why -n", scope, format!("pvc/{name}")));
            format!("nothing was restored. See {why}")
        })
}

#[cfg(test)]
mod tests {
    use recovery::testing::typed;
    use serde_json::json;

    use super::*;

    #[test]
    fn a_restore_waits_only_for_a_claim_that_a_provisioner_works_on() {
        let asked = json!({PROVISIONER: "disks.example"});
        for (phase, annotations, expected) in
            [("Pending", &asked, true), ("Pending", &json!({}), false), ("Bound", &asked, false)]
        {
            let claim = typed(json!({"metadata": {"annotations": annotations}, "status": {"phase": phase}}));
            assert_eq!(is_being_provisioned(&claim), expected, "{phase} {annotations}");
        }
    }
}
