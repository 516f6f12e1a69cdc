//! The pod-resources API: exporters and network plugins query its socket for each container's devices.

pub mod api;

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Container, Pod};
use tokio_util::sync::CancellationToken;
use tonic::Status;

use self::api::{
    AllocatableResponse, CdiDevice, ClaimResource, ContainerDevices, ContainerMemory, ContainerResources,
    DynamicResource, Empty, GetRequest, GetResponse, ListResponse, NumaNode, PodResources, TopologyInfo,
};
use super::Managers;
use super::alignment::memory::Block;
use crate::model::spec;
use crate::plugins::grpc;

/// Serves the API until the kubelet stops.
pub(crate) async fn run(root: std::path::PathBuf, managers: Arc<Managers>, shutdown: CancellationToken) {
    let socket = root.join("pod-resources/kubelet.sock");
    let listener = match grpc::listen(&socket) {
        Ok(listener) => listener,
        Err(error) => {
            tracing::error!(
                %error,
                socket = %socket.display(),
                "failed to listen on the socket of the pod-resources API"
            );
            return;
        }
    };

    let answer = move |request: http::Request<hyper::body::Incoming>| {
        let managers = managers.clone();
        async move {
            match request.uri().path() {
                // The v1alpha1 response is a subset of the v1 response.
                "/v1.PodResourcesLister/List" | "/v1alpha1.PodResourcesLister/List" => {
                    grpc::unary(request, move |_: Empty| async move { Ok(list(&managers)) }).await
                }
                "/v1.PodResourcesLister/Get" => {
                    grpc::unary(request, move |r| async move { get(&managers, &r) }).await
                }
                "/v1.PodResourcesLister/GetAllocatableResources" => {
                    grpc::unary(request, move |_: Empty| async move { Ok(allocatable(&managers)) }).await
                }
                path => grpc::unimplemented(path),
            }
        }
    };
    grpc::serve(listener, shutdown, answer).await;
}

fn list(managers: &Managers) -> ListResponse {
    let active = managers.pods.list().into_iter().filter(|pod| pod.is_admitted());
    let pods = active.filter_map(|pod| pod.decode());
    ListResponse { pod_resources: pods.map(|pod| of_pod(managers, &pod)).collect() }
}

fn get(managers: &Managers, request: &GetRequest) -> Result<GetResponse, Status> {
    let (namespace, name) = (&request.pod_namespace, &request.pod_name);
    let pod = managers.pods.find(namespace, name).and_then(|pod| pod.decode());
    let pod = pod.ok_or_else(|| Status::unknown(format!("pod {name} in namespace {namespace} not found")))?;
    Ok(GetResponse { pod_resources: Some(of_pod(managers, &pod)) })
}

fn allocatable(managers: &Managers) -> AllocatableResponse {
    let (cpus, blocks) = managers.alignment.allocatable();
    AllocatableResponse {
        devices: devices(managers.devices.healthy()),
        cpu_ids: cpus.into_iter().map(|cpu| cpu as i64).collect(),
        memory: memory(blocks),
    }
}

fn of_pod(managers: &Managers, pod: &Pod) -> PodResources {
    let sidecars = spec::init_containers(pod).iter().filter(|c| spec::is_sidecar(c));
    let containers = sidecars.chain(&spec::spec(pod).containers);
    PodResources {
        name: spec::name(pod).to_owned(),
        namespace: spec::namespace(pod).to_owned(),
        containers: containers.map(|c| of_container(managers, pod, c)).collect(),
    }
}

fn of_container(managers: &Managers, pod: &Pod, container: &Container) -> ContainerResources {
    ContainerResources {
        name: container.name.clone(),
        devices: devices(managers.devices.held(spec::uid(pod), &container.name)),
        cpu_ids: managers
            .alignment
            .cpus_of(spec::uid(pod), &container.name)
            .into_iter()
            .map(|c| c as i64)
            .collect(),
        memory: memory(managers.alignment.memory_of(spec::uid(pod), &container.name)),
        dynamic_resources: claims(managers, pod, container),
    }
}

fn memory(blocks: Vec<Block>) -> Vec<ContainerMemory> {
    let topology = |nodes: Vec<usize>| {
        let nodes = nodes.into_iter().map(|id| NumaNode { id: id as i64 });
        Some(TopologyInfo { nodes: nodes.collect() })
    };
    blocks
        .into_iter()
        .map(|block| ContainerMemory {
            memory_type: block.resource,
            size: block.size,
            topology: topology(block.nodes),
        })
        .collect()
}

fn claims(managers: &Managers, pod: &Pod, container: &Container) -> Vec<DynamicResource> {
    let claims = managers.dra.held(pod, container).into_iter();
    claims
        .map(|(claim_name, devices)| DynamicResource {
            claim_name,
            claim_namespace: spec::namespace(pod).to_owned(),
            claim_resources: devices
                .into_iter()
                .map(|held| ClaimResource {
                    cdi_devices: held.cdi_ids.into_iter().map(|name| CdiDevice { name }).collect(),
                    driver_name: held.driver,
                    pool_name: held.pool,
                    device_name: held.device,
                    share_id: held.share_id,
                })
                .collect(),
        })
        .collect()
}

/// One entry per device and NUMA node.
fn devices(by_resource: BTreeMap<String, BTreeMap<String, Vec<i64>>>) -> Vec<ContainerDevices> {
    let mut out = Vec::new();
    for (resource, devices) in by_resource {
        for (id, nodes) in devices {
            let entry = |topology| ContainerDevices {
                resource_name: resource.clone(),
                device_ids: vec![id.clone()],
                topology,
            };
            if nodes.is_empty() {
                out.push(entry(None));
            }
            out.extend(
                nodes.iter().map(|id| entry(Some(TopologyInfo { nodes: vec![NumaNode { id: *id }] }))),
            );
        }
    }
    out
}
