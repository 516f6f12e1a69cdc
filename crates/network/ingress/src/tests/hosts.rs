//! What holds for a whole host, and what other Ingresses and namespaces can do to it.

use std::sync::LazyLock;

use proptest::prelude::{Strategy, any, prop_assert_eq, proptest};
use proptest::sample::{select, subsequence};

use super::*;
use crate::config::claims::record::GRACE_SECONDS;
use crate::config::gateway::api::Kind;
use crate::config::gateway::attach::{Input, attach};
use crate::config::gateway::rules::RequestView;
use crate::explain::{Explanation, HOST_RECORD};

const ALLOW_LIST: (&str, &str) = ("whitelist-source-range", "192.0.2.0/24");
const REGEX: (&str, &str) = ("use-regex", "true");
const CLIENT_CA: (&str, &str) = ("auth-tls-secret", "ca");
const NAMED: &[&str] =
    &["a.test", "www.a.test", "x.w.test", "y.x.w.test", "*.w.test", "*.x.w.test", "*.test", ""];
const REQUESTED: &[&str] = &["a.test", "www.a.test", "b.test", "x.w.test", "z.w.test", "y.x.w.test"];

/// The namespaces `shop` and `blog`, each with a service, a client CA and a certificate for all hosts.
static TENANTS: LazyLock<Api> = LazyLock::new(|| {
    let mut api = Api::default();
    for namespace in ["shop", "blog"] {
        let ca = Holder::new(namespace, &[], None);
        api.serve(&format!("{namespace}/one"), Value::Null, &[]);
        api.secrets.insert(format!("{namespace}/ca"), secret(&[("ca.crt", &ca.chain)]));
        api.secrets.insert(format!("{namespace}/tls"), Holder::new(namespace, REQUESTED, Some(&ca)).secret());
    }
    api
});

fn read<T: serde::de::DeserializeOwned>(value: Value) -> T {
    apimachinery::object::typed(&value).unwrap()
}

fn with_tls(mut ingress: Ingress, hosts: &[&str], secret: &str) -> Ingress {
    ingress.spec.as_mut().unwrap().tls = read(json!([{"hosts": hosts, "secretName": secret}]));
    ingress
}

fn at_host(mut ingress: Ingress, host: &str) -> Ingress {
    ingress.spec.as_mut().unwrap().rules.as_mut().unwrap()[0].host = Some(host.to_owned());
    ingress
}

/// An Ingress for `a.test` with one path, which is `ImplementationSpecific` if it is written after `~`.
fn one_path(name: &str, text: &str, annotations: &[(&str, &str)]) -> Ingress {
    let mut path = path(text.trim_start_matches('~'), "one");
    if text.starts_with('~') {
        path["pathType"] = json!("ImplementationSpecific");
    }
    annotated(name, json!([path]), annotations)
}

fn subject(table: &Table, host: &str) -> Option<String> {
    let der = &table.certificates.find(host)?.cert[0];
    Some(x509_parser::parse_x509_certificate(der).unwrap().1.subject().to_string())
}

#[tokio::test]
async fn all_rules_of_a_host_with_tls_redirect_but_those_for_challenges() {
    let (running, mut api) = with_backend().await;
    api.secrets.insert("ns/users".into(), secret(&[("auth", "ann:{PLAIN}secret\n")]));
    let login = ("auth-secret", "users");
    let ingresses = vec![
        one_path("a", "/admin", &[login]),
        with_tls(one_path("b", "/web", &[]), &["a.test"], "absent"),
        one_path("c", "/plain", &[("ssl-redirect", "false")]),
        at_host(one_path("d", "/any", &[login]), ""),
        one_path("e", "/.well-known/acme-challenge/open", &[login]),
        one_path("f", "/.well-known/acme-challenge/far", &[login, ALLOW_LIST]),
    ];
    running.apply(ingresses, &api);

    for (host, path, want) in [
        ("a.test", "/admin", "308"),
        ("a.test", "/any", "308"),
        ("b.test", "/any", "401"),
        ("a.test", "/plain", "200"),
        ("a.test", "/.well-known/acme-challenge/open", "200"),
        ("a.test", "/.well-known/acme-challenge/far", "403"),
    ] {
        assert_eq!(status(&running.get(host, path, "").await), want, "{host}{path}");
    }
}

