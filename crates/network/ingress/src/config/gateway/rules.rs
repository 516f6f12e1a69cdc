//! Matches a request to the rule of a route, and its action. Pure.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use http::Method;
use http::header::{HeaderMap, HeaderName, HeaderValue};
use percent_encoding::percent_decode_str;

use super::filters::Filters;
use crate::config::backend::Backend;
use crate::config::budget::Budget;
use crate::config::claims::is_within;
use crate::config::meters::Meter;
use crate::config::pattern::Pattern;
use crate::config::routes::Path;

/// What a listener makes of its connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Layer {
    Http,
    Passthrough,
    Terminate,
    Tcp,
    Udp,
}

#[derive(Clone, Debug)]
pub enum ValueTest {
    Exact(String),
    Pattern(Pattern),
}

impl ValueTest {
    fn passes(&self, value: &[u8]) -> bool {
        match self {
            ValueTest::Exact(wanted) => wanted.as_bytes() == value,
            ValueTest::Pattern(wanted) => wanted.matches(value),
        }
    }
}

/// A rule's match conditions other than the host.
#[derive(Clone, Debug)]
pub struct Conditions {
    pub path: Path,
    pub method: Option<Method>,
    pub headers: Vec<(HeaderName, ValueTest)>,
    pub query: Vec<(String, ValueTest)>,
}

impl Conditions {
    fn are_met(&self, request: &RequestView<'_>) -> bool {
        let header = |(name, want): &(HeaderName, ValueTest)| {
            let mut values = request.headers.get_all(name).iter();
            let first = values.next().map(HeaderValue::as_bytes);
            // Repeated headers are joined with commas.
            match values.next() {
                None => first.is_some_and(|value| want.passes(value)),
                Some(_) => {
                    let all: Vec<&[u8]> =
                        request.headers.get_all(name).iter().map(HeaderValue::as_bytes).collect();
                    want.passes(&all.join(&b","[..]))
                }
            }
        };
        let parameter = |(name, want): &(String, ValueTest)| {
            let mut pairs = request.query.split('&').map(|pair| pair.split_once('=').unwrap_or((pair, "")));
            pairs
                .find(|(n, _)| decoded(n) == *name)
                .is_some_and(|(_, value)| want.passes(decoded(value).as_bytes()))
        };
        self.path.matches(request.path)
            && self.method.as_ref().is_none_or(|method| method == request.method)
            && self.headers.iter().all(header)
            && self.query.iter().all(parameter)
    }
}

fn decoded(text: &str) -> String {
    percent_decode_str(&text.replace('+', " ")).decode_utf8_lossy().into_owned()
}

/// The request attributes that rules match.
pub struct RequestView<'a> {
    pub secure: bool,
    /// The port that the client connected to.
    pub port: u16,
    /// In lower case, without port.
    pub host: &'a str,
    pub path: &'a str,
    pub query: &'a str,
    pub method: &'a Method,
    pub headers: &'a HeaderMap,
}

/// A retry policy.
#[derive(Clone, Debug)]
pub struct Retry {
    /// The number of retries after the first attempt.
    pub attempts: u32,
    /// The response status codes that trigger a retry.
    pub codes: Vec<u16>,
    pub backoff: Duration,
}

/// A weighted backend of a rule.
#[derive(Debug)]
pub struct Target {
    /// `None` is a backend that cannot be used: its share of requests fails.
    pub backend: Option<Arc<Backend>>,
    pub weight: u32,
    pub filters: Filters,
}

/// A rule's action for matching requests.
#[derive(Debug, Default)]
pub struct Action {
    pub filters: Filters,
    /// The timeout of the whole request.
    pub timeout: Option<Duration>,
    /// The timeout of each attempt.
    pub backend_timeout: Option<Duration>,
    pub retry: Option<Retry>,
    pub targets: Vec<Target>,
    pub turn: AtomicUsize,
    pub meter: Arc<Meter>,
}

impl Action {
    /// The next target in weighted rotation; `None` if there is none.
    pub fn target(&self) -> Option<&Target> {
        let total: usize = self.targets.iter().map(|target| target.weight as usize).sum();
        if total == 0 {
            return None;
        }
        // A stride near the golden ratio interleaves the backends evenly.
        let step = ((total as f64 * 0.618_033_988_7) as usize).max(1);
        let step = (step..=total).find(|step| greatest_common_divisor(*step, total) == 1).unwrap_or(1);
        let turn = self.turn.fetch_add(1, Ordering::Relaxed) % total;
        let mut at = turn * step % total;
        for target in &self.targets {
            if at < target.weight as usize {
                return Some(target);
            }
            at -= target.weight as usize;
        }
        None
    }

