use k8s_openapi::api::core::v1::Secret;
use serde::de::DeserializeOwned;

use super::*;
use crate::CONTROLLER;
use crate::config::certificates::{ISSUED, hash};

const HOST: &str = "console.lab.lan";
const NOW: i64 = 1_900_000_000;

fn read<T: DeserializeOwned>(value: Value) -> T {
    apimachinery::object::typed(&value).unwrap()
}

/// A cluster with one server and nothing else, whose private CA has not been used yet.
fn fresh() -> Survey {
    let proxy = json!({"metadata": {}, "addressType": "IPv4",
        "endpoints": [{"addresses": ["192.0.2.1"], "nodeName": "nas"}], "ports": [{"name": "https", "port": 443}]});
    let overview = read(json!({"privateNames": {"awaitsFirstUse": true}}));
    Survey {
        classes: vec![read(json!({"metadata": {"name": "isopod"}, "spec": {"controller": CONTROLLER}}))],
        proxies: vec![read(proxy)],
        server_names: read(json!({"data": {"names": "nas.lan\n"}})),
        certificates: SiteCertificates { own: None, overview },
        ..Survey::default()
    }
}

fn certificate(namespace: &str, name: &str) -> Secret {
    let made = rcgen::generate_simple_self_signed([name.to_owned()]).unwrap();
    let data = [("tls.crt", made.cert.pem()), ("tls.key", made.signing_key.serialize_pem())];
    let data = data.map(|(key, pem)| (key.to_owned(), k8s_openapi::ByteString(pem.into_bytes())));

    let secret = json!({"metadata": {"namespace": namespace, "name": "tls"}, "type": "kubernetes.io/tls"});
    Secret { data: Some(data.into()), ..read(secret) }
}

/// An object of the tenant `shop`.
fn of_shop<T: DeserializeOwned>(kind: &str, spec: Value) -> T {
    read(json!({"kind": kind, "metadata": {"namespace": "shop", "name": "web"}, "spec": spec}))
}

/// Why the console is refused at `host` after `change`, or `allowed`.
fn verdict(host: &str, change: impl FnOnce(&mut Survey)) -> String {
    let mut survey = fresh();
    change(&mut survey);
    survey.check(host, NOW).map_or_else(|error| error.to_string(), |()| "allowed".to_owned())
}

#[track_caller]
fn assert_verdict(want: &str, change: impl FnOnce(&mut Survey)) {
    let verdict = verdict(HOST, change);
    assert!(verdict.contains(want), "{verdict}");
}

#[test]
fn only_a_plain_host_name_is_accepted() {
    assert_eq!(parse_host("Console.Home.Arpa.").unwrap(), "console.home.arpa");

    for text in
        ["", "console", "*.lan", "192.0.2.1", "https://a.lan", "a.lan:443", "a.lan/x", "a_b.lan", "a.lan.."]
    {
        assert!(parse_host(text).is_err(), "{text}");
    }
    assert!(parse_host("web.shop.svc.cluster.local").is_err());
}

#[test]
fn the_stored_ingress_keeps_its_form() {
    let stored = json!({"apiVersion": "networking.k8s.io/v1", "kind": "Ingress",
        "metadata": {"namespace": "kube-system", "name": "isopod-console"},
        "spec": {"ingressClassName": "isopod", "tls": [{"hosts": [HOST], "secretName": "isopod-console-tls"}],
            "rules": [{"host": HOST, "http": {"paths": [{"path": "/", "pathType": "Prefix",
                "backend": {"resource": {"apiGroup": "isopod.io", "kind": "Console", "name": "console"}}}]}}]}});

    assert_eq!(manifest(HOST, "isopod"), stored);
    assert_eq!(host(&read(stored)), Some(HOST));
}

#[test]
fn publishing_needs_a_proxy_that_holds_its_ports() {
    assert_verdict("allowed", |_| {});
    assert_verdict("--disable", |survey| survey.classes.clear());
    assert_verdict("no server runs", |survey| survey.proxies.clear());

    let rival = of_shop("Service", json!({"externalIPs": ["192.0.2.1"], "ports": [{"port": 443}]}));
    assert_verdict("go to service shop/web instead", |survey| survey.services.push(rival));
}

