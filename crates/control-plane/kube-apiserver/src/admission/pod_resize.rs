//! NodeDeclaredFeatureValidator and PodResizeValidator: reject a resize that the pod's node could never carry out.

use apimachinery::pod_resources::{self, Amounts};
use apimachinery::status::{Cause, Status};
use serde_json::Value;

use super::{Context, items, refuse};
use crate::interfaces::AdmissionRequest;

/// The old spec, if the request resizes a pod that has a node. Resources change through this subresource only.
fn old_spec<'a>(request: &AdmissionRequest<'a>) -> Option<&'a Value> {
    let resizes = (request.subresource, request.resource, request.group) == ("resize", "pods", "");
    let old = &request.old_object.filter(|_| resizes)?["spec"];
    (!node_name(request).is_empty() && *old != request.object["spec"]).then_some(old)
}

fn node_name<'a>(request: &'a AdmissionRequest<'_>) -> &'a str {
    request.object["spec"]["nodeName"].as_str().unwrap_or_default()
}

fn node(context: &Context, request: &AdmissionRequest<'_>) -> Result<Value, Status> {
    let name = node_name(request);
    let node = context.objects.get("", "nodes", "", name);
    let node = node.ok_or_else(|| refuse(request, format!("node {name:?} not found")))?;
    serde_json::from_slice(&node.body).map_err(crate::security::failure::internal)
}

pub(super) fn declared_features(context: &Context, request: &mut AdmissionRequest<'_>) -> Result<(), Status> {
    let Some(old) = old_spec(request) else { return Ok(()) };
    let new = &request.object["spec"];
    let mut required = Vec::new();
    if old["resources"] != new["resources"] {
        required.push("InPlacePodLevelResourcesVerticalScaling");
    }
    let mut init = items(old, "initContainers").zip(items(new, "initContainers"));
    if init.any(|(old, new)| old["restartPolicy"] != "Always" && old["resources"] != new["resources"]) {
        required.push("InPlacePodVerticalScalingInitContainers");
    }
    if !required.is_empty() {
        let node = node(context, request)?;
        required.retain(|feature| {
            !items(&node["status"], "declaredFeatures").any(|declared| declared == feature)
        });
    }
    if required.is_empty() {
        return Ok(());
    }
    let (missing, name) = (required.join(", "), node_name(request));
    Err(refuse(
        request,
        format!("pod update requires features {missing} which are not available on node {name:?}"),
    ))
}

pub(super) fn node_capacity(context: &Context, request: &mut AdmissionRequest<'_>) -> Result<(), Status> {
    if old_spec(request).is_none() {
        return Ok(());
    }
    let node = node(context, request)?;
    // Autoscalers read the cause.
    let reject = |cause: &str, message: String| {
        let mut status = refuse(request, message);
        status
            .details
            .get_or_insert_default()
            .causes
            .push(Cause { reason: cause.into(), ..Cause::default() });
        Err(status)
    };
    if let Some(os) = node["metadata"]["labels"]["kubernetes.io/os"].as_str().filter(|os| *os != "linux") {
        let name = node_name(request);
        return reject(
            "UnsupportedPlatform",
            format!("pod resize is only supported on linux nodes, node {name:?} is {os:?}"),
        );
    }
    let requests = pod_resources::with_overhead(&request.object["spec"], "requests");
    let allocatable = pod_resources::amounts(&node["status"]["allocatable"]);
    let mut exceeded = Vec::new();
    for name in ["cpu", "memory"] {
        let amount = |all: &Amounts| {
            all.get(name).map_or(0, |q| if name == "cpu" { q.milli_value() } else { q.value() })
        };
        let (requested, allocatable) = (amount(&requests), amount(&allocatable));
        if requested > allocatable {
            exceeded.push(format!("{name}, requested: {requested}, allocatable: {allocatable}"));
        }
    }
    match exceeded.is_empty() {
        true => Ok(()),
        false => reject(
            "NodeCapacity",
            format!("node didn't have enough allocatable resources: {}", exceeded.join("; ")),
        ),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use serde_json::json;

    use super::*;
    use crate::admission::testing::{Request, context};
    use crate::security::testing::FakeObjects;

    #[test]
    fn a_resize_needs_a_node_that_can_carry_it_out() {
        let objects = Arc::new(FakeObjects::default());
        for os in ["linux", "windows"] {
            objects.put("", "nodes", json!({"metadata": {"name": os, "labels": {"kubernetes.io/os": os}}, "status": {
                "allocatable": {"cpu": "2"}, "declaredFeatures": ["InPlacePodLevelResourcesVerticalScaling"]}}));
        }
        let context = context(&objects);
        for (node, part, cpu, want) in [
            ("linux", "/containers/0", "2", None),
            ("linux", "", "2", None),
            ("", "/containers/0", "3", None),
            ("gone", "/containers/0", "1", None),
            ("gone", "/containers/0", "2", Some(("node \"gone\" not found", None))),
            (
                "linux",
                "/containers/0",
                "3",
                Some(("cpu, requested: 3000, allocatable: 2000", Some("NodeCapacity"))),
            ),
            ("windows", "/containers/0", "2", Some(("only supported on linux", Some("UnsupportedPlatform")))),
            (
                "linux",
                "/initContainers/0",
                "2",
                Some(("features InPlacePodVerticalScalingInitContainers which", None)),
            ),
        ] {
            let containers = json!([{"resources": {"requests": {"cpu": "1"}}}]);
            let old = json!({"metadata": {"name": "p"}, "spec": {"nodeName": node, "containers": containers, "initContainers": containers}});
            let mut request =
                Request { subresource: "resize", old: Some(old.clone()), ..Request::create("", "pods", old) };
            request.object["spec"].pointer_mut(part).unwrap()["resources"] =
                json!({"requests": {"cpu": cpu}});
            let got = request
                .with(|r| declared_features(&context, r).and_then(|()| node_capacity(&context, r)))
                .err();
            assert_eq!(got.is_some(), want.is_some(), "{node} {part} {cpu}: {got:?}");
            if let Some((status, (message, cause))) = got.zip(want) {
                assert!(status.message.contains(message), "{status:?}");
                assert_eq!(status.details.unwrap().causes.first().map(|cause| &*cause.reason), cause);
            }
        }
    }
}
