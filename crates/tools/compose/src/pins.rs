//! Names a project's images by their content, because a tag such as `latest` moves when another project is updated.
//!
//! A pulled image is named by its digest, which any node can pull. Any other gets a tag, with which backups save it.

use anyhow::{Context, Result};
use api::value::{Read, Write};
use serde_json::Value;

use crate::machine::Runtime;
use crate::model::Settings;
use crate::names::object_name;

/// After a restore or a move, a node has an image only under its pin. Without its first name, `up` would fetch or build
/// another version for the same data.
pub async fn restore_names(runtime: &impl Runtime, settings: &Settings) -> Result<()> {
    for (reference, pinned) in &settings.pins {
        if runtime.inspect(reference).await?.is_none()
            && let Some((id, _)) = runtime.inspect(pinned).await?
        {
            runtime.tag(&id, reference).await.with_context(|| format!("name the image {reference}"))?;
        }
    }
    Ok(())
}

/// Pins the images in `settings`. `workloads` are those that the project has now.
pub async fn update(runtime: &impl Runtime, settings: &mut Settings, workloads: &[Value]) -> Result<()> {
    let earlier = std::mem::take(&mut settings.pins);
    let in_use: Vec<&str> = workloads
        .iter()
        .map(|workload| image_in(workload.at("spec.template")))
        .chain(earlier.values().map(String::as_str))
        .collect();

    for (reference, image) in settings.images.iter().filter(|(reference, _)| !reference.contains('@')) {
        let pinning = async {
            // Another name for the same image would restart the service.
            if let Some(pinned) = earlier.get(reference)
                && runtime.inspect(pinned).await?.is_some_and(|(id, _)| id == image.id)
            {
                return Ok(pinned.clone());
            }
            if let Some(digest) = runtime.registry_digest(reference).await? {
                return Ok(format!("{reference}@{digest}"));
            }

            let prefix = format!(
                "isopod.local/compose/{}/{}:",
                object_name(&settings.project),
                object_name(reference)
            );
            // Backups would keep every version. The one that is being replaced stays, for an undo.
            for tag in runtime.tags().await? {
                let is_needed =
                    in_use.contains(&tag.as_str()) || settings.pins.values().any(|pinned| *pinned == tag);
                if tag.starts_with(&prefix) && !is_needed {
                    runtime.untag(&tag).await?;
                }
            }

            let tag = format!("{prefix}{:.12}", image.id.trim_start_matches("sha256:"));
            runtime.tag(&image.id, &tag).await.map(|()| tag)
        };
        let pinned = pinning.await.with_context(|| format!("pin the image {reference}"))?;
        tracing::debug!(reference, pinned, "pinned an image");
        settings.pins.insert(reference.clone(), pinned);
    }
    Ok(())
}

/// The service's image in a pod template.
pub fn image_in(template: &Value) -> &str {
    template["spec"]["containers"][0].text("image")
}

/// Replaces the service's image, also in the container that fills its volumes.
pub fn set_image(template: &mut Value, image: &str) {
    let old = image_in(template).to_owned();
    for list in ["spec.initContainers", "spec.containers"] {
        for container in template.list_mut(list).filter(|container| container["image"] == old) {
            container["image"] = image.into();
        }
    }
}
