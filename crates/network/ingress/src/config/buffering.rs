//! Decides whether a body of unknown length is received whole before it is sent on. Pure.
//!
//! FastCGI and WSGI applications read such a body as empty, and report success. A stream, however, may never end.

use http::{HeaderMap, Method, header};

/// The starts of the media types that name a stream.
const STREAMS: [&str; 9] = [
    "application/grpc",
    "application/connect+",
    "application/json-seq",
    "application/x-ndjson",
    "application/stream+json",
    // The protocol tus resumes an upload after the part that has arrived.
    "application/offset+octet-stream",
    "multipart/x-mixed-replace",
    "text/event-stream",
    "video/mp2t",
];

/// The bodies that a rule buffers.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub enum Buffering {
    #[default]
    Always,
    /// For routes, which have no annotation to turn it off. A client does so by the type of its body.
    UnlessStream,
    Never,
}

impl Buffering {
    /// Whether the body of such a request is buffered.
    pub fn applies_to(self, method: &Method, headers: &HeaderMap) -> bool {
        match self {
            Buffering::Always => true,
            // A file may have any type.
            Buffering::UnlessStream => method == Method::PUT || !is_stream(headers),
            Buffering::Never => false,
        }
    }
}

fn is_stream(headers: &HeaderMap) -> bool {
    let kind = headers.get(header::CONTENT_TYPE).map(|kind| kind.as_bytes()).unwrap_or_default();
    STREAMS.iter().any(|stream| {
        kind.get(..stream.len()).is_some_and(|start| start.eq_ignore_ascii_case(stream.as_bytes()))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_route_buffers_every_upload_that_is_not_declared_a_stream() {
        for (method, kind, is_buffered) in [
            (Method::POST, None, true),
            (Method::POST, Some("application/json"), true),
            (Method::POST, Some("application/octet-stream"), true),
            (Method::PATCH, Some("application/merge-patch+json"), true),
            (Method::PUT, Some("application/x-ndjson"), true),
            (Method::POST, Some("Application/X-NDJSON; charset=utf-8"), false),
            (Method::POST, Some("application/grpc-web+proto"), false),
            (Method::PATCH, Some("application/offset+octet-stream"), false),
        ] {
            let mut headers = HeaderMap::new();
            if let Some(kind) = kind {
                headers.insert(header::CONTENT_TYPE, header::HeaderValue::from_static(kind));
            }
            assert_eq!(
                Buffering::UnlessStream.applies_to(&method, &headers),
                is_buffered,
                "{method} {kind:?}"
            );
        }
    }
}
