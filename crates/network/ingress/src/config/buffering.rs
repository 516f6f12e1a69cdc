//! Decides whether a body of unknown length is received whole before it is sent on. Pure.
//!
//! FastCGI and WSGI applications read such a body as empty, and report success. A stream, however, may never end.

use http::{HeaderMap, Method, header};

const FORMS: [&str; 2] = ["multipart/form-data", "application/x-www-form-urlencoded"];

/// The bodies that a rule buffers.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub enum Buffering {
    #[default]
    Always,
    /// For routes, which have no annotation to turn it off.
    FilesAndForms,
    Never,
}

impl Buffering {
    /// Whether the body of such a request is buffered.
    pub fn applies_to(self, method: &Method, headers: &HeaderMap) -> bool {
        match self {
            Buffering::Always => true,
            // A file may have any type.
            Buffering::FilesAndForms => method == Method::PUT || is_form(headers),
            Buffering::Never => false,
        }
    }
}

fn is_form(headers: &HeaderMap) -> bool {
    let kind = headers.get(header::CONTENT_TYPE).map(|kind| kind.as_bytes()).unwrap_or_default();
    FORMS
        .iter()
        .any(|form| kind.get(..form.len()).is_some_and(|start| start.eq_ignore_ascii_case(form.as_bytes())))
}
