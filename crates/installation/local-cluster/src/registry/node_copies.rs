//! Makes the nodes forget what a tag was before it was pushed again.
//!
//! A fork's nodes have their template's images. A job that pushes its build under the same tag would otherwise test the
//! old one, which it never does on a new cluster.

use anyhow::{Context, Result};
use cri::{Cri, CriError};

use crate::plan::Plan;

/// Afterwards, the next container with this tag pulls it. Containers that run are not affected.
pub async fn forget(plan: &Plan, repository: &str, tag: &str) -> Result<()> {
    let ports = || plan.former_registry_ports.iter().chain(&plan.registry_port);
    let hosts = ["localhost", "127.0.0.1"];
    let names: Vec<String> = hosts
        .iter()
        .flat_map(|host| ports().map(move |port| format!("{host}:{port}/{repository}:{tag}")))
        .collect();

    // A node that fails must not leave the old image to the others.
    let mut outcome = Ok(());
    for number in plan.numbers().filter(|number| plan.machine(*number).is_some()) {
        let runtime = kubelet::Config::new("", plan.data_of(number), plan.run_of(number)).containerd;
        let runtime = Cri::new(&runtime.endpoint());
        for name in &names {
            let removed = runtime.remove_image_record(name).await.or_else(CriError::unless_not_found);
            if let Err(error) = removed {
                let failure = format!("{} may keep the earlier {name}", plan.name(number));
                outcome = outcome.and(Err(error).context(failure));
                break;
            }
        }
    }
    outcome
}
