//! Isopod's commands that need no node, with their work in the server. A size is the number of applications.
//!
//! The commands that copy files, pull images or start clusters have benchmarks of their own.

use std::path::Path;

use anyhow::{Result, ensure};
use tokio::process::Command;

use super::client::Client;
use super::sizes;
use super::stopwatch::Stopwatch;
use crate::workload::objects;

const COMMANDS: [&str; 18] = [
    "version",
    "--help",
    "status",
    "why",
    "why -n app-0 deployment/app-0",
    "applications",
    "history",
    "history app-0",
    "undo -n app-0 app-0 --dry-run",
    "trash list",
    "volume list",
    "images list",
    "snapshot save",
    "snapshot list",
    "certificates check",
    "token list",
    "config check",
    "down --dry-run",
];

/// The exit code for a wrong command line. Others tell of the applications, whose pods find no node.
const USAGE_ERROR: i32 = 2;

pub async fn run(client: &Client, stopwatch: &Stopwatch, isopod: &Path) -> Result<()> {
    let mut made = 0;
    for size in sizes(10) {
        for app in made..size as u16 {
            let namespace = client.namespace(&objects::name(app)).await?;
            client.create(&format!("/api/v1/{namespace}/configmaps"), &objects::config_map(app)).await?;
            client.create(&format!("/api/v1/{namespace}/services"), &objects::service(app)).await?;
            client
                .create(&format!("/apis/apps/v1/{namespace}/deployments"), &objects::deployment(app, 2))
                .await?;
        }
        made = size as u16;

        for line in COMMANDS {
            let command = async |_| {
                let output = Command::new(isopod).args(line.split(' ')).output().await?;
                let is_understood = output.status.code().is_some_and(|code| code != USAGE_ERROR);
                ensure!(is_understood, "{}: {}", output.status, String::from_utf8_lossy(&output.stderr));
                Ok(())
            };
            stopwatch.each(&format!("isopod {line}"), size, command).await?;
        }
    }
    Ok(())
}
