//! Access control for plain HTTP: CORS and the host allowlist.

use http::header::{
    ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS, ACCESS_CONTROL_ALLOW_ORIGIN, HOST, ORIGIN,
};
use http::{HeaderMap, HeaderValue, Response, StatusCode, Uri};

use super::http::text;
use crate::access::Access;
use crate::rpc::grpc::Body;

fn allows(list: &[String], one: &str) -> bool {
    list.is_empty() || list.iter().any(|allowed| allowed.is_empty() || allowed == "*" || allowed == one)
}

/// Rejects non-TLS requests for a host that is not allowed, to prevent DNS rebinding.
pub fn refuse(access: &Access, uri: &Uri, headers: &HeaderMap) -> Option<Response<Body>> {
    let authority =
        headers.get(HOST).and_then(|host| host.to_str().ok()).or(uri.authority().map(|a| a.as_str()));
    let authority = authority.unwrap_or_default();
    let host = match authority.rsplit_once(':') {
        Some((host, port)) if port.bytes().all(|b| b.is_ascii_digit()) => host,
        _ => authority,
    };
    let host = host.trim_matches(['[', ']']);
    if allows(&access.hosts, host) {
        return None;
    }
    tracing::warn!(host, "rejected an HTTP request for a host that is not in --host-whitelist");
    let body = format!("the host {host:?} is not listed in --host-whitelist\n");
    Some(text(StatusCode::MISDIRECTED_REQUEST, "text/plain; charset=utf-8", body))
}

/// Adds CORS headers for allowed origins.
pub fn open(access: &Access, headers: &HeaderMap, response: &mut Response<Body>) {
    let any = allows(&access.origins, "*");
    let origin = match headers.get(ORIGIN) {
        _ if any => HeaderValue::from_static("*"),
        Some(origin) if origin.to_str().is_ok_and(|origin| allows(&access.origins, origin)) => origin.clone(),
        _ => return,
    };
    let out = response.headers_mut();
    out.insert(ACCESS_CONTROL_ALLOW_METHODS, HeaderValue::from_static("POST, GET, OPTIONS, PUT, DELETE"));
    out.insert(ACCESS_CONTROL_ALLOW_ORIGIN, origin);
    out.insert(ACCESS_CONTROL_ALLOW_HEADERS, HeaderValue::from_static("accept, content-type, authorization"));
}

#[cfg(test)]
mod tests {
    use super::*;

    fn access(origins: &[&str], hosts: &[&str]) -> Access {
        let own = |list: &[&str]| list.iter().map(|one| (*one).to_owned()).collect();
        Access { origins: own(origins), hosts: own(hosts), ..Access::default() }
    }

    #[test]
    fn hosts_are_compared_without_their_port() {
        for (host, refused) in [
            ("a:2379", false),
            ("a", false),
            ("b:1", true),
            ("[::1]:2379", false),
            ("[::1]", false),
            ("", true),
        ] {
            let headers = HeaderMap::from_iter([(HOST, HeaderValue::from_bytes(host.as_bytes()).unwrap())]);
            let refusal = refuse(&access(&[], &["a", "::1"]), &Uri::from_static("/version"), &headers);
            assert_eq!(refusal.is_some(), refused, "{host}");
            assert!(refuse(&access(&[], &["*"]), &Uri::from_static("/"), &headers).is_none());
        }
    }

    #[test]
    fn origins_are_answered_with_their_name() {
        for (origins, allowed) in
            [(&["*"][..], Some("*")), (&["http://a"], Some("http://a")), (&["http://b"], None)]
        {
            let headers = HeaderMap::from_iter([(ORIGIN, HeaderValue::from_static("http://a"))]);
            let mut response = Response::new(Body::Empty);
            open(&access(origins, &[]), &headers, &mut response);
            let answered = response.headers().get(ACCESS_CONTROL_ALLOW_ORIGIN).map(|v| v.to_str().unwrap());
            assert_eq!(answered, allowed, "{origins:?}");
        }
    }
}
