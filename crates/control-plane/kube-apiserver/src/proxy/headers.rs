//! The headers of requests and responses that are passed on. The filters have removed the caller's credentials.

use http::{HeaderMap, HeaderName, HeaderValue, header};

use crate::http::call::Call;
use crate::http::request_info;

const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");

/// Headers that concern one connection only.
const HOP_BY_HOP: [HeaderName; 9] = [
    header::CONNECTION,
    HeaderName::from_static("keep-alive"),
    HeaderName::from_static("proxy-connection"),
    header::PROXY_AUTHENTICATE,
    header::PROXY_AUTHORIZATION,
    header::TE,
    header::TRAILER,
    header::TRANSFER_ENCODING,
    header::UPGRADE,
];

pub fn without_hops(headers: &HeaderMap) -> HeaderMap {
    let named =
        request_info::items(headers, header::CONNECTION).filter_map(|n| HeaderName::from_bytes(n).ok());
    let mut kept = headers.clone();
    for name in named.chain(HOP_BY_HOP) {
        kept.remove(name);
    }
    kept
}

/// The headers that a backend gets of a request.
pub fn forwarded(call: &Call) -> HeaderMap {
    let mut headers = without_hops(&call.headers);
    if let Some(protocol) = request_info::upgrade(&call.headers) {
        headers.insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
        headers.insert(header::UPGRADE, protocol.clone());
    }
    if let Some(peer) = call.peer.map(|peer| peer.to_string()) {
        let chain: Vec<&[u8]> =
            request_info::items(&headers, FORWARDED_FOR).chain([peer.as_bytes()]).collect();
        if let Ok(chain) = HeaderValue::from_bytes(&chain.join(&b", "[..])) {
            headers.insert(FORWARDED_FOR, chain);
        }
    }
    headers
}