#[test]
fn a_restriction_covers_the_requests_that_ingress_nginx_gives_its_rule() {
    let older = |text: &str, annotations: &[(&str, &str)]| one_path("older", text, annotations);
    let restricted = |text: &str| one_path("restricted", text, &[ALLOW_LIST]);
    let limited = one_path("restricted", "~/login", &[("limit-rps", "1")]);
    let mut foreign = older("/", &[REGEX]);
    foreign.metadata.namespace = Some("other".into());
    let mut with_default = restricted("/x");
    with_default.spec.as_mut().unwrap().default_backend = read(path("/", "one")["backend"].clone());

    for (first, second, request, want) in [
        (older("/", &[]), restricted("~/wp-login"), "/wp-login.php", "restricted"),
        (older("/", &[]), restricted("/wp-login"), "/wp-login.php", "older"),
        (older("/", &[]), restricted("~/admin/"), "/admin", "restricted"),
        (older("/", &[]), restricted("~/admin/"), "/administer", "older"),
        (older("/wp-json", &[]), restricted("~/wp-"), "/wp-json/x", "older"),
        (older("~/public", &[]), restricted("/"), "/publicity", "restricted"),
        (older("/public/", &[]), restricted("/"), "/public", "older"),
        (older("~/admin", &[]), restricted("/admin"), "/admin/x", "restricted"),
        (older("~/admin", &[]), restricted("~/admin/"), "/admin/x", "restricted"),
        (older("/(.*)", &[REGEX]), restricted("~/docs"), "/docs", "restricted"),
        (foreign, restricted("/admin"), "/ADMIN", "restricted"),
        (at_host(older("/", &[]), "*.test"), with_default, "/y", "restricted"),
        (older("/", &[]), limited.clone(), "/login.php", "restricted"),
        (older("/", &[ALLOW_LIST]), limited, "/login.php", "older"),
    ] {
        let table = make(&[first, second], &Api::default(), false);
        assert_eq!(table.routes.find("a.test", request).unwrap().meter.id[2], want, "{request}");
    }
}

#[tokio::test]
async fn a_weaker_restriction_takes_no_request_from_a_login() {
    let (running, mut api) = with_backend().await;
    api.secrets.insert("ns/users".into(), secret(&[("auth", "ann:{PLAIN}secret\n")]));

    for weaker in [("denylist-source-range", "192.0.2.0/24"), ("whitelist-source-range", "0.0.0.0/0")] {
        let login = one_path("a", "/admin", &[("auth-secret", "users")]);
        running.apply(vec![login, one_path("b", "~/admin/logo", &[weaker])], &api);

        assert_eq!(status(&running.get("a.test", "/admin/logo", "").await), "200", "{weaker:?}");
        assert_eq!(status(&running.get("a.test", "/admin/logout", "").await), "401", "{weaker:?}");
    }
}

#[tokio::test]
async fn a_wildcard_with_tls_redirects_only_the_hosts_of_its_namespace() {
    let (running, api) = with_backend().await;

    for (namespace, want) in [("ns", "308"), ("other", "200")] {
        let mut wildcard = with_tls(at_host(one_path("b", "/", &[]), "*.test"), &["*.test"], "absent");
        wildcard.metadata.namespace = Some(namespace.into());
        running.apply(vec![one_path("a", "/", &[]), wildcard], &api);

        assert_eq!(status(&running.get("a.test", "/", "").await), want, "{namespace}");
    }
}

