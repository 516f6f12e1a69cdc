//! Routes, listeners and their statuses, as Gateway API's conformance tests of the profile GATEWAY-HTTP expect them.

use std::collections::HashMap;

use k8s_openapi::api::core::v1::{ConfigMap, Secret, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use serde_json::{Value, json};

use super::attach::{Attached, Input, attach};
use super::grpc;
use super::rules::RequestView;
use crate::CONTROLLER;
use crate::config::objects::Objects;

/// Services `a/web` and `b/web` on port 8080, and the secret `a/tls`. The gateway `a/own` has an address of its own.
struct Api;

impl Objects for Api {
    fn service(&self, key: &str) -> Option<Service> {
        if key == "a/own-isopod" {
            return Some(read(json!({
                "metadata": {"labels": {"app.kubernetes.io/managed-by": "isopod",
                    "gateway.networking.k8s.io/gateway-name": "own"}},
                "spec": {"ports": [{"port": 8080}]},
                "status": {"loadBalancer": {"ingress": [{"ip": "192.0.2.200"}]}}})));
        }
        let service = json!({"spec": {"ports": [{"port": 8080}]}});
        ["a/web", "b/web"].contains(&key).then(|| apimachinery::object::typed(&service).unwrap())
    }
    fn slices(&self, _: &str) -> Vec<EndpointSlice> {
        vec![]
    }
    fn config_map(&self, _: &str) -> Option<ConfigMap> {
        None
    }
    fn secret(&self, key: &str) -> Option<Secret> {
        let own = rcgen::generate_simple_self_signed(vec!["a.test".to_owned()]).unwrap();
        let data = [("tls.crt", own.cert.pem()), ("tls.key", own.signing_key.serialize_pem())];
        let data = data.map(|(name, pem)| (name.to_owned(), k8s_openapi::ByteString(pem.into_bytes())));
        (key == "a/tls").then(|| Secret { data: Some(data.into()), ..Secret::default() })
    }
}

fn read<T: serde::de::DeserializeOwned>(value: Value) -> T {
    apimachinery::object::typed(&value).unwrap()
}

fn input(listeners: Value, routes: Vec<Value>) -> Input {
    let gateway = json!({"metadata": {"namespace": "a", "name": "gateway", "generation": 3},
        "spec": {"gatewayClassName": "isopod", "listeners": listeners}});
    let namespace = |name: &str| (name.to_owned(), HashMap::from([("name".to_owned(), name.to_owned())]));
    Input {
        classes: vec![read(json!({"metadata": {"name": "isopod"}, "spec": {"controllerName": CONTROLLER}}))],
        gateways: vec![read(gateway)],
        routes: routes.into_iter().map(read).collect(),
        grants: vec![],
        namespaces: ["a", "b"].map(namespace).into(),
        addresses: vec!["192.0.2.1".into()],
        http_port: 80,
        https_port: 443,
        own_addresses: false,
        ..Input::default()
    }
}

/// A route of namespace `a` to `a/web`; `spec` replaces members of its spec.
fn route(spec: Value) -> Value {
    let mut route = json!({"metadata": {"namespace": "a", "name": "route", "generation": 5}, "spec": {
        "parentRefs": [{"name": "gateway"}], "rules": [{"backendRefs": [{"name": "web", "port": 8080}]}]}});
    for (member, value) in spec.as_object().unwrap() {
        route["spec"][member] = value.clone();
    }
    route
}

/// `Accepted=Reason ResolvedRefs=Reason …`, with `!` before false conditions.
fn shown(conditions: &Value) -> String {
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let one = |c: &Value| {
        let not = if c["status"] == "True" { "" } else { "!" };
        format!("{not}{}={}", text(&c["type"]), text(&c["reason"]))
    };
    conditions.as_array().into_iter().flatten().map(one).collect::<Vec<_>>().join(" ")
}

fn status<'a>(attached: &'a Attached, resource: &str) -> &'a Value {
    &attached.statuses.iter().find(|s| s.resource == resource).unwrap().status
}

fn takes(attached: &Attached, secure: bool, host: &str, path: &str) -> bool {
    let (method, headers) = (http::Method::GET, http::HeaderMap::new());
    let port = if secure { 443 } else { 80 };
    let seen = RequestView { secure, port, host, path, query: "", method: &method, headers: &headers };
    attached.rules.shared.find(&seen, false).is_some()
}

