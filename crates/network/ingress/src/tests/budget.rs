//! What becomes of Ingresses that would cost too much, and of their neighbours.

use super::*;

fn with_service() -> Api {
    let mut api = Api::default();
    api.serve("one", Value::Null, &[]);
    api.serve("other/one", Value::Null, &[]);
    api
}

fn many_paths(count: usize, text: impl Fn(usize) -> String) -> Value {
    (0..count).map(|number| path(&text(number), "one")).collect()
}

fn is_served(table: &Table, path: &str) -> bool {
    table.routes.find("a.test", path).unwrap().backend.is_some()
}

#[test]
fn a_thousand_ordinary_expressions_are_served_and_costly_ones_are_not() {
    for (end, want) in [("(/|$)(.*)", ""), ("([a-z]{1,900})?", "TooLarge"), ("x{999}{999}", "TooLarge")] {
        let paths = many_paths(1000, |number| format!("/api/v1/service-{number}{end}"));
        let table = make(&[annotated("a", paths, &[("use-regex", "true")])], &with_service(), false);
        assert_eq!(reasons(&table), want, "{end}");
        assert_eq!(is_served(&table, "/api/v1/service-7/x"), want.is_empty(), "{end}");
    }
}

#[test]
fn a_refused_ingress_leaves_neither_restricted_paths_nor_plain_http_to_its_neighbour() {
    let paths = many_paths(17_000, |number| format!("/admin/{number}/secret"));
    let mut large = annotated("a", paths, &[("whitelist-source-range", "192.0.2.1")]);
    large.spec.as_mut().unwrap().tls = apimachinery::object::typed(&json!([{"hosts": ["a.test"]}])).unwrap();
    let ingresses = [large, annotated("b", json!([path("/", "one"), path("/admin/7", "one")]), &[])];

    let mut api = with_service();
    let table = make(&ingresses, &api, false);
    assert_eq!(reasons(&table), "TooLarge");
    assert!(!is_served(&table, "/admin/7/secret"));
    assert!(is_served(&table, "/shop"));
    assert!(table.routes.site("a.test").has_tls);

    api.settings.budget_factor = 2;
    assert!(is_served(&make(&ingresses, &api, false), "/admin/7/secret"));
}

#[test]
fn a_refused_wildcard_still_sends_the_hosts_below_it_to_https() {
    let paths = many_paths(17_000, |number| format!("/{number}"));
    let spec =
        json!({"rules": [{"host": "*.test", "http": {"paths": paths}}], "tls": [{"hosts": ["*.test"]}]});
    let ingresses = [ingress("a", spec), annotated("b", json!([path("/", "one")]), &[])];

    let table = make(&ingresses, &with_service(), false);
    assert_eq!(reasons(&table), "TooLarge");
    assert!(table.routes.site("a.test").has_tls);
}

#[test]
fn thousands_of_hosts_with_a_tls_section_each_are_served() {
    let hosts = (0..4000).map(|number| format!("shop-{number}.test"));
    let rules: Value =
        hosts.clone().map(|host| json!({"host": host, "http": {"paths": [path("/", "one")]}})).collect();
    let tls: Value = hosts.map(|host| json!({"hosts": [host]})).collect();

    let table = make(&[ingress("a", json!({"rules": rules, "tls": tls}))], &with_service(), false);
    assert_eq!(reasons(&table), "");
    assert!(table.routes.site("shop-3999.test").has_tls);
}

#[test]
fn a_full_namespace_loses_its_last_ingresses_and_others_lose_nothing() {
    let mut api = with_service();
    let users = format!("ann:{{PLAIN}}secret\n#{}", "x".repeat(1_000_000));
    api.secrets.insert("ns/users".into(), secret(&[("auth", &users)]));
    let login = |name: usize| {
        annotated(&name.to_string(), json!([path(&format!("/{name}"), "one")]), &[("auth-secret", "users")])
    };
    let mut ingresses: Vec<Ingress> = (10..79).map(login).collect();
    let mut foreign = annotated("z", json!([path("/z", "one")]), &[]);
    foreign.metadata.namespace = Some("other".into());
    ingresses.push(foreign);

    let table = make(&ingresses, &api, false);
    let refused = table.warnings.iter().filter(|warning| warning.reason == "TooLarge");
    assert_eq!(refused.map(|warning| warning.ingress.as_str()).collect::<Vec<_>>(), ["ns/77", "ns/78"]);
    assert_eq!(["/10", "/78", "/z"].map(|path| is_served(&table, path)), [true, false, true]);
}

#[test]
fn unsupported_expressions_do_not_close_the_other_paths() {
    let paths = many_paths(200, |number| if number == 0 { "/shop".into() } else { format!("/(?!{number})") });
    let table = make(&[annotated("a", paths, &[("use-regex", "true")])], &with_service(), false);
    assert!(is_served(&table, "/shop"));
}
