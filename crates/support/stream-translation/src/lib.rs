//! Serves the WebSocket protocols of exec, attach and port-forward from a backend that speaks only SPDY.
//!
//! The kubelet does this in front of the container runtime. The API server does it in front of a kubelet that does not
//! translate.
//!
//! If [`Session::needs_translation`], upgrade a connection to the backend with [`Session::backend_headers`], answer the
//! client with [`Session::accept`], and pass both connections to [`Session::run`].
//!
//! [`websocket`] is the server's end of a WebSocket, with limits on its memory. The API server's watches and logs use
//! it too.

#![forbid(unsafe_code)]

mod command;
mod port_forward;
mod spdy;
#[cfg(test)]
mod tests;
pub mod websocket;

use http::{HeaderMap, HeaderName, HeaderValue, header};
use tokio::io::{AsyncRead, AsyncWrite};
use transport::relay::{BACKEND_DRAIN_TIMEOUT, drain_and_close};
use transport::websocket::{HandshakeError, accept, offered_protocols};

pub use command::Streams;
use websocket::Socket;

/// The kind of streaming session to translate between WebSocket and SPDY.
#[derive(Clone, Copy, Debug)]
pub enum Session {
    /// An exec or attach session, with the standard streams that the client has asked for.
    Command(Streams),
    PortForward,
}

impl Session {
    /// Whether the `request` headers ask for the WebSocket protocol of this kind of session that container runtimes
    /// lack: `v5.channel.k8s.io`, or SPDY tunnelled in a WebSocket for port-forward. Runtimes understand the older
    /// WebSocket protocols themselves.
    pub fn needs_translation(self, request: &HeaderMap) -> bool {
        let upgrade = request.get(header::UPGRADE);
        upgrade.is_some_and(|upgrade| upgrade.as_bytes().eq_ignore_ascii_case(b"websocket"))
            && offered_protocols(request).any(|offered| offered == self.client_protocol())
    }

    /// The headers of the request that upgrades the connection to the backend (a container runtime or a kubelet) to
    /// SPDY.
    pub fn backend_headers(self) -> HeaderMap {
        let protocol = match self {
            Session::Command(_) => "v4.channel.k8s.io",
            Session::PortForward => "portforward.k8s.io",
        };

        HeaderMap::from_iter([
            (header::CONNECTION, HeaderValue::from_static("Upgrade")),
            (header::UPGRADE, HeaderValue::from_static("SPDY/3.1")),
            (HeaderName::from_static("x-stream-protocol-version"), HeaderValue::from_static(protocol)),
        ])
    }

    /// The headers of the response that accepts the client's WebSocket.
    pub fn accept(self, request: &HeaderMap) -> Result<HeaderMap, HandshakeError> {
        accept(request, Some(self.client_protocol()))
    }

    /// Translates between the client's WebSocket and the backend's SPDY, both on upgraded connections, until the
    /// session ends. Closes each connection once its peer has read everything that was sent to it.
    pub async fn run(
        self,
        client: impl AsyncRead + AsyncWrite + Unpin,
        mut backend: impl AsyncRead + AsyncWrite + Unpin,
    ) {
        let mut socket = Socket::new(client).await;
        let (status, violation) = match self {
            Session::Command(streams) => match command::translate(&mut socket, &mut backend, streams).await {
                Ok(()) => (None, None),
                Err(failure) => (Some(failure.status()), failure.into_violation()),
            },
            Session::PortForward => {
                (None, port_forward::unwrap_messages(&mut socket, &mut backend).await.err())
            }
        };

        tokio::join!(
            socket.finish(status, violation.as_ref()),
            drain_and_close(backend, BACKEND_DRAIN_TIMEOUT)
        );
    }

    fn client_protocol(self) -> &'static str {
        match self {
            Session::Command(_) => "v5.channel.k8s.io",
            Session::PortForward => "SPDY/3.1+portforward.k8s.io",
        }
    }
}
