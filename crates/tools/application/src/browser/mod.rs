//! How a browser treats a site: its URLs, cookies and redirects, and what a status means to a visitor. Pure.
//!
//! The verdict on an application and `isopod why URL` both use this module, so they cannot disagree about a page.

mod journey;
mod url;

pub use self::journey::{DeadEnd, Journey};
pub use self::url::Url;

/// The value of the header `Accept` in requests for a page. Many programs redirect only a client that asks for HTML.
pub const ACCEPT: &str = "text/html,*/*;q=0.8";

/// Whether a page works for a visitor, judged by its final HTTP status after all redirects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Standing {
    /// The browser shows the page, goes on to another site, or asks for a password.
    Works,
    /// The status is an error that the application may intend, as when an API has no page at `/`.
    Unclear,
    /// The application rejects an ordinary request with status 400 or 421, for a page that is not known to exist.
    /// Usually it does not accept the host name, but a server that speaks only WebSocket or TLS gives the same status.
    Rejected,
    /// The page is broken: the status is a server error other than 501, or is 400, 404, 421 or 501 for a page that
    /// should exist.
    Fails,
}

impl Standing {
    /// Classifies an HTTP status. `is_expected` says whether the page should exist, because the user has asked for its
    /// URL or the application has redirected to it.
    pub fn of(status: u16, is_expected: bool) -> Standing {
        match status {
            ..400 | 401 => Standing::Works,
            // Servers that take only POST requests answer a GET with 501.
            500 | 502.. => Standing::Fails,
            400 | 404 | 421 | 501 if is_expected => Standing::Fails,
            400 | 421 => Standing::Rejected,
            _ => Standing::Unclear,
        }
    }
}
