//! The headers that a proxy checks, and those that it does not pass on. Pure.

use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use http::uri::Authority;
use http::{Method, Request, StatusCode, Version};

use crate::config::paths;

pub const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
pub const FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");
pub const FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");
pub const FORWARDED_PORT: HeaderName = HeaderName::from_static("x-forwarded-port");
pub const REAL_IP: HeaderName = HeaderName::from_static("x-real-ip");

/// Headers that backends trust to come from a proxy.
const OF_PROXIES: &[&str] = &[
    "forwarded",
    "proxy",
    "ssl-client-cert",
    "ssl-client-issuer-dn",
    "ssl-client-subject-dn",
    "ssl-client-verify",
    "x-client-ip",
    "x-forwarded-client-cert",
    "x-forwarded-for",
    "x-forwarded-host",
    "x-forwarded-method",
    "x-forwarded-port",
    "x-forwarded-prefix",
    "x-forwarded-proto",
    "x-forwarded-protocol",
    "x-forwarded-scheme",
    "x-forwarded-server",
    "x-forwarded-ssl",
    "x-forwarded-tls-client-cert",
    "x-forwarded-tls-client-cert-info",
    "x-forwarded-uri",
    "x-original-uri",
    "x-original-url",
    "x-real-ip",
    "x-rewrite-url",
    "x-scheme",
];

/// The host a request is for.
pub struct Host {
    /// As the client wrote it, perhaps with a port.
    pub written: HeaderValue,
    /// In lower case, without port.
    pub name: String,
}

impl Host {
    /// The port that the client wrote, if it is a valid one.
    pub fn port(&self) -> Option<u16> {
        let (_, port) = self.written.to_str().ok()?.rsplit_once(':')?;
        port.parse().ok().filter(|port| *port != 0)
    }
}

/// Refuses requests that a backend might read otherwise than the proxy. HTTP/1.0 may name no host.
pub fn check<B>(request: &Request<B>) -> Result<Option<Host>, (StatusCode, &'static str)> {
    // The answer to TRACE would show a page its cookies and what proxies have added.
    if request.method() == Method::CONNECT || request.method() == Method::TRACE {
        return Err((StatusCode::METHOD_NOT_ALLOWED, "CONNECT and TRACE are not served"));
    }
    if !paths::is_well_formed(request.uri().path()) {
        return Err((StatusCode::BAD_REQUEST, "the path is malformed"));
    }
    if has_other_coding(request.headers()) {
        return Err((StatusCode::NOT_IMPLEMENTED, "the only transfer coding is chunked"));
    }
    if request.headers().get_all(header::AUTHORIZATION).iter().nth(1).is_some() {
        return Err((StatusCode::BAD_REQUEST, "the request has several logins"));
    }
    let invalid = (StatusCode::BAD_REQUEST, "the request needs one valid host");
    let mut hosts = request.headers().get_all(header::HOST).iter();
    let written = match (request.uri().authority(), hosts.next()) {
        _ if hosts.next().is_some() => return Err(invalid),
        (Some(authority), Some(host))
            if request.version() == Version::HTTP_2
                && !host.as_bytes().eq_ignore_ascii_case(authority.as_str().as_bytes()) =>
        {
            return Err(invalid);
        }
        (Some(authority), _) => {
            HeaderValue::from_bytes(authority.as_str().as_bytes()).map_err(|_| invalid)?
        }
        (None, Some(written)) => written.clone(),
        (None, None) if request.version() == Version::HTTP_10 => return Ok(None),
        (None, None) => return Err(invalid),
    };
    parse_host(written).map(Some).ok_or(invalid)
}

/// Whether a message has a transfer coding that would be lost with the header that names it.
pub fn has_other_coding(headers: &HeaderMap) -> bool {
    let mut codings = headers.get_all(header::TRANSFER_ENCODING).iter();
    codings.next().is_some_and(|c| !c.as_bytes().eq_ignore_ascii_case(b"chunked") || codings.next().is_some())
}

pub fn parse_host(written: HeaderValue) -> Option<Host> {
    let authority = Authority::try_from(written.as_bytes()).ok()?;
    let name = authority.host();
    let port = authority.as_str().strip_prefix(name)?;
    let is_valid = port.strip_prefix(':').unwrap_or(port).bytes().all(|b| b.is_ascii_digit());

    (is_valid && !name.contains(".."))
        .then(|| Host { name: name.trim_end_matches('.').to_ascii_lowercase(), written })
}

/// The value of a request's first cookie with this name.
pub fn cookie<'a>(request: &'a HeaderMap, name: &str) -> Option<&'a str> {
    // Another cookie need not be text.
    let pairs =
        request.get_all(header::COOKIE).into_iter().flat_map(|all| all.as_bytes().split(|b| *b == b';'));
    pairs
        .filter_map(|pair| std::str::from_utf8(pair).ok())
        .find_map(|pair| pair.trim().strip_prefix(name)?.strip_prefix('='))
}

