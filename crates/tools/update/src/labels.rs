//! Reads the version that an image names in its labels.

use client::JsonApi;
use serde_json::Value;

const VERSION_LABELS: [&str; 2] = ["org.opencontainers.image.version", "org.label-schema.version"];
const NAME_LABEL: &str = "org.opencontainers.image.ref.name";
const VERSION_LENGTH_MAX: usize = 40;

/// Returns the version that `labels`, the labels or annotations of the image named `image`, declare. `None` if there is
/// none, if it is a word such as `main`, or if it is the version of Ubuntu, which images inherit from that base.
pub fn version_in(labels: &Value, image: &str) -> Option<String> {
    let version = VERSION_LABELS.iter().find_map(|label| labels[label].as_str())?;
    let is_of_base = labels[NAME_LABEL] == "ubuntu"
        && version.len() == 5
        && (version.ends_with(".04") || version.ends_with(".10"))
        && !image.rsplit('/').next().is_some_and(|name| name.starts_with("ubuntu"));

    let is_version = version.contains(|character: char| character.is_ascii_digit()) && !is_of_base;
    is_version.then(|| version.escape_debug().take(VERSION_LENGTH_MAX).collect())
}

/// Reads the version label of an image on a node; `None` if the image declares no usable version. Fails if the node
/// lacks the image, or the user may not read the node's images.
pub async fn read_on_node(api: &JsonApi, node: &str, image: &str) -> anyhow::Result<Option<String>> {
    let configuration: Value = image_transfer::read_configuration(api, node, image).await?;
    Ok(version_in(&configuration["config"]["Labels"], image))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn neither_a_branch_nor_the_version_of_the_base_is_an_images_version() {
        for (image, name, version, is_version) in [
            ("app:1", "", "1.2.3", true),
            ("app:1", "", "main", false),
            ("app:1", "ubuntu", "24.04", false),
            ("app:1", "ubuntu", "1.2.3", true),
            ("docker.io/library/ubuntu:latest", "ubuntu", "24.04", true),
        ] {
            let labels = json!({VERSION_LABELS[0]: version, NAME_LABEL: name});
            assert_eq!(
                version_in(&labels, image).as_deref(),
                is_version.then_some(version),
                "{image} {version}"
            );
        }
    }
}
