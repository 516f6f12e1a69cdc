//! Copies the logs of a test cluster's nodes and pods to one directory.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};

use crate::files::POD_LOGS;
use crate::plan::Plan;
use crate::programs::run;

/// Writes a directory for each node into `directory`, with the logs of Isopod, of containerd and of the node's pods.
/// The nodes need not run.
pub fn export(plan: &Plan, directory: &Path) -> Result<()> {
    for number in plan.numbers() {
        let (data_dir, target) = (plan.data_of(number), directory.join(plan.name(number)));
        std::fs::create_dir_all(&target).with_context(|| format!("create {}", target.display()))?;

        let files = [mounts::entries(&data_dir)?, mounts::entries(&data_dir.join("containerd"))?].concat();
        for file in files {
            let Some(name) = file.file_name().filter(|name| name.to_string_lossy().contains(".log")) else {
                continue;
            };
            std::fs::copy(&file, target.join(name)).with_context(|| format!("copy {}", file.display()))?;
        }

        let pods = data_dir.join(POD_LOGS);
        if pods.exists() {
            copy_while_changing(&pods, &target.join("pods"))
                .with_context(|| format!("copy {}", pods.display()))?;
        }
    }
    Ok(())
}

/// Copies a tree, and again if that fails, as it does when a pod's logs are deleted meanwhile.
fn copy_while_changing(from: &Path, to: &Path) -> Result<()> {
    let copy = || run(Command::new("cp").args(["-R", "-T", "--"]).args([from, to]));
    copy().or_else(|_| copy()).or_else(|_| copy()).map(drop)
}
