//! The transport of writes whose result is not read.

use futures::future::BoxFuture;

/// Sends requests whose response matters only if it is an error.
pub trait WriteSink: Send + Sync {
    fn write(&self, request: http::Request<Vec<u8>>) -> BoxFuture<'_, kube::Result<()>>;
}

impl WriteSink for kube::Client {
    fn write(&self, request: http::Request<Vec<u8>>) -> BoxFuture<'_, kube::Result<()>> {
        Box::pin(async { self.request_text(request).await.map(drop) })
    }
}
