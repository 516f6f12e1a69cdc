//! Traefik takes over from the built-in Ingress, by the commands of docs/getting-started/from-k3s.md.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use serde_json::json;

use super::{PATIENTLY, images, start, tools};
use crate::cluster::{Cluster, Namespace};
use crate::lab::{Lab, ask};
use crate::machine::output;

const GUIDE: &str = include_str!("../../../../../docs/getting-started/from-k3s.md");

const SITE: &str = "#!/bin/sh\nexec httpd -f -h /www\n";
/// Only Traefik sends `X-Forwarded-Server`, which has its pod's name.
const PAGE: &str =
    "#!/bin/sh\necho Content-Type: text/plain; echo; echo proxy=$HTTP_X_FORWARDED_SERVER mark=$HTTP_X_MARK\n";
const FROM_BUILT_IN_PROXY: &str = "proxy= mark=";
const FROM_TRAEFIK: &str = "proxy=traefik-";

/// Traefik serves none of its custom resources until it can list all of these kinds.
const KINDS: [&str; 10] = [
    "IngressRoute",
    "IngressRouteTCP",
    "IngressRouteUDP",
    "Middleware",
    "MiddlewareTCP",
    "ServersTransport",
    "ServersTransportTCP",
    "TLSOption",
    "TLSStore",
    "TraefikService",
];

const ROUTE: &str = "
{apiVersion: traefik.io/v1alpha1, kind: Middleware, metadata: {name: mark},
 spec: {headers: {customRequestHeaders: {X-Mark: middleware}}}}
---
{apiVersion: traefik.io/v1alpha1, kind: IngressRoute, metadata: {name: route}, spec: {entryPoints: [web], routes: [
  {kind: Rule, match: 'Host(`route.test`)', middlewares: [{name: mark}], services: [{name: site, port: 80}]}]}}";

pub fn takes_over_the_ingresses(cluster: &Cluster) {
    let Some(lab) = start(cluster, &images::TRAEFIK) else { return };
    lab.push("site", "1", SITE, PAGE);
    let [shop, blog] = ["shop", "blog"].map(|name| publish_site(cluster, name));
    shop.kubectl("create ingress foreign --class other --rule foreign.test/*=site:80");
    assert_eq!(blog.field("ingress/site", "{.spec.ingressClassName}"), "isopod");
    await_page(cluster, "http", "shop.test", FROM_BUILT_IN_PROXY);

    install(cluster);
    PATIENTLY.block_until("the refusal of Traefik's ports", || {
        cluster.kubectl("get events -n traefik").contains("the sites of the built-in Ingress")
    });
    await_page(cluster, "http", "shop.test", FROM_BUILT_IN_PROXY);

    follow_guide(&lab);
    for host in ["shop.test", "blog.test"] {
        await_page(cluster, "http", host, FROM_TRAEFIK);
    }
    assert_eq!(shop.field("ingress/foreign", "{.spec.ingressClassName}"), "other");
    shop.kubectl("delete ingress foreign");

    a_new_ingress_gets_traefiks_class_address_and_its_own_certificate(&shop);
    shop.apply(ROUTE);
    await_page(cluster, "http", "route.test", "mark=middleware");

    no_request_fails_while_isopod_restarts(&lab);
    tools::find_nothing_with(&lab, "traefik");
}

fn publish_site<'a>(cluster: &'a Cluster, name: &'static str) -> Namespace<'a> {
    let namespace = cluster.namespace(name);
    namespace.apply(include_str!("traefik-site.yaml"));
    namespace.kubectl(&format!("create ingress site --rule {name}.test/*=site:80"));
    namespace
}

