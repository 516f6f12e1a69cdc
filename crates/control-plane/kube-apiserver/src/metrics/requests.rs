//! Request metrics, by labels and response code.

use std::time::Duration;

use hashbrown::hash_map::EntryRef;
use hashbrown::{Equivalent, HashMap};
use http::{HeaderMap, Method};
use metrics::{FamilyWriter, Histogram, Label};
use parking_lot::Mutex;

use crate::http::request_info::Query;
use crate::interfaces::RequestInfo;

/// Upper bounds of the buckets of durations, in seconds.
const BOUNDS: [f64; 23] = [
    0.005, 0.025, 0.05, 0.1, 0.2, 0.4, 0.6, 0.8, 1.0, 1.25, 1.5, 2.0, 3.0, 4.0, 5.0, 6.0, 8.0, 10.0, 15.0,
    20.0, 30.0, 45.0, 60.0,
];
/// Buckets of the SLI durations: the same, without the two shortest.
const LEVEL_BOUNDS: &[f64] = BOUNDS.split_at(2).1;
/// Buckets of sizes, in bytes.
const SIZES: [f64; 7] = [1e3, 1e4, 1e5, 1e6, 1e7, 1e8, 1e9];
/// The maximum number of label sets; further ones are counted as `other`.
const SERIES_MAX: usize = 4000;
const OTHER: &str = "other";

/// The labels of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct RequestLabels<'a> {
    pub verb: &'static str,
    pub dry_run: &'static str,
    pub group: &'a str,
    pub version: &'a str,
    pub resource: &'a str,
    pub subresource: &'a str,
    pub scope: &'static str,
    pub component: &'static str,
}

impl<'a> RequestLabels<'a> {
    pub fn new(
        method: &Method,
        headers: &HeaderMap,
        query: &Query,
        info: &'a RequestInfo,
    ) -> RequestLabels<'a> {
        let scope = match info {
            _ if !info.is_resource => "",
            _ if !info.name.is_empty() || info.verb == "create" => "resource",
            _ if !info.namespace.is_empty() => "namespace",
            _ => "cluster",
        };
        let of_collection = scope != "resource" && !scope.is_empty();
        let content_type = headers.get(http::header::CONTENT_TYPE).map_or(&b""[..], |v| v.as_bytes());
        let connects = matches!(&*info.subresource, "log" | "exec" | "portforward" | "attach" | "proxy");
        let verb = match method.as_str() {
            _ if info.verb == "watch" => "WATCH",
            _ if info.is_resource && connects => "CONNECT",
            "GET" | "HEAD" if of_collection => "LIST",
            "GET" | "HEAD" => "GET",
            "POST" => "POST",
            "PUT" => "PUT",
            "PATCH" if content_type == b"application/apply-patch+yaml" => "APPLY",
            "PATCH" => "PATCH",
            "DELETE" => "DELETE",
            _ => "other",
        };
        let mut dry_run = query.all("dryRun");
        let dry_run = match (dry_run.next(), dry_run.all(|v| v == "All")) {
            (None, _) => "",
            (Some("All"), true) => "All",
            _ => "invalid",
        };
        let RequestInfo { group, version, resource, subresource, .. } = info;
        let mut request_labels = RequestLabels {
            verb,
            dry_run,
            group,
            version,
            resource,
            subresource,
            scope,
            component: "apiserver",
        };
        if !info.is_resource {
            (request_labels.subresource, request_labels.component) = match info.path.as_str() {
                // They are counted as if they were resources.
                "/statusz" => {
                    request_labels.resource = "statusz";
                    ("", "apiserver")
                }
                "/flagz" => {
                    request_labels.resource = "flagz";
                    ("", "apiserver")
                }
                path if path.starts_with("/openapi/v3") => ("openapi/v3", ""),
                path => (path, ""),
            };
        }
        request_labels
    }

    /// `leading`, followed by the labels that all request metrics share.
    fn labels(&self, leading: &[Label<'a>]) -> Vec<Label<'a>> {
        let mut labels = leading.to_vec();
        labels.extend([
            ("component", self.component),
            ("group", self.group),
            ("resource", self.resource),
            ("scope", self.scope),
            ("subresource", self.subresource),
            ("verb", self.verb),
            ("version", self.version),
        ]);
        labels
    }

    /// The values of the shared labels, in the order of [`LABELS`].
    pub fn values(&self) -> [&str; 7] {
        [self.verb, self.group, self.version, self.resource, self.subresource, self.scope, self.component]
    }
}

/// The names of [`RequestLabels::values`].
pub const LABELS: &[&str] = &["verb", "group", "version", "resource", "subresource", "scope", "component"];

/// Owned [`RequestLabels`], and the response code.
#[derive(PartialEq, Eq, Hash)]
pub struct Key {
    verb: &'static str,
    dry_run: &'static str,
    group: Box<str>,
    version: Box<str>,
    resource: Box<str>,
    subresource: Box<str>,
    scope: &'static str,
    component: &'static str,
    pub code: u16,
}

impl Key {
    pub fn new(request_labels: RequestLabels<'_>, code: u16) -> Key {
        Key::from(&Wanted(request_labels, code))
    }

    pub fn request_labels(&self) -> RequestLabels<'_> {
        let Key { verb, dry_run, scope, component, .. } = *self;
        let (group, version) = (&*self.group, &*self.version);
        let (resource, subresource) = (&*self.resource, &*self.subresource);
        RequestLabels { verb, dry_run, group, version, resource, subresource, scope, component }
    }
}

