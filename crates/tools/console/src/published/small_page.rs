//! The one page that every request without a login gets. Its script redeems the link in the address.

use std::sync::LazyLock;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::{HeaderValue, StatusCode, header};
use sha2::{Digest as _, Sha256};

use crate::reply::{self, Reply};

pub const HTML: &str = include_str!("small_page.html");

/// Allows the page's own script and style, by their hashes, because no other file is served without a login.
static POLICY: LazyLock<HeaderValue> = LazyLock::new(|| {
    let policy = format!(
        "default-src 'none'; script-src '{}'; style-src '{}'; connect-src 'self'; base-uri 'none'; form-action 'none'; \
         frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'",
        hash_of("script"),
        hash_of("style")
    );
    HeaderValue::try_from(policy).unwrap_or(HeaderValue::from_static("default-src 'none'"))
});

/// The hash of an element's text, as a content security policy names it.
fn hash_of(element: &str) -> String {
    let rest = HTML.split_once(&format!("<{element}>")).unwrap_or_default().1;
    let text = rest.split_once(&format!("</{element}>")).unwrap_or_default().0;
    format!("sha256-{}", STANDARD.encode(Sha256::digest(text)))
}

pub fn reply() -> Reply {
    let mut reply = reply::whole("text/html; charset=utf-8", HTML);
    *reply.status_mut() = StatusCode::UNAUTHORIZED;
    reply.headers_mut().insert(header::CONTENT_SECURITY_POLICY, POLICY.clone());
    reply
}
