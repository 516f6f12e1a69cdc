//! Tells an application's owner how to move to newer tags, which no command installs.

use application::Application;
use application::image_names::without_digest;
use application::versions::{ImageVersion, NewerTag, Versions};
use client::JsonApi;
use image_name::ImageName;

use crate::helm;
use crate::record::Change;

/// Joins newer tags for display, such as `1.2.9, 2.0.1 (major)`.
pub fn list(tags: &[NewerTag]) -> String {
    tags.iter().map(NewerTag::to_string).collect::<Vec<_>>().join(", ")
}

/// Returns lines of advice that list each image's newer tags, and say how to change the tag so that the data is saved
/// first. Empty if no image has newer tags.
pub async fn lines(api: &JsonApi, application: &Application, versions: &Versions) -> Vec<String> {
    let mut lines = Vec::new();
    for image in &versions.images {
        let Some(nearest) = image.newer_tags.first() else { continue };
        lines.push(format!("{} has newer tags: {}", image.image, list(&image.newer_tags)));
        lines.extend(image.where_to_change.iter().map(|place| format!("  {place}")));

        let command = helm::advice(api, application, &changes(application, image, nearest)).await;
        lines.extend(command.map(|command| format!("  {command}")));
    }

    if let Some(command) = versions.backup_command.as_ref().filter(|_| !lines.is_empty()) {
        lines.push(format!("A new version may migrate the data. Before it, run: {command}"));
    }
    lines
}

/// The changes that would give the `newer` tag to each of the application's containers that uses `image`. They serve
/// only to build the advised Helm command, so only `written` and `new` are set.
fn changes(application: &Application, image: &ImageVersion, newer: &NewerTag) -> Vec<Change> {
    let containers = application.workloads.iter().flat_map(|workload| &workload.images);
    let own = containers.filter(|container| without_digest(&container.image) == image.image);

    let new = format!("{}:{}", ImageName::new(&image.image).repository(), newer.tag);
    own.map(|container| Change { written: container.image.clone(), new: new.clone(), ..Change::default() })
        .collect()
}