/// Stands for Traefik's chart, which no package has.
fn install(cluster: &Cluster) {
    let schema = json!({"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}});
    let definitions = KINDS.map(|kind| {
        let plural = format!("{}s", kind.to_lowercase());
        json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
            "metadata": {"name": format!("{plural}.traefik.io")},
            "spec": {"group": "traefik.io", "scope": "Namespaced", "names": {"kind": kind, "plural": plural},
                "versions": [{"name": "v1alpha1", "served": true, "storage": true, "schema": schema}]}})
    });
    cluster.apply(&json!({"apiVersion": "v1", "kind": "List", "items": definitions}).to_string());

    let namespace = cluster.namespace("traefik");
    namespace.apply(include_str!("traefik.yaml"));
    namespace.wait("condition=Available", "deployment/traefik");
}

fn follow_guide(lab: &Lab<'_>) {
    let (_, section) = GUIDE.split_once("\n### Switch to Traefik\n").expect("the guide's heading");
    let (_, block) = section.split_once("```sh\n").expect("the guide's commands");
    let (commands, _) = block.split_once("```").expect("the end of the commands");

    let isopod = crate::sandbox::isopod();
    let script = format!("sudo() {{ \"$@\"; }}\nisopod() {{ '{isopod}' \"$@\"; }}\n{commands}");
    std::fs::write(lab.cluster.directory.join("guide.sh"), script).unwrap();
    lab.program("bash", "-e -o pipefail guide.sh").expect("the guide's commands");
}

/// What a visitor from outside gets. HTTPS trusts only the certificate of this test.
fn page(cluster: &Cluster, scheme: &str, host: &str) -> String {
    let trust = match scheme {
        "https" => format!("--cacert '{}'", cluster.directory.join("tls.crt").display()),
        _ => String::new(),
    };
    ask(&format!("{trust} --connect-to ::{}: {scheme}://{host}/", cluster.machine.address))
}

fn await_page(cluster: &Cluster, scheme: &str, host: &str, expected: &str) {
    PATIENTLY.block_until(&format!("{expected} at {host}"), || match page(cluster, scheme, host) {
        page if page.contains(expected) => Ok(()),
        page => Err(page),
    });
}

fn a_new_ingress_gets_traefiks_class_address_and_its_own_certificate(shop: &Namespace<'_>) {
    let cluster = shop.cluster;
    let request = "req -x509 -newkey rsa:2048 -nodes -subj /CN=secure.test -addext subjectAltName=DNS:secure.test \
                   -keyout tls.key -out tls.crt";
    output(std::process::Command::new("openssl").args(request.split(' ')).current_dir(&cluster.directory));
    shop.kubectl(&format!(
        "create secret tls secure --cert {0}/tls.crt --key {0}/tls.key",
        cluster.directory.display()
    ));
    shop.kubectl("create ingress secure --rule secure.test/*=site:80,tls=secure");

    assert_eq!(shop.field("ingress/secure", "{.spec.ingressClassName}"), "traefik");
    await_page(cluster, "https", "secure.test", FROM_TRAEFIK);
    PATIENTLY.block_until("the Ingress's address", || {
        shop.field("ingress/secure", "{.status.loadBalancer.ingress[0].ip}")
            == cluster.machine.address.to_string()
    });
}

fn no_request_fails_while_isopod_restarts(lab: &Lab<'_>) {
    let (cluster, has_restarted) = (lab.cluster, AtomicBool::new(false));
    let pages = std::thread::scope(|scope| {
        let visitor = scope.spawn(|| {
            let mut pages = Vec::new();
            while !has_restarted.load(Ordering::Relaxed) {
                pages.push(page(cluster, "http", "shop.test"));
                std::thread::sleep(Duration::from_millis(50));
            }
            pages
        });

        let outcome = lab.program(crate::sandbox::isopod(), "up --restart");
        has_restarted.store(true, Ordering::Relaxed);
        outcome.expect("a restart");
        visitor.join().unwrap()
    });

    println!("{} requests during the restart", pages.len());
    assert!(!pages.is_empty() && pages.iter().all(|page| page.starts_with(FROM_TRAEFIK)), "{pages:#?}");
}
