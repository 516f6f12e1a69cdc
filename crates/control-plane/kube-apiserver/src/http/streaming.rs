//! Long-running handlers that the embedding program adds, with streamed requests and responses.

use apimachinery::status::Status;
use apimachinery::user::UserInfo;
use futures::StreamExt as _;
use futures::future::BoxFuture;
use http::{Request, Response};
use http_body_util::BodyExt as _;
use tokio_util::sync::CancellationToken;

use super::Body;
use super::call::Call;

/// An authorized request for a [`StreamingHandler`].
pub struct StreamingRequest {
    /// The percent-decoded path that was authorized. Route by this, and not by the URI.
    pub path: String,
    pub user: UserInfo,
    /// The request without its credentials. Its body is unread, and may have any size.
    pub request: Request<Body>,
}

/// A handler that has no deadline and holds no seat in flow control, so it must bound its own work. It is dropped when
/// the client hangs up.
pub type StreamingHandler =
    Box<dyn Fn(StreamingRequest) -> BoxFuture<'static, Result<Response<Body>, Status>> + Send + Sync>;

/// Whether `path` is `root`, or lies below it.
pub(crate) fn is_within(path: &str, root: &str) -> bool {
    path.strip_prefix(root).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// Passes a request to `handler`. Its response breaks off at `ending`, so that it cannot delay a shutdown.
pub(super) async fn answer(
    handler: &StreamingHandler,
    call: &mut Call,
    ending: CancellationToken,
) -> Result<Response<Body>, Status> {
    let mut request = Request::new(std::mem::take(&mut call.body));
    *request.method_mut() = call.method.clone();
    *request.uri_mut() = call.uri.clone();
    *request.headers_mut() = call.headers.clone();

    let request = StreamingRequest { path: call.info.path.clone(), user: call.user.clone(), request };
    let Some(response) = ending.run_until_cancelled(handler(request)).await else {
        return Err(Status::service_unavailable(SHUTTING_DOWN));
    };

    Ok(response?.map(|body| match body {
        Body::Empty | Body::Pieces(_) => body,
        streamed => break_off_at(ending, streamed),
    }))
}

const SHUTTING_DOWN: &str = "the server is shutting down";

/// Ends `body` with an error, because a clean end would pass for a complete response.
fn break_off_at(ending: CancellationToken, body: Body) -> Body {
    Body::stream(futures::stream::unfold(Some((body.into_data_stream(), ending)), |state| async move {
        let (mut pieces, ending) = state?;
        let next = ending.run_until_cancelled(pieces.next()).await;
        match next {
            Some(piece) => Some((piece?, Some((pieces, ending)))),
            None => Some((Err(super::body::BoxError::from(SHUTTING_DOWN)), None)),
        }
    }))
}