#[test]
fn a_route_is_served_and_says_so() {
    let plain = json!([{"name": "http", "port": 80, "protocol": "HTTP"}]);
    let input = input(plain, vec![route(json!({}))]);
    let attached = attach(&input, &Api);
    assert_eq!(shown(&status(&attached, "gatewayclasses")["conditions"]), "Accepted=Accepted");
    let features = status(&attached, "gatewayclasses")["supportedFeatures"].as_array().unwrap();
    assert!(
        features.contains(&json!({"name": "HTTPRouteCORS"}))
            && !features.contains(&json!({"name": "HTTPRouteRetry"}))
    );
    assert!(features.contains(&json!({"name": "GRPCRouteRequestHeaderModifier"})));
    assert!(features.is_sorted_by_key(|feature| feature["name"].as_str()));
    let gateway = status(&attached, "gateways");
    assert_eq!(shown(&gateway["conditions"]), "Accepted=Accepted Programmed=Programmed");
    assert_eq!(gateway["conditions"][0]["observedGeneration"], 3);
    assert_eq!(gateway["addresses"], json!([{"type": "IPAddress", "value": "192.0.2.1"}]));
    assert_eq!(gateway["listeners"][0]["attachedRoutes"], 1);
    assert_eq!(
        shown(&gateway["listeners"][0]["conditions"]),
        "Accepted=Accepted !Conflicted=NoConflicts ResolvedRefs=ResolvedRefs Programmed=Programmed"
    );
    let parent = &status(&attached, "httproutes")["parents"][0];
    assert_eq!(parent["parentRef"], json!({"name": "gateway"}));
    assert_eq!(shown(&parent["conditions"]), "Accepted=Accepted ResolvedRefs=ResolvedRefs");
    assert!(takes(&attached, false, "any.test", "/x") && !takes(&attached, true, "any.test", "/x"));
    assert_eq!(input.services(), ["a/gateway-isopod", "a/web"]);
}

#[test]
fn routes_that_cannot_be_served_say_why() {
    let listeners = json!([
        {"name": "http", "port": 80, "protocol": "HTTP", "hostname": "*.a.test"},
        {"name": "closed", "port": 80, "protocol": "HTTP", "hostname": "b.test",
            "allowedRoutes": {"namespaces": {"from": "Selector", "selector": {"matchLabels": {"name": "b"}}}}},
    ]);
    let backend = |reference: Value| json!({"rules": [{"backendRefs": [reference]}]});
    for (spec, want) in [
        (json!({}), "Accepted=Accepted ResolvedRefs=ResolvedRefs"),
        (json!({"hostnames": ["x.a.test"]}), "Accepted=Accepted ResolvedRefs=ResolvedRefs"),
        (json!({"hostnames": ["c.test"]}), "!Accepted=NoMatchingListenerHostname ResolvedRefs=ResolvedRefs"),
        (
            json!({"parentRefs": [{"name": "gateway", "sectionName": "none"}]}),
            "!Accepted=NoMatchingParent ResolvedRefs=ResolvedRefs",
        ),
        (
            json!({"parentRefs": [{"name": "gateway", "sectionName": "closed"}]}),
            "!Accepted=NotAllowedByListeners ResolvedRefs=ResolvedRefs",
        ),
        (backend(json!({"name": "none", "port": 8080})), "Accepted=Accepted !ResolvedRefs=BackendNotFound"),
        (backend(json!({"name": "web", "port": 1})), "Accepted=Accepted !ResolvedRefs=BackendNotFound"),
        (
            backend(json!({"name": "web", "kind": "Other", "port": 1})),
            "Accepted=Accepted !ResolvedRefs=InvalidKind",
        ),
        (
            backend(json!({"name": "web", "namespace": "b", "port": 8080})),
            "Accepted=Accepted !ResolvedRefs=RefNotPermitted",
        ),
        (
            json!({"rules": [{"filters": [{"type": "ExtensionRef"}]}]}),
            "!Accepted=UnsupportedValue ResolvedRefs=ResolvedRefs",
        ),
    ] {
        let attached = attach(&input(listeners.clone(), vec![route(spec.clone())]), &Api);
        let parents = &status(&attached, "httproutes")["parents"];
        assert_eq!(shown(&parents[0]["conditions"]), want, "{spec}");
    }
    // A parent of another controller gets no status from us, and its existing status is kept.
    let mut other = route(json!({"parentRefs": [{"name": "other"}]}));
    other["status"] = json!({"parents": [{"controllerName": "example.com/other"}]});
    assert!(
        !attach(&input(listeners, vec![other]), &Api).statuses.iter().any(|s| s.resource == "httproutes")
    );
}

