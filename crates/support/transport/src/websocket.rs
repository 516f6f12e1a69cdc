//! The server's side of a WebSocket's opening handshake (RFC 6455).
//!
//! tungstenite's `create_response` would refuse a key that is not 16 bytes in base64. Kubernetes accepts any key, and
//! hand-written requests rely on that, so only the answer to the key comes from the library.

use hyper::HeaderMap;
use hyper::header::{self, HeaderValue};
use tokio_tungstenite::tungstenite::handshake::derive_accept_key;

/// Why a request for a WebSocket is refused.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum HandshakeError {
    #[error("websocket: the request has no Sec-WebSocket-Key")]
    MissingKey,
    #[error("websocket: the protocol's name is not valid in a header")]
    InvalidProtocol,
}

/// The subprotocols that a request offers, in the client's order.
pub fn offered_protocols(request: &HeaderMap) -> impl Iterator<Item = &str> {
    let lists = request.get_all(header::SEC_WEBSOCKET_PROTOCOL).iter().filter_map(|list| list.to_str().ok());
    lists.flat_map(|list| list.split(',')).map(str::trim)
}

/// The headers of the response, with the status 101, that accepts a request and chooses `protocol`.
pub fn accept(request: &HeaderMap, protocol: Option<&str>) -> Result<HeaderMap, HandshakeError> {
    let key = request.get(header::SEC_WEBSOCKET_KEY);
    let answer = key.and_then(|key| HeaderValue::try_from(derive_accept_key(key.as_bytes())).ok());

    let mut headers = HeaderMap::from_iter([
        (header::CONNECTION, HeaderValue::from_static("Upgrade")),
        (header::UPGRADE, HeaderValue::from_static("websocket")),
        (header::SEC_WEBSOCKET_ACCEPT, answer.ok_or(HandshakeError::MissingKey)?),
    ]);
    if let Some(protocol) = protocol {
        let protocol =
            HeaderValue::from_bytes(protocol.as_bytes()).map_err(|_| HandshakeError::InvalidProtocol)?;
        headers.insert(header::SEC_WEBSOCKET_PROTOCOL, protocol);
    }
    Ok(headers)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_key(key: &'static str) -> HeaderMap {
        HeaderMap::from_iter([(header::SEC_WEBSOCKET_KEY, HeaderValue::from_static(key))])
    }

    #[test]
    fn the_response_answers_the_key_and_names_the_chosen_protocol() {
        let headers = accept(&with_key("dGhlIHNhbXBsZSBub25jZQ=="), Some("chat")).unwrap();

        assert_eq!(headers[header::SEC_WEBSOCKET_ACCEPT], "s3pPLMBiTxaQ9kYGzzhZRbK+xOo=");
        assert_eq!(headers[header::SEC_WEBSOCKET_PROTOCOL], "chat");
    }

    #[test]
    fn a_key_is_required_but_may_have_any_length() {
        assert!(accept(&with_key("a2V5"), None).is_ok());
        assert_eq!(accept(&HeaderMap::new(), None), Err(HandshakeError::MissingKey));
    }
}
