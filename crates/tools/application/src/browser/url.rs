//! A URL as a browser reads it.

use std::net::IpAddr;

use http::Uri;

/// An HTTP or HTTPS URL. It is displayed without its query.
#[derive(Clone, Debug, PartialEq)]
pub struct Url {
    /// The URL without its user, password and fragment.
    pub uri: Uri,
    pub host: String,
    pub port: u16,
    pub is_secure: bool,
}

impl Url {
    /// Parses a URL. `None` unless the text is a valid HTTP or HTTPS URL.
    pub fn parse(text: &str) -> Option<Url> {
        let mut url = url::Url::parse(text).ok().filter(|url| matches!(url.scheme(), "http" | "https"))?;
        url.set_fragment(None);
        url.set_password(None).ok()?;
        url.set_username("").ok()?;

        Some(Url {
            uri: url.as_str().parse().ok()?,
            host: url.host_str()?.trim_matches(['[', ']']).to_owned(),
            port: url.port_or_known_default()?,
            is_secure: url.scheme() == "https",
        })
    }

    /// Resolves a link relative to this URL. `None` unless the result is an HTTP or HTTPS URL.
    pub fn join(&self, link: &str) -> Option<Url> {
        Url::parse(url::Url::parse(&self.uri.to_string()).ok()?.join(link).ok()?.as_str())
    }

    pub fn path_and_query(&self) -> &str {
        self.uri.path_and_query().map_or("/", |target| target.as_str())
    }

    pub fn ip(&self) -> Option<IpAddr> {
        self.host.parse().ok()
    }

    pub fn has_usual_port(&self) -> bool {
        self.port == if self.is_secure { 443 } else { 80 }
    }

    /// Whether the host means the machine of whoever opens the URL.
    pub fn is_loopback(&self) -> bool {
        self.host == "localhost" || self.ip().is_some_and(|ip| ip.is_loopback() || ip.is_unspecified())
    }
}

/// Displays the URL without its query, because redirects to logins carry tokens there.
impl std::fmt::Display for Url {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.uri.to_string().split('?').next().unwrap_or_default())
    }
}
