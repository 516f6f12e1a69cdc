//! Why an image is not pulled, from the runtime's message.

use image_name::ImageName;
use serde_json::Value;

use super::pod;
use crate::answer::{Object, Verdict};
use crate::chain::broken;
use crate::facts::{Facts, Flow, Optional};
use crate::inputs;
use crate::json::{Json, Read};
use crate::kinds::{NODE, SECRET};
use crate::words::{base_name, between, is_similar, list};

pub fn not_pulled(facts: &Facts, pod: &Value, source: Object, image: &str, message: &str) -> Flow {
    if let Some(detail) = message.strip_prefix(&format!("Failed to get the loaded image \"{image}\": ")) {
        let text = format!("Image {image} was loaded into the cluster, but the node cannot get it.");
        let fix = "Load it again with isopod images load. To pull it from a registry instead, run isopod images delete.";
        return broken("loaded-image-unavailable", source, text).with([detail]).fix(fix).end();
    }

    // The name of the image must not pass for an error.
    let repository =
        image.split([':', '@']).next().unwrap_or_default().rsplit('/').next().unwrap_or_default();
    let lower = message.to_lowercase();
    let words: Vec<&str> =
        lower.split(' ').filter(|word| !(word.contains('/') && word.contains(repository))).collect();
    let error = words.join(" ").replace(&image.to_lowercase(), "");
    let says = |parts: &[&str]| parts.iter().any(|part| error.contains(part));
    let registry = ImageName::new(image).registry();
    let local = local_images(facts, pod)?;
    let is_always = inputs::containers(pod)
        .any(|container| container["image"] == image && container["imagePullPolicy"] == "Always");
    let detail = message.rsplit_once("\": ").map_or(message, |(_, detail)| detail);
    if is_always && local.contains(&short_name(image)) {
        let text = format!(
            "Image {image} is on the node, but with the imagePullPolicy Always it must be pulled from {registry}, and that fails."
        );
        return broken("image-pull-policy", source, text).with([detail]).fix("Set imagePullPolicy: IfNotPresent. Always is the default for the tag latest, and without a tag.").end();
    }
    let mut hints = login_flaws(facts, pod, registry)?;
    hints.extend(near_images(facts, pod, image)?);

    let load = how_to_load(image);
    let (cause, text, fix) = if says(&["no match for platform"]) {
        let text = format!("Image {image} has no variant for the node's processor.");
        ("image-platform", text, "Build it for the node's architecture.".into())
    } else if says(&["no space left"]) {
        let text = format!("Node {} has no space for image {image}.", pod.text("spec.nodeName"));
        ("image-no-space", text, "Free or enlarge the disk that holds the runtime's data.".into())
    } else if says(&["toomanyrequests", "too many requests"]) {
        let text = format!("Registry {registry} limits the rate of pulls.");
        ("registry-rate-limit", text, "Log in with imagePullSecrets, or use a mirror.".into())
    } else if says(&["http response to https client"]) {
        // The runtime tries HTTPS after an http:// endpoint has denied having the image, and reports only that.
        match local.iter().any(|name| name.starts_with(&format!("{registry}/"))) {
            true => ("image-not-found", format!("Image {image} cannot be pulled, although the node has others of registry {registry}."), "Correct the name or tag. If they are right, give the registry an http:// endpoint in registries.yaml.".into()),
            false => ("registry-certificate", format!("Image {image} cannot be pulled from {registry}, which speaks plain HTTP."), "Give it an http:// endpoint in registries.yaml. If it has one, it lacks the image: correct the name or tag.".into()),
        }
    } else if says(&["x509:"]) {
        let text = format!("The node has no trusted TLS connection to registry {registry}.");
        ("registry-certificate", text, "Give its CA, or an http:// endpoint, in registries.yaml.".into())
    } else if says(&["unauthorized", "forbidden", "access denied", "authorization failed", "no basic auth"]) {
        if let Some(event) = facts.event(pod, &["FailedToRetrieveImagePullSecret"])?
            && let Some(name) =
                between(event.text("message"), "(", ")").and_then(|names| names.split(", ").next())
        {
            let step = pod::absent(facts, SECRET, pod, name, "missing-pull-secret")?;
            if step.verdict == Verdict::Broken {
                return step.with([format!("Without it, {registry} refuses to give out {image}.")]).end();
            }
        }
        let fix = match pod.list("spec.imagePullSecrets").is_empty() {
            true => {
                "Check the name. If the image is private, log in with imagePullSecrets: the pod has no login."
            }
            false => "Check the name and the login. The login comes from imagePullSecrets.",
        };
        let text = format!("Registry {registry} denies access to {image}: it is private, or does not exist.");
        ("image-denied", text, fix.into())
    } else if says(&[
        "no such host",
        "dial tcp",
        "timeout",
        "connection refused",
        "unreachable",
        "misbehaving",
    ]) {
        let text = format!("The node cannot reach registry {registry} for image {image}.");
        (
            "registry-unreachable",
            text,
            format!("Check the name, and the node's DNS, proxy and firewall. {load}"),
        )
    } else if says(&["not found", "manifest unknown"]) {
        (
            "image-not-found",
            format!("Image {image} does not exist."),
            format!("Correct the name or tag. {load}"),
        )
    } else {
        return broken("image-pull-failed", source, format!("Image {image} cannot be pulled."))
            .with([message])
            .with(hints)
            .end();
    };
    broken(cause, source, text).with([detail]).with(hints).fix(fix).end()
}

