//! Checks that a new image declares no other volumes or health check than the old one. Compose writes these
//! declarations into the service's pods, and only `compose up` can change them. A volume that the new image no
//! longer declares gets a warning, because the release may keep its data elsewhere.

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

        let (old, new) = (read(&change.old).await?.config, read(&change.new).await?.config);
        let image = without_digest(&change.new);

        if let Some(path) = volume_only_in(&old, &new).filter(|_| !change.is_internal()) {
            terminal::note!(
                "warning: the new {image} no longer declares the volume {path}. If it keeps its data elsewhere, it starts \
                 empty. See its release notes"
            );
        }
        if let Some(difference) = difference(&old, &new) {
            bail!(
                "the new {image} {difference}, which only Compose can apply. To save the data and install it, run: {}",
                application::advice::isopod("compose up --pull always")
            );
        }
    }
    Ok(())
}

/// Returns the path of a volume that one image declares, and the `other` does not.
fn volume_only_in<'a>(one: &'a Declarations, other: &Declarations) -> Option<&'a str> {
    let mut paths = one.volumes.iter().flat_map(BTreeMap::keys).map(String::as_str);
    paths.find(|path| other.volumes.as_ref().is_none_or(|volumes| !volumes.contains_key(*path)))
}

fn difference(old: &Declarations, new: &Declarations) -> Option<String> {
    if let Some(path) = volume_only_in(new, old) {
        let instead = volume_only_in(old, new).map(|dropped| format!(" instead of {dropped}"));
        return Some(format!("keeps data in the new volume {path}{}", instead.unwrap_or_default()));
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

    #[test]
    fn a_volume_that_has_moved_is_named_with_both_paths() {
        let [old, new] = [r#"{"Volumes": {"/config": {}}}"#, r#"{"Volumes": {"/data": {}}}"#]
            .map(|text| serde_json::from_str(text).unwrap());

        assert_eq!(difference(&old, &new).unwrap(), "keeps data in the new volume /data instead of /config");
    }
}