#[test]
fn references_to_other_namespaces_need_a_grant() {
    let tls = json!([{"name": "https", "port": 443, "protocol": "HTTPS",
        "tls": {"certificateRefs": [{"name": "tls", "namespace": "a"}]}}]);
    let far = route(json!({"rules": [{"backendRefs": [{"name": "web", "namespace": "b", "port": 8080}]}]}));
    let grant = |kind: &str, to: Value| {
        read(json!({"metadata": {"namespace": "b", "name": "grant"}, "spec": {
            "from": [{"group": "gateway.networking.k8s.io", "kind": kind, "namespace": "a"}], "to": [to]}}))
    };
    for (grants, want) in [
        (vec![], "RefNotPermitted"),
        (vec![grant("HTTPRoute", json!({"group": "", "kind": "Service"}))], "ResolvedRefs"),
        (vec![grant("HTTPRoute", json!({"group": "", "kind": "Service", "name": "web"}))], "ResolvedRefs"),
        (vec![grant("HTTPRoute", json!({"group": "", "kind": "Service", "name": "x"}))], "RefNotPermitted"),
        (vec![grant("HTTPRoute", json!({"group": "", "kind": "Secret"}))], "RefNotPermitted"),
        (vec![grant("Gateway", json!({"group": "", "kind": "Service"}))], "RefNotPermitted"),
    ] {
        let input = Input { grants, ..input(tls.clone(), vec![far.clone()]) };
        let attached = attach(&input, &Api);
        assert_eq!(status(&attached, "httproutes")["parents"][0]["conditions"][1]["reason"], want);
        assert!(takes(&attached, true, "a.test", "/"));
    }
}

#[test]
fn listeners_say_what_is_wrong_with_them() {
    let certificate = |name: &str, namespace: &str| {
        json!({"name": "l", "port": 443, "protocol": "HTTPS",
            "tls": {"certificateRefs": [{"name": name, "namespace": namespace}]}})
    };
    let kinds = |kinds: Value| json!({"name": "l", "port": 80, "protocol": "HTTP", "allowedRoutes": {"kinds": kinds}});
    for (listener, want, attached_routes) in [
        (certificate("tls", "a"), "", 1),
        (certificate("none", "a"), "!ResolvedRefs=InvalidCertificateRef", 1),
        (certificate("tls", "b"), "!ResolvedRefs=RefNotPermitted", 1),
        (json!({"name": "l", "port": 81, "protocol": "HTTP"}), "!Accepted=PortUnavailable", 1),
        (json!({"name": "l", "port": 80, "protocol": "SCTP"}), "!Accepted=UnsupportedProtocol", 0),
        (json!({"name": "l", "port": 80, "protocol": "TCP"}), "!Accepted=PortUnavailable", 0),
        (kinds(json!([{"kind": "HTTPRoute"}])), "", 1),
        (kinds(json!([{"kind": "Invalid"}, {"kind": "HTTPRoute"}])), "!ResolvedRefs=InvalidRouteKinds", 1),
        (kinds(json!([{"kind": "Invalid"}])), "!ResolvedRefs=InvalidRouteKinds", 0),
    ] {
        let attached = attach(&input(json!([listener]), vec![route(json!({}))]), &Api);
        let status = &status(&attached, "gateways")["listeners"][0];
        let conditions = shown(&status["conditions"]);
        let wrong: Vec<&str> = conditions
            .split(' ')
            .filter(|c| c.starts_with('!') && !c.contains("Conflicted") && !c.contains("Programmed"))
            .collect();
        assert_eq!(wrong.join(" "), want, "{listener}");
        assert_eq!(status["attachedRoutes"], attached_routes, "{listener}");
        let served = takes(&attached, listener["protocol"] == "HTTPS", "a.test", "/");
        assert_eq!(served, want.is_empty(), "{listener}");
    }
    let twice =
        json!([{"name": "a", "port": 80, "protocol": "HTTP"}, {"name": "b", "port": 80, "protocol": "HTTP"}]);
    let attached = attach(&input(twice, vec![]), &Api);
    assert!(
        shown(&status(&attached, "gateways")["listeners"][1]["conditions"])
            .contains(" Conflicted=HostnameConflict")
    );
}

