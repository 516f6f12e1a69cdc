//! The names of images, completed by Docker's rules.

/// The full name of an image: with its registry and tag. `None` if it is no image name.
pub fn full_image_name(image: &str) -> Option<String> {
    if image.is_empty() || image.len() > 512 {
        return None;
    }
    let (name, digest) = match image.split_once('@') {
        Some((n, d)) => (n, Some(d)),
        None => (image, None),
    };
    let (path, tag) = match name.rsplit_once(':') {
        Some((p, t)) if !t.contains('/') => (p, Some(t)),
        _ => (name, None),
    };
    let tag_ok = |t: &str| {
        !t.is_empty() && t.len() <= 128 && t.bytes().all(|b| b.is_ascii_alphanumeric() || b"_.-".contains(&b))
    };
    if tag.is_some_and(|t| !tag_ok(t)) || digest.is_some_and(|d| !d.contains(':')) {
        return None;
    }
    let (registry, rest) = match path.split_once('/') {
        Some(("index.docker.io", rest)) => ("docker.io", rest),
        Some((r, rest)) if r.contains(['.', ':']) || r == "localhost" => (r, rest),
        _ => ("docker.io", path),
    };
    let library = if registry == "docker.io" && !rest.contains('/') { "library/" } else { "" };
    let rest = format!("{library}{rest}");
    let part_ok = |p: &str| {
        !p.is_empty()
            && p.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b"_.-".contains(&b))
            && p.bytes().next().is_some_and(|b| b.is_ascii_alphanumeric())
            && p.bytes().last().is_some_and(|b| b.is_ascii_alphanumeric())
    };
    if !rest.split('/').all(part_ok) {
        return None;
    }
    Some(match (tag, digest) {
        (_, Some(d)) => format!("{registry}/{rest}@{d}"),
        (Some(t), None) => format!("{registry}/{rest}:{t}"),
        (None, None) => format!("{registry}/{rest}:latest"),
    })
}

/// The full name of an image without tag and digest.
pub fn repository(image: &str) -> &str {
    let name = image.split('@').next().unwrap_or(image);
    match name.rsplit_once(':') {
        Some((name, tag)) if !tag.contains('/') => name,
        _ => name,
    }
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
            assert_eq!(full_image_name(image).as_deref(), want, "{image}");
        }
    }
}
