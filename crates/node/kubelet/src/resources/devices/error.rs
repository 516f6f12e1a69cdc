//! Failures of device plugins, and of allocating their devices.

use crate::plugins::grpc::RpcError;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("manager version, {}, is not among plugin supported versions [{}]", super::api::VERSION, .0.join(" "))]
    UnsupportedVersions(Vec<String>),
    #[error("the ResourceName {0:?} is invalid")]
    InvalidResourceName(String),
    #[error("failed to dial device plugin: {0}")]
    Dial(std::io::Error),
    #[error("failed to get device plugin options: {0}")]
    Options(RpcError),
    #[error("endpoint not found in cache for a registered resource: {0}")]
    NoEndpoint(String),
    #[error("cannot allocate unregistered device {0}")]
    NotRegistered(String),
    #[error("no healthy devices present; cannot allocate unhealthy devices {0}")]
    NoneHealthy(String),
    #[error("previously allocated devices are no longer healthy; cannot allocate unhealthy devices {0}")]
    NoLongerHealthy(String),
    #[error(
        "requested number of devices unavailable for {resource}. Requested: {missing}, Available: {available}"
    )]
    TooFew { resource: String, missing: usize, available: usize },
    #[error(
        "pod {uid:?} container {container:?} changed request for resource {resource:?} from {held} to {wanted}"
    )]
    RequestChanged { uid: String, container: String, resource: String, held: usize, wanted: usize },
    #[error(transparent)]
    Allocate(RpcError),
    #[error("no containers return in allocation response")]
    EmptyAllocation,
    #[error("device plugin {0} rpc failed with err: {1}")]
    Call(&'static str, RpcError),
}