#[test]
fn a_later_namespace_does_not_replace_the_wildcard_certificate_that_a_host_borrows() {
    let mut api = Api::default();
    let mut ingresses = vec![one_path("owner", "/", &[])];
    for (namespace, host, certified) in [("platform", "p.test", "*.test"), ("stranger", "a.test", "a.test")] {
        api.secrets.insert(format!("{namespace}/tls"), Holder::new(namespace, &[certified], None).secret());
        let mut ingress = with_tls(at_host(one_path("web", "/x", &[]), host), &[certified], "tls");
        ingress.metadata.namespace = Some(namespace.into());
        ingresses.push(ingress);
    }

    assert_eq!(subject(&make(&ingresses, &api, false), "a.test").unwrap(), "CN=platform");
}

#[test]
fn a_later_ingress_does_not_make_client_certificates_optional() {
    let mut api = Api::default();
    api.secrets.insert("ns/ca".into(), TENANTS.secrets["shop/ca"].clone());
    let optional = one_path("b", "/b", &[CLIENT_CA, ("auth-tls-verify-client", "optional")]);
    let table = make(&[one_path("a", "/", &[CLIENT_CA]), optional], &api, false);
    assert!(table.routes.find("a.test", "/b").unwrap().clients.as_ref().unwrap().check(None).is_err());
}

#[test]
fn a_host_has_the_wildcard_certificate_of_its_own_ingress() {
    let mut api = Api::default();
    let ingresses = [("blog", "a"), ("shop", "b"), ("shop", "c"), ("bare", "d")].map(|(namespace, name)| {
        api.secrets.insert(format!("{namespace}/{name}"), Holder::new(name, &["*.test"], None).secret());
        let mut ingress = at_host(one_path(name, "/", &[]), &format!("{name}.test"));
        ingress.metadata.namespace = Some(namespace.into());
        with_tls(ingress, &["*.test"], name)
    });
    api.secrets.remove("bare/d");

    for (exclusive, borrowed) in [(false, "CN=a"), (true, "")] {
        let table = make(&ingresses, &api, exclusive);
        let subjects =
            ["a.test", "b.test", "c.test", "d.test"].map(|host| subject(&table, host).unwrap_or_default());
        assert_eq!(subjects, ["CN=a", "CN=b", "CN=c", borrowed]);
    }
}