/// With a wrong value in one of these, the rest of a message would be read as the next one.
pub fn is_framing(name: &HeaderName) -> bool {
    name == header::CONTENT_LENGTH || name == header::TRANSFER_ENCODING
}

/// Whether the proxy gives the header to every backend.
pub fn is_always_sent(name: &HeaderName) -> bool {
    [header::HOST, FORWARDED_FOR, FORWARDED_HOST, FORWARDED_PORT, FORWARDED_PROTO, REAL_IP].contains(name)
}

/// CGI and its heirs cannot tell a hyphen in a header's name from an underscore, nor some of them from other punctuation.
fn plain(byte: u8) -> u8 {
    if byte.is_ascii_alphanumeric() { byte } else { b'-' }
}

/// Removes headers, also where they are spelt with other punctuation.
pub fn remove_all_spellings(headers: &mut HeaderMap, names: &[HeaderName]) {
    let is_named = |own: &&HeaderName| {
        names.iter().any(|name| name.as_str().bytes().map(plain).eq(own.as_str().bytes().map(plain)))
    };
    while let Some(name) = headers.keys().find(is_named).cloned() {
        headers.remove(name);
    }
}

/// Removes what only a proxy may say, also when spelt with other punctuation.
pub fn remove_forged(headers: &mut HeaderMap) {
    let is_forged = |name: &&HeaderName| match name.as_str() {
        name if name.bytes().any(|byte| byte != plain(byte)) => {
            OF_PROXIES.iter().any(|known| known.bytes().eq(name.bytes().map(plain)))
        }
        name => OF_PROXIES.contains(&name),
    };
    let forged: Vec<HeaderName> = headers.keys().filter(is_forged).cloned().collect();
    for name in forged {
        headers.remove(name);
    }
}

/// gRPC-Web has other types, and works over HTTP/1.1.
pub fn is_grpc(headers: &HeaderMap) -> bool {
    let rest =
        headers.get(header::CONTENT_TYPE).and_then(|kind| kind.as_bytes().strip_prefix(b"application/grpc"));
    rest.is_some_and(|rest| matches!(rest.first(), None | Some(b'+' | b';')))
}

/// The protocol that an HTTP/1.1 client wants to upgrade to, such as WebSocket.
pub fn upgrade_wanted<B>(request: &Request<B>) -> Option<HeaderValue> {
    let mut connection = request.headers().get_all(header::CONNECTION).iter().filter_map(|v| v.to_str().ok());
    let requested = connection.any(|v| v.split(',').any(|t| t.trim().eq_ignore_ascii_case("upgrade")));
    let protocol = request.headers().get(header::UPGRADE)?;
    // A tunnel of HTTP/2 would carry requests past the rules.
    let is_http = |name: &str| name.starts_with("h2") || name.starts_with("http") || name.starts_with("tls");
    let tunnels = protocol.to_str().ok()?.to_ascii_lowercase().split([',', ' ', '\t']).any(is_http);
    (requested && request.version() == Version::HTTP_11 && !tunnels).then(|| protocol.clone())
}

/// Whether a header is meant for the next hop alone, even if `Connection` does not name it.
pub fn is_hop_by_hop(name: &HeaderName) -> bool {
    matches!(
        name.as_str(),
        "connection"
            | "keep-alive"
            | "proxy-connection"
            | "proxy-authenticate"
            | "proxy-authorization"
            | "te"
            | "transfer-encoding"
            | "upgrade"
    )
}

pub fn remove_hop_by_hop(headers: &mut HeaderMap) {
    // One pass over the few names costs less than a lookup for each that might be there.
    if !headers.keys().any(is_hop_by_hop) {
        return;
    }
    let named: Vec<HeaderName> = headers
        .get_all(header::CONNECTION)
        .iter()
        .filter_map(|v| v.to_str().ok())
        .flat_map(|v| v.split(',').map(str::trim))
        // These are by far the most common values, and name no further header to remove.
        .filter(|name| !name.eq_ignore_ascii_case("keep-alive") && !name.eq_ignore_ascii_case("close"))
        .filter_map(|name| name.parse().ok())
        .collect();
    // Trailers are passed on, and nothing else that TE may request.
    let te = headers.get(header::TE).and_then(|te| te.to_str().ok());
    let trailers = te.is_some_and(|te| te.split(',').any(|t| t.trim().eq_ignore_ascii_case("trailers")));
    // Chunks override a length, which would cut the message short once they are gone.
    if headers.contains_key(header::TRANSFER_ENCODING) {
        headers.remove(header::CONTENT_LENGTH);
    }
    for name in named {
        headers.remove(name);
    }
    while let Some(name) = headers.keys().find(|name| is_hop_by_hop(name)).cloned() {
        headers.remove(name);
    }
    if trailers {
        headers.insert(header::TE, HeaderValue::from_static("trailers"));
    }
}
