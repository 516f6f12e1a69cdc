//! GRPCRoutes as HTTPRoutes: a call is a request to the path `/SERVICE/METHOD`. Pure.

use super::api::{GrpcMatch, GrpcRoute, HttpRoute, Kind, Match, PathMatch, RouteRule, RouteSpec};

/// An internal path match type for a method of any service; the API has no equivalent.
pub const METHOD: &str = "Method";

pub fn as_http(route: GrpcRoute) -> HttpRoute {
    let GrpcRoute { metadata, spec, status } = route;
    let rules = spec.rules.into_iter().map(|rule| RouteRule {
        matches: rule.matches.into_iter().map(as_http_match).collect(),
        filters: rule.filters,
        backend_refs: rule.backend_refs,
        ..RouteRule::default()
    });
    let rules = rules.collect();
    let spec =
        RouteSpec { kind: Kind::Grpc, parent_refs: spec.parent_refs, hostnames: spec.hostnames, rules };
    HttpRoute { metadata, spec, status }
}

fn as_http_match(one: GrpcMatch) -> Match {
    let path = one.method.map(|method| {
        let (kind, path) = match (method.service, method.method) {
            (service, name) if method.kind.as_deref() == Some("RegularExpression") => {
                let [service, name] = [service, name].map(|part| part.unwrap_or_else(|| "[^/]+".to_owned()));
                let [service, name] =
                    [&service, &name].map(|part| part.trim_start_matches('^').trim_end_matches('$'));
                ("RegularExpression", format!("/(?:{service})/(?:{name})"))
            }
            (Some(service), Some(method)) => ("Exact", format!("/{service}/{method}")),
            (Some(service), None) => ("PathPrefix", format!("/{service}")),
            (None, Some(method)) => (METHOD, method),
            (None, None) => ("PathPrefix", "/".to_owned()),
        };
        let kind = method.kind.filter(|kind| kind != "Exact").unwrap_or_else(|| kind.to_owned());
        PathMatch { kind: Some(kind), value: Some(path) }
    });
    Match { path, headers: one.headers, ..Match::default() }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::config::gateway::read::conditions;

    #[test]
    fn calls_are_requests_to_the_path_of_their_method() {
        for (method, path, taken) in [
            (json!({"service": "a.Echo", "method": "Say"}), "/a.Echo/Say", true),
            (json!({"service": "a.Echo", "method": "Say"}), "/a.Echo/SayMore", false),
            (json!({"service": "a.Echo"}), "/a.Echo/SayMore", true),
            (json!({"service": "a.Echo"}), "/a.EchoTwo/Say", false),
            (json!({"method": "Say"}), "/b.Other/Say", true),
            (json!({"method": "Say"}), "/b.Other/Sa", false),
            (json!({"type": "RegularExpression", "service": "a.*|c"}), "/a.Echo/Say", true),
            (json!({"type": "RegularExpression", "service": "a.*|c"}), "/b.a/c", false),
            (json!({"type": "RegularExpression", "method": "^Sa.$"}), "/b.Other/Say", true),
        ] {
            let one = as_http_match(apimachinery::object::typed(&json!({"method": method})).unwrap());
            assert_eq!(conditions(&one).unwrap().path.matches(path), taken, "{method} {path}");
        }
    }
}
