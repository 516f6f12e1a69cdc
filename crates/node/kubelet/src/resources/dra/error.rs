//! Failures of DRA drivers, and of preparing claims. Pods and claims are given by name.

use crate::model::api_error::ApiError;
use crate::plugins::grpc::RpcError;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("DRA driver {0} is not registered")]
    NotRegistered(String),
    #[error(
        "invalid supported gRPC versions of DRA driver plugin {driver} at endpoint {endpoint}: none of {versions:?} is supported"
    )]
    UnsupportedVersions { driver: String, endpoint: String, versions: Vec<String> },
    #[error("pod \"{namespace}/{pod}\": ResourceClaim not created yet")]
    NotCreated { namespace: String, pod: String },
    #[error("fetch ResourceClaim {claim}: {error}")]
    Fetch { claim: String, error: ApiError },
    #[error("ResourceClaim {namespace}/{claim} was not created for Pod {namespace}/{pod} (Pod is not owner)")]
    NotOwner { namespace: String, claim: String, pod: String },
    #[error("pod {pod} ({pod_uid}) is not allowed to use ResourceClaim {claim} ({uid})")]
    NotReserved { pod: String, pod_uid: String, claim: String, uid: String },
    #[error("ResourceClaim {0}: not allocated")]
    NotAllocated(String),
    #[error(
        "old ResourceClaim with same name {claim} and different UID {uid} still exists (previous pod force-deleted?!)"
    )]
    OldClaimRemains { claim: String, uid: String },
    #[error("unable to get information for ResourceClaim {0}")]
    NotPrepared(String),
    #[error("{0}: {1}")]
    Call(&'static str, RpcError),
    #[error("{0} skipped 1 ResourceClaims")]
    Skipped(&'static str),
    #[error("{method} failed for ResourceClaim {claim}: {message}")]
    Refused { method: &'static str, claim: String, message: String },
    #[error("checkpoint ResourceClaim state: {0}")]
    Checkpoint(std::io::Error),
    #[error("cannot read the prepared ResourceClaims: {error}; drain the node and remove {}", file.display())]
    Restore { file: std::path::PathBuf, error: std::io::Error },
}
