//! Decides whether a body of unknown length is received whole before it is sent on. Pure.
//!
//! FastCGI and WSGI applications read such a body as empty, and report success. A stream, however, may never end.

use http::{HeaderMap, Method, header};

/// The starts of media types.
const STREAMS: [&str; 8] = [
    "application/grpc",
    "application/connect+",
    "application/json-seq",
    "application/x-ndjson",
    "application/stream+json",
    // The protocol tus resumes an upload after the part that has arrived.
    "application/offset+octet-stream",
    "multipart/x-mixed-replace",
    "text/event-stream",
];
const FORMS: [&str; 2] = ["multipart/form-data", "application/x-www-form-urlencoded"];

/// Whether a response is from a server that may take a whole chunked body and give its application an empty one.
pub fn may_discard_chunks(response: &HeaderMap) -> bool {
    let server = response.get(header::SERVER).and_then(|server| server.to_str().ok());
    matches!(server.and_then(|server| server.split(['/', ' ']).next()), Some("Apache" | "WSGIServer"))
}

/// The bodies that a rule buffers.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub enum Buffering {
    Always,
    #[default]
    UnlessStream,
    /// For routes, which have no annotation to turn it off.
    FilesAndForms,
    Never,
}

/// How long the proxy waits for the end of a body.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Wait {
    UntilEnd,
    /// The client may itself be waiting for the response.
    UnlessTrickling,
}

impl Buffering {
    /// `None` if the body is passed on as it comes.
    pub fn wait(self, method: &Method, headers: &HeaderMap) -> Option<Wait> {
        let kind = headers.get(header::CONTENT_TYPE).map(|kind| kind.as_bytes()).unwrap_or_default();
        let is = |start: &str| {
            kind.get(..start.len()).is_some_and(|own| own.eq_ignore_ascii_case(start.as_bytes()))
        };

        match self {
            Buffering::Never => None,
            Buffering::Always => Some(Wait::UntilEnd),
            // A file may have any type.
            _ if method == Method::PUT || FORMS.into_iter().any(is) => Some(Wait::UntilEnd),
            Buffering::FilesAndForms => None,
            _ if STREAMS.into_iter().any(is) => None,
            _ if method == Method::POST && (kind.is_empty() || is("text/plain")) => {
                Some(Wait::UnlessTrickling)
            }
            Buffering::UnlessStream => Some(Wait::UntilEnd),
        }
    }
}
