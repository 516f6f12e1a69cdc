//! The URLs at which Ingresses and HTTPRoutes serve.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv6Addr;

use api::value::Read as _;
use client::Resource;
use serde_json::Value;

use crate::objects::{self, key, key_of};

const GATEWAY_API: &str = "gateway.networking.k8s.io";

/// By the keys of the map. What the user may not read is missing.
pub async fn list(
    cluster: &kube::Client,
    namespace: Option<&str>,
) -> Result<BTreeMap<String, BTreeSet<String>>, client::ApiError> {
    let path = |group: &str, plural: &str| Resource::new(group, "v1", plural).path(namespace);
    let ingresses = objects::get(cluster, path("networking.k8s.io", "ingresses")).await?.unwrap_or_default();
    let routes = objects::get(cluster, path(GATEWAY_API, "httproutes")).await?.unwrap_or_default();

    let mut sites = BTreeMap::new();
    for ingress in ingresses.list("items") {
        sites.insert(key_of("Ingress", ingress), of_ingress(ingress));
    }

    let mut gateways: BTreeMap<String, Value> = BTreeMap::new();
    for route in routes.list("items") {
        for parent in route.list("spec.parentRefs") {
            if !matches!(parent.text("kind"), "" | "Gateway") {
                continue;
            }
            let namespace = parent.at("namespace").as_str().unwrap_or(route.text("metadata.namespace"));
            let name = parent.text("name");
            let Ok(path) = Resource::new(GATEWAY_API, "v1", "gateways").object_path(Some(namespace), name)
            else {
                continue;
            };
            let gateway = match gateways.entry(key("Gateway", namespace, name)) {
                Entry::Occupied(known) => known.into_mut(),
                Entry::Vacant(slot) => slot.insert(objects::get(cluster, path).await?.unwrap_or_default()),
            };
            sites.entry(key_of("HTTPRoute", route)).or_default().extend(of_route(route, parent, gateway));
        }
    }
    Ok(sites)
}

fn of_ingress(ingress: &Value) -> BTreeSet<String> {
    let balancer = ingress.list("status.loadBalancer.ingress").first();
    let address = balancer.map_or("", |one| one.at("ip").as_str().unwrap_or(one.text("hostname")));
    let link = |host: &str, path: &str| {
        let secures = |tls: &Value| {
            let hosts = tls.list("hosts");
            hosts.is_empty() || hosts.iter().filter_map(Value::as_str).any(|pattern| covers(pattern, host))
        };
        let is_secure = ingress.list("spec.tls").iter().any(secures);
        url(if is_secure { "https" } else { "http" }, host, None, path)
    };

    let rules = ingress.list("spec.rules");
    if rules.is_empty() {
        return link(address, "/").into_iter().collect();
    }
    let of_rule = |rule: &Value| {
        let paths = rule.list("http.paths").iter().map(|path| path.text("path"));
        link(rule.at("host").as_str().unwrap_or(address), entrance(paths))
    };
    rules.iter().filter_map(of_rule).collect()
}

fn of_route(route: &Value, parent: &Value, gateway: &Value) -> BTreeSet<String> {
    let matches = route.list("spec.rules").iter().flat_map(|rule| rule.list("matches"));
    let path = entrance(matches.map(|one| one.text("path.value")));
    let names: Vec<&str> = route.list("spec.hostnames").iter().filter_map(Value::as_str).collect();
    let address = gateway.list("status.addresses").first().map_or("", |address| address.text("value"));

    let mut urls = BTreeSet::new();
    for listener in gateway.list("spec.listeners") {
        let scheme = match listener.text("protocol") {
            "HTTP" => "http",
            "HTTPS" => "https",
            _ => continue,
        };
        let differs = |wanted: &Value, actual: &Value| !wanted.is_null() && wanted != actual;
        if differs(parent.at("sectionName"), listener.at("name"))
            || differs(parent.at("port"), listener.at("port"))
        {
            continue;
        }

        let hosts = match listener.text("hostname") {
            "" if names.is_empty() => vec![address],
            "" => names.clone(),
            own if own.starts_with('*') => names.iter().copied().filter(|name| covers(own, name)).collect(),
            own if names.is_empty() || names.iter().any(|name| covers(name, own)) => vec![own],
            _ => continue,
        };
        urls.extend(hosts.into_iter().filter_map(|host| url(scheme, host, listener.maybe_int("port"), path)));
    }
    urls
}

fn covers(pattern: &str, host: &str) -> bool {
    pattern.strip_prefix('*').map_or(pattern == host, |suffix| host.ends_with(suffix))
}

/// The shortest of the paths; of a regular expression, its literal beginning.
fn entrance<'a>(paths: impl Iterator<Item = &'a str>) -> &'a str {
    let is_special = |c: char| !c.is_ascii_alphanumeric() && !"/-_.~%".contains(c);
    let literals =
        paths.filter_map(|path| path.split(is_special).next()).map(|path| path.trim_end_matches('.'));
    literals.min_by_key(|path| path.len()).filter(|path| path.starts_with('/')).unwrap_or("/")
}

/// `None` for a wildcard, and for anything else that is not a host.
fn url(scheme: &str, host: &str, port: Option<i64>, path: &str) -> Option<String> {
    let port = match (scheme, port) {
        (_, None) | ("http", Some(80)) | ("https", Some(443)) => String::new(),
        (_, Some(port)) => format!(":{port}"),
    };
    if host.parse::<Ipv6Addr>().is_ok() {
        return Some(format!("{scheme}://[{host}]{port}{path}"));
    }
    let is_host = !host.is_empty() && host.chars().all(|c| c.is_ascii_alphanumeric() || "-.".contains(c));
    is_host.then(|| format!("{scheme}://{host}{port}{path}"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn an_ingress_links_to_each_host_that_a_browser_can_open() {
        let ingress = json!({
            "spec": {"tls": [{"hosts": ["*.shop.test"]}], "rules": [
                {"host": "www.shop.test", "http": {"paths": [{"path": "/api"}, {"path": "/"}]}},
                {"host": "wiki.test", "http": {"paths": [{"path": "/w(/|$)(.*)"}]}},
                {"host": "odd.test", "http": {"paths": [{"path": ".other.test"}]}},
                {"host": "*.shop.test"},
                {"host": "a@other.test"},
                {},
            ]},
            "status": {"loadBalancer": {"ingress": [{"ip": "2001:db8::1"}]}},
        });
        assert_eq!(
            Vec::from_iter(of_ingress(&ingress)),
            ["http://[2001:db8::1]/", "http://odd.test/", "http://wiki.test/w", "https://www.shop.test/"]
        );
    }

    #[test]
    fn a_route_takes_scheme_and_port_from_its_listeners() {
        let gateway = json!({"spec": {"listeners": [
            {"name": "plain", "protocol": "HTTP", "port": 8080},
            {"name": "secure", "protocol": "HTTPS", "port": 443, "hostname": "*.shop.test"},
            {"name": "other", "protocol": "HTTPS", "port": 443, "hostname": "wiki.test"},
        ]}});
        let route = json!({"spec": {"hostnames": ["www.shop.test"]}});
        let urls = |parent: Value| Vec::from_iter(of_route(&route, &parent, &gateway));
        assert_eq!(urls(json!({})), ["http://www.shop.test:8080/", "https://www.shop.test/"]);
        assert_eq!(urls(json!({"sectionName": "secure"})), ["https://www.shop.test/"]);
    }
}
