//! Formats images for people, by version instead of by digest. Printed commands and JSON output have the full reference
//! instead.

use serde::{Deserialize, Serialize};

use crate::image_names::{digest_in, without_digest};

/// The versions that container images state in their own labels, by digest, in the order in which the images were last
/// seen.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Labels(pub Vec<Label>);

/// The version that one container image states in its own labels.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Label {
    pub digest: String,
    /// The version in the image's label. `None` records that the image has no such label, so that nobody needs to look
    /// again.
    pub version: Option<String>,
}

impl Labels {
    /// Returns the version label of the image with this digest, without checking it against a tag. To show a version to
    /// people, use [`Labels::version_under`].
    pub fn version(&self, digest: &str) -> Option<&str> {
        self.0.iter().find(|label| label.digest == digest)?.version.as_deref()
    }

    /// Returns the version label of the image with this digest, if it agrees with the tag in `name`, such as
    /// `shop:2.3`. A label that contradicts the tag is ignored, because images inherit the labels of their base image.
    pub fn version_under(&self, name: &str, digest: &str) -> Option<&str> {
        self.version(digest).filter(|label| agrees_with_tag(label, name))
    }

    /// Returns the version label of an image whose reference ends with a digest, if the label agrees with the tag.
    pub fn version_of(&self, image: &str) -> Option<&str> {
        self.version_under(image, digest_in(image)?)
    }

    /// Formats the version of `image` so that it differs from the version of `other`, which is shown beside it. The
    /// result is `6.7.1`, or `6.7.1 (3f1c09a27e44)` if `other` has that version too, or only the digest's digits if the
    /// image has no version label that agrees with its tag. Both references must end with digests.
    pub fn version_or_digits(&self, image: &str, other: &str) -> String {
        let version = self.version_of(image);
        match (version, digits(image, version, self.version_of(other))) {
            (Some(version), Some(digits)) => format!("{version} ({digits})"),
            (version, digits) => version.or(digits).unwrap_or_default().to_owned(),
        }
    }

    /// Formats an image's name with the version from its label, such as `ghost:latest (6.7.1)`, or `ghost:6.7.1` if the
    /// tag is that version. `None` unless the image has a digest, and a known label that agrees with its tag. `other`
    /// is the image that is shown beside it, or empty. If both have the same version, the start of the digest is added.
    pub fn labelled_name(&self, image: &str, other: &str) -> Option<String> {
        let (name, version) = (without_digest(image), self.version_of(image)?);
        Some(match digits(image, Some(version), self.version_of(other)) {
            Some(digits) => format!("{name} ({version}, {digits})"),
            None if name.ends_with(&format!(":{version}")) => name.to_owned(),
            None => format!("{name} ({version})"),
        })
    }
}

/// Whether the numbers in an image's version `label` begin with the numbers in the tag of `image`, as `v16.4` does for
/// `16-alpine`. Every label agrees with a tag that is no version, such as `latest` or the hash of a commit.
fn agrees_with_tag(label: &str, image: &str) -> bool {
    let is_of_number = |character: char| character.is_ascii_digit() || character == '.';
    let tag = versioned_name(image).and_then(|name| name.rsplit(':').next());
    let numbers = tag.and_then(|tag| tag.trim_start_matches('v').split(['-', '_']).next());
    let Some(numbers) = numbers.filter(|numbers| numbers.chars().all(is_of_number)) else { return true };

    let rest = label.trim_start_matches(|first: char| !first.is_ascii_digit()).strip_prefix(numbers);
    rest.is_some_and(|rest| !rest.starts_with(|next: char| next.is_ascii_digit()))
}

/// The first 12 digits of the image's digest, if a reader needs them: if its `version` is unknown, or equals
/// `other_version`, the version of the image that is shown beside it. `None` otherwise, and for an image without a
/// digest.
pub fn digits<'a>(image: &'a str, version: Option<&str>, other_version: Option<&str>) -> Option<&'a str> {
    let (_, digest) = image.split_once("@sha256:")?;
    (version.is_none() || version == other_version).then(|| digest.get(..12).unwrap_or(digest))
}

