//! Guards the console on loopback against other sites in the user's browser, and other users of the machine.
//!
//! The link has a token that works once, and is exchanged for the session's secret. The page sends that in a header: a
//! cookie would also go to every other port of the machine.

use http::{HeaderMap, header};
use parking_lot::Mutex;
use sha2::{Digest as _, Sha256};

pub struct Guard {
    token: Mutex<String>,
    session: String,
}

/// 128 random bits, in hexadecimal.
pub fn secret() -> String {
    format!("{:032x}", rand::random::<u128>())
}

/// Compares digests, so that the time it takes tells nothing.
fn presents(headers: &HeaderMap, secret: &str) -> bool {
    let given =
        headers.get(header::AUTHORIZATION).and_then(|value| value.as_bytes().strip_prefix(b"Bearer "));
    given.is_some_and(|given| Sha256::digest(given) == Sha256::digest(secret))
}

impl Guard {
    pub fn new() -> Guard {
        Guard { token: Mutex::new(secret()), session: secret() }
    }

    pub fn token(&self) -> String {
        self.token.lock().clone()
    }

    /// Gives the session's secret for the token, which another one then replaces.
    pub fn redeem(&self, headers: &HeaderMap) -> Option<&str> {
        let mut token = self.token.lock();
        presents(headers, &token).then(|| {
            *token = secret();
            self.session.as_str()
        })
    }

    pub fn has_session(&self, headers: &HeaderMap) -> bool {
        presents(headers, &self.session)
    }
}

/// Whether a request is meant for loopback, which one for a name that was pointed here is not, and comes from no other
/// origin. The port is free, for tunnels.
pub fn is_local(headers: &HeaderMap) -> bool {
    let Some(host) = headers.get(header::HOST).and_then(|host| host.to_str().ok()) else { return false };
    let name =
        host.rsplit_once(':').filter(|(_, port)| port.parse::<u16>().is_ok()).map_or(host, |(name, _)| name);
    matches!(name, "127.0.0.1" | "localhost" | "[::1]")
        && headers.get_all(header::ORIGIN).iter().all(|origin| *origin == format!("http://{host}"))
}
