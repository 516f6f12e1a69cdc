//! The hook through which the embedding program provides images that are in no registry.

use bytes::Bytes;
use http::{Request, Response};
use hyper::body::Incoming;

/// What an [`ImageSource`] knows of an image's name.
#[derive(Debug, PartialEq)]
pub enum Provided {
    /// The name is not the source's, so the pod's pull policy applies.
    Unknown,
    /// The runtime has the right image under this name. It is not pulled, whatever the pull policy.
    Present,
    /// The name has the digest of an image that the runtime has under this ID.
    PresentAs(String),
    /// The source failed to get the image with this ID. A registry may have the same one.
    Missing { id: String, why: String },
    /// The container must wait.
    Refused(String),
}

#[async_trait::async_trait]
pub trait ImageSource: Send + Sync {
    /// Called with the image's full name before each container is created. `must_start` is true for a pod that has to
    /// work without the API server: a static pod, or one that has run before.
    async fn provide(&self, name: &str, must_start: bool) -> Provided;

    /// Whether garbage collection must leave the image with this name.
    fn keeps(&self, name: &str) -> bool;

    /// Returns when an image has been loaded since the last call returned. Only one task may wait.
    async fn next_load(&self);

    /// Answers an authorized `POST /loadedImages`.
    async fn serve(self: std::sync::Arc<Self>, request: Request<Incoming>) -> Response<Bytes>;
}
