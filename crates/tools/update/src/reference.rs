//! The names of images, as pod templates and pod statuses write them.

use application::Application;
use application::compose::Settings;
use application::image_names::without_digest;
use image_name::ImageName;

/// The made-up registry in the names of images that no registry has: Compose's local images, and Isopod's own.
const LOCAL_REGISTRY: &str = "isopod.local";

/// An image's tag in a registry, with the defaults filled in: `nginx` becomes `docker.io/library/nginx:latest`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Tag {
    pub registry: String,
    pub repository: String,
    pub tag: String,
}

impl std::fmt::Display for Tag {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}/{}:{}", self.registry, self.repository, self.tag)
    }
}

impl Tag {
    /// Returns the registry and the repository without the tag, such as `docker.io/library/nginx`.
    pub fn repository_name(&self) -> String {
        format!("{}/{}", self.registry, self.repository)
    }
}

/// Classifies an image's name by whether it has a registry's tag, at which newer images may appear.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reference {
    /// The name follows this tag, even if it also has a digest.
    Tag(Tag),
    /// The name is fixed by a digest and follows no tag, so the image gets no updates.
    DigestOnly,
    /// The image is in no registry: its name begins with `isopod.local`. For a workload's container, it also counts as
    /// local if its pull policy is `Never`, or if its pod reports no registry digest.
    Local,
    /// The text is not a valid name of an image.
    Invalid,
}

impl Reference {
    /// Classifies the name of one of an application's images, by Compose's rules if the application is a Compose
    /// project.
    pub fn of(application: &Application, image: &str) -> Reference {
        match &application.project {
            Some(project) => Reference::in_project(image, project),
            None => Reference::parse(image),
        }
    }

    /// Classifies the name of an image in a Compose project. Compose pins an image by appending a digest to the name
    /// from the Compose file, and the name still follows its tag, or `latest` if it has none. But a digest that the
    /// owner wrote into the Compose file fixes the image.
    fn in_project(image: &str, project: &Settings) -> Reference {
        let name = without_digest(image);
        if project.pins.contains_key(name) {
            Reference::parse(name)
        } else if name != image && project.images.contains_key(image) {
            Reference::DigestOnly
        } else {
            Reference::parse(image)
        }
    }

    /// Classifies an image's name by its text alone.
    pub fn parse(image: &str) -> Reference {
        let name = ImageName::new(image);
        if name.digest().is_some() && name.tag().is_none() {
            return Reference::DigestOnly;
        }
        if ImageName::new(name.without_digest()).full().is_none() {
            return Reference::Invalid;
        }

        match name.registry() {
            LOCAL_REGISTRY => Reference::Local,
            registry => Reference::Tag(Tag {
                registry: registry.into(),
                repository: name.path(),
                tag: name.tag().unwrap_or("latest").into(),
            }),
        }
    }
}

#[cfg(test)]
mod tests {
    use application::image_names::pinned;

    use super::*;

    #[test]
    fn a_name_follows_its_tag_even_if_it_has_a_digest() {
        let tag = |image: &str| match Reference::parse(image) {
            Reference::Tag(tag) => tag.to_string(),
            other => format!("{other:?}"),
        };

        for (image, expected) in [
            ("nginx", "docker.io/library/nginx:latest"),
            ("nginx:1@sha256:ab", "docker.io/library/nginx:1"),
            ("lab.test:5000/a/b", "lab.test:5000/a/b:latest"),
            ("lab.test:5000/a@sha256:ab", "DigestOnly"),
            ("isopod.local/compose/blog/web:ab", "Local"),
            ("Nginx", "Invalid"),
        ] {
            assert_eq!(tag(image), expected);
        }
    }

    #[test]
    fn a_name_without_a_tag_goes_on_following_latest_once_it_is_pinned() {
        let stored =
            r#"{"pins": {"nginx": "nginx@sha256:a"}, "images": {"nginx": {}, "redis:8@sha256:a": {}}}"#;
        let project = serde_json::from_str(stored).unwrap();
        let latest = Reference::parse("nginx");

        assert_eq!(Reference::parse(&pinned("nginx", "sha256:b", false)), latest);
        assert_eq!(pinned("nginx@sha256:a", "sha256:b", true), "nginx@sha256:b");
        assert_eq!(Reference::in_project("nginx@sha256:b", &project), latest);
        assert_eq!(Reference::in_project("redis:8@sha256:a", &project), Reference::DigestOnly);
    }
}
