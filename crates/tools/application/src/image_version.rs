//! Shows an image to people by its version. Commands and JSON have the full reference instead.

use crate::image_names::without_digest;

/// The first 12 digits of the image's digest, if a reader needs them: if its `version` is unknown, or is also the
/// version of the image that is shown beside it.
pub fn digits<'a>(image: &'a str, version: Option<&str>, other_version: Option<&str>) -> Option<&'a str> {
    let (_, digest) = image.split_once("@sha256:")?;
    (version.is_none() || version == other_version).then(|| digest.get(..12).unwrap_or(digest))
}

/// `ghost:6.7` for `ghost:6.7@sha256:…`, if the tag is a version, which `latest` is not.
pub fn versioned_name(image: &str) -> Option<&str> {
    let name = without_digest(image);
    let (_, tag) = name.rsplit('/').next()?.split_once(':')?;
    tag.trim_start_matches('v').starts_with(|first: char| first.is_ascii_digit()).then_some(name)
}

/// Such as `ghost:6.7`, or `ghost:latest@3f1c09a27e44`. `other` is the image that is shown beside it, or empty.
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
}