/// A borrowed lookup key. Hashes as [`Key`] does: the same fields in the same order.
#[derive(Hash)]
struct Wanted<'a>(RequestLabels<'a>, u16);

impl Equivalent<Key> for Wanted<'_> {
    fn equivalent(&self, key: &Key) -> bool {
        self.1 == key.code && self.0 == key.request_labels()
    }
}

impl From<&Wanted<'_>> for Key {
    fn from(Wanted(request_labels, code): &Wanted<'_>) -> Key {
        let RequestLabels { verb, dry_run, scope, component, .. } = *request_labels;
        Key {
            verb,
            dry_run,
            group: request_labels.group.into(),
            version: request_labels.version.into(),
            resource: request_labels.resource.into(),
            subresource: request_labels.subresource.into(),
            scope,
            component,
            code: *code,
        }
    }
}

#[derive(Default)]
struct Series {
    took: Histogram,
    own: Histogram,
    sizes: Histogram,
}

/// The outcome of a request.
pub struct Answer {
    pub code: u16,
    pub took: Duration,
    /// The part of the duration spent in queues and waiting for webhooks.
    pub waited: Duration,
    /// The response size in bytes, if known.
    pub size: Option<u64>,
}

#[derive(Default)]
pub struct Requests(Mutex<HashMap<Key, Series>>);

impl Requests {
    pub fn answered(&self, request_labels: RequestLabels<'_>, answer: &Answer, native: bool) {
        let mut requests = self.0.lock();
        let mut wanted = Wanted(request_labels, answer.code);
        if requests.len() >= SERIES_MAX && !requests.contains_key(&wanted) {
            wanted.0 = RequestLabels {
                group: OTHER,
                version: OTHER,
                resource: OTHER,
                subresource: OTHER,
                ..request_labels
            };
        }
        let series = match requests.entry_ref(&wanted) {
            EntryRef::Occupied(entry) => entry.into_mut(),
            EntryRef::Vacant(entry) => entry.insert_with_key(Key::from(&wanted), Default::default()),
        };
        series.took.observe(&BOUNDS, answer.took.as_secs_f64(), native);
        if request_labels.dry_run.is_empty() {
            let own = answer.took.saturating_sub(answer.waited);
            series.own.observe(LEVEL_BOUNDS, own.as_secs_f64(), native);
        }
        if let Some(size) = answer.size.filter(|_| matches!(request_labels.verb, "GET" | "LIST")) {
            series.sizes.observe(&SIZES, size as f64, native);
        }
    }

    /// Deletes the series of the resources that `is_gone` accepts by group, version and name.
    pub fn forget(&self, is_gone: &dyn Fn(&str, &str, &str) -> bool) {
        let mut requests = self.0.lock();
        requests.retain(|key, _| &*key.group == OTHER || !is_gone(&key.group, &key.version, &key.resource));
        requests.shrink_to_fit();
    }

    pub fn reset(&self) {
        self.0.lock().clear();
    }

    pub fn render(&self, out: &mut String, native: bool) {
        let requests = self.0.lock();
        if requests.is_empty() {
            return;
        }
        let help = "[STABLE] Completed requests, by request attributes and response code.";
        let mut writer = FamilyWriter::new(out, "apiserver_request_total", "counter", help);
        for (key, series) in requests.iter() {
            let code = key.code.to_string();
            let request = key.request_labels();
            let leading = [("code", code.as_str()), ("dry_run", request.dry_run)];
            writer.sample(&request.labels(&leading), series.took.count);
        }
        let took = merged(&requests, |s| &s.took, |request| request.labels(&[("dry_run", request.dry_run)]));
        family(
            out,
            "request_duration_seconds",
            "STABLE",
            "Seconds taken to respond to a request.",
            &BOUNDS,
            &took,
            native,
        );
        let own = merged(&requests, |s| &s.own, |request| request.labels(&[]));
        family(
            out,
            "request_sli_duration_seconds",
            "ALPHA",
            "Seconds taken to respond to a request, excluding webhooks and flow control queues.",
            LEVEL_BOUNDS,
            &own,
            native,
        );
        let sizes = merged(&requests, |s| &s.sizes, |request| request.labels(&[]));
        family(
            out,
            "response_sizes",
            "STABLE",
            "Size of responses to read requests, in bytes.",
            &SIZES,
            &sizes,
            native,
        );
    }
}

