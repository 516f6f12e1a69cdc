//! Recognizes the objects that a controller keeps equal to a repository. Pure.

use serde_json::Value;

use crate::object::{Id, annotation, has_manager};

fn deployer(object: &Value) -> Option<&'static str> {
    let labels = &object["metadata"]["labels"];
    if has_manager(object, "argocd-controller")
        || annotation(object, "argocd.argoproj.io/tracking-id").is_some()
    {
        Some("Argo CD")
    } else {
        let marks = ["kustomize.toolkit.fluxcd.io/name", "helm.toolkit.fluxcd.io/name"];
        marks.into_iter().any(|mark| labels[mark].is_string()).then_some("Flux")
    }
}

/// A sentence about the first of the reverted or returning objects that such a controller deploys.
pub fn warning<'a>(mut objects: impl Iterator<Item = &'a Value>) -> Option<String> {
    let (deployer, id) = objects.find_map(|object| Some((deployer(object)?, Id::of(object))))?;
    Some(format!(
        "{deployer} deploys {id}, and will overwrite or prune what differs from its repository. Revert the commit \
         there, or pause the syncing first"
    ))
}
