//! Matches a request to an Ingress rule. Pure.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::access::Access;
use crate::paths::normalized;

/// A Service port and its endpoints.
#[derive(Debug, Default)]
pub struct Backend {
    /// `namespace/service:port`, for messages.
    pub name: String,
    pub endpoints: Vec<SocketAddr>,
    /// Whether it speaks HTTP/2 without TLS, as gRPC servers do.
    pub http2: bool,
    next: AtomicUsize,
}

impl Backend {
    pub fn new(name: String, endpoints: Vec<SocketAddr>, http2: bool) -> Backend {
        Backend { name, endpoints, http2, next: AtomicUsize::new(0) }
    }

    /// All endpoints, in round-robin order.
    pub fn in_turn(&self) -> impl Iterator<Item = SocketAddr> {
        let first = self.next.fetch_add(1, Ordering::Relaxed);
        let n = self.endpoints.len();
        (0..n).map(move |i| self.endpoints[(first.wrapping_add(i)) % n])
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Path {
    Exact(String),
    /// Matches whole segments: `/a` is a prefix of `/a/b`, not of `/ab`. Has no trailing slash.
    Prefix(String),
    /// Matches only the last path segment.
    Last(String),
    /// Matches every path that begins with it, in any case.
    Start(String),
}

impl Path {
    pub fn prefix(path: &str) -> Path {
        Path::Prefix(normalized(path).trim_end_matches('/').to_owned())
    }

    pub fn exact(path: &str) -> Path {
        Path::Exact(normalized(path).into_owned())
    }

    /// `path` is normalized.
    pub fn matches(&self, path: &str) -> bool {
        match self {
            Path::Exact(own) => own == path,
            Path::Prefix(own) => {
                path.strip_prefix(own.as_str()).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
            }
            Path::Last(own) => path.rsplit('/').next() == Some(own),
            Path::Start(own) => path.get(..own.len()).is_some_and(|start| start.eq_ignore_ascii_case(own)),
        }
    }

    /// Longer first, then exact ones.
    pub fn rank(&self) -> (usize, bool) {
        match self {
            Path::Exact(path) | Path::Start(path) => (path.len(), true),
            Path::Prefix(path) | Path::Last(path) => (path.len(), false),
        }
    }
}

#[derive(Clone, Debug)]
pub struct Rule {
    pub path: Path,
    /// Redirect plain HTTP requests to HTTPS.
    pub secure: bool,
    /// `None`: the rule names something that is not served.
    pub backend: Option<Arc<Backend>>,
    /// `None`: open to everybody.
    pub access: Option<Arc<Access>>,
    /// That of its Ingress.
    pub namespace: Arc<str>,
}

#[derive(Debug, Default)]
struct Host {
    rules: Vec<Rule>,
    /// Handles requests that match no rule.
    default: Option<Rule>,
    /// The namespaces that serve the host, in the order in which they came.
    namespaces: Vec<Arc<str>>,
}

/// Rules by host.
#[derive(Debug, Default)]
pub struct Routes {
    exact: HashMap<String, Host>,
    /// `*.example.com` under `example.com`; it stands for one label.
    wildcard: HashMap<String, Host>,
    any: Host,
}

impl Routes {
    fn host(&mut self, host: &str, namespace: &Arc<str>) -> &mut Host {
        let name = host.to_ascii_lowercase();
        let host = match name.strip_prefix("*.") {
            _ if name.is_empty() => &mut self.any,
            Some(parent) => self.wildcard.entry(parent.to_owned()).or_default(),
            None => self.exact.entry(name).or_default(),
        };
        if !host.namespaces.contains(namespace) {
            host.namespaces.push(namespace.clone());
        }
        host
    }

    /// Notes that a namespace serves a host, which keeps its requests from the broader rules of other namespaces.
    pub fn reserve(&mut self, host: &str, namespace: &Arc<str>) {
        self.host(host, namespace);
    }

    /// Adds a rule. Ties go to the rule added first.
    pub fn add(&mut self, host: &str, rule: Rule) {
        let rules = &mut self.host(host, &rule.namespace).rules;
        let at = rules.partition_point(|other| other.path.rank() >= rule.path.rank());
        rules.insert(at, rule);
    }

    /// Sets a host's default backend unless it has one. A named host takes that of its first namespace only.
    pub fn add_default(&mut self, name: &str, rule: Rule) {
        let host = self.host(name, &rule.namespace);
        if name.is_empty() || host.namespaces[0] == rule.namespace {
            host.default.get_or_insert(rule);
        }
    }

    /// All endpoints that requests may go to.
    pub fn endpoints(&self) -> impl Iterator<Item = SocketAddr> {
        let hosts = self.exact.values().chain(self.wildcard.values()).chain(std::iter::once(&self.any));
        let rules = hosts.flat_map(|host| host.rules.iter().chain(&host.default));
        rules.filter_map(|rule| rule.backend.as_ref()).flat_map(|backend| backend.endpoints.iter().copied())
    }

    /// The entries that name a host, the more specific first.
    fn named(&self, host: &str) -> impl Iterator<Item = &Host> + Clone {
        let wildcard = host.split_once('.').and_then(|(_, parent)| self.wildcard.get(parent));
        self.exact.get(host).into_iter().chain(wildcard)
    }

    /// Whether there are rules for this host by its name.
    pub fn names(&self, host: &str) -> bool {
        self.named(host).any(|host| !host.rules.is_empty() || host.default.is_some())
    }

    /// Finds a request's rule: the most specific host, then the longest path. `host` is in lower case and
    /// without port, `path` normalized.
    pub fn find(&self, host: &str, path: &str) -> Option<&Rule> {
        let hosts = self.named(host).chain([&self.any]);
        let own = hosts.clone().next()?;
        let mut rules = hosts.flat_map(|host| &host.rules);
        let takes = |rule: &&Rule| rule.path.matches(path) && own.namespaces.contains(&rule.namespace);
        rules.find(takes).or(own.default.as_ref())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_most_specific_rule_takes_a_request() {
        let mut routes = Routes::default();
        for rule in [
            "a.test / root",
            "a.test /foo foo",
            "a.test /foo/bar/ bar",
            "a.test =/foo exact",
            "a.test =/only/ only",
            "a.test /foo late",
            "*.b.test / wild",
            "x.b.test /x x",
            "- /any any",
            "- /foo any-foo",
            "Up.Test / up",
        ] {
            let words: Vec<&str> = rule.split(' ').collect();
            let path = match words[1].strip_prefix('=') {
                Some(path) => Path::Exact(path.into()),
                None => Path::prefix(words[1]),
            };
            let backend = Some(Arc::new(Backend::new(words[2].into(), vec![], false)));
            routes.add(
                words[0].trim_matches('-'),
                Rule { path, secure: false, backend, access: None, namespace: "ns".into() },
            );
        }
        for (host, path, want) in [
            ("a.test", "/", "root"),
            ("a.test", "/foo", "exact"),
            ("a.test", "/foo/", "foo"),
            ("a.test", "/foobar", "root"),
            ("a.test", "/foo/bar", "bar"),
            ("a.test", "/foo/bar/baz", "bar"),
            ("a.test", "/only", "root"),
            ("a.test", "/only/", "only"),
            ("a.test", "/FOO", "root"),
            ("x.b.test", "/", "wild"),
            ("x.b.test", "/x/y", "x"),
            ("y.x.b.test", "/", ""),
            ("b.test", "/", ""),
            ("b.test", "/any", "any"),
            ("", "/foo", "any-foo"),
            ("up.test", "/", "up"),
        ] {
            let rule = routes.find(host, path).and_then(|r| r.backend.as_ref());
            assert_eq!(rule.map_or("", |b| &b.name), want, "{host}{path}");
        }
    }

    #[test]
    fn endpoints_take_turns() {
        let endpoints: Vec<SocketAddr> = (1..4).map(|n| ([10, 0, 0, n], 80).into()).collect();
        let backend = Backend::new("a".into(), endpoints.clone(), false);
        for first in [0, 1, 2, 0] {
            let turn: Vec<_> = backend.in_turn().collect();
            assert_eq!((turn.len(), turn[0]), (3, endpoints[first]));
        }
    }
}