    /// Whether a flow may stay with its endpoint.
    pub fn leads_to(&self, endpoint: SocketAddr) -> bool {
        self.backends()
            .any(|backend| backend.external.is_some() || backend.endpoints.binary_search(&endpoint).is_ok())
    }

    fn backends(&self) -> impl Iterator<Item = &Arc<Backend>> {
        let filters = self.targets.iter().map(|target| &target.filters).chain([&self.filters]);
        let mirrors = filters.flat_map(|filters| &filters.mirrors).map(|mirror| &mirror.backend);
        self.targets.iter().filter_map(|target| target.backend.as_ref()).chain(mirrors)
    }
}

fn greatest_common_divisor(a: usize, b: usize) -> usize {
    if b == 0 { a } else { greatest_common_divisor(b, a % b) }
}

#[derive(Clone, Debug)]
pub struct Rule {
    pub conditions: Conditions,
    pub action: Arc<Action>,
    pub excluded: Arc<ExcludedHosts>,
}

/// The hosts whose requests do not match a rule. All names may be wildcards.
#[derive(Debug, Default)]
pub struct ExcludedHosts {
    /// Those of the Gateway's more specific listeners.
    pub of_listeners: Arc<[String]>,
    /// Those of other namespaces.
    pub foreign: Vec<String>,
    /// The exceptions within foreign wildcards.
    pub own: Vec<String>,
}

impl ExcludedHosts {
    fn contains(&self, host: &str) -> bool {
        let closest = |names: &[String]| {
            let matching = names.iter().filter(|name| *name == host || is_within(host, name));
            matching.map(|name| name.trim_start_matches('*').len()).max()
        };
        closest(&self.of_listeners).is_some() || closest(&self.foreign) > closest(&self.own)
    }
}

impl Rule {
    /// The specification's precedence among one host's rules; ties go to the rule added first. Regular expressions
    /// come between exact paths and prefixes.
    fn rank(&self) -> impl Ord + use<> {
        let Conditions { path, method, headers, query } = &self.conditions;
        let (length, exact) = path.rank();
        Reverse((exact, path.pattern().is_some(), length, method.is_some(), headers.len(), query.len()))
    }
}

/// The rules of one of the ports.
#[derive(Debug, Default)]
struct Hosts {
    exact: HashMap<String, Vec<Rule>>,
    /// `*.example.com` under `example.com`; it stands for any number of labels.
    wildcard: HashMap<String, Vec<Rule>>,
    any: Vec<Rule>,
}

fn parent_domain<'a>(host: &&'a str) -> Option<&'a str> {
    host.split_once('.').map(|(_, parent)| parent)
}

/// The rules of some addresses, by port.
#[derive(Debug, Default)]
pub struct Rules(HashMap<(Layer, u16), Hosts>);

impl Rules {
    /// Notes a listener, which may have no rules.
    pub fn listen(&mut self, layer: Layer, port: u16) {
        self.0.entry((layer, port)).or_default();
    }

    pub fn listens(&self, layer: Layer, port: u16) -> bool {
        self.0.contains_key(&(layer, port))
    }

    /// Adds a rule for `host`, which may be a wildcard or empty.
    pub fn add(&mut self, layer: Layer, port: u16, host: &str, rule: Rule) {
        let hosts = self.0.entry((layer, port)).or_default();
        let host = host.to_ascii_lowercase();
        let rules = match host.strip_prefix("*.") {
            _ if host.is_empty() => &mut hosts.any,
            Some(parent) => hosts.wildcard.entry(parent.to_owned()).or_default(),
            None => hosts.exact.entry(host).or_default(),
        };
        let at = rules.partition_point(|other| other.rank() <= rule.rank());
        rules.insert(at, rule);
    }

    /// Tries the most specific host first. With `by_name`, catch-all rules are skipped.
    fn first(
        &self,
        at: (Layer, u16),
        host: &str,
        by_name: bool,
        takes: impl Fn(&Rule) -> bool,
    ) -> Option<&Rule> {
        let hosts = self.0.get(&at)?;
        let parents = std::iter::successors(Some(host), parent_domain).skip(1);
        let exact = hosts.exact.get(host).into_iter();
        let wildcard = parents.filter_map(|parent| hosts.wildcard.get(parent));
        let any = (!by_name).then_some(&hosts.any);
        exact.chain(wildcard).chain(any).flatten().find(|rule| takes(rule) && !rule.excluded.contains(host))
    }

