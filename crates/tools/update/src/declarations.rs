//! Checks that a new image declares no other volumes or health check than the old one. Compose writes these
//! declarations into the service's pods, and only `compose up` can change them.

use std::collections::BTreeMap;

use anyhow::{Context, Result, bail};
use application::image_names::without_digest;
use client::JsonApi;
use serde::Deserialize;
use serde_json::Value;

use crate::record::Change;

#[derive(Default, Deserialize)]
#[serde(default)]
struct Image {
    config: Declarations,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Declarations {
    volumes: Option<BTreeMap<String, Value>>,
    healthcheck: Option<HealthCheck>,
}

#[derive(Default, Deserialize, PartialEq)]
#[serde(default, rename_all = "PascalCase")]
struct HealthCheck {
    test: Option<Vec<String>>,
}

/// Fails if the new image of a Compose service declares a new volume, or changes or drops the old image's health check:
/// only `compose up` can apply that to the service's pod. Both images must be on the service's node.
pub async fn check(api: &JsonApi, changes: &[Change]) -> Result<()> {
    for change in changes {
        let Some(node) = change.nodes.first() else { continue };
        let read = async |image: &str| {
            let read = image_transfer::read_configuration::<Image>(api, node, image).await;
            read.with_context(|| format!("read the configuration of {image}"))
        };

        if let Some(difference) =
            difference(&read(&change.old).await?.config, &read(&change.new).await?.config)
        {
            bail!(
                "the new {} {difference}, which only Compose can apply. Back up, and run: {}",
                without_digest(&change.new),
                application::advice::isopod("compose up --pull always")
            );
        }
    }
    Ok(())
}

fn difference(old: &Declarations, new: &Declarations) -> Option<String> {
    let had = |path: &String| old.volumes.as_ref().is_some_and(|volumes| volumes.contains_key(path));
    if let Some(path) = new.volumes.iter().flat_map(BTreeMap::keys).find(|path| !had(path)) {
        return Some(format!("keeps data in the new volume {path}"));
    }

    // The old check may call a program that the new image lacks.
    (old.healthcheck.is_some() && old.healthcheck != new.healthcheck)
        .then(|| "has another health check".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_new_volume_or_a_changed_check_needs_compose() {
        let old = r#"{"Volumes": {"/data": {}}, "Healthcheck": {"Test": ["CMD", "a"]}}"#;
        for (new, differs) in [
            (r#"{"Volumes": null, "Healthcheck": {"Test": ["CMD", "a"], "Retries": 9}}"#, false),
            (r#"{"Volumes": {"/new": {}}, "Healthcheck": {"Test": ["CMD", "a"]}}"#, true),
            (r#"{"Volumes": {"/data": {}}}"#, true),
        ] {
            let [old, parsed] = [old, new].map(|text| serde_json::from_str(text).unwrap());
            assert_eq!(difference(&old, &parsed).is_some(), differs, "{new}");
        }
    }
}
