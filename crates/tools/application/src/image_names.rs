//! The tags and digests in the names of images.

/// `nginx:1` for `nginx:1@sha256:…`.
pub fn without_digest(image: &str) -> &str {
    image.split_once('@').map_or(image, |(name, _)| name)
}

/// The digest in an image's name, or in a container's `imageID`. An imported image has none.
pub fn digest_in(image: &str) -> Option<&str> {
    let (name, digest) = image.split_once('@')?;
    // containerd makes up such a repository for the content of an archive.
    let is_imported = name.trim_start_matches("docker.io/library/").starts_with("import-");
    (!is_imported).then_some(digest)
}

/// A name that always means the image with this digest. It has the tag, so that later updates can follow that. Compose
/// recognizes only the very name in its file.
pub fn pinned(image: &str, digest: &str, is_of_project: bool) -> String {
    let name = without_digest(image);
    let tag = if has_tag(name) || is_of_project { "" } else { ":latest" };
    format!("{name}{tag}@{digest}")
}

pub fn has_tag(name: &str) -> bool {
    name.rsplit('/').next().is_some_and(|last| last.contains(':'))
}

/// The beginning of a digest, for people.
pub fn short(digest: &str) -> String {
    format!("{:.12}", digest.trim_start_matches("sha256:"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_imported_image_has_no_digest_of_a_registry() {
        assert_eq!(digest_in("docker.io/library/nginx@sha256:ab"), Some("sha256:ab"));
        assert_eq!(digest_in("docker.io/library/import-2026-01-01@sha256:ab"), None);
        assert_eq!(digest_in("sha256:ab"), None);
    }
}
