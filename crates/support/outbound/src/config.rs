//! The settings of a client.

use std::sync::Arc;
use std::time::Duration;

use rustls::ClientConfig;
use rustls::pki_types::ServerName;

use crate::Proxy;

/// How a client connects. The default uses no proxy and has no TLS.
#[derive(Clone, Default)]
pub struct Config {
    /// Without TLS settings, `https` URLs are refused.
    pub tls: Option<Arc<ClientConfig>>,
    /// The name that the server's certificate must have, if it is not the URL's host.
    pub server_name: Option<ServerName<'static>>,
    pub proxy: Proxy,
    pub reuse: Reuse,
    pub timeouts: Timeouts,
}

/// Whether connections are pooled, and which requests are sent again when a pooled one breaks before the response. The
/// server may have acted on such a request already.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Reuse {
    /// Each request has a connection of its own.
    Never,
    #[default]
    RepeatingReads,
    /// For services to which a repeated POST does no harm, such as webhooks.
    RepeatingAll,
}

/// The time limits of a connection.
#[derive(Clone, Copy, Debug)]
pub struct Timeouts {
    /// For the TCP connection to one address.
    pub(crate) dial: Duration,
    /// For the TLS handshake, and for a proxy's answer to CONNECT.
    pub(crate) handshake: Duration,
    /// How long sent data may stay unacknowledged.
    pub(crate) acknowledgement: Option<Duration>,
}

impl Timeouts {
    /// Connecting is limited. The receiver of a stream may pause for as long as it likes.
    pub const DEFAULT: Timeouts =
        Timeouts { dial: Duration::from_secs(5), handshake: Duration::from_secs(10), acknowledgement: None };

    /// Also gives up on a server that takes no data, which the kernel would do only after 15 minutes.
    pub const FAIL_FAST: Timeouts =
        Timeouts { acknowledgement: Some(Duration::from_secs(30)), ..Timeouts::DEFAULT };

    /// For calls whose time limit the user has chosen, as with `timeoutSeconds`.
    pub const NONE: Timeouts =
        Timeouts { dial: Duration::MAX, handshake: Duration::MAX, acknowledgement: None };
}

impl Default for Timeouts {
    fn default() -> Timeouts {
        Timeouts::DEFAULT
    }
}