/// Returns the image's name without its digest, such as `ghost:6.7` for `ghost:6.7@sha256:…`. `None` if the tag is not
/// a version, as with `latest`.
pub fn versioned_name(image: &str) -> Option<&str> {
    let name = without_digest(image);
    let (_, tag) = name.rsplit('/').next()?.split_once(':')?;
    tag.trim_start_matches('v').starts_with(|first: char| first.is_ascii_digit()).then_some(name)
}

/// Formats an image's name for people, such as `ghost:6.7`. If the tag does not identify the image, the start of the
/// digest follows, as in `ghost:latest@3f1c09a27e44`. `other` is the image that is shown beside it, or empty.
pub fn short_name(image: &str, other: &str) -> String {
    let name = without_digest(image);
    match digits(image, versioned_name(image), versioned_name(other)) {
        Some(digits) => format!("{name}@{digits}"),
        None => name.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_label_replaces_the_digits_unless_the_image_was_only_rebuilt() {
        let label = |digest: &str, version: &str| Label {
            digest: format!("sha256:{digest}"),
            version: Some(version.into()),
        };
        let labels = Labels(vec![label("aa", "1.0"), label("bb", "1.1"), label("cc", "1.1")]);

        for (image, other, version, name) in [
            ("app:1@sha256:bb", "app:1@sha256:aa", "1.1", Some("app:1 (1.1)")),
            ("app:1.1@sha256:bb", "", "1.1", Some("app:1.1")),
            ("app:1@sha256:bb", "app:1@sha256:cc", "1.1 (bb)", Some("app:1 (1.1, bb)")),
            ("app:1@sha256:dd", "app:1@sha256:aa", "dd", None),
        ] {
            assert_eq!(labels.version_or_digits(image, other), version);
            assert_eq!(labels.labelled_name(image, other).as_deref(), name);
        }
    }

    #[test]
    fn digits_are_shown_only_where_no_version_tells_images_apart() {
        for (name, other, expected) in [
            ("app:1.2", "", "app:1.2"),
            ("lab:5000/app:v2", "lab:5000/app:v1@sha256:b", "lab:5000/app:v2"),
            ("app:1", "fork:1@sha256:b", "app:1"),
            ("app:1", "app:1@sha256:b", "app:1@aaaaaaaaaaaa"),
            ("app:1", "app:1", "app:1@aaaaaaaaaaaa"),
            ("app:latest", "app:1", "app:latest@aaaaaaaaaaaa"),
            ("lab:5000/app", "", "lab:5000/app@aaaaaaaaaaaa"),
        ] {
            assert_eq!(short_name(&format!("{name}@sha256:{}", "a".repeat(64)), other), expected);
            assert_eq!(short_name(name, other), name);
        }
    }

    #[test]
    fn a_label_that_contradicts_the_version_in_the_tag_is_ignored() {
        for (name, label, is_used) in [
            ("shop:2.3.0", "v2.8.4", false),
            ("shop:1", "10.2", false),
            ("shop:2.3", "v2.3.1", true),
            ("shop:v2.3.0", "2.3.0-ls4", true),
            ("db:16-alpine", "16.4", true),
            ("lab:5000/shop", "2.8.4", true),
            ("shop:latest", "2.8.4", true),
            ("shop:3f1c09a", "2.8.4", true),
        ] {
            let labels = Labels(vec![Label { digest: "sha256:aa".into(), version: Some(label.into()) }]);
            assert_eq!(labels.version_under(name, "sha256:aa").is_some(), is_used, "{name} {label}");
            assert_eq!(labels.labelled_name(&format!("{name}@sha256:aa"), "").is_some(), is_used, "{name}");
        }
    }
}
