//! `isopod logs --export`: all that a failed test needs of its cluster, in one directory.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use client::JsonApi;
use terminal::note;

use super::Existing;
use crate::cli::caller;
use crate::cli::installation::Installation;

/// The objects that explain the logs. None of them is a Secret.
const RESOURCES: [&str; 3] = ["nodes", "pods", "events"];
const ANSWER_WITHIN: Duration = Duration::from_secs(20);

pub async fn export(installation: &Installation, directory: &Path) -> Result<()> {
    let Existing { plan, .. } = Existing::find(installation, "Collect its logs with isopod report")?;
    check_target(directory)?;
    std::fs::create_dir_all(directory).with_context(|| format!("create {}", directory.display()))?;
    // Programs log secrets.
    std::fs::set_permissions(directory, std::os::unix::fs::PermissionsExt::from_mode(0o700))?;

    local_cluster::logs::export(&plan, directory)?;
    if let Err(error) = export_objects(installation, directory).await {
        note!("isopod: warning: only the logs were exported, without nodes, pods and events: {error:#}");
    }

    caller::hand_over(directory)?;
    note!("exported the logs to {}", directory.display());
    Ok(())
}

/// Fails if an export to `directory` would mix with other files.
pub fn check_target(directory: &Path) -> Result<()> {
    let entries = mounts::entries(directory).with_context(|| format!("read {}", directory.display()))?;
    ensure!(entries.is_empty(), "{} is not empty. Export the logs to a new directory", directory.display());
    Ok(())
}

async fn export_objects(installation: &Installation, directory: &Path) -> Result<()> {
    let api = JsonApi::new(installation.client().await?).with_timeout(ANSWER_WITHIN);
    for resource in RESOURCES {
        let items = api.list(&format!("/api/v1/{resource}")).await?;
        let text = apimachinery::codec::yaml::write(&serde_json::json!({"items": items}));
        std::fs::write(directory.join(format!("{resource}.yaml")), text)?;
    }
    Ok(())
}
