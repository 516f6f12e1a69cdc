//! Parses a request's method, path and query into its `RequestInfo`. Authorizers, audit, flow control and handlers all
//! use the result; none of them reads the path again.

use std::borrow::Cow;

use apimachinery::selector::FieldSelector;
use apimachinery::status::Status;
use apimachinery::validation::path_segment_name;
use http::{HeaderMap, HeaderValue, Method, header};
use percent_encoding::percent_decode_str;

use crate::interfaces::RequestInfo;

/// The query parameters of a request, decoded.
#[derive(Clone, Debug, Default)]
pub struct Query(Vec<(String, String)>);

impl Query {
    pub fn parse(query: Option<&str>) -> Query {
        match query {
            None | Some("") => Query::default(),
            Some(q) => Query(form_urlencoded::parse(q.as_bytes()).into_owned().collect()),
        }
    }

    /// The first value of `name`.
    pub fn get(&self, name: &str) -> Option<&str> {
        self.0.iter().find(|(k, _)| k == name).map(|(_, v)| v.as_str())
    }

    /// As [`Query::get`], with an empty value counting as none.
    pub fn non_empty(&self, name: &str) -> Option<&str> {
        self.get(name).filter(|v| !v.is_empty())
    }

    pub fn all<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a str> {
        self.0.iter().filter(move |(k, _)| k == name).map(|(_, v)| v.as_str())
    }

    /// The parameters in the one spelling that every parser reads alike.
    pub fn encode(&self) -> String {
        form_urlencoded::Serializer::new(String::new()).extend_pairs(&self.0).finish()
    }

    /// Go's reading of a boolean parameter: present and not false.
    pub fn flag(&self, name: &str) -> bool {
        self.get(name).is_some_and(|v| v != "0" && !v.eq_ignore_ascii_case("false"))
    }
}

/// Subresources of `namespaces` that are not resources inside one.
const NAMESPACE_SUBRESOURCES: [&str; 2] = ["status", "finalize"];

/// Reads `/api/v1/…` and `/apis/<group>/<version>/…`; everything else is a non-resource request.
pub fn parse(method: &Method, path: &str, query: &Query) -> RequestInfo {
    // An escaped slash separates segments too, as it does for the Go servers that requests are passed on to.
    let escaped = path.contains('%');
    let path: Cow<'_, str> =
        if escaped { path.replace("%2F", "/").replace("%2f", "/").into() } else { path.into() };
    let decode = |text: &str| match escaped {
        true => percent_decode_str(text).decode_utf8_lossy().into_owned(),
        false => text.to_owned(),
    };
    let mut info = RequestInfo { path: decode(&path), ..RequestInfo::default() };
    let mut parts = Vec::with_capacity(8);
    parts.extend(info.path.trim_matches('/').split('/'));
    let mut rest = match parts.as_slice() {
        ["api", version, _, ..] => {
            info.version = (*version).to_owned();
            &parts[2..]
        }
        ["apis", group, version, _, ..] => {
            (info.group, info.version) = ((*group).to_owned(), (*version).to_owned());
            &parts[3..]
        }
        _ => {
            info.verb = method.as_str().to_ascii_lowercase();
            return info;
        }
    };
    info.is_resource = true;
    let mut verb = match *method {
        Method::GET | Method::HEAD => "get",
        Method::POST => "create",
        Method::PUT => "update",
        Method::PATCH => "patch",
        Method::DELETE => "delete",
        _ => "",
    };
    if let [prefix @ ("watch" | "proxy"), after @ ..] = rest {
        (verb, rest, info.route.verb_in_path) = (*prefix, after, true);
    }
    if let ["namespaces", namespace, after @ ..] = rest {
        info.namespace = (*namespace).to_owned();
        if after.first().is_some_and(|next| !NAMESPACE_SUBRESOURCES.contains(next)) {
            (rest, info.route.below_namespace) = (after, true);
        }
    }
    let named = &rest[..rest.len().min(if verb == "proxy" { 2 } else { 3 })];
    let part = |i: usize| named.get(i).copied().unwrap_or_default().to_owned();
    (info.resource, info.name, info.subresource) = (part(0), part(1), part(2));
    info.route.name_in_path = !info.name.is_empty();
    let head = &parts[..parts.len() - rest.len() + named.len()];
    info.route.has_empty_segment = path.starts_with("//") || head.contains(&"");
    if named.len() == 3
        && let Some(tail) = path.trim_start_matches('/').splitn(head.len() + 1, '/').nth(head.len())
    {
        info.route.tail = format!("/{tail}");
    }
    if matches!(verb, "get" | "delete") && info.name.is_empty() {
        info.label_selector = query.non_empty("labelSelector").map(str::to_owned);
        info.field_selector = query.non_empty("fieldSelector").map(str::to_owned);
        if verb == "delete" {
            verb = "deletecollection";
        } else {
            verb = if query.flag("watch") { "watch" } else { "list" };
            let name = info.field_selector.as_deref().and_then(selected_name);
            info.name = name.filter(|name| path_segment_name(name).is_empty()).unwrap_or_default();
        }
    }
    info.verb = verb.to_owned();
    info
}

