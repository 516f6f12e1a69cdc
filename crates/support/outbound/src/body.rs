//! Request bodies.

use bytes::Bytes;
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full};
use tower::BoxError;

pub(crate) type Boxed = UnsyncBoxBody<Bytes, std::io::Error>;

/// The body of a request.
pub enum Body {
    Whole(Bytes),
    /// A stream cannot be sent again, so it gets a new connection instead of a pooled one that may be stale.
    Stream(Boxed),
}

impl Body {
    pub fn empty() -> Body {
        Body::Whole(Bytes::new())
    }

    pub fn stream<B>(body: B) -> Body
    where
        B: hyper::body::Body<Data = Bytes> + Send + 'static,
        B::Error: Into<BoxError>,
    {
        Body::Stream(body.map_err(std::io::Error::other).boxed_unsync())
    }

    pub(crate) fn into_boxed(self) -> Boxed {
        match self {
            Body::Whole(bytes) => {
                Full::new(bytes).map_err(|never| -> std::io::Error { match never {} }).boxed_unsync()
            }
            Body::Stream(stream) => stream,
        }
    }
}
