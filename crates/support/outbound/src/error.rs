//! Why a request got no response.

use std::io;
use std::net::SocketAddr;

/// Why a request got no response, mostly in the words of Go's client, which users know from upstream.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The URL or the client's settings have to be corrected.
    #[error("{0}")]
    Invalid(String),
    #[error("dial tcp: lookup {host}: {error}")]
    Lookup { host: String, error: io::Error },
    #[error("dial tcp: no address")]
    NoAddress,
    #[error("dial tcp {address}: {}", dial_failure(error))]
    Dial { address: SocketAddr, error: io::Error },
    #[error("proxyconnect tcp: {0}")]
    Proxy(String),
    #[error("net/http: TLS handshake timeout")]
    HandshakeTimeout,
    #[error("http: server gave HTTP response to HTTPS client")]
    NotTls,
    #[error("tls: {0}")]
    Tls(io::Error),
    #[error(transparent)]
    Http(#[from] hyper::Error),
}

impl Error {
    pub(crate) fn invalid(reason: impl std::fmt::Display) -> Error {
        Error::Invalid(reason.to_string())
    }

    pub(crate) fn of_handshake(error: io::Error) -> Error {
        match tls_cause(&error) {
            Some(rustls::Error::InvalidMessage(rustls::InvalidMessage::InvalidContentType)) => Error::NotTls,
            _ => Error::Tls(error),
        }
    }

    /// Whether the server's certificate was refused.
    pub fn is_untrusted(&self) -> bool {
        let Error::Tls(error) = self else { return false };
        matches!(tls_cause(error), Some(rustls::Error::InvalidCertificate(_)))
    }
}

fn tls_cause(error: &io::Error) -> Option<&rustls::Error> {
    error.get_ref()?.downcast_ref()
}

fn dial_failure(error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::TimedOut => "i/o timeout".to_owned(),
        io::ErrorKind::ConnectionRefused => "connect: connection refused".to_owned(),
        _ => format!("connect: {error}"),
    }
}
