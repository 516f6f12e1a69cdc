//! Matches a request to an Ingress rule. Pure.

mod locations;

use std::collections::{BTreeMap, HashMap, HashSet};
use std::net::SocketAddr;
use std::sync::Arc;

use self::locations::Locations;
pub use self::locations::is_plain_text;
use crate::config::access::Access;
use crate::config::backend::Backend;
use crate::config::budget::Budget;
use crate::config::client_certificates::{ClientCheck, Demand, Hints, hints};
use crate::config::meters::Meter;
use crate::config::options::{Canary, Options};
use crate::config::paths::normalized;
use crate::config::pattern::Pattern;
use crate::config::snippet::{Block, ServerSnippet};
use crate::config::template::Groups;

/// Where certificate authorities look whether a host is one's own. They have no client certificate and no login.
const CHALLENGES: &str = "/.well-known/acme-challenge";

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Path {
    Exact(String),
    /// Matches whole segments: `/a` is a prefix of `/a/b`, not of `/ab`. Has no trailing slash.
    Prefix(String),
    /// Matches only the last path segment.
    Last(String),
    /// Matches every path that begins with it, in any case.
    Start(String),
    Pattern(Pattern),
}

impl Path {
    pub fn prefix(path: &str) -> Path {
        Path::Prefix(normalized(path).trim_end_matches('/').to_owned())
    }

    pub fn exact(path: &str) -> Path {
        Path::Exact(normalized(path).into_owned())
    }

    pub fn pattern(&self) -> Option<&Pattern> {
        let Path::Pattern(pattern) = self else { return None };
        Some(pattern)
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
            Path::Pattern(own) => own.matches(path),
        }
    }

    /// The shortest path that matches, or `/` if that is not known.
    pub fn front_page(&self) -> &str {
        match self {
            Path::Exact(path) | Path::Prefix(path) | Path::Start(path) if !path.is_empty() => path,
            _ => "/",
        }
    }

    /// Longer first, then exact ones.
    pub fn rank(&self) -> (usize, bool) {
        match self {
            Path::Exact(path) | Path::Start(path) => (path.len(), true),
            Path::Prefix(path) | Path::Last(path) => (path.len(), false),
            Path::Pattern(pattern) => (pattern.written().len(), false),
        }
    }
}

/// How the Ingress means a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PathType {
    /// Whole segments.
    Prefix,
    /// `Exact`, `ImplementationSpecific`, or a regular expression.
    Other,
}

/// When a rule's plain HTTP requests are redirected to HTTPS.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Redirect {
    Always,
    IfHostHasTls,
    Never,
}

#[derive(Clone, Debug)]
pub struct Rule {
    pub path: Path,
    /// The path as the Ingress has it.
    pub written: Arc<str>,
    pub path_type: PathType,
    pub redirect: Redirect,
    /// `None`: the rule names something that is not served.
    pub backend: Option<Arc<Backend>>,
    /// `None`: open to everybody.
    pub access: Option<Arc<Access>>,
    pub clients: Option<Arc<ClientCheck>>,
    pub options: Option<Arc<Options>>,
    pub canary: Option<Arc<Canary>>,
    /// That of its Ingress.
    pub namespace: Arc<str>,
    pub meter: Arc<Meter>,
}

impl Rule {
    /// A rule for all paths that has neither a backend nor annotations.
    pub fn new(namespace: &str, ingress: &str) -> Rule {
        Rule {
            path: Path::prefix("/"),
            written: "/".into(),
            path_type: PathType::Prefix,
            redirect: Redirect::IfHostHasTls,
            backend: None,
            access: None,
            clients: None,
            options: None,
            canary: None,
            namespace: namespace.into(),
            meter: Meter::of("Ingress", namespace, ingress),
        }
    }

    /// Whether requests go straight to the backend.
    pub fn is_plain(&self) -> bool {
        self.access.is_none() && self.clients.is_none() && self.options.is_none() && self.canary.is_none()
    }

    /// What its `configuration-snippet` does to each request. It counts as a restriction, as it may refuse some.
    pub fn script(&self) -> Option<&Arc<Block>> {
        self.options.as_ref()?.script.as_ref()
    }

    /// What the groups of its expression match in a path.
    pub fn groups(&self, path: &str) -> Option<Groups> {
        Groups::of(self.path.pattern()?, path)
    }