fn selected_name(field_selector: &str) -> Option<String> {
    FieldSelector::parse(field_selector).ok()?.required("metadata.name").map(str::to_owned)
}

/// The label and field selectors that a handler applies. They select nothing outside what `info` describes.
pub fn selectors(info: &RequestInfo, query: &Query) -> Result<(Option<String>, Option<String>), Status> {
    if !info.route.verb_in_path {
        return Ok((info.label_selector.clone(), info.field_selector.clone()));
    }
    let fields = match query.non_empty("fieldSelector") {
        None if info.route.name_in_path => {
            Some(FieldSelector::equal("metadata.name", &info.name).to_string())
        }
        Some(text) if info.route.name_in_path && selected_name(text).as_ref() != Some(&info.name) => {
            return Err(Status::bad_request("fieldSelector metadata.name doesn't match requested name"));
        }
        given => given.map(str::to_owned),
    };
    Ok((query.non_empty("labelSelector").map(str::to_owned), fields))
}

/// The items of a header that holds a comma-separated list.
pub fn items(headers: &HeaderMap, name: header::HeaderName) -> impl Iterator<Item = &[u8]> {
    let values = headers.get_all(name).into_iter();
    values.flat_map(|value| value.as_bytes().split(|b| *b == b',')).map(<[u8]>::trim_ascii)
}

