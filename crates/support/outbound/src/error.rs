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
    #[error("http2: {0}")]
    Http2(io::Error),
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

    pub(crate) fn of_http2(error: h2::Error) -> Error {
        Error::Http2(error.get_io().map(duplicate_io).unwrap_or_else(|| io::Error::other(error)))
    }

    /// A copy of the error, for each of the requests that waited for one dial.
    pub(crate) fn duplicate(&self) -> Error {
        match self {
            Error::Invalid(reason) => Error::Invalid(reason.clone()),
            Error::Lookup { host, error } => Error::Lookup { host: host.clone(), error: duplicate_io(error) },
            Error::NoAddress => Error::NoAddress,
            Error::Dial { address, error } => Error::Dial { address: *address, error: duplicate_io(error) },
            Error::Proxy(reason) => Error::Proxy(reason.clone()),
            Error::HandshakeTimeout => Error::HandshakeTimeout,
            Error::NotTls => Error::NotTls,
            Error::Tls(error) => Error::Tls(duplicate_io(error)),
            // The library's errors cannot be copied.
            Error::Http(error) => Error::Http2(io::Error::other(error.to_string())),
            Error::Http2(error) => Error::Http2(duplicate_io(error)),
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

fn duplicate_io(error: &io::Error) -> io::Error {
    match (tls_cause(error), error.raw_os_error()) {
        (Some(cause), _) => io::Error::new(error.kind(), cause.clone()),
        (None, Some(code)) => io::Error::from_raw_os_error(code),
        (None, None) => io::Error::new(error.kind(), error.to_string()),
    }
}

fn dial_failure(error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::TimedOut => "i/o timeout".to_owned(),
        io::ErrorKind::ConnectionRefused => "connect: connection refused".to_owned(),
        _ => format!("connect: {error}"),
    }
}
