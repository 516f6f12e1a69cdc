//! Names in URLs. Many come from fields that users write and nobody validates, such as a claim's volume or an owner
//! reference, and a component must not follow one to another object, subresource or query.

use apimachinery::validation::path_segment_name;
use kube::core::request::Error;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

const ESCAPED_IN_QUERY: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');
const ESCAPED_IN_SEGMENT: &AsciiSet = &ESCAPED_IN_QUERY.remove(b':').remove(b'@');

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
    utf8_percent_encode(text, ESCAPED_IN_QUERY).to_string()
}

pub(crate) fn escaped(name: &str) -> String {
    utf8_percent_encode(name, ESCAPED_IN_SEGMENT).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_cannot_leave_its_segment_or_parameter() {
        assert_eq!(escaped("a-._~:@/?# ü"), "a-._~:@%2F%3F%23%20%C3%BC");
        assert_eq!(query_value("a-._~:@&=+%"), "a-._~%3A%40%26%3D%2B%25");
    }
}
