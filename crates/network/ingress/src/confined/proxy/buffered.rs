//! Gives a body of unknown length a `Content-Length` before it is sent on.

use std::sync::Arc;
use std::time::Duration;

use http::{Request, Response, header};
use http_body_util::{BodyExt, Either};
use tokio::time::{Instant, timeout};

use super::Proxy;
use super::answers::Problem;
use super::forward::Sending;
use crate::config::backend::Backend;
use crate::confined::download::Body;
use crate::confined::limits::BUFFERED_WITHIN;
use crate::confined::pool::Outgoing;
use crate::confined::spool::Spool;
use crate::confined::upload::Upload;

/// After an upload of this duration, the addresses that the request began with may belong to other pods.
const ENDPOINTS_OUTDATED_AFTER: Duration = Duration::from_secs(3);

impl Proxy {
    pub(super) async fn send_buffered(
        &self,
        mut request: Box<Request<Outgoing>>,
        sending: Sending<'_>,
    ) -> Result<Response<Body>, Problem> {
        let began = Instant::now();
        if let Either::Right(upload) = request.body_mut() {
            let length =
                timeout(BUFFERED_WITHIN, receive(upload)).await.unwrap_or(Err(Problem::BrokenBody))?;
            let headers = request.headers_mut();
            headers.remove(header::TRANSFER_ENCODING);
            headers.remove(header::TRAILER);
            headers.insert(header::CONTENT_LENGTH, length.into());
        }

        if began.elapsed() < ENDPOINTS_OUTDATED_AFTER {
            return self.send_as_is(request, None, sending).await;
        }
        let backend = self.current_backend(&sending.backend.name).ok_or(Problem::NoEndpoints)?;
        self.send_as_is(request, None, Sending { backend: &backend, ..sending }).await
    }

    fn current_backend(&self, name: &str) -> Option<Arc<Backend>> {
        let routes = self.tables.routes.load();
        let rules = self.tables.rules.load();
        routes.backends().chain(rules.backends()).find(|backend| backend.name == name).cloned()
    }
}

/// Reads `upload` to its end, makes it begin again, and returns its length.
async fn receive(upload: &mut Upload) -> Result<u64, Problem> {
    let mut spool = Spool::begin();
    while let Some(frame) = upload.frame().await {
        let data = frame.map_err(|_| Problem::BrokenBody)?.into_data().unwrap_or_default();
        spool = spool.append(data).await.map_err(|error| {
            tracing::debug!(%error, "failed to buffer an upload");
            Problem::NoRoom
        })?;
    }

    let length = spool.length();
    upload.put_back(spool.replay());
    Ok(length)
}
