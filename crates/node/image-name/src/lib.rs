//! The names of images, by Docker's rules: `[REGISTRY/]PATH[:TAG][@DIGEST]`.

#![forbid(unsafe_code)]

const DOCKER_HUB: &str = "docker.io";
const NAME_BYTES_MAX: usize = 512;
const TAG_BYTES_MAX: usize = 128;

/// An image's name, as it is written. Any text can be taken apart; only [`ImageName::full`] checks it.
#[derive(Clone, Copy, Debug)]
pub struct ImageName<'a>(&'a str);

impl<'a> ImageName<'a> {
    pub fn new(text: &'a str) -> ImageName<'a> {
        ImageName(text)
    }

    /// The text before the digest: `nginx:1@sha256:…` gives `nginx:1`.
    pub fn without_digest(self) -> &'a str {
        self.0.split_once('@').map_or(self.0, |(name, _)| name)
    }

    pub fn digest(self) -> Option<&'a str> {
        self.0.split_once('@').map(|(_, digest)| digest)
    }

    /// The tag, if one is written.
    pub fn tag(self) -> Option<&'a str> {
        let (_, tag) = self.without_digest().rsplit_once(':')?;
        // Before a slash, a colon begins the registry's port.
        (!tag.contains('/')).then_some(tag)
    }

    /// The text before the tag and the digest: `lab.test:5000/web:1` gives `lab.test:5000/web`.
    pub fn repository(self) -> &'a str {
        let name = self.without_digest();
        self.tag().map_or(name, |tag| &name[..name.len() - tag.len() - 1])
    }

    /// Whether the name begins with a registry.
    pub fn has_registry(self) -> bool {
        self.split_at_registry().is_some()
    }

    /// The registry's host and port. Docker Hub, which is the default, is `docker.io`.
    pub fn registry(self) -> &'a str {
        match self.split_at_registry() {
            None | Some(("index.docker.io", _)) => DOCKER_HUB,
            Some((registry, _)) => registry,
        }
    }

    /// The repository's path within its registry: `nginx` gives `library/nginx`.
    pub fn path(self) -> String {
        let path = self.split_at_registry().map_or(self.repository(), |(_, path)| path);
        let is_official = self.registry() == DOCKER_HUB && !path.contains('/');
        if is_official { format!("library/{path}") } else { path.to_owned() }
    }

    /// The name as a runtime stores it: with its registry, and with its digest or else a tag. `nginx` gives
    /// `docker.io/library/nginx:latest`. `None` if the name is invalid.
    pub fn full(self) -> Option<String> {
        let (registry, path) = (self.registry(), self.path());
        let is_valid = self.0.len() <= NAME_BYTES_MAX
            && path.split('/').all(is_path_segment)
            && self.tag().is_none_or(is_tag)
            && self.digest().is_none_or(|digest| digest.contains(':'));

        is_valid.then(|| match self.digest() {
            Some(digest) => format!("{registry}/{path}@{digest}"),
            None => format!("{registry}/{path}:{}", self.tag().unwrap_or("latest")),
        })
    }

    /// The written registry, and the path after it.
    fn split_at_registry(self) -> Option<(&'a str, &'a str)> {
        self.repository()
            .split_once('/')
            .filter(|(first, _)| first.contains(['.', ':']) || *first == "localhost")
    }
}

fn is_tag(text: &str) -> bool {
    (1..=TAG_BYTES_MAX).contains(&text.len())
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte))
}

fn is_path_segment(text: &str) -> bool {
    text.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || b"_.-".contains(&byte))
        && text.starts_with(char::is_alphanumeric)
        && text.ends_with(char::is_alphanumeric)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn image_names_are_normalized() {
        for (image, want) in [
            ("nginx", Some("docker.io/library/nginx:latest")),
            ("docker.io/nginx", Some("docker.io/library/nginx:latest")),
            ("index.docker.io/nginx:1", Some("docker.io/library/nginx:1")),
            ("index.docker.io/a/b:1", Some("docker.io/a/b:1")),
            ("a/b:1", Some("docker.io/a/b:1")),
            ("localhost:5000/x", Some("localhost:5000/x:latest")),
            ("r.io/x@sha256:ab", Some("r.io/x@sha256:ab")),
            ("Bad Image", None),
            ("", None),
            ("x:", None),
            ("registry.k8s.io/e2e/A:1", None),
        ] {
            assert_eq!(ImageName::new(image).full().as_deref(), want, "{image}");
        }
    }

    #[test]
    fn the_port_of_a_registry_and_a_digest_are_no_tags() {
        for (text, registry, repository, tag, digest) in [
            ("nginx", "docker.io", "nginx", None, None),
            ("team/web:1@sha256:ab", "docker.io", "team/web", Some("1"), Some("sha256:ab")),
            ("lab.test:5000/web", "lab.test:5000", "lab.test:5000/web", None, None),
            ("localhost/web@sha256:ab", "localhost", "localhost/web", None, Some("sha256:ab")),
        ] {
            let name = ImageName::new(text);
            assert_eq!((name.registry(), name.repository()), (registry, repository), "{text}");
            assert_eq!((name.tag(), name.digest()), (tag, digest), "{text}");
        }
    }
}