#[test]
fn a_route_gets_requests_to_hosts_that_its_listener_is_for_too() {
    for (listener, hosts, served, not_served) in [
        ("", json!(["a.test"]), &["a.test"][..], &["b.test"][..]),
        ("a.test", json!([]), &["a.test"], &["b.test"]),
        (
            "*.test",
            json!(["a.test", "b.c.test", "x.example"]),
            &["a.test", "b.c.test"],
            &["x.example", "c.test"],
        ),
        ("a.test", json!(["*.test"]), &["a.test"], &["b.test"]),
        ("*.a.test", json!(["*.test"]), &["x.a.test"], &["b.test"]),
    ] {
        let listeners = json!([{"name": "l", "port": 80, "protocol": "HTTP", "hostname": listener}]);
        let attached = attach(&input(listeners, vec![route(json!({"hostnames": hosts}))]), &Api);
        for (host, want) in served.iter().map(|h| (h, true)).chain(not_served.iter().map(|h| (h, false))) {
            assert_eq!(takes(&attached, false, host, "/"), want, "{listener:?} {hosts} {host}");
        }
    }
}

#[test]
fn a_gateway_with_parameters_is_not_accepted() {
    let mut input = input(json!([{"name": "l", "port": 80, "protocol": "HTTP"}]), vec![]);
    input.gateways[0] = read(json!({"metadata": {"namespace": "a", "name": "gateway"}, "spec": {
        "gatewayClassName": "isopod", "listeners": [{"name": "l", "port": 80, "protocol": "HTTP"}],
        "infrastructure": {"parametersRef": {"group": "", "kind": "ConfigMap", "name": "c"}}}}));
    let attached = attach(&input, &Api);
    let conditions = shown(&status(&attached, "gateways")["conditions"]);
    assert!(conditions.starts_with("!Accepted=InvalidParameters"), "{conditions}");
}

#[test]
fn gateways_with_addresses_of_their_own_do_not_share_routes_or_ports() {
    let mut input = input(json!([{"name": "l", "port": 80, "protocol": "HTTP"}]), vec![]);
    input.own_addresses = true;
    let own = |spec: Value| {
        let mut gateway = json!({"metadata": {"namespace": "a", "name": "own"}, "spec": {"gatewayClassName": "isopod",
            "listeners": [{"name": "l", "port": 8080, "protocol": "HTTP"}]}});
        for (member, value) in spec.as_object().unwrap() {
            gateway["spec"][member] = value.clone();
        }
        read(gateway)
    };
    input.gateways.push(own(json!({})));
    input.routes = vec![read(route(json!({"parentRefs": [{"name": "own"}]})))];
    let attached = attach(&input, &Api);
    let (method, headers) = (http::Method::GET, http::HeaderMap::new());
    let find = |port: u16| {
        let seen = RequestView {
            secure: false,
            port,
            host: "a.test",
            path: "/",
            query: "",
            method: &method,
            headers: &headers,
        };
        attached.rules.at(Some(([192, 0, 2, 200], 8080).into())).unwrap().0.find(&seen, false).is_some()
    };
    assert!(find(8080) && !find(80) && !takes(&attached, false, "a.test", "/"));
    let statuses: Vec<&Value> =
        attached.statuses.iter().filter(|s| s.resource == "gateways").map(|s| &s.status).collect();
    // The other has no service yet.
    assert_eq!(shown(&statuses[0]["conditions"]), "Accepted=Accepted !Programmed=AddressNotAssigned");
    assert_eq!(shown(&statuses[1]["conditions"]), "Accepted=Accepted Programmed=Programmed");
    assert_eq!(statuses[1]["addresses"], json!([{"type": "IPAddress", "value": "192.0.2.200"}]));
    for (addresses, want) in [
        (json!([{"type": "IPAddress"}]), "Accepted=Accepted Programmed=Programmed"),
        (json!([{"value": "192.0.2.200"}]), "Accepted=Accepted Programmed=Programmed"),
        (json!([{"value": "192.0.2.201"}]), "Accepted=Accepted !Programmed=AddressNotUsable"),
        (json!([{"type": "Hostname", "value": "a"}]), "!Accepted=UnsupportedAddress Programmed=Programmed"),
    ] {
        input.gateways[1] = own(json!({"addresses": addresses}));
        let attached = attach(&input, &Api);
        let status = &attached.statuses.iter().rfind(|s| s.resource == "gateways").unwrap().status;
        assert_eq!(shown(&status["conditions"]), want, "{addresses}");
    }
}

