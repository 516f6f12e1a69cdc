//! Which requests go through an HTTP or SOCKS5 proxy.

use std::net::IpAddr;
use std::sync::{LazyLock, Once};

use http::Uri;
use hyper_util::client::proxy::matcher::{Intercept, Matcher};

use crate::Error;
use crate::url::host_of;

/// The proxies that this process's variables name. An invalid value counts as unset, as it does for Go's programs.
static ENVIRONMENT: LazyLock<Matcher> = LazyLock::new(|| {
    for variable in invalid_variables(|name| std::env::var(name).ok()) {
        // The value is not logged, because it may contain a password.
        tracing::warn!(variable, "ignoring a proxy variable, because its value is not the URL of a proxy");
    }
    Matcher::from_env()
});

/// Returns the names of the proxy variables that are set to an invalid value. `value_of` reads a variable.
fn invalid_variables(value_of: impl Fn(&str) -> Option<String>) -> Vec<&'static str> {
    let is_invalid = |value: String| Matcher::builder().all(value).build_strict().is_err();
    ["HTTPS_PROXY", "https_proxy", "HTTP_PROXY", "http_proxy", "ALL_PROXY", "all_proxy"]
        .into_iter()
        .filter(|name| value_of(name).is_some_and(is_invalid))
        .collect()
}

/// Which proxy a client uses. A request with [`crate::Addresses`] never uses one.
#[derive(Clone, Default)]
pub enum Proxy {
    /// For the cluster's own machines and pods.
    #[default]
    Direct,
    /// What `HTTPS_PROXY`, `HTTP_PROXY` and `NO_PROXY` say, except for loopback addresses.
    Environment,
    /// Like `Environment`, for services that often run in the cluster: private addresses and names are exempt too.
    EnvironmentIfPublic,
    /// The proxy at this URL, for every host.
    Url(String),
}

impl Proxy {
    /// Fails if the proxy for `url` is of a kind that cannot be used.
    pub fn check(&self, url: &Uri) -> Result<(), Error> {
        self.select(url).map(drop)
    }

    pub(crate) fn select(&self, url: &Uri) -> Result<Option<Intercept>, Error> {
        self.select_in(&ENVIRONMENT, url)
    }

    fn select_in(&self, environment: &Matcher, url: &Uri) -> Result<Option<Intercept>, Error> {
        let host = host_of(url);
        let proxy = match self {
            Proxy::Direct => None,
            Proxy::Environment => environment.intercept(url).filter(|_| !is_loopback(host)),
            Proxy::EnvironmentIfPublic => environment.intercept(url).filter(|_| !is_private(host)),
            Proxy::Url(proxy) => {
                let proxy = Matcher::builder().all(proxy.clone()).build_lossy().intercept(url);
                Some(proxy.ok_or_else(|| Error::invalid("the proxy is not a URL"))?)
            }
        };
        if proxy.as_ref().is_none_or(|proxy| proxy.uri().scheme_str() == Some("http")) {
            return Ok(proxy);
        }

        // A SOCKS proxy that was set for image pulls must not stop all logins and admissions.
        if matches!(self, Proxy::EnvironmentIfPublic) {
            static WARNING: Once = Once::new();
            WARNING.call_once(|| {
                tracing::warn!(
                    destination = host,
                    "ignoring the proxy in the environment and connecting directly: webhooks and token \
                     issuers use only an http:// proxy"
                )
            });
            return Ok(None);
        }
        if proxy.as_ref().is_some_and(is_socks5) {
            return Ok(proxy);
        }
        Err(Error::invalid("only http:// and socks5:// proxies are supported"))
    }
}

/// With either scheme the proxy resolves names, as it does for containerd.
pub(crate) fn is_socks5(proxy: &Intercept) -> bool {
    matches!(proxy.uri().scheme_str(), Some("socks5" | "socks5h"))
}

fn is_loopback(host: &str) -> bool {
    host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
}

/// Whether `host` may be a node, a pod or a Service.
fn is_private(host: &str) -> bool {
    match host.parse::<IpAddr>().map(|ip| ip.to_canonical()) {
        Ok(IpAddr::V4(ip)) => {
            let is_shared = matches!(ip.octets(), [100, 64..=127, ..]);
            ip.is_loopback() || ip.is_private() || ip.is_link_local() || is_shared
        }
        Ok(IpAddr::V6(ip)) => ip.is_loopback() || ip.is_unique_local() || ip.is_unicast_link_local(),
        Err(_) => {
            let name = host.trim_end_matches('.').to_ascii_lowercase();
            let labels: Vec<&str> = name.split('.').collect();
            matches!(labels[..], [_] | [_, _, "svc", ..] | [.., "svc" | "local" | "internal" | "localhost"])
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_proxy_variable_with_an_invalid_value_is_named() {
        for (value, is_named) in [
            ("http://user:secret@proxy.test:3128", false),
            ("proxy.test:3128", false),
            ("socks5://proxy.test:1080", false),
            ("", false),
            ("htp://proxy.test:3128", true),
            ("http://proxy.test:3128 ", true),
            ("\"http://proxy.test:3128\"", true),
        ] {
            let named = invalid_variables(|name| (name == "https_proxy").then(|| value.to_owned()));
            assert_eq!(named, if is_named { &["https_proxy"][..] } else { &[] }, "{value:?}");
        }
    }

    #[test]
    fn addresses_in_the_cluster_bypass_the_proxy_of_the_environment() {
        let environment = Matcher::builder().https("http://proxy.test:3128").no("exempt.test").build_lossy();
        for (host, want) in [
            ("login.test", [false, true, true]),
            ("192.0.2.1", [false, true, true]),
            ("exempt.test", [false, false, false]),
            ("localhost", [false, false, false]),
            ("[::1]", [false, false, false]),
            ("10.43.0.7", [false, true, false]),
            ("[fd00::7]", [false, true, false]),
            ("node-1", [false, true, false]),
            ("hook.a.svc", [false, true, false]),
            ("hook.a.svc.cluster.test.", [false, true, false]),
        ] {
            let url = format!("https://{host}/").parse().unwrap();
            let proxied = [Proxy::Direct, Proxy::Environment, Proxy::EnvironmentIfPublic]
                .map(|policy| policy.select_in(&environment, &url).unwrap().is_some());
            assert_eq!(proxied, want, "{host}");
        }
    }
}