/// The protocol that a request asks to switch to.
pub fn upgrade(headers: &HeaderMap) -> Option<&HeaderValue> {
    let protocol = headers.get(header::UPGRADE)?;
    items(headers, header::CONNECTION).any(|item| item.eq_ignore_ascii_case(b"upgrade")).then_some(protocol)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_resource_and_non_resource_paths() {
        // method, path?query, "verb|group|version|namespace|resource|name|subresource"
        for (method, uri, want) in [
            ("GET", "/api/v1/pods", "list||v1||pods||"),
            ("GET", "/api/v1/pods?watch=true", "watch||v1||pods||"),
            ("GET", "/api/v1/pods?watch=false", "list||v1||pods||"),
            ("GET", "/api/v1/namespaces/a/pods/b/log", "get||v1|a|pods|b|log"),
            ("GET", "/api/v1/namespaces", "list||v1||namespaces||"),
            ("GET", "/api/v1/namespaces/a", "get||v1|a|namespaces|a|"),
            ("PUT", "/api/v1/namespaces/a/status", "update||v1|a|namespaces|a|status"),
            ("PUT", "/api/v1/namespaces/a/finalize", "update||v1|a|namespaces|a|finalize"),
            ("POST", "/apis/apps/v1/namespaces/a/deployments", "create|apps|v1|a|deployments||"),
            ("DELETE", "/apis/apps/v1/namespaces/a/deployments", "deletecollection|apps|v1|a|deployments||"),
            ("DELETE", "/apis/apps/v1/namespaces/a/deployments/x", "delete|apps|v1|a|deployments|x|"),
            (
                "PATCH",
                "/apis/apps/v1/namespaces/a/deployments/x/scale",
                "patch|apps|v1|a|deployments|x|scale",
            ),
            ("GET", "/api/v1/watch/namespaces/a/pods", "watch||v1|a|pods||"),
            ("GET", "/api/v1/watch/namespaces/a/pods/x", "watch||v1|a|pods|x|"),
            ("GET", "/api/v1/pods?fieldSelector=metadata.name%3Dx&watch=1", "watch||v1||pods|x|"),
            ("GET", "/api/v1/nodes/n/proxy/metrics/cadvisor", "get||v1||nodes|n|proxy"),
            ("GET", "/api/v1/pods?watch=0&watch=1", "list||v1||pods||"),
            ("GET", "/api/v1/pods?w%61tch", "watch||v1||pods||"),
            ("GET", "/api/v1/namespaces/a/pods/b?watch=1", "get||v1|a|pods|b|"),
            ("GET", "/api/v1/pods?fieldSelector=a=b,metadata.name==x", "list||v1||pods|x|"),
            ("GET", "/api/v1/pods?fieldSelector=metadata.name=a\\,b", "list||v1||pods|a,b|"),
            ("GET", "/api/v1/pods?fieldSelector=a=\\,metadata.name=x", "list||v1||pods||"),
            ("GET", "/api/v1/pods?fieldSelector=metadata.name=a/b", "list||v1||pods||"),
            ("DELETE", "/api/v1/nodes?fieldSelector=metadata.name=x", "deletecollection||v1||nodes||"),
            ("GET", "/%61pi/v1/namespaces/a%2Fpods/b%2fexec", "get||v1|a|pods|b|exec"),
            ("GET", "/api/v1/nodes/a%252Fb", "get||v1||nodes|a%2Fb|"),
            ("GET", "/api/v1/namespaces//pods", "list||v1||pods||"),
            ("POST", "/api/v1/proxy/nodes/n/x", "proxy||v1||nodes|n|"),
            ("GET", "/api/v1/watch", "watch||v1||||"),
        ] {
            let (path, query) = uri.split_once('?').unwrap_or((uri, ""));
            let i = parse(&method.parse().unwrap(), path, &Query::parse(Some(query)));
            assert!(i.is_resource, "{uri}");
            let got = [&*i.verb, &i.group, &i.version, &i.namespace, &i.resource, &i.name, &i.subresource]
                .join("|");
            assert_eq!(got, want, "{method} {uri}");
        }
        for path in
            ["/", "/api", "/apis", "/api/v1", "/apis/apps", "/apis/apps/v1", "/healthz", "/openapi/v3"]
        {
            assert!(!parse(&Method::GET, path, &Query::default()).is_resource, "{path}");
        }
    }

    #[test]
    fn a_watch_by_path_selects_only_the_name_in_the_path() {
        for (query, want) in [
            ("", Ok("metadata.name=p")),
            ("fieldSelector=a=b,metadata.name=p", Ok("a=b,metadata.name=p")),
            ("fieldSelector=a=b", Err(400)),
            ("fieldSelector=metadata.name=q", Err(400)),
        ] {
            let query = Query::parse(Some(query));
            let info = parse(&Method::GET, "/api/v1/watch/namespaces/a/pods/p", &query);
            assert_eq!(info.field_selector, None);
            let got =
                selectors(&info, &query).map(|(_, fields)| fields.unwrap()).map_err(|status| status.code);
            assert_eq!(got, want.map(str::to_owned));
        }
    }

    #[test]
    fn extracts_the_proxied_path() {
        for (path, want) in [
            ("/api/v1/nodes/n/proxy/metrics/cadvisor", "/metrics/cadvisor"),
            ("/api/v1/nodes/n/proxy", ""),
            ("/api/v1/namespaces/a/services/http:x:80/proxy/p/", "/p/"),
            ("/api/v1/nodes/n/proxy/", "/"),
            ("/api/v1/nodes%2Fn/proxy//a%20b", "//a%20b"),
        ] {
            let info = parse(&Method::GET, path, &Query::default());
            assert_eq!(info.route.tail, want, "{path}");
        }
    }
}