#[test]
fn grpc_routes_are_served_like_http_routes() {
    let rules = json!([{"matches": [{"method": {"service": "a.Echo", "method": "Say"}}],
        "backendRefs": [{"name": "web", "port": 8080}]}]);
    for (kinds, accepted) in [(json!([]), true), (json!([{"kind": "HTTPRoute"}]), false)] {
        let listener =
            json!({"name": "l", "port": 80, "protocol": "HTTP", "allowedRoutes": {"kinds": kinds}});
        let mut input = input(json!([listener]), vec![]);
        input.routes.push(grpc::as_http(read(route(json!({"rules": rules})))));
        let attached = attach(&input, &Api);
        let conditions = shown(&status(&attached, "grpcroutes")["parents"][0]["conditions"]);
        let want = if accepted { "Accepted=Accepted" } else { "!Accepted=NotAllowedByListeners" };
        assert_eq!(conditions, format!("{want} ResolvedRefs=ResolvedRefs"));
        assert_eq!(takes(&attached, false, "a.test", "/a.Echo/Say"), accepted);
        assert!(!takes(&attached, false, "a.test", "/a.Echo/Other"));
    }
}

/// Adds a Gateway `NAMESPACE/g` made in `year`, and its route that redirects `path` to the host `NAMESPACE`.
fn add_tenant(input: &mut Input, namespace: &str, year: u32, listener: &str, hosts: Value, path: &str) {
    let metadata =
        json!({"namespace": namespace, "name": "g", "creationTimestamp": format!("{year}-01-01T00:00:00Z")});
    input.gateways.push(read(json!({"metadata": metadata, "spec": {"gatewayClassName": "isopod",
        "listeners": [{"name": "l", "port": 80, "protocol": "HTTP", "hostname": listener}]}})));
    let redirect = json!({"type": "RequestRedirect", "requestRedirect": {"hostname": namespace}});
    input
        .routes
        .push(read(json!({"metadata": metadata, "spec": {"parentRefs": [{"name": "g"}], "hostnames": hosts,
        "rules": [{"matches": [{"path": {"value": path}}], "filters": [redirect]}]}})));
}

/// The host that a request is redirected to, `backend`, `500` or `404`.
fn outcome(attached: &Attached, host: &str, path: &str) -> String {
    let (method, headers) = (http::Method::GET, http::HeaderMap::new());
    let seen =
        RequestView { secure: false, port: 80, host, path, query: "", method: &method, headers: &headers };
    let Some(rule) = attached.rules.shared.find(&seen, false) else { return "404".into() };
    let redirect = rule.action.filters.redirect.as_ref().and_then(|redirect| redirect.host.clone());
    redirect.unwrap_or_else(|| if rule.action.target().is_some() { "backend" } else { "500" }.into())
}

fn has_conflict(attached: &Attached, namespace: &str) -> bool {
    let own = attached.statuses.iter().filter(|status| status.namespace == namespace);
    own.map(|status| status.status.to_string()).any(|status| status.contains("HostnameConflict"))
}

#[test]
fn gateways_that_share_addresses_cannot_take_each_others_hosts() {
    let (none, shop) = (json!([]), json!(["shop.test"]));
    // The hosts of the listener and of the route, of the older and of the younger Gateway.
    for (older, younger, conflict) in [
        (("shop.test", &none), ("shop.test", &none), true),
        (("shop.test", &none), ("", &shop), true),
        (("shop.test", &none), ("*.test", &shop), true),
        (("*.test", &none), ("shop.test", &none), true),
        (("", &shop), ("shop.test", &none), true),
        (("", &shop), ("", &shop), true),
        (("", &none), ("", &none), true),
        (("shop.test", &none), ("*.test", &none), false),
        (("shop.test", &none), ("", &none), false),
    ] {
        for own_addresses in [false, true] {
            let mut input = Input { own_addresses, ..input(json!([]), vec![]) };
            add_tenant(&mut input, "younger", 2021, younger.0, younger.1.clone(), "/api/login");
            add_tenant(&mut input, "older", 2020, older.0, older.1.clone(), "/api");
            let attached = attach(&input, &Api);
            let case = format!("{older:?} {younger:?} {own_addresses}");
            assert_eq!(outcome(&attached, "shop.test", "/api/login"), "older", "{case}");
            assert_eq!(has_conflict(&attached, "younger"), conflict && !own_addresses, "{case}");
            assert!(!has_conflict(&attached, "older"), "{case}");
            assert!(conflict || outcome(&attached, "other.test", "/api/login") == "younger", "{case}");
        }
    }
}

