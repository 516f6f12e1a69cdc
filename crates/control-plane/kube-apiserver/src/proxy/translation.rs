//! The SPDY request that takes the place of a WebSocket which the kubelet would not understand.

use http::{Method, Request, header};
use serde_json::Value;
use stream_translation::{Session, Streams};

use crate::http::Body;

/// The session that the admitted options of a request describe.
pub fn session(kind: &str, options: &Value) -> Session {
    if kind == "PodPortForwardOptions" {
        return Session::PortForward;
    }

    let has = |stream: &str| options[stream] == true;
    Session::Command(Streams {
        stdin: has("stdin"),
        stdout: has("stdout"),
        stderr: has("stderr"),
        tty: has("tty"),
    })
}

/// Turns a request for a WebSocket into one for SPDY.
pub fn ask_for_spdy(session: Session, request: &mut Request<Body>) {
    *request.method_mut() = Method::POST;

    let headers = request.headers_mut();
    for name in [
        header::SEC_WEBSOCKET_EXTENSIONS,
        header::SEC_WEBSOCKET_KEY,
        header::SEC_WEBSOCKET_PROTOCOL,
        header::SEC_WEBSOCKET_VERSION,
    ] {
        headers.remove(name);
    }
    headers.extend(session.backend_headers());
}
