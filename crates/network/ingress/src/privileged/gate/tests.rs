use serde_json::{Value, json};

use super::*;
use crate::CONTROLLER;

const SECRETS: WatchId = 0;
const INGRESSES: WatchId = 1;
const CLASSES: WatchId = 2;
const GATEWAY_CLASSES: WatchId = 3;
const GATEWAYS: WatchId = 4;
const GRANTS: WatchId = 5;

fn object(key: &str, mut value: Value) -> Arc<Encoded> {
    let (namespace, name) = key.split_once('/').unwrap_or(("", key));
    value["metadata"]["namespace"] = json!(namespace);
    value["metadata"]["name"] = json!(name);
    Arc::new(Encoded::new(value.to_string().into(), 1, |_| vec![]).unwrap())
}

fn list(items: Vec<Arc<Encoded>>) -> SourceEvent {
    SourceEvent::Replace { items, resource_version: 1 }
}

fn opened() -> Box<dyn Gate> {
    let mut gate = new_gate();
    let resources = [
        ("", "secrets"),
        ("networking.k8s.io", "ingresses"),
        ("networking.k8s.io", "ingressclasses"),
        (GATEWAY_GROUP, "gatewayclasses"),
        (GATEWAY_GROUP, "gateways"),
        (GATEWAY_GROUP, "referencegrants"),
    ];
    for (watch, (group, plural)) in (0..).zip(resources) {
        assert!(gate.open(watch, &Resource::new(group, "v1", plural), &Selection::all()));
    }
    gate
}

/// Lists the secrets first, then `others` under their watches, and returns what the proxy received.
fn listed(gate: &mut dyn Gate, others: &[(WatchId, Arc<Encoded>)]) -> Events {
    let mut secrets = ["a/one", "a/two", "b/one"].map(|key| object(key, json!({}))).to_vec();
    secrets.push(object("a/token", json!({"type": "kubernetes.io/service-account-token"})));
    let mut received = gate.pass(SECRETS, list(secrets));
    let classes = [
        (CLASSES, object("own", json!({"spec": {"controller": CONTROLLER}}))),
        (GATEWAY_CLASSES, object("own", json!({"spec": {"controllerName": CONTROLLER}}))),
        (GATEWAY_CLASSES, object("other", json!({"spec": {"controllerName": "other"}}))),
    ];
    for watch in INGRESSES..=GRANTS {
        let items = others.iter().chain(&classes).filter(|(of, _)| *of == watch);
        received.extend(gate.pass(watch, list(items.map(|(_, object)| object.clone()).collect())));
    }
    received
}

fn show(events: &Events) -> Vec<String> {
    let show = |(watch, event): &(WatchId, SourceEvent)| match event {
        SourceEvent::Replace { items, .. } if *watch == SECRETS => {
            Some(format!("={}", items.iter().map(|item| item.key()).collect::<String>()))
        }
        SourceEvent::Applied(object) => Some(format!("+{}", object.key())),
        SourceEvent::Deleted(object) => Some(format!("-{}", object.key())),
        _ => None,
    };
    events.iter().filter_map(show).collect()
}

fn ingress(class: &str, secret: &str, login: &str) -> (WatchId, Arc<Encoded>) {
    let value = json!({"metadata": {"annotations": {"nginx.ingress.kubernetes.io/auth-secret": login}},
        "spec": {"ingressClassName": class, "tls": [{"secretName": secret}]}});
    (INGRESSES, object("a/web", value))
}

fn gateway(class: &str, reference: Value) -> (WatchId, Arc<Encoded>) {
    let listener = json!({"tls": {"certificateRefs": [reference]}});
    (GATEWAYS, object("a/web", json!({"spec": {"gatewayClassName": class, "listeners": [listener]}})))
}

#[test]
fn only_secrets_that_the_proxys_own_objects_name_are_shown() {
    let foreign = || gateway("own", json!({"namespace": "b", "name": "one"}));
    let grant = |key: &str, from: &str, name: Value| {
        let spec = json!({"from": [{"kind": "Gateway", "namespace": from}], "to": [{"kind": "Secret", "name": name}]});
        (GRANTS, object(key, json!({"spec": spec})))
    };
    for (case, objects, want) in [
        ("nothing", vec![], "="),
        ("tls", vec![ingress("own", "one", "")], "=a/one"),
        ("annotation", vec![ingress("own", "", "two")], "=a/two"),
        ("annotation with namespace", vec![ingress("own", "", "a/two")], "=a/two"),
        ("another namespace", vec![ingress("own", "b/one", "b/one")], "="),
        ("another class", vec![ingress("other", "one", "two")], "="),
        ("token", vec![ingress("own", "token", "token")], "="),
        ("gateway", vec![gateway("own", json!({"name": "two"}))], "=a/two"),
        ("gateway of another class", vec![gateway("other", json!({"name": "two"}))], "="),
        ("no grant", vec![foreign()], "="),
        ("grant", vec![foreign(), grant("b/g", "a", Value::Null)], "=b/one"),
        ("grant of another secret", vec![foreign(), grant("b/g", "a", json!("two"))], "="),
        ("grant to others", vec![foreign(), grant("b/g", "c", Value::Null)], "="),
        ("grant to itself", vec![foreign(), grant("a/g", "a", Value::Null)], "="),
    ] {
        assert_eq!(show(&listed(&mut *opened(), &objects)), [want], "{case}");
    }
}

