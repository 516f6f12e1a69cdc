//! What the tools do with the digests in the names of images.

use image_name::ImageName;

/// Removes the digest from an image reference, so that `nginx:1@sha256:…` becomes `nginx:1`.
pub fn without_digest(image: &str) -> &str {
    ImageName::new(image).without_digest()
}

/// Returns the digest in an image reference or in a container's `imageID`. `None` if there is none, or if the image was
/// imported from an archive.
pub fn digest_in(image: &str) -> Option<&str> {
    let name = ImageName::new(image);
    // containerd makes up such a repository for the content of an archive.
    let is_imported = name.repository().trim_start_matches("docker.io/library/").starts_with("import-");
    name.digest().filter(|_| !is_imported)
}

/// Returns a reference that pins `image` to `digest`. The reference keeps the tag, so that later updates can follow the
/// tag. A missing tag becomes `latest`, except in a Compose project (`is_of_project`), because Compose recognizes only
/// the exact name in its file.
pub fn pinned(image: &str, digest: &str, is_of_project: bool) -> String {
    let name = ImageName::new(image);
    let tag = if name.tag().is_some() || is_of_project { "" } else { ":latest" };
    format!("{}{tag}@{digest}", name.without_digest())
}

/// Returns the first 12 hex digits of a digest, to show to people.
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
