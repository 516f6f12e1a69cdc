//! Names a project's images by their content, because a tag such as `latest` moves when another project is updated.
//!
//! A pulled image is named by its digest, which any node can pull. Any other gets a tag, with which backups save it.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result};
use api::value::Write;
use image_transfer::NodeImages;
use serde_json::Value;

use crate::model::Settings;
use crate::names::object_name;

pub use application::compose::LOCAL_PREFIX;

/// Whether this name always means the same image.
pub fn is_pin(image: &str) -> bool {
    image.contains('@') || image.starts_with(LOCAL_PREFIX)
}

/// The IDs of all images that the settings have a pin for, by their pins.
pub fn known(settings: &Settings) -> BTreeMap<String, String> {
    let mut known = settings.replaced.clone();
    for (reference, image) in &settings.images {
        known.insert(settings.pins.get(reference).unwrap_or(reference).clone(), image.id.clone());
    }
    known.retain(|name, _| is_pin(name));
    known
}

/// Forgets the images that the file no longer names, and leaves them to be collected.
pub fn retire_others(settings: &mut Settings, references: &BTreeSet<String>) {
    for (reference, image) in settings.images.iter().filter(|(reference, _)| !references.contains(*reference))
    {
        let pinned = settings.pins.remove(reference).or(is_pin(reference).then(|| reference.clone()));
        settings.replaced.extend(pinned.map(|pinned| (pinned, image.id.clone())));
    }
    settings.images.retain(|reference, _| references.contains(reference));
}

/// Pins these images of `settings`. A dry run gives the node's images no new tags.
pub async fn update(
    on_node: &NodeImages,
    settings: &mut Settings,
    references: &BTreeSet<String>,
    is_dry_run: bool,
) -> Result<()> {
    for (pinned, id) in std::mem::take(&mut settings.replaced) {
        if on_node.id(&pinned).await?.is_some() {
            settings.replaced.insert(pinned, id);
        }
    }

    for reference in references.iter().filter(|reference| !reference.contains('@')) {
        let Some(image) = settings.images.get(reference) else { continue };
        if let Some(earlier) = settings.pins.get(reference)
            && let Some(id) = on_node.id(earlier).await?
        {
            // Another name for the same image would restart the service.
            if id == image.id {
                continue;
            }
            settings.replaced.insert(earlier.clone(), id);
        }

        let pinned = pin(on_node, &settings.project, reference, &image.id, is_dry_run).await;
        let pinned = pinned.with_context(|| format!("pin the image {reference}"))?;
        tracing::debug!(reference, pinned, "pinned an image");
        settings.replaced.remove(&pinned);
        settings.pins.insert(reference.clone(), pinned);
    }
    Ok(())
}

async fn pin(
    on_node: &NodeImages,
    project: &str,
    reference: &str,
    id: &str,
    is_dry_run: bool,
) -> Result<String> {
    if let Some(digest) = on_node.registry_digest(reference).await? {
        return Ok(format!("{reference}@{digest}"));
    }

    let tag = format!("{}:{:.12}", local_repository(project, reference), id.trim_start_matches("sha256:"));
    if !is_dry_run {
        on_node.tag(id, &tag).await?;
    }
    Ok(tag)
}

fn local_repository(project: &str, reference: &str) -> String {
    format!("{LOCAL_PREFIX}{}/{}", object_name(project), object_name(reference))
}

/// Whether `image` is some version of what the file calls `reference`.
pub fn is_pin_of(image: &str, project: &str, reference: &str) -> bool {
    image.starts_with(&format!("{reference}@"))
        || image.starts_with(&format!("{}:", local_repository(project, reference)))
}

/// Replaces the service's image, also in the container that fills its volumes.
pub fn set_image(template: &mut Value, image: &str) {
    let old = template["spec"]["containers"][0]["image"].clone();
    for list in ["spec.initContainers", "spec.containers"] {
        for container in template.list_mut(list).filter(|container| container["image"] == old) {
            container["image"] = image.into();
        }
    }
}
