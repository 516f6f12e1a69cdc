//! How a browser treats a site: its URLs, cookies and redirects, and what a status means to a visitor. Pure.
//!
//! The verdict on an application and `isopod why URL` both use this module, so they cannot disagree about a page.

mod journey;
mod url;

pub use self::journey::{DeadEnd, Journey};
pub use self::url::Url;

/// The value of the header `Accept`. Many programs redirect only a client that asks for HTML.
pub const ACCEPT: &str = "text/html,*/*;q=0.8";

/// What the last status of a journey means for a visitor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Standing {
    /// The browser shows the page, goes on to another site, or asks for a password.
    Works,
    /// The application may mean this status, as an API without a front page does.
    Unclear,
    /// The application rejects an ordinary request. Usually it does not accept the host name, but a server that
    /// speaks only WebSocket or TLS gives the same status.
    Rejected,
    Fails,
}

impl Standing {
    /// Judges a status. `is_expected` says whether the page should exist, because the user has asked for its URL or
    /// the application has redirected to it.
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