#[test]
fn the_released_announcement_of_a_proxy_allows_publishing() {
    let stored: Value =
        serde_json::from_str(include_str!("../../released/proxy-endpoint-slice.json")).unwrap();
    assert_eq!(verdict(HOST, |survey| survey.proxies = vec![read(stored)]), "allowed");
}

#[test]
fn a_host_that_is_in_use_is_refused() {
    for spec in [json!({"rules": [{"host": HOST}]}), json!({"tls": [{"hosts": [HOST]}]})] {
        assert_verdict("Ingress shop/web already", |survey| survey.ingresses.push(of_shop("Ingress", spec)));
    }
    for (kind, spec) in
        [("Gateway", json!({"listeners": [{"hostname": HOST}]})), ("TLSRoute", json!({"hostnames": [HOST]}))]
    {
        assert_verdict(&format!("{kind} shop/web already"), |survey| {
            survey.gateway_objects.push(of_shop(kind, spec))
        });
    }

    let assignment = read(json!({"ingress.isopod.local/acme-hosts": format!("{HOST}=shop")}));
    assert_verdict("to namespace shop", |survey| survey.classes[0].metadata.annotations = assignment);
    assert!(verdict("nas.lan", |_| {}).contains("is a name of a server"));

    let wildcard = of_shop("Ingress", json!({"rules": [{"host": "*.lab.lan"}]}));
    assert_verdict("allowed", |survey| survey.ingresses.push(wildcard));
}

#[test]
fn a_host_is_refused_if_a_tenant_holds_a_certificate_that_covers_it() {
    for (namespace, name, want) in [
        ("shop", HOST, "Secret shop/tls has a certificate"),
        ("shop", "*.lab.lan", "Secret shop/tls has a certificate"),
        ("shop", "shop.lab.lan", "allowed"),
        ("kube-system", "*.lab.lan", "allowed"),
    ] {
        assert_verdict(want, |survey| survey.tls_secrets.push(certificate(namespace, name)));
    }
}

#[test]
fn a_tenant_cannot_keep_publishing_from_being_repeated() {
    assert_verdict("allowed", |survey| {
        survey.ingresses =
            vec![read(manifest(HOST, "isopod")), of_shop("Ingress", json!({"rules": [{"host": HOST}]}))];
        survey.tls_secrets.push(certificate("shop", HOST));
    });
}

#[test]
fn a_host_needs_an_issuer_or_a_certificate() {
    let public = "console.example.org";
    assert!(fresh().certificates.needs_new_ca(HOST, NOW));
    assert!(verdict(public, |_| {}).ends_with("isopod private-ca --widen console.example.org"));

    let with_acme =
        |survey: &mut Survey| survey.certificates.overview = read(json!({"privateNames": {"hasAcme": true}}));
    assert_eq!(verdict(public, with_acme), "allowed");
    assert_verdict("isopod private-ca --widen", with_acme);

    assert_eq!(
        verdict(public, |survey| survey.certificates.own = Some(certificate(NAMESPACE, public))),
        "allowed"
    );
}

#[test]
fn only_a_certificate_that_isopod_has_issued_makes_way_for_another_host() {
    let mut secret = certificate(NAMESPACE, "earlier.lan");
    assert_verdict("kubectl delete secret", |survey| survey.certificates.own = Some(secret.clone()));

    let issued = hash(&secret.data.as_ref().unwrap()["tls.crt"].0);
    secret.metadata.annotations = read(json!({ISSUED: issued}));
    assert_verdict("allowed", |survey| survey.certificates.own = Some(secret));
}

#[test]
fn only_a_password_or_a_range_on_the_consoles_own_ingress_restricts_its_visitors() {
    for (namespace, key, value, restricts) in [
        (NAMESPACE, "allowlist-source-range", "192.0.2.0/24", true),
        (NAMESPACE, "denylist-source-range", "192.0.2.0/24", true),
        (NAMESPACE, "auth-secret", "users", true),
        (NAMESPACE, "auth-realm", "Home", false),
        ("shop", "auth-secret", "users", false),
    ] {
        let mut ingress = manifest(HOST, "isopod");
        ingress["metadata"]["namespace"] = namespace.into();
        ingress["metadata"]["annotations"] = json!({format!("ingress.isopod.local/{key}"): value});

        let survey = Survey { ingresses: vec![read(ingress)], ..fresh() };
        assert_eq!(survey.restricts_visitors(), restricts, "{namespace} {key}");
    }
}