#[test]
fn a_host_is_taken_neither_by_an_edit_nor_from_an_ingress() {
    let mut input = input(json!([]), vec![]);
    add_tenant(&mut input, "edited", 2020, "shop.test", json!([]), "/");
    add_tenant(&mut input, "owner", 2021, "shop.test", json!([]), "/");
    for gateway in &mut input.gateways {
        let accepted = json!({"type": "Accepted", "status": "True", "observedGeneration": 1});
        gateway.status = json!({"listeners": [{"name": "l", "conditions": [accepted]}]});
        gateway.metadata.generation = if gateway.metadata.namespace == "edited" { 2 } else { 1 };
    }
    assert_eq!(outcome(&attach(&input, &Api), "shop.test", "/"), "owner");
    input.ingress_claims.add("shop.test", "other", "2019-01-01T00:00:00Z");
    let attached = attach(&input, &Api);
    assert!(outcome(&attached, "shop.test", "/") == "404" && has_conflict(&attached, "owner"));
}

#[test]
fn requests_for_a_route_with_an_unsupported_filter_fail_and_go_to_no_broader_one() {
    let set = |name: &str, value: &str| json!({"type": "RequestHeaderModifier", "requestHeaderModifier": {"set": [{"name": name, "value": value}]}});
    for filter in [
        json!({"type": "ExtensionRef"}),
        json!({"type": "ExternalAuth"}),
        set("Content-Length", "0"),
        set("X-User", "a\nb"),
    ] {
        let guarded =
            route(json!({"rules": [{"matches": [{"path": {"value": "/admin"}}], "filters": [filter],
            "backendRefs": [{"name": "web", "port": 8080}]}]}));
        let listeners = json!([{"name": "l", "port": 80, "protocol": "HTTP"}]);
        let attached = attach(&input(listeners, vec![route(json!({})), guarded]), &Api);
        assert_eq!(
            ["/", "/admin"].map(|path| outcome(&attached, "a.test", path)),
            ["backend", "500"],
            "{filter}"
        );
    }
}

#[test]
fn a_listener_that_is_to_validate_clients_is_not_served() {
    let validation = json!({"validation": {"caCertificateRefs": [{"name": "ca"}]}});
    for (frontend, served) in [
        (json!({"default": validation}), false),
        (json!({"default": {}, "perPort": [{"port": 443, "tls": validation}]}), false),
        (json!({"default": validation, "perPort": [{"port": 443, "tls": {}}]}), true),
    ] {
        let listener = json!({"name": "l", "port": 443, "protocol": "HTTPS", "tls": {"certificateRefs": [{"name": "tls"}]}});
        let mut input = input(json!([listener]), vec![route(json!({}))]);
        input.gateways[0].spec.tls = json!({"frontend": frontend});
        assert_eq!(takes(&attach(&input, &Api), true, "a.test", "/"), served, "{frontend}");
    }
}

#[test]
fn a_route_beyond_the_budget_is_not_accepted_and_its_paths_do_not_go_to_a_broader_route() {
    let costly = |n| json!({"path": {"type": "RegularExpression", "value": format!("/admin/{n}(a)(b)(c)(d)(e)(f)(g)(h)x{{4000}}")}});
    let matches: Vec<Value> = (0..128).map(costly).collect();
    let mut large =
        route(json!({"rules": [{"matches": matches, "backendRefs": [{"name": "web", "port": 8080}]}]}));
    large["metadata"]["name"] = json!("large");
    let listeners = json!([{"name": "http", "port": 80, "protocol": "HTTP"}]);
    let attached = attach(&input(listeners, vec![route(json!({})), large]), &Api);

    let status = &attached.statuses.iter().find(|status| status.name == "large").unwrap().status;
    assert!(shown(&status["parents"][0]["conditions"]).starts_with("!Accepted"));
    assert!(status.to_string().contains("exceed the budget of 32 MiB"), "{status}");

    let headers = http::HeaderMap::new();
    for (path, is_forwarded) in [("/admin/1", false), ("/other", true)] {
        let request = RequestView {
            secure: false,
            port: 80,
            host: "a.test",
            path,
            query: "",
            method: &http::Method::GET,
            headers: &headers,
        };
        assert_eq!(attached.rules.shared.forwards(&request, false), is_forwarded, "{path}");
    }
}
