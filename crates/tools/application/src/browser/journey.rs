//! Follows the redirects from a URL to its final page, with cookies, as a browser does.

use std::collections::BTreeMap;

use http::HeaderMap;
use http::header::{LOCATION, SET_COOKIE};

use super::Url;

/// How many redirects are followed before they count as endless. Browsers have the same limit.
const REDIRECTS_MAX: usize = 20;

/// Why a browser stops at a redirect.
#[derive(Debug, PartialEq)]
pub enum DeadEnd {
    /// The redirect's target is no HTTP or HTTPS URL.
    NotHttp,
    /// The redirects never end. The value has the URLs of the loop, and ends with the URL that would be requested next.
    Endless(Vec<Url>),
}

/// The redirects that a browser has followed so far, and the cookies that it has got on the way.
#[derive(Default)]
pub struct Journey {
    /// The URL of each request so far, with the `Cookie` header that was sent.
    visited: Vec<(Url, String)>,
    /// The cookies. The key is a cookie's domain and name, and the value is its content and whether it needs HTTPS. A
    /// domain that begins with a dot covers its subdomains.
    cookies: BTreeMap<(String, String), (String, bool)>,
}

fn is_within(host: &str, domain: &str) -> bool {
    host == domain || domain.starts_with('.') && format!(".{host}").ends_with(domain)
}

impl Journey {
    /// Whether a browser goes on to another URL after this response.
    pub fn is_redirect(status: u16, headers: &HeaderMap) -> bool {
        (300..400).contains(&status) && headers.get(LOCATION).is_some_and(|location| !location.is_empty())
    }

    /// Returns the value of the `Cookie` header for a request to `url`. Empty if no cookie applies.
    pub fn cookie(&self, url: &Url) -> String {
        let own = self.cookies.iter().filter(|((domain, _), (_, is_secure))| {
            is_within(&url.host, domain) && (url.is_secure || !*is_secure)
        });
        own.map(|((_, name), (value, _))| format!("{name}={value}")).collect::<Vec<_>>().join("; ")
    }

    /// Whether the site has set a cookie that is sent only over HTTPS.
    pub fn has_secure_cookie(&self) -> bool {
        self.cookies.values().any(|(_, is_secure)| *is_secure)
    }

    /// Records the redirect with which `url` was answered, keeps the cookies in its response `headers`, and returns its
    /// target. Fails if the target is not HTTP or HTTPS, or if the redirects loop or are too many. The caller decides
    /// whether that URL may be requested.
    pub fn follow(&mut self, url: &Url, headers: &HeaderMap) -> Result<Url, DeadEnd> {
        self.visited.push((url.clone(), self.cookie(url)));
        for header in headers.get_all(SET_COOKIE).iter().filter_map(|value| value.to_str().ok()) {
            self.keep_cookie(url, header);
        }

        let location = headers.get(LOCATION).map(|value| String::from_utf8_lossy(value.as_bytes()));
        let next = location.and_then(|location| url.join(&location)).ok_or(DeadEnd::NotHttp)?;

        if self.visited.contains(&(next.clone(), self.cookie(&next))) || self.visited.len() >= REDIRECTS_MAX {
            let start = self.visited.iter().position(|(visited, _)| *visited == next).unwrap_or(0);
            let earlier = self.visited[start..].iter().map(|(visited, _)| visited.clone());
            return Err(DeadEnd::Endless(earlier.chain([next]).collect()));
        }
        Ok(next)
    }

    fn keep_cookie(&mut self, url: &Url, header: &str) {
        let mut parts = header.split(';').map(str::trim);
        let Some((name, value)) = parts.next().and_then(|pair| pair.split_once('=')) else { return };
        let attributes: Vec<String> = parts.map(str::to_ascii_lowercase).collect();

        let domain = attributes.iter().find_map(|attribute| attribute.strip_prefix("domain="));
        let domain = domain.map_or(url.host.clone(), |domain| format!(".{}", domain.trim_start_matches('.')));
        if is_within(&url.host, &domain) {
            let is_secure = attributes.iter().any(|attribute| attribute == "secure");
            self.cookies.insert((domain, name.to_owned()), (value.to_owned(), is_secure));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cookies_go_back_only_where_a_browser_sends_them() {
        let url = |text: &str| Url::parse(text).unwrap();
        let mut journey = Journey::default();
        for header in ["own=1", "wide=2; Domain=shop.test", "tls=3; Secure", "foreign=4; Domain=myshop.test"]
        {
            journey.keep_cookie(&url("https://www.shop.test/"), header);
        }

        assert_eq!(journey.cookie(&url("https://www.shop.test/")), "wide=2; own=1; tls=3");
        assert_eq!(journey.cookie(&url("http://www.shop.test/")), "wide=2; own=1");
        assert_eq!(journey.cookie(&url("https://shop.test/")), "wide=2");
        assert_eq!(journey.cookie(&url("https://myshop.test/")), "");
    }
}
