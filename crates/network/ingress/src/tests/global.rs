//! The restrictions in ingress-nginx's ConfigMap.

use super::*;
use crate::config::global;

const FAR: (&str, &str) = ("whitelist-source-range", "192.0.2.0/24");

fn config_map(namespace: &str, data: &[(&str, &str)]) -> ConfigMap {
    let data: HashMap<&str, &str> = data.iter().copied().collect();
    let metadata = json!({"namespace": namespace, "name": "map", "labels": {global::LABEL: "ingress-nginx"}});
    apimachinery::object::typed(&json!({"metadata": metadata, "data": data})).unwrap()
}

/// The status of a request, and the reasons of the warnings.
async fn visit(maps: &[ConfigMap], named: Option<&str>, annotations: &[(&str, &str)]) -> String {
    let (running, mut api) = with_backend().await;
    let (login, _heads) = scripted(|_| empty_response("401", "")).await;
    api.serve("auth/login", Value::Null, &[login]);
    api.settings.nginx_config_maps.extend(named.map(str::to_owned));

    let mut ingresses = vec![annotated("a", json!([path("/", "one")]), annotations)];
    global::apply(maps, &mut api.settings, &mut ingresses);
    let reasons = running.apply(ingresses, &api);
    format!("{} {reasons}", status(&running.get("a.test", "/", "").await))
}

#[tokio::test]
async fn global_restrictions_are_enforced_or_close_the_ingress() {
    let login = ("global-auth-url", "http://login.auth.svc/");
    let near = ("allowlist-source-range", "127.0.0.1");
    for (data, annotations, want) in [
        (&[FAR][..], &[][..], "403 "),
        (&[FAR], &[near], "200 "),
        (&[FAR], &[("whitelist-source-range", "")], "403 "),
        (&[("block-cidrs", "127.0.0.0/8")], &[near, ("denylist-source-range", "192.0.2.1")], "403 "),
        (&[login], &[("enable-global-auth", "true")], "401 "),
        (&[login], &[("enable-global-auth", "false")], "200 "),
        (&[("force-ssl-redirect", "true")], &[], "308 "),
        (&[("enable-modsecurity", "false"), ("use-gzip", "true")], &[], "200 GlobalRestrictions"),
        (&[("block-user-agents", "~*bot")], &[], "503 AccessNotEnforceable"),
        (&[(global::SEVERAL_ORIGINALS, "a/map,b/map")], &[], "503 AccessNotEnforceable"),
        (&[("block-cidrs", "office")], &[], "503 AccessNotEnforceable"),
        (&[near, ("use-forwarded-headers", "true")], &[], "503 AccessNotEnforceable GlobalRestrictions"),
    ] {
        let outcome = visit(&[config_map("own", data)], Some("own/map"), annotations).await;
        assert_eq!(outcome, want, "{data:?} {annotations:?}");
    }
}

#[tokio::test]
async fn only_a_config_map_of_the_administrator_applies() {
    for (namespaces, named, want) in [
        (&["ingress-nginx"][..], None, "403 GlobalRestrictions"),
        (&["ingress-nginx"], Some("none"), "200 "),
        (&["tenant"], None, "200 GlobalRestrictions"),
        (&["ingress-nginx", "kube-system"], None, "503 AccessNotEnforceable"),
        (&["ingress-nginx", "kube-system"], Some("kube-system/map"), "403 "),
        (&[], Some("deleted/map"), "503 AccessNotEnforceable"),
    ] {
        let maps: Vec<ConfigMap> = namespaces.iter().map(|namespace| config_map(namespace, &[FAR])).collect();
        assert_eq!(visit(&maps, named, &[]).await, want, "{namespaces:?} {named:?}");
    }
}

#[tokio::test]
async fn a_global_snippet_closes_ingresses_only_if_it_may_restrict_access() {
    for (snippet, want) in [
        ("proxy_cache_path /tmp keys_zone=a:1m; map $status $logged { default 1; } gzip on;", "200"),
        ("more_set_headers 'X-Frame-Options: DENY';", "200 GlobalRestrictions"),
        ("more_set_headers 'X-Internal:';", "503"),
        ("gzip on; deny all;", "503"),
        ("if ($http_x) { return 403; }", "503"),
        ("proxy_set_header X-User '';", "503"),
        ("gzip on", "503"),
    ] {
        let outcome = visit(&[config_map("ingress-nginx", &[("http-snippet", snippet)])], None, &[]).await;
        assert!(outcome.starts_with(want), "{snippet}: {outcome}");
    }
}