/// The histograms of all series that `labels` does not distinguish.
fn merged<'a>(
    requests: &'a HashMap<Key, Series>,
    of: impl Fn(&Series) -> &Histogram,
    labels: impl Fn(&RequestLabels<'a>) -> Vec<Label<'a>>,
) -> HashMap<Vec<Label<'a>>, Histogram> {
    let mut merged: HashMap<Vec<Label<'a>>, Histogram> = HashMap::new();
    for (key, series) in requests.iter().filter(|(_, series)| of(series).count > 0) {
        merged.entry(labels(&key.request_labels())).or_default().add(of(series));
    }
    merged
}

fn family(
    out: &mut String,
    name: &str,
    stability: &str,
    help: &str,
    bounds: &[f64],
    all: &HashMap<Vec<Label<'_>>, Histogram>,
    native: bool,
) {
    if all.is_empty() {
        return;
    }
    let name = format!("apiserver_{name}");
    let mut writer = FamilyWriter::new(out, &name, "histogram", &format!("[{stability}] {help}"));
    for (labels, histogram) in all {
        writer.observations(labels, bounds, histogram, native);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::request_info;

    #[test]
    fn labels_requests_as_upstream_does() {
        for (method, uri, header, want) in [
            ("GET", "/api/v1/namespaces/a/pods", "", "LIST||v1|pods||namespace|apiserver"),
            ("GET", "/api/v1/nodes", "", "LIST||v1|nodes||cluster|apiserver"),
            ("GET", "/api/v1/nodes/n", "", "GET||v1|nodes||resource|apiserver"),
            ("GET", "/api/v1/pods?watch=1", "", "WATCH||v1|pods||cluster|apiserver"),
            (
                "POST",
                "/apis/apps/v1/namespaces/a/deployments",
                "",
                "POST|apps|v1|deployments||resource|apiserver",
            ),
            ("PATCH", "/api/v1/nodes/n/status", "", "PATCH||v1|nodes|status|resource|apiserver"),
            (
                "PATCH",
                "/api/v1/nodes/n",
                "application/apply-patch+yaml",
                "APPLY||v1|nodes||resource|apiserver",
            ),
            ("DELETE", "/api/v1/namespaces/a/pods", "", "DELETE||v1|pods||namespace|apiserver"),
            ("POST", "/api/v1/namespaces/a/pods/p/exec", "", "CONNECT||v1|pods|exec|resource|apiserver"),
            ("GET", "/readyz", "", "GET||||/readyz||"),
            ("GET", "/statusz", "", "GET|||statusz|||apiserver"),
            ("GET", "/openapi/v3/apis/apps/v1", "", "GET||||openapi/v3||"),
        ] {
            let (path, query) = uri.split_once('?').unwrap_or((uri, ""));
            let (method, query) = (method.parse().unwrap(), Query::parse(Some(query)));
            let info = request_info::parse(&method, path, &query);
            let mut headers = HeaderMap::new();
            headers.insert(http::header::CONTENT_TYPE, header.parse().unwrap());
            let request_labels = RequestLabels::new(&method, &headers, &query, &info);
            assert_eq!(request_labels.values().join("|"), want, "{uri}");
        }
    }

    #[test]
    fn renders_request_counts_latencies_and_sizes() {
        let requests = Requests::default();
        let (method, query) = (Method::GET, Query::parse(Some("dryRun=All&dryRun=All")));
        let info = request_info::parse(&method, "/api/v1/nodes", &query);
        let mut headers = HeaderMap::new();
        headers.insert(http::header::USER_AGENT, "kube-scheduler/v1".parse().unwrap());
        let request_labels = RequestLabels::new(&method, &headers, &query, &info);
        assert_eq!(request_labels.dry_run, "All");
        let (took, waited) = (Duration::from_millis(300), Duration::from_millis(100));
        let answer = |code| Answer { code, took, waited, size: Some(2000) };
        requests.answered(request_labels, &answer(200), true);
        requests.answered(RequestLabels { dry_run: "", ..request_labels }, &answer(500), true);
        let mut out = String::new();
        requests.render(&mut out, false);
        let labels = "component=\"apiserver\",group=\"\",resource=\"nodes\",scope=\"cluster\",subresource=\"\",verb=\"LIST\",version=\"v1\"";
        for line in [
            format!("apiserver_request_total{{code=\"200\",dry_run=\"All\",{labels}}} 1"),
            format!("apiserver_request_duration_seconds_bucket{{dry_run=\"\",{labels},le=\"0.4\"}} 1"),
            format!("apiserver_request_sli_duration_seconds_bucket{{{labels},le=\"0.2\"}} 1"),
            format!("apiserver_request_sli_duration_seconds_count{{{labels}}} 1"),
            format!("apiserver_response_sizes_bucket{{{labels},le=\"10000\"}} 2"),
        ] {
            assert!(out.contains(&line), "{line} in {out}");
        }
    }
}