    /// Whether it has a restriction that `other` lacks.
    pub fn restricts_more_than(&self, other: &Rule) -> bool {
        fn more<T>(own: Option<&Arc<T>>, other: Option<&Arc<T>>) -> bool {
            own.is_some_and(|own| other.is_none_or(|other| !Arc::ptr_eq(own, other)))
        }
        more(self.access.as_ref(), other.access.as_ref())
            || more(self.clients.as_ref(), other.clients.as_ref())
            || more(self.script(), other.script())
    }

    fn has_limits(&self) -> bool {
        self.options.as_ref().is_some_and(|options| options.limits.is_some())
    }

    /// Whether this rule, the choice of ingress-nginx, takes a request from the one that the API's matching `found`.
    fn overrides(&self, found: &Rule) -> bool {
        let strictness = |rule: &Rule| rule.access.as_deref().map(Access::strictness);
        let would_open = strictness(self) < strictness(found);
        !would_open && (self.restricts_more_than(found) || self.has_limits() && !found.has_limits())
    }

    /// Whether plain HTTP requests for the host of `site` are redirected.
    pub fn needs_https(&self, site: &Site) -> bool {
        self.redirect == Redirect::Always || self.redirect == Redirect::IfHostHasTls && site.has_tls
    }

    /// Whether the rule is for ACME challenges alone. An expression with alternatives may match other paths too.
    pub fn is_for_challenges(&self) -> bool {
        let rest = self.written.strip_prefix(CHALLENGES);
        rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/') && !rest.contains('|'))
    }

    /// The path for which a browser is to send the rule's cookies.
    pub fn cookie_path(&self) -> &str {
        let is_plain = self.written.bytes().all(|b| b.is_ascii_alphanumeric() || b"/-_.~".contains(&b));
        if is_plain { &self.written } else { "/" }
    }

    fn backends(&self) -> impl Iterator<Item = &Arc<Backend>> {
        let auth = self.access.as_ref().and_then(|access| access.external()?.service.as_ref());
        self.backend
            .iter()
            .chain(self.canary.iter().map(|canary| &canary.backend))
            .chain(auth.map(|(backend, _)| backend))
    }
}

/// The `server-snippet` of a host, with the namespace that it is from.
#[derive(Debug)]
pub struct HostSnippet {
    pub namespace: Arc<str>,
    pub snippet: Arc<ServerSnippet>,
}

/// What an Ingress sets for a whole host.
#[derive(Debug, Default)]
pub struct Site {
    /// Whether any of the host's Ingresses has it under `tls`.
    pub has_tls: bool,
    /// Each namespace's demands for client certificates, oldest first. `None` is one that cannot be checked.
    pub demands: BTreeMap<Arc<str>, Vec<Option<Arc<ClientCheck>>>>,
    /// `None`: the handshake asks for no certificate.
    pub hints: Option<Hints>,
    pub snippet: Option<HostSnippet>,
    /// Where `/` is redirected to.
    pub app_root: Option<String>,
    /// The host that all requests are redirected to.
    pub alias_of: Option<String>,
    /// The rule that gets whole TLS connections.
    pub passthrough: Option<Arc<Rule>>,
}

#[derive(Debug, Default)]
struct Host {
    rules: Vec<Arc<Rule>>,
    /// Handles requests that match no rule.
    default: Option<Arc<Rule>>,
    /// The namespaces that serve the host, in the order in which they came.
    namespaces: Vec<Arc<str>>,
    site: Site,
    locations: Locations,
}

impl Host {
    fn of(namespace: &Arc<str>) -> Host {
        Host { namespaces: vec![namespace.clone()], ..Host::default() }
    }

    /// Gives each rule the demand for client certificates that its namespace has for the host, or else the earliest
    /// namespace's: with ingress-nginx, a rule may count on another's.
    fn spread_client_checks(&mut self) {
        let Host { rules, default, site, namespaces, .. } = self;
        let earliest = namespaces.iter().find_map(|namespace| site.demands.get(namespace));
        site.hints = hints(site.demands.values().flatten().flatten());

        for rule in rules.iter_mut().chain(default).filter(|rule| !rule.is_for_challenges()) {
            let Some(demands) = site.demands.get(&rule.namespace).or(earliest) else { continue };
            let first = demands.first().cloned().flatten();
            // A later Ingress cannot make optional what the first requires of the whole host.
            let is_required = first.as_ref().is_none_or(|first| first.demand == Demand::Required);
            let is_weaker =
                |own: &ClientCheck| is_required && own.demand != Demand::Required && own.subject.is_none();
            if !rule.clients.as_deref().is_none_or(is_weaker) {
                continue;
            }

            if demands.iter().any(Option::is_none) {
                Arc::make_mut(rule).access = Some(Arc::new(Access::Closed));
            } else {
                Arc::make_mut(rule).clients = first;
            }
        }
    }
}

