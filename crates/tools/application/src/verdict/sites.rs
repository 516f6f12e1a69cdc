//! Decides which redirects stay within an application. No other redirect is followed. Pure.

use std::collections::HashMap;
use std::net::SocketAddr;

use super::ports::Index;
use crate::browser::Url;
use crate::listing::Listing;
use crate::object_ref::ObjectRef;

/// One URL at which an application is reached from outside the cluster.
struct Site {
    application: ObjectRef,
    url: Url,
    /// The socket address of the proxy or node to which a visitor of the URL connects, if it is known.
    entrance: Option<SocketAddr>,
}

/// The addresses of all observed applications, by their hosts. Several applications may share a host.
#[derive(Default)]
pub(super) struct Sites(HashMap<String, Vec<Site>>);

impl Sites {
    pub fn new(listing: &Listing, index: &Index<'_>) -> Sites {
        let mut sites = Sites::default();
        for application in &listing.applications {
            for address in &application.addresses {
                let Some(url) = address.url.as_deref().and_then(Url::parse) else { continue };
                sites.add(application.object(), url, index.entrance_of(application, address));
            }
        }
        sites
    }

    pub fn add(&mut self, application: ObjectRef, url: Url, entrance: Option<SocketAddr>) {
        self.0.entry(url.host.clone()).or_default().push(Site { application, url, entrance });
    }

    /// Returns the socket address to connect to for `url`. `None` unless the URL is at or below one of this
    /// application's addresses, no other application has a longer matching path, and the socket address is known.
    pub fn entrance(&self, application: &ObjectRef, url: &Url) -> Option<SocketAddr> {
        let closest = self.closest(url, url.port);
        closest.into_iter().filter(|site| site.application == *application).find_map(|site| site.entrance)
    }

    /// Whether `next`, the target of a redirect, reaches the same pod as `front_page`, the application's URL that was
    /// requested first. A change between HTTP and HTTPS on their usual ports does, because TLS ends at a proxy.
    pub fn stays_on_pod(&self, application: &ObjectRef, front_page: &Url, next: &Url) -> bool {
        let has_same_port = next.port == front_page.port && next.is_secure == front_page.is_secure
            || next.has_usual_port() && front_page.has_usual_port();
        let is_own =
            |site: &&Site| site.application == *application && site.url.uri.path() == front_page.uri.path();
        let closest = self.closest(next, front_page.port);

        next.host == front_page.host
            && has_same_port
            && is_below(next, front_page)
            && (closest.is_empty() || closest.iter().any(is_own))
    }

    /// Returns the addresses that a request for `url` on `port` would be routed to: of the addresses on its host that
    /// the URL is below, the ones with the longest path.
    fn closest(&self, url: &Url, port: u16) -> Vec<&Site> {
        let on_host = self.0.get(&url.host).into_iter().flatten();
        let mut found: Vec<&Site> =
            on_host.filter(|site| site.url.port == port && is_below(url, &site.url)).collect();

        let longest = found.iter().map(|site| site.url.uri.path().len()).max();
        found.retain(|site| Some(site.url.uri.path().len()) == longest);
        found
    }
}

/// Whether the path of `url` begins with the whole segments of the path of `base`.
fn is_below(url: &Url, base: &Url) -> bool {
    let rest = url.uri.path().strip_prefix(base.uri.path().trim_end_matches('/'));
    rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_redirect_is_followed_only_to_the_applications_own_addresses() {
        let [blog, login] = ["blog", "login"].map(|name| ObjectRef::new("Application", "home", name));
        let url = |text: &str| Url::parse(text).unwrap();
        let mut sites = Sites::default();
        for (application, address) in [
            (&blog, "https://blog.test/"),
            (&blog, "https://www.blog.test/"),
            (&login, "https://blog.test/auth"),
            (&login, "https://login.test/"),
        ] {
            sites.add(application.clone(), url(address), "192.0.2.2:443".parse().ok());
        }

        for (next, by_address, by_pod) in [
            ("https://blog.test/posts?page=1", true, true),
            ("https://blog.test/authors", true, true),
            ("http://blog.test/posts", false, true),
            ("https://www.blog.test/", true, false),
            ("https://blog.test/auth/start", false, false),
            ("https://login.test/", false, false),
            ("https://blog.test:8443/", false, false),
            ("https://blog.test.example/", false, false),
            ("http://192.0.2.9/", false, false),
        ] {
            let found = (
                sites.entrance(&blog, &url(next)).is_some(),
                sites.stays_on_pod(&blog, &url("https://blog.test/"), &url(next)),
            );
            assert_eq!(found, (by_address, by_pod), "{next}");
        }
        assert!(!sites.stays_on_pod(&login, &url("https://blog.test/auth"), &url("https://blog.test/")));
    }
}