    pub fn find(&self, request: &RequestView<'_>, by_name: bool) -> Option<&Rule> {
        self.first((Layer::Http, request.port), request.host, by_name, |rule| {
            rule.conditions.are_met(request)
        })
    }

    /// Whether a rule of any port would send the request to a backend.
    pub fn forwards(&self, request: &RequestView<'_>, by_name: bool) -> bool {
        self.0.keys().any(|(_, port)| {
            let request = RequestView { port: *port, ..*request };
            self.find(&request, by_name).is_some_and(|rule| !rule.action.targets.is_empty())
        })
    }

    /// Finds the rule of a whole connection.
    pub fn find_stream(&self, layer: Layer, port: u16, host: &str, by_name: bool) -> Option<&Rule> {
        self.first((layer, port), host, by_name, |_| true)
    }

    fn all(&self) -> impl Iterator<Item = &Rule> {
        let lists = self.0.values().flat_map(|h| h.exact.values().chain(h.wildcard.values()).chain([&h.any]));
        lists.flatten()
    }
}

/// The rules of all gateways.
#[derive(Debug, Default)]
pub struct RuleTable {
    /// The rules for the nodes' addresses, which all gateways share.
    pub shared: Rules,
    /// The rules of Gateways with dedicated addresses.
    own: Vec<Rules>,
    by_address: HashMap<SocketAddr, usize>,
    /// The rules of UDP listeners, by the proxies' port for each.
    pub datagrams: HashMap<u16, Arc<Action>>,
    pub budget: Budget,
}

impl RuleTable {
    /// Adds a Gateway with dedicated addresses. Returns its index for [`RuleTable::own`].
    pub fn add_gateway(&mut self, addresses: &[SocketAddr]) -> usize {
        self.own.push(Rules::default());
        self.by_address.extend(addresses.iter().map(|address| (*address, self.own.len() - 1)));
        self.own.len() - 1
    }

    pub fn own(&mut self, gateway: usize) -> &mut Rules {
        &mut self.own[gateway]
    }

    /// The rules of the Gateway whose service a client connected to, and the port.
    pub fn at(&self, destination: Option<SocketAddr>) -> Option<(&Rules, u16)> {
        let to = destination.map(|to| SocketAddr::new(to.ip().to_canonical(), to.port()))?;
        self.by_address.get(&to).map(|gateway| (&self.own[*gateway], to.port()))
    }

    /// The rules of all routes.
    pub fn rules(&self) -> impl Iterator<Item = &Rule> {
        self.own.iter().chain([&self.shared]).flat_map(Rules::all)
    }