#[test]
fn credentials_for_acme_are_withheld_whoever_names_or_labels_them() {
    for (name, want) in
        [("isopod-acme-dns", "="), ("isopod-acme-account", "="), ("other", "=kube-system/other")]
    {
        let key = format!("kube-system/{name}");
        let labels = json!({crate::config::cluster_certificates::LABEL: "true"});
        let class = json!({"metadata": {"annotations": {"ingress.isopod.local/default-certificate": key}},
            "spec": {"controller": CONTROLLER}});
        let ingress = json!({"metadata": {"annotations": {"nginx.ingress.kubernetes.io/auth-secret": name}},
            "spec": {"ingressClassName": "own", "tls": [{"secretName": name}]}});

        let mut gate = opened();
        listed(
            &mut *gate,
            &[(INGRESSES, object("kube-system/web", ingress)), (CLASSES, object("second", class))],
        );
        let received = gate.pass(SECRETS, list(vec![object(&key, json!({"metadata": {"labels": labels}}))]));
        assert_eq!(format!("={}", show(&received).concat().trim_start_matches('+')), want);
    }
}

#[test]
fn a_secret_comes_before_the_ingress_that_names_it_and_goes_after() {
    let mut gate = opened();
    listed(&mut *gate, &[ingress("own", "one", "")]);
    let (_, changed) = ingress("own", "two", "");
    assert_eq!(show(&gate.pass(INGRESSES, SourceEvent::Applied(changed))), ["+a/two", "+a/web", "-a/one"]);
    assert!(gate.pass(SECRETS, SourceEvent::Deleted(object("a/one", json!({})))).is_empty());
    assert_eq!(show(&gate.pass(SECRETS, SourceEvent::Deleted(object("a/two", json!({}))))), ["-a/two"]);
}

#[test]
fn a_resource_that_is_never_listed_holds_secrets_up_only_for_a_while() {
    let mut gate = opened();
    assert!(gate.open(9, &Resource::new(GATEWAY_GROUP, "v1", "backendtlspolicies"), &Selection::all()));
    assert_eq!(show(&listed(&mut *gate, &[ingress("own", "one", "")])), [""; 0]);
    assert_eq!(show(&gate.stop_waiting()), ["=a/one"]);
}

#[test]
fn other_resources_and_events_are_refused() {
    let mut gate = opened();
    for (group, plural) in [("", "pods"), ("", "Secrets"), ("apps", "deployments"), ("x", "services")] {
        assert!(!gate.open(9, &Resource::new(group, "v1", plural), &Selection::all()), "{plural}");
    }
    let (_, web) = ingress("own", "", "");
    listed(&mut *gate, &[(INGRESSES, web.clone())]);
    let own = client::reference_to(&web, "networking.k8s.io/v1", "Ingress");
    let own = ObjectReference { resource_version: None, ..own };
    assert!(gate.may_report(&own));
    assert!(!gate.may_report(&ObjectReference { kind: Some("Node".into()), ..own }));
}

#[test]
fn the_private_ca_is_withheld_even_from_an_ingress_that_names_it() {
    for (kind, is_shown) in [("Opaque", true), (crate::private_ca::SECRET_TYPE, false)] {
        let mut gate = opened();
        listed(&mut *gate, &[ingress("own", "ca", "ca")]);
        let received = gate.pass(SECRETS, SourceEvent::Applied(object("a/ca", json!({"type": kind}))));
        assert_eq!(!received.is_empty(), is_shown, "{kind}");
    }
}

#[test]
fn only_an_administrator_can_show_the_proxy_a_certificate_for_all_namespaces() {
    let labelled = json!({"metadata": {"labels": {cluster_certificates::LABEL: "true"}}});
    let naming = |controller: &str, secret: &str| {
        json!({"metadata": {"annotations": {"ingress.isopod.local/default-certificate": secret}},
            "spec": {"controller": controller}})
    };
    let classes = [
        (CLASSES, object("second", naming(CONTROLLER, "a/default"))),
        (CLASSES, object("foreign", naming("other", "a/foreign"))),
    ];
    for (key, value, is_shown) in [
        ("a/default", json!({}), true),
        ("a/default", json!({"type": crate::private_ca::SECRET_TYPE}), false),
        ("a/foreign", json!({}), false),
        ("kube-system/wildcard", labelled.clone(), true),
        ("kube-system/other", json!({}), false),
        ("a/wildcard", labelled, false),
    ] {
        let mut gate = opened();
        listed(&mut *gate, &classes);
        let received = gate.pass(SECRETS, SourceEvent::Applied(object(key, value)));
        assert_eq!(!received.is_empty(), is_shown, "{key}");
    }
}

#[test]
fn the_servers_names_and_the_settings_of_ingress_nginx_are_shown_but_not_its_secrets() {
    let labelled = json!({"metadata": {"labels": {global::LABEL: "ingress-nginx"}}});
    let class = json!({"metadata": {"annotations": {"ingress.isopod.local/nginx-config-map": "a/copy"}},
        "spec": {"controller": CONTROLLER}});
    for (plural, key, value, is_shown) in [
        ("configmaps", "a/copy", json!({}), true),
        ("configmaps", "a/labelled", labelled.clone(), true),
        ("configmaps", "ingress-nginx/ingress-nginx-controller", json!({}), true),
        ("configmaps", "kube-system/isopod-server-names", json!({}), true),
        ("configmaps", "ingress-nginx/other", json!({}), false),
        ("secrets", "a/copy", labelled, false),
    ] {
        let mut gate = opened();
        listed(&mut *gate, &[(CLASSES, object("second", class.clone()))]);
        let watch = GRANTS + 1;
        assert!(gate.open(watch, &Resource::new("", "v1", plural), &Selection::all()));
        gate.pass(watch, list(vec![]));

        let events = gate.pass(watch, SourceEvent::Applied(object(key, value)));
        assert_eq!(events.len(), usize::from(is_shown), "{plural} {key}");
    }
}
