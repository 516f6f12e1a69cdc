//! AlwaysPullImages: a pod cannot run a private image just because another pod has pulled it to the node.

use api::core_v1::pod::container;
use api::value::{Read, Write};
use apimachinery::field_path::Path;
use apimachinery::status::{FieldError, Status};
use serde_json::Value;

use super::{Context, adds_ephemeral_containers, refuse_all, writes};
use crate::interfaces::AdmissionRequest;

/// The pull policies that must be `Always`: a list of the spec, an index, and the field of that item.
fn policies(request: &AdmissionRequest<'_>) -> Vec<(&'static str, usize, &'static str)> {
    let (spec, old) = (request.object.at("spec"), request.old_object.unwrap_or(&Value::Null).at("spec"));
    let is_new =
        |container: &Value, field: &str| !container::all(old).any(|old| old.at(field) == container.at(field));
    if adds_ephemeral_containers(request) {
        let all = spec.list("ephemeralContainers").iter().enumerate();
        let added = all.filter(|(_, container)| is_new(container, "name"));
        return added.map(|(i, _)| ("ephemeralContainers", i, "imagePullPolicy")).collect();
    }
    // Pods from before the plugin was enabled stay writable.
    if !writes(request, "", "pods") || !container::all(spec).any(|container| is_new(container, "image")) {
        return Vec::new();
    }
    let of_list = |list: &'static str| (0..spec.list(list).len()).map(move |i| (list, i, "imagePullPolicy"));
    let images = spec.list("volumes").iter().enumerate().filter(|(_, volume)| volume.has("image"));
    container::LISTS
        .into_iter()
        .flat_map(of_list)
        .chain(images.map(|(i, _)| ("volumes", i, "image.pullPolicy")))
        .collect()
}

pub(super) fn admit(_: &Context, request: &mut AdmissionRequest<'_>) -> Result<(), Status> {
    for (list, i, field) in policies(request) {
        request.object["spec"][list][i].put(field, "Always");
    }
    Ok(())
}

/// A webhook may have added containers or changed their policy.
pub(super) fn validate(_: &Context, request: &mut AdmissionRequest<'_>) -> Result<(), Status> {
    let problem = |(list, i, field): (&str, usize, &str)| {
        let policy = request.object["spec"][list][i].text(field);
        let path = Path::new("spec").child(list).index(i).child(field);
        (policy != "Always").then(|| FieldError::not_supported(&path, policy, &["Always"]).to_string())
    };
    refuse_all(request, &policies(request).into_iter().filter_map(problem).collect::<Vec<_>>())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::admission::testing::{Request, context};

    #[test]
    fn another_policy_is_refused_unless_the_images_are_unchanged() {
        let context = context(&Default::default());
        let pod =
            |image: &str| json!({"spec": {"containers": [{"image": image, "imagePullPolicy": "Never"}]}});
        for (old, accepted) in [(None, false), (Some(pod("old")), false), (Some(pod("new")), true)] {
            let mut request = Request { old, ..Request::create("", "pods", pod("new")) };
            assert_eq!(request.with(|r| validate(&context, r)).is_ok(), accepted, "{:?}", request.old);
        }
    }
}