    pub fn backends(&self) -> impl Iterator<Item = &Arc<Backend>> {
        self.rules().flat_map(|rule| rule.action.backends())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rule(name: &str, path: Path, change: impl FnOnce(&mut Conditions)) -> Rule {
        let mut conditions = Conditions { path, method: None, headers: vec![], query: vec![] };
        change(&mut conditions);
        let backend = Arc::new(Backend::new(name.into(), vec![], false));
        Rule { conditions, action: Arc::new(action(vec![(Some(backend), 1)])), excluded: Arc::default() }
    }

    fn action(backends: Vec<(Option<Arc<Backend>>, u32)>) -> Action {
        let target = |(backend, weight)| Target { backend, weight, filters: Filters::default() };
        Action { targets: backends.into_iter().map(target).collect(), ..Action::default() }
    }

    fn name(action: &Action) -> String {
        let backend = action.target().and_then(|target| target.backend.as_ref());
        backend.map(|backend| backend.name.clone()).unwrap_or_default()
    }

    fn find(rules: &Rules, port: u16, host: &str, uri: &str, method: &Method, headers: &HeaderMap) -> String {
        let (path, query) = uri.split_once('?').unwrap_or((uri, ""));
        let found =
            rules.find(&RequestView { secure: false, port, host, path, query, method, headers }, false);
        found.map(|rule| name(&rule.action)).unwrap_or_default()
    }

    #[test]
    fn the_most_specific_rule_takes_a_request() {
        let mut rules = Rules::default();
        let version = HeaderName::from_static("version");
        let prefix = |path: &str| Path::prefix(path);
        for (host, rule) in [
            ("a.test", rule("root", prefix("/"), |_| {})),
            (
                "a.test",
                rule("v2", prefix("/"), |c| {
                    c.headers.push((version.clone(), ValueTest::Exact("two".into())))
                }),
            ),
            ("a.test", rule("long", prefix("/a/long/path"), |_| {})),
            ("a.test", rule("exact", Path::Exact("/a".into()), |_| {})),
            ("a.test", rule("post", prefix("/a"), |c| c.method = Some(Method::POST))),
            (
                "a.test",
                rule("query", prefix("/a"), |c| {
                    c.query.push(("animal".into(), ValueTest::Exact("blue whale".into())))
                }),
            ),
            ("a.test", rule("late", prefix("/"), |_| {})),
            ("*.b.test", rule("wild", prefix("/"), |_| {})),
            ("", rule("any", prefix("/any"), |_| {})),
        ] {
            rules.add(Layer::Http, 80, host, rule);
        }
        let plain = HeaderMap::new();
        let two = HeaderMap::from_iter([(version, HeaderValue::from_static("two"))]);
        for (host, uri, method, headers, want) in [
            ("a.test", "/", Method::GET, &plain, "root"),
            ("a.test", "/", Method::GET, &two, "v2"),
            ("a.test", "/a/long/path/x", Method::POST, &two, "long"),
            ("a.test", "/a", Method::POST, &two, "exact"),
            ("a.test", "/a/b", Method::POST, &plain, "post"),
            ("a.test", "/a/b?x=1&animal=blue+whale", Method::GET, &plain, "query"),
            ("a.test", "/a/b?animal=dolphin", Method::GET, &plain, "root"),
            ("x.b.test", "/", Method::GET, &plain, "wild"),
            ("y.x.b.test", "/", Method::GET, &plain, "wild"),
            ("b.test", "/", Method::GET, &plain, ""),
            ("b.test", "/any/", Method::GET, &plain, "any"),
        ] {
            assert_eq!(find(&rules, 80, host, uri, &method, headers), want, "{host} {uri} {method}");
            assert_eq!(find(&rules, 443, host, uri, &method, headers), "", "rules of the other port");
        }
    }

    #[test]
    fn requests_for_a_more_specific_listener_are_not_taken() {
        let mut rules = Rules::default();
        let others = ["a.test", "*.b.test"].map(str::to_owned);
        rules.add(
            Layer::Http,
            80,
            "",
            Rule {
                excluded: Arc::new(ExcludedHosts {
                    of_listeners: Arc::new(others),
                    ..ExcludedHosts::default()
                }),
                ..rule("any", Path::prefix("/"), |_| {})
            },
        );
        for (host, want) in [("c.test", "any"), ("b.test", "any"), ("a.test", ""), ("x.y.b.test", "")] {
            assert_eq!(find(&rules, 80, host, "/", &Method::GET, &HeaderMap::new()), want, "{host}");
        }
    }

    #[test]
    fn gateways_have_rules_by_address() {
        let mut table = RuleTable::default();
        let addresses = [1, 2].map(|last| SocketAddr::from(([192, 0, 2, last], 8080)));
        for (address, name) in addresses.iter().zip(["one", "two"]) {
            let gateway = table.add_gateway(&[*address]);
            table.own(gateway).add(Layer::Http, 8080, "", rule(name, Path::prefix("/"), |_| {}));
        }
        for (address, want) in addresses.iter().zip(["one", "two"]) {
            let rules = table.at(Some(*address)).unwrap().0;
            assert_eq!(find(rules, 8080, "a.test", "/", &Method::GET, &HeaderMap::new()), want);
            assert_eq!(find(rules, 80, "a.test", "/", &Method::GET, &HeaderMap::new()), "");
        }
        for other in [([192, 0, 2, 3], 8080), ([192, 0, 2, 1], 80)] {
            assert!(table.at(Some(other.into())).is_none());
        }
        assert_eq!(table.backends().count(), 2);
    }

    #[test]
    fn backends_get_requests_by_their_weights() {
        let backend = |name: &str| Some(Arc::new(Backend::new(name.into(), vec![], false)));
        let backends = vec![(backend("a"), 70), (backend("b"), 0), (None, 10), (backend("c"), 20)];
        let action = action(backends);
        let mut counts: HashMap<String, usize> = HashMap::new();
        let mut first_twenty = std::collections::HashSet::new();
        for turn in 0..1000 {
            let name = name(&action);
            if turn < 20 {
                first_twenty.insert(name.clone());
            }
            *counts.entry(name).or_default() += 1;
        }
        let want = [("a", 700), ("", 100), ("c", 200)].map(|(name, count)| (name.to_owned(), count));
        assert_eq!(counts, want.into());
        assert_eq!(first_twenty.len(), 3, "the turns of each are spread over all of them");
    }
}