fn how_to_load(image: &str) -> &'static str {
    match image.contains('@') {
        true => {
            "For an image from isopod images import, use the name that it printed. Unless it is that of the loaded \
             manifest, a digest needs the registry."
        }
        false => "An image that was built locally gets into the nodes with isopod images import.",
    }
}

/// The name without the default registry, and with a tag.
fn short_name(image: &str) -> String {
    let name = image.trim_start_matches("docker.io/").trim_start_matches("library/");
    if base_name(name).contains(':') { name.to_owned() } else { format!("{name}:latest") }
}

/// The images that the pod's node reports. It may have more.
fn local_images(facts: &Facts, pod: &Value) -> Flow<Vec<String>> {
    let node = facts.get(NODE, "", pod.text("spec.nodeName")).optional()?.flatten();
    let images = node.map(|node| node.list("status.images")).unwrap_or_default();
    Ok(images.iter().flat_map(|image| image.texts("names")).map(short_name).collect())
}

/// A line about the node's images of nearly this name.
pub fn near_images(facts: &Facts, pod: &Value, image: &str) -> Flow<Option<String>> {
    let repository = |name: &str| base_name(name).split(':').next().unwrap_or_default().to_owned();
    let wanted = repository(image);
    let mut near = local_images(facts, pod)?;
    near.retain(|name| {
        *name != short_name(image) && (repository(name) == wanted || is_similar(&repository(name), &wanted))
    });
    Ok((!near.is_empty())
        .then(|| format!("The pod asks for {}; the node has {}.", short_name(image), list(near))))
}

/// Why the pod's pull secrets give no login for a registry.
fn login_flaws(facts: &Facts, pod: &Value, registry: &str) -> Flow<Vec<String>> {
    let mut flaws = vec![];
    for name in pod.list("spec.imagePullSecrets").iter().map(|secret| secret.text("name")) {
        let flaw = match facts.get(SECRET, pod.namespace(), name).optional()? {
            Some(None) => "does not exist in its namespace".to_owned(),
            Some(Some(secret)) if !secret.text("type").starts_with("kubernetes.io/docker") => {
                format!("has the type {}, not kubernetes.io/dockerconfigjson", secret.text("type"))
            }
            Some(Some(secret))
                if !inputs::data(secret)
                    .iter()
                    .any(|(_, logins)| logins.contains(registry) || logins.contains("*.")) =>
            {
                format!("has no login for {registry}")
            }
            _ => return Ok(vec![]),
        };
        flaws.push(format!("The pod's pull secret {name} {flaw}."));
    }
    Ok(flaws)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_import_is_no_remedy_for_a_digest() {
        assert!(how_to_load("app@sha256:0b0f").contains("a digest needs the registry"));
        assert!(!how_to_load("app:1").contains("digest"));
    }
}