#[test]
fn an_explanation_names_the_recorded_owner() {
    let mut objects = vec![
        json!({"kind": "IngressClass", "spec": {"controller": CONTROLLER}, "metadata": {"annotations": {
            "ingressclass.kubernetes.io/is-default-class": "true", "ingress.isopod.local/exclusive-hosts": "true"}}}),
        json!({"kind": "ConfigMap", "metadata": {"namespace": "kube-system", "name": HOST_RECORD},
            "data": {"claims": r#"{"rank":1,"host":"a.test","namespace":"shop"}"#}}),
    ];
    for namespace in ["blog", "shop"] {
        let mut ingress = json!(one_path("web", "/", &[]));
        ingress["metadata"]["namespace"] = json!(namespace);
        objects.push(ingress);
    }

    let url = "http://a.test/".parse().unwrap();
    assert_eq!(Explanation::of(objects).rule(&url, None).unwrap().namespace, "shop");
}

/// An Ingress, or a Gateway with one route.
#[derive(Clone, Debug)]
struct Manifest {
    /// The protocol of the Gateway's listener; empty for an Ingress.
    protocol: &'static str,
    host: &'static str,
    /// The host under `tls`, or that of the route.
    second_host: Option<&'static str>,
    path: &'static str,
    annotations: Vec<(&'static str, &'static str)>,
    has_default: bool,
    year: u32,
}

fn manifests() -> impl Strategy<Value = Vec<Manifest>> {
    let annotations = vec![
        ALLOW_LIST,
        REGEX,
        CLIENT_CA,
        ("app-root", "/app"),
        ("from-to-www-redirect", "true"),
        ("ssl-passthrough", "true"),
        ("force-ssl-redirect", "true"),
        ("canary", "true"),
    ];
    let fields = (
        select(vec!["", "", "", "", "HTTP", "HTTPS", "TLS"]),
        select(NAMED),
        proptest::option::of(select(NAMED)),
        select(vec!["/", "/a", "~/a", "/a/b"]),
        subsequence(annotations, 0..3),
        any::<bool>(),
        2020..2024u32,
    );
    let manifest = fields.prop_map(|(protocol, host, second_host, path, annotations, has_default, year)| {
        Manifest { protocol, host, second_host, path, annotations, has_default, year }
    });
    proptest::collection::vec(manifest, 0..5)
}

#[derive(Clone, Default)]
struct Cluster {
    ingresses: Vec<Ingress>,
    input: Input,
}

impl Cluster {
    /// One in which the namespace `shop` has claimed its hosts.
    fn with_shop(manifests: &[Manifest], exclusive: bool) -> Cluster {
        let class = read(json!({"metadata": {"name": "isopod"}, "spec": {"controllerName": CONTROLLER}}));
        let settings = Settings { exclusive_hosts: exclusive, ..Settings::default() };
        let input =
            Input { classes: vec![class], http_port: 80, https_port: 443, settings, ..Input::default() };
        let mut cluster = Cluster { ingresses: vec![], input };
        cluster.replace("shop", manifests);
        cluster.record(0);
        cluster
    }

    /// Replaces all objects of a namespace.
    fn replace(&mut self, namespace: &str, manifests: &[Manifest]) {
        self.ingresses.retain(|ingress| ingress.metadata.namespace.as_deref() != Some(namespace));
        self.input.gateways.retain(|gateway| gateway.metadata.namespace != namespace);
        self.input.routes.retain(|route| route.metadata.namespace != namespace);

        for (index, manifest) in manifests.iter().enumerate() {
            let metadata = json!({"namespace": namespace, "name": index.to_string(),
                "creationTimestamp": format!("{}-01-01T00:00:00Z", manifest.year)});
            let hosts: Vec<&str> = manifest.second_host.into_iter().filter(|host| !host.is_empty()).collect();
            match manifest.protocol {
                "" => self.add_ingress(metadata, manifest, &hosts),
                _ => self.add_gateway(&metadata, manifest, &hosts),
            }
        }
        self.input.ingress_claims = table::claims(&self.ingresses);
    }

    fn add_ingress(&mut self, mut metadata: Value, manifest: &Manifest, tls_hosts: &[&str]) {
        let mut ingress = at_host(one_path("", manifest.path, &manifest.annotations), manifest.host);
        metadata["annotations"] = json!(ingress.metadata.annotations);
        ingress.metadata = read(metadata);
        if manifest.has_default {
            ingress.spec.as_mut().unwrap().default_backend = read(path("/", "one")["backend"].clone());
        }
        if manifest.second_host.is_some() {
            ingress = with_tls(ingress, tls_hosts, "tls");
        }
        self.ingresses.push(ingress);
    }

    fn add_gateway(&mut self, metadata: &Value, manifest: &Manifest, route_hosts: &[&str]) {
        let listener = json!({"name": "l", "protocol": manifest.protocol,
            "port": if manifest.protocol == "HTTP" { 80 } else { 443 },
            "hostname": (!manifest.host.is_empty()).then_some(manifest.host),
            "tls": {"mode": "Terminate", "certificateRefs": [{"name": "tls"}]}});
        let spec = json!({"gatewayClassName": "isopod", "listeners": [listener]});
        self.input.gateways.push(read(json!({"metadata": metadata, "spec": spec})));

        let rule = json!({"matches": [{"path": {"value": manifest.path.trim_start_matches('~')}}],
            "backendRefs": [{"name": "one", "port": 80}]});
        let spec =
            json!({"parentRefs": [{"name": metadata["name"]}], "hostnames": route_hosts, "rules": [rule]});
        self.input.routes.push(read(json!({"metadata": metadata, "spec": spec})));
        if manifest.protocol == "TLS" {
            self.input.routes.last_mut().unwrap().spec.kind = Kind::Tls;
        }
    }

    fn record(&mut self, now: i64) {
        self.input.record =
            self.input.record.updated(&crate::config::gateway::hosts::claims(&self.input), now);
    }

    fn hosts_of_shop(&self) -> Vec<&'static str> {
        let claims = attach(&self.input, &*TENANTS).claims;
        REQUESTED.iter().copied().filter(|host| claims.owner(host) == Some("shop")).collect()
    }

    fn tables(&self) -> (Table, RuleTable) {
        let attached = attach(&self.input, &*TENANTS);
        let mut table =
            table::make(self.ingresses.clone(), &*TENANTS, &attached.claims, &self.input.settings);
        table.certificates.extend(attached.certificates);
        (table, attached.rules)
    }

    /// All that the proxy consults to answer handshakes and requests for `hosts`.
    fn answers(&self, hosts: &[&str]) -> Vec<String> {
        let (table, rules) = self.tables();
        let method = http::Method::GET;
        let headers = http::HeaderMap::new();
        let mut answers = vec![];
        for host in hosts {
            let site = table.routes.site(host);
            let is_named = table.routes.names(host);
            let stream =
                rules.shared.find_stream(Layer::Terminate, 443, host, true).map(|rule| &rule.action.meter.id);
            let handshake =
                (subject(&table, host), &site.hints, site.passthrough.is_some(), stream, is_named);
            answers.push(format!("{host}: {handshake:?} {:?} {:?}", site.alias_of, site.app_root));

            for path in ["/", "/a", "/ab", "/A", "/a/b"] {
                let routes = [80, 443].map(|port| {
                    let view = RequestView {
                        secure: port == 443,
                        port,
                        host,
                        path,
                        query: "",
                        method: &method,
                        headers: &headers,
                    };
                    rules.shared.find(&view, is_named).map(|rule| &rule.action.meter.id)
                });
                let rule = table.routes.find(host, path).map(|rule| {
                    (
                        &rule.meter.id,
                        rule.needs_https(site),
                        &rule.access,
                        rule.clients.is_some(),
                        rule.canary.is_some(),
                    )
                });
                answers.push(format!("{host}{path}: {routes:?} {rule:?}"));
            }
        }
        answers
    }
}

proptest! {
    #[test]
    fn no_namespace_changes_an_answer_for_the_exclusive_host_of_another(
        shop in manifests(),
        edits in proptest::collection::vec(manifests(), 1..4),
        is_absent in any::<bool>(),
    ) {
        let mut cluster = Cluster::with_shop(&shop, true);
        let hosts = cluster.hosts_of_shop();
        if is_absent {
            cluster.replace("shop", &[]);
        }
        let before = cluster.answers(&hosts);

        let mut now = 0;
        for blog in edits {
            cluster.replace("blog", &blog);
            // The proxies see a change before it is recorded.
            let unrecorded = cluster.answers(&hosts);
            now += if is_absent { 1 } else { GRACE_SECONDS };
            cluster.record(now);
            for after in [unrecorded, cluster.answers(&hosts)] {
                prop_assert_eq!(before.iter().zip(&after).find(|(before, after)| before != after), None);
            }
        }
    }

    #[test]
    fn no_namespace_replaces_the_certificate_or_client_ca_of_a_shared_host(shop in manifests(), blog in manifests()) {
        let mut cluster = Cluster::with_shop(&shop, false);
        let hosts = cluster.hosts_of_shop();
        let (before, _) = cluster.tables();
        cluster.replace("blog", &blog);
        cluster.record(1);
        let (after, _) = cluster.tables();

        for host in hosts {
            if let Some(own) = subject(&before, host) {
                prop_assert_eq!(subject(&after, host), Some(own), "{}", host);
            }

            let client_ca = |table: &Table| {
                let rule = table.routes.find(host, "/a").filter(|rule| &*rule.namespace == "shop")?;
                let ca = crate::config::client_certificates::hints(rule.clients.iter());
                Some(ca.map(|names| format!("{names:?}")))
            };
            if let (Some(Some(own)), Some(now)) = (client_ca(&before), client_ca(&after)) {
                prop_assert_eq!(now, Some(own), "{}", host);
            }
        }
    }
}