/// The console's host and its one rule. No other rule, site or route is consulted for that host.
#[derive(Debug)]
struct Console {
    host: String,
    site: Site,
    rule: Arc<Rule>,
}

/// Rules by host.
#[derive(Debug, Default)]
pub struct Routes {
    /// The hosts that must not be served with a cluster certificate, not even on another host's connection.
    pub withheld: HashSet<String>,
    console: Option<Console>,
    exact: HashMap<String, Host>,
    /// `*.example.com` under `example.com`; it stands for one label.
    wildcard: HashMap<String, Host>,
    any: Host,
    /// With exclusive hosts: each namespace's part of `any`, which the others' annotations have no effect on.
    any_by_namespace: HashMap<Arc<str>, Host>,
    /// With exclusive hosts: the names more than one label below a wildcard, which belong to its namespace too.
    below_wildcard: HashMap<String, Host>,
    pub budget: Budget,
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

    /// Gives all requests for a host to the console's rule.
    pub fn set_console(&mut self, host: &str, rule: Rule) {
        let site = Site { has_tls: true, ..Site::default() };
        self.console = Some(Console { host: host.to_ascii_lowercase(), site, rule: Arc::new(rule) });
    }

    fn console_at(&self, host: &str) -> Option<&Console> {
        self.console.as_ref().filter(|console| console.host == host)
    }

    /// Whether a host is the console's. The routes of Gateways must then not be consulted.
    pub fn is_consoles(&self, host: &str) -> bool {
        self.console_at(host).is_some()
    }

    /// Adds a rule. Ties go to the rule added first.
    pub fn add(&mut self, host: &str, rule: Rule) {
        let rules = &mut self.host(host, &rule.namespace).rules;
        let at = rules.partition_point(|other| other.path.rank() >= rule.path.rank());
        rules.insert(at, Arc::new(rule));
    }

    /// Adds a rule that goes before all others. [`Routes::add`] must not be called afterwards.
    pub fn add_first(&mut self, host: &str, rule: Rule) {
        self.host(host, &rule.namespace).rules.insert(0, Arc::new(rule));
    }

    /// Sets a host's default backend unless it has one. A named host takes that of its first namespace only.
    pub fn add_default(&mut self, name: &str, rule: Rule) {
        let host = self.host(name, &rule.namespace);
        if name.is_empty() || host.namespaces[0] == rule.namespace {
            host.default.get_or_insert(Arc::new(rule));
        }
    }

    pub fn site_mut(&mut self, host: &str, namespace: &Arc<str>) -> &mut Site {
        &mut self.host(host, namespace).site
    }

    /// The rules of this very name.
    pub fn rules_mut(&mut self, host: &str) -> impl Iterator<Item = &mut Arc<Rule>> {
        let host = match host.strip_prefix("*.") {
            _ if host.is_empty() => Some(&mut self.any),
            Some(parent) => self.wildcard.get_mut(parent),
            None => self.exact.get_mut(host),
        };
        host.into_iter().flat_map(|host| host.rules.iter_mut().chain(&mut host.default))
    }

    /// Applies what holds for whole hosts. To be called when all rules are there.
    pub fn finish(&mut self, exclusive_hosts: bool) {
        if exclusive_hosts {
            self.separate_namespaces();
        }

        let named = self.exact.values_mut().chain(self.wildcard.values_mut());
        for host in named.chain(self.any_by_namespace.values_mut()).chain([&mut self.any]) {
            host.spread_client_checks();
            host.locations = Locations::of(host.rules.iter().chain(&host.default));
        }
    }

    fn separate_namespaces(&mut self) {
        for namespace in &self.any.namespaces {
            let mut own = Host::of(namespace);
            own.rules.extend(self.any.rules.iter().filter(|rule| rule.namespace == *namespace).cloned());
            if let Some(demands) = self.any.site.demands.get(namespace) {
                own.site.demands.insert(namespace.clone(), demands.clone());
            }
            self.any_by_namespace.insert(namespace.clone(), own);
        }

        for (parent, host) in &self.wildcard {
            self.below_wildcard.insert(parent.clone(), Host::of(&host.namespaces[0]));
        }
    }

    /// All endpoints that requests may go to.
    pub fn endpoints(&self) -> impl Iterator<Item = SocketAddr> {
        self.backends().flat_map(|backend| backend.endpoints.iter().copied())
    }

