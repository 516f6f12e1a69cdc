//! Names in URLs. Many come from fields that users write and nobody validates, such as a claim's volume or an owner
//! reference, and a component must not follow one to another object, subresource or query.

use std::fmt::Write as _;

use apimachinery::validation::path_segment_name;
use kube::core::request::Error;

/// Escapes a [`checked`] name as one segment of a path. The requests of `kube` escape names themselves.
pub fn segment(name: &str) -> kube::Result<String> {
    checked(name).map(escaped)
}

/// Returns the name unchanged. As upstream, one that no object can have is an error: empty, `.`, `..`, or with `/` or `%`.
pub fn checked(name: &str) -> kube::Result<&str> {
    let wrong = if name.is_empty() { vec!["may not be empty".to_owned()] } else { path_segment_name(name) };
    if wrong.is_empty() {
        return Ok(name);
    }
    let why = format!("invalid resource name {name:?}: [{}]", wrong.join(" "));
    Err(kube::Error::BuildRequest(Error::Validation(why)))
}

/// Text as the value of a query parameter.
pub fn query_value(text: &str) -> String {
    percent_encoded(text, b"-._~")
}

pub(crate) fn escaped(name: &str) -> String {
    percent_encoded(name, b"-._~:@")
}

fn percent_encoded(text: &str, plain: &[u8]) -> String {
    let mut out = String::with_capacity(text.len());
    for byte in text.bytes() {
        if byte.is_ascii_alphanumeric() || plain.contains(&byte) {
            out.push(byte.into());
        } else {
            let _ = write!(out, "%{byte:02X}");
        }
    }
    out
}
