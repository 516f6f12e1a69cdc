//! Failures of CSI drivers and their volumes.

use std::io;
use std::path::PathBuf;

use super::tokens;
use crate::model::api_error::ApiError;
use crate::plugins::grpc::RpcError;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("kubernetes.io/csi: driver name {0} not found in the list of registered CSI drivers")]
    NotRegistered(String),
    #[error("another driver with the name {0} is already registered")]
    AlreadyRegistered(String),
    #[error("none of the CSI versions of {driver} is supported: [{}]", versions.join(" "))]
    UnsupportedVersions { driver: String, versions: Vec<String> },
    #[error(
        "detected topology value collision: driver reported {key:?}:{reported:?} but existing label is {key:?}:{label:?}"
    )]
    TopologyCollision { key: String, reported: String, label: String },
    #[error("the volume has no CSI source")]
    NoSource,
    #[error("volume mode {mode:?} not supported by driver {driver} (only supports {supported:?})")]
    UnsupportedMode { mode: &'static str, driver: String, supported: Vec<String> },
    #[error("the volume is not attached yet")]
    NotAttached,
    #[error("the node's status does not list the volume as in use yet")]
    NotReported,
    #[error("applyFSGroup failed for vol {volume}: {error}")]
    FsGroup { volume: String, error: io::Error },
    #[error("listing {0}: {1}")]
    Listing(&'static str, io::Error),
    #[error("{} is missing or corrupt, and its volume is mounted", .0.display())]
    RecordLost(PathBuf),
    #[error("driver {driver} has left {} mounted", target.display())]
    LeftMounted { driver: String, target: PathBuf },
    #[error("the staged volume is still mounted at {}", .0.display())]
    MountedElsewhere(PathBuf),
    #[error("the kubelet is shutting down")]
    ShuttingDown,
    #[error(transparent)]
    Secret(#[from] super::volumes::SecretError),
    #[error(transparent)]
    Token(#[from] tokens::Error),
    #[error(transparent)]
    Driver(#[from] RpcError),
    #[error(transparent)]
    Api(#[from] ApiError),
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl From<kube::Error> for Error {
    fn from(error: kube::Error) -> Error {
        Error::Api(error.into())
    }
}