    /// The rules of all Ingresses.
    pub fn rules(&self) -> impl Iterator<Item = &Arc<Rule>> {
        let hosts = self.exact.values().chain(self.wildcard.values()).chain(std::iter::once(&self.any));
        hosts.flat_map(|host| host.rules.iter().chain(&host.default))
    }

    pub fn backends(&self) -> impl Iterator<Item = &Arc<Backend>> {
        self.rules().chain(self.console.iter().map(|console| &console.rule)).flat_map(|rule| rule.backends())
    }

    /// The entries that name a host, the more specific first.
    fn named(&self, host: &str) -> impl Iterator<Item = &Host> + Clone {
        let wildcard = host.split_once('.').and_then(|(_, parent)| self.wildcard.get(parent));
        self.exact.get(host).into_iter().chain(wildcard)
    }

    /// The entry that says who serves a host, unless it is left to the rules for all hosts.
    fn claimed(&self, host: &str) -> Option<&Host> {
        self.named(host).next().or_else(|| self.claimed_by_wildcard(host))
    }

    /// The entry of a wildcard for any of the host's parent domains, if hosts are exclusive.
    fn claimed_by_wildcard(&self, host: &str) -> Option<&Host> {
        let mut parents = host.match_indices('.').map(|(at, _)| &host[at + 1..]);
        parents.find_map(|parent| self.below_wildcard.get(parent))
    }

    /// Whether a namespace that serves this host has rules for it by its name.
    pub fn names(&self, host: &str) -> bool {
        let mut hosts = self.named(host).peekable();
        let Some(own) = hosts.peek().copied() else { return false };
        let mut rules = hosts.flat_map(|host| host.rules.iter().chain(&host.default));
        rules.any(|rule| own.namespaces.contains(&rule.namespace))
    }

    pub fn site(&self, host: &str) -> &Site {
        match self.console_at(host) {
            Some(console) => &console.site,
            None => &self.claimed(host).unwrap_or(&self.any).site,
        }
    }

    /// Finds a request's rule: the most specific host, then the longest path. `host` is in lower case and
    /// without port, `path` normalized.
    pub fn find(&self, host: &str, path: &str) -> Option<&Arc<Rule>> {
        self.find_with_site(host, path).1
    }

    /// Whether the rule that was found for a request takes it from the namespace `own`, or from one that had the host
    /// earlier. Rules with `auth-url` do not count, as they cannot answer for one.
    pub fn is_taken_by(&self, rule: &Rule, host: &str, path: &str, own: &str) -> bool {
        let Some(host) = self.named(host).next() else { return false };
        let earlier: Vec<&Arc<str>> = host.namespaces.iter().take_while(|n| **n != rule.namespace).collect();
        *rule.namespace != *own
            && host.rules.iter().any(|other| {
                (*other.namespace == *own || earlier.contains(&&other.namespace))
                    && other.path.matches(path)
                    && other.access.as_ref().is_none_or(|access| access.external().is_none())
            })
    }

    pub fn find_with_site(&self, host: &str, path: &str) -> (&Site, Option<&Arc<Rule>>) {
        if let Some(console) = self.console_at(host) {
            return (&console.site, Some(&console.rule));
        }

        let named = self.named(host);
        let claimed = named.clone().next().or_else(|| self.claimed_by_wildcard(host));
        let own = claimed.unwrap_or(&self.any);
        let any =
            claimed.and_then(|own| self.any_by_namespace.get(own.namespaces.first()?)).unwrap_or(&self.any);
        // Broader hosts do not have its demand for client certificates.
        let reach = if own.site.demands.is_empty() { usize::MAX } else { 1 };

        let mut found = None;
        let mut of_nginx = None;
        for host in named.chain([any]).take(reach) {
            let may_serve = |rule: &&Arc<Rule>| own.namespaces.contains(&rule.namespace);
            let is_broader_default = |rule: &Arc<Rule>| {
                !std::ptr::eq(host, own)
                    && host.default.as_ref().is_some_and(|default| Arc::ptr_eq(default, rule))
            };
            of_nginx = of_nginx.or_else(|| {
                host.locations.find(path).filter(|rule| may_serve(rule) && !is_broader_default(rule))
            });
            found = host.rules.iter().find(|rule| rule.path.matches(path) && may_serve(rule));
            if found.is_some() {
                break;
            }
        }

        let found = found.or(own.default.as_ref());
        (&own.site, found.map(|found| of_nginx.filter(|rule| rule.overrides(found)).unwrap_or(found)))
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
            routes.add(words[0].trim_matches('-'), Rule { path, backend, ..Rule::new("ns", "i") });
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
}
