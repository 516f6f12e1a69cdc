//! Keeps `up --node` from taking a project away from its data.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::{Result, ensure};
use client::Selection;
use k8s_openapi::api::core::v1::PersistentVolume;
use recovery::volumes::Volume;
use serde_json::json;
use terminal::{CommandLine, command};

use super::project::Namespace;
use crate::file::{Project, Service};
use crate::model::{Facts, Settings};

/// Fails if the node in `facts` is not the node of the `stored` settings, and lacks data of the project.
pub async fn check(namespace: &Namespace, part: &Project, stored: &Settings, facts: &Facts) -> Result<()> {
    let (Some(from), Some(to)) = (&stored.node, &facts.settings.node) else { return Ok(()) };
    if from == to {
        return Ok(());
    }

    let mut volumes = Vec::new();
    for volume in namespace.api.list_objects::<PersistentVolume>(&Selection::all()).await? {
        let is_bound = volume.status.as_ref().is_some_and(|status| status.phase.as_deref() == Some("Bound"));
        volumes.extend(Volume::read(&json!(volume))?.filter(|_| is_bound));
    }
    volumes.retain(|volume| volume.claim().0 == namespace.name && volume.node() != to);

    let claims: BTreeSet<&str> = volumes.iter().map(|volume| volume.claim().1).collect();
    let arguments = claims.iter().fold(CommandLine::default(), |line, claim| command!(..line, claim));
    ensure!(
        claims.is_empty(),
        "nothing was changed: the project's volumes are on the node {from}. To move the project with them, run: {}",
        command!("isopod volume move -n", namespace.name, ..arguments, "--to", to)
    );

    // From another machine, `bind_sources` has the node check these.
    for mount in part.services.values().flat_map(Service::bind_mounts).filter(|_| facts.is_local) {
        let path = &mount.source;
        ensure!(
            mount.is_engine_socket() || Path::new(path).try_exists().unwrap_or(true),
            "nothing was changed: the node {to} lacks {path}. Copy it from the node {from}, or create it"
        );
    }
    Ok(())
}
