//! GRPCRoutes as HTTPRoutes: a call is a request to the path `/SERVICE/METHOD`. Pure.

use super::api::{GrpcMatch, GrpcRoute, HttpRoute, Match, PathMatch, RouteRule, RouteSpec};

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
    let spec = RouteSpec { is_grpc: true, parent_refs: spec.parent_refs, hostnames: spec.hostnames, rules };
    HttpRoute { metadata, spec, status }
}

fn as_http_match(one: GrpcMatch) -> Match {
    let path = one.method.map(|method| {
        let (kind, path) = match (method.service, method.method) {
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
    use crate::gateway::read::conditions;

    #[test]
    fn calls_are_requests_to_the_path_of_their_method() {
        for (method, path, taken) in [
            (json!({"service": "a.Echo", "method": "Say"}), "/a.Echo/Say", true),
            (json!({"service": "a.Echo", "method": "Say"}), "/a.Echo/SayMore", false),
            (json!({"service": "a.Echo"}), "/a.Echo/SayMore", true),
            (json!({"service": "a.Echo"}), "/a.EchoTwo/Say", false),
            (json!({"method": "Say"}), "/b.Other/Say", true),
            (json!({"method": "Say"}), "/b.Other/Sa", false),
        ] {
            let one = as_http_match(serde_json::from_value(json!({"method": method})).unwrap());
            assert_eq!(conditions(&one).unwrap().path.matches(path), taken, "{method} {path}");
        }
        let regular = json!({"method": {"type": "RegularExpression", "service": "a.*"}});
        assert!(conditions(&as_http_match(serde_json::from_value(regular).unwrap())).is_err());
    }
}
