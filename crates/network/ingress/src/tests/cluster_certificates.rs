//! Wildcards and the default certificate, which the cluster holds for all namespaces.

use super::*;
use crate::HttpsOverview;
use crate::config::certificates::{Choice, ISSUED, hash};
use crate::config::cluster_certificates::{ClusterCertificates, LABEL};
use crate::config::gateway::attach::{Input, attach};
use crate::config::private_names::PrivateNames;
use crate::config::server_names::NotPublished;
use crate::explain::Explanation;

/// A TLS Secret `namespace/name`, whose certificate has that key as its subject.
fn tls_secret(key: &str, names: &[&str]) -> Secret {
    let mut secret = Holder::new(key, names, None).secret();
    let (namespace, name) = key.split_once('/').unwrap();
    secret.metadata.namespace = Some(namespace.to_owned());
    secret.metadata.name = Some(name.to_owned());
    secret
}

fn labelled(mut secret: Secret) -> Secret {
    secret.metadata.labels = Some([(LABEL.to_owned(), "true".to_owned())].into());
    secret
}

/// Reads the cluster's certificates, with these published names of servers.
fn publish(api: &mut Api, servers: &str) {
    let servers = servers.split_terminator(',').map(str::to_owned).collect();
    api.settings.cluster_certificates =
        ClusterCertificates::read(&api.settings, Ok(servers), api.secrets.values());
}

/// As [`cluster`], with the wildcard as the default certificate too, and with these names of servers.
fn cluster_with_servers(servers: &str, acme_hosts: &[(&str, &str)]) -> Api {
    let mut api = cluster("kube-system/wildcard");
    api.settings.acme_hosts =
        acme_hosts.iter().map(|(host, namespace)| (host.to_string(), namespace.to_string())).collect();
    publish(&mut api, servers);
    api
}

/// A cluster with a wildcard for `w.test`, and a default certificate for `*.d.test` if `default` is `admin/default`.
fn cluster(default: &str) -> Api {
    let mut automatic = tls_secret("ns/automatic", &["a.w.test", "private.w.test", "a.d.test"]);
    let issued = hash(&automatic.data.as_ref().unwrap()["tls.crt"].0);
    automatic.metadata.annotations = Some([(ISSUED.to_owned(), issued)].into());
    let mut broken = tls_secret("admin/broken", &["a.test"]);
    broken.data.as_mut().unwrap().remove("tls.key");

    let mut api = Api::default();
    for secret in [
        labelled(tls_secret("kube-system/wildcard", &["*.w.test"])),
        labelled(tls_secret("other/labelled", &["*.x.test"])),
        tls_secret("admin/default", &["*.d.test"]),
        tls_secret("ns/own", &["a.w.test", "a.d.test"]),
        tls_secret("other/own", &["a.w.test"]),
        tls_secret("other/wildcard", &["*.o.test"]),
        automatic,
        broken,
    ] {
        let key = [&secret.metadata.namespace, &secret.metadata.name].map(|part| part.clone().unwrap());
        api.secrets.insert(key.join("/"), secret);
    }

    api.serve("one", Value::Null, &[]);
    let class = json!({"metadata": {"annotations": {"ingress.isopod.local/default-certificate": default,
        "ingress.isopod.local/wildcard-domains": "w.test", "ingress.isopod.local/private-domains": "private.w.test"}}});
    api.settings = Settings::of([&apimachinery::object::typed::<IngressClass>(&class).unwrap()]);
    publish(&mut api, "");
    api
}

fn site(host: &str, secret: &str) -> Ingress {
    let rules = json!([{"host": host, "http": {"paths": [path("/", "one")]}}]);
    ingress("web", json!({"rules": rules, "tls": [{"hosts": [host], "secretName": secret}]}))
}

/// The key of the Secret whose certificate a host gets.
fn served(table: &Table, host: &str) -> String {
    let Some(key) = table.certificates.find(host) else { return String::new() };
    let (_, parsed) = x509_parser::parse_x509_certificate(&key.cert[0]).unwrap();
    parsed.subject().iter_common_name().next().unwrap().as_str().unwrap().to_owned()
}

#[test]
fn a_host_without_a_fit_certificate_of_its_own_gets_the_clusters() {
    let api = cluster("admin/default");
    for (host, secret, want, warnings) in [
        ("a.w.test", "missing", "kube-system/wildcard", ""),
        ("a.w.test", "", "kube-system/wildcard", ""),
        ("a.w.test", "own", "ns/own", ""),
        ("b.w.test", "own", "kube-system/wildcard", ""),
        ("a.w.test", "automatic", "kube-system/wildcard", ""),
        ("a.d.test", "automatic", "ns/automatic", ""),
        ("a.d.test", "missing", "admin/default", ""),
        ("private.w.test", "automatic", "ns/automatic", ""),
        ("w.test", "missing", "", "CertificatePending"),
        ("a.b.w.test", "missing", "", "InvalidTLS"),
        ("a.private.w.test", "missing", "", "InvalidTLS"),
        ("a.x.test", "missing", "", "InvalidTLS"),
    ] {
        for exclusive in [false, true] {
            let table = make(&[site(host, secret)], &api, exclusive);
            assert_eq!([served(&table, host), reasons(&table)], [want, warnings], "{host} {secret}");
        }
    }
}

#[test]
fn a_strangers_certificate_does_not_displace_the_clusters() {
    let mut stranger = ingress("web", json!({"tls": [{"hosts": ["a.w.test"], "secretName": "own"}]}));
    stranger.metadata.namespace = Some("other".to_owned());
    let table = make(&[site("a.w.test", ""), stranger], &cluster("admin/default"), false);
    assert_eq!(served(&table, "a.w.test"), "kube-system/wildcard");
}

#[test]
fn an_assigned_host_gets_the_clusters_certificate_only_while_the_assignee_owns_it() {
    let mut api = cluster("admin/default");
    for (host, assignee, want, warnings) in [
        ("a.w.test", "ns", "kube-system/wildcard", ""),
        ("a.w.test", "other", "", "CertificateRefused InvalidTLS"),
        ("a.d.test", "other", "", "CertificateRefused InvalidTLS"),
    ] {
        api.settings.acme_hosts = [(host.to_owned(), assignee.to_owned())].into();
        let table = make(&[site(host, "missing")], &api, false);
        assert_eq!([served(&table, host), reasons(&table)], [want, warnings], "{host} {assignee}");
        assert_eq!(table.certificates.default_for(Some(host)).is_none(), want.is_empty());
    }
}

#[test]
fn a_servers_name_gets_the_wildcard_only_if_it_is_assigned() {
    let (wildcard, refused) = ("kube-system/wildcard", "CertificateRefused InvalidTLS");
    for (servers, assignee, secret, want, warnings) in [
        ("b.w.test", None, "missing", wildcard, ""),
        ("a.w.test,b.w.test", None, "missing", "", refused),
        ("a.w.test", None, "", "", "CertificateRefused"),
        ("*.w.test", None, "missing", "", refused),
        ("a.w.test", Some("other"), "missing", "", refused),
        ("a.w.test", Some("ns"), "missing", wildcard, ""),
        ("*.w.test", Some("ns"), "missing", wildcard, ""),
        ("a.w.test", None, "own", "ns/own", ""),
    ] {
        let assigned = assignee.map(|namespace| ("a.w.test", namespace));
        let api = cluster_with_servers(servers, assigned.as_slice());
        let table = make(&[site("a.w.test", secret)], &api, false);

        let case = format!("{servers} {assignee:?} {secret}");
        assert_eq!([served(&table, "A.w.test"), reasons(&table)], [want, warnings], "{case}");
        assert_eq!(table.certificates.default_for(Some("A.w.test")).is_some(), want == wildcard, "{case}");
    }
}

#[test]
fn a_servers_name_does_not_get_the_default_certificate() {
    let mut api = cluster("admin/default");
    publish(&mut api, "API.d.test.,node.lan");

    let table = make(&[site("api.d.test", "")], &api, false);
    assert_eq!([served(&table, "api.d.test"), reasons(&table)], ["", "CertificateRefused"]);
    assert!(table.certificates.default_for(Some("api.d.test")).is_none());
    assert!(table.certificates.default_for(Some("api.d.test.")).is_none());
    assert_eq!(served(&table, "app.d.test"), "admin/default");

    // Nothing is refused where no certificate has the name.
    assert_eq!(reasons(&make(&[site("node.lan", "")], &api, false)), "");
}

#[test]
fn no_host_gets_the_clusters_certificate_until_the_servers_names_are_published() {
    let mut api = cluster("admin/default");
    api.settings.cluster_certificates =
        ClusterCertificates::read(&api.settings, Err(NotPublished), api.secrets.values());

    for host in ["b.w.test", "b.d.test"] {
        let table = make(&[site(host, "")], &api, false);
        assert!(served(&table, host).is_empty() && table.certificates.default_for(Some(host)).is_none());
        assert!(table.warnings.iter().any(|warning| warning.message.contains("isopod-server-names")));
    }
    assert_eq!(served(&make(&[site("a.w.test", "own")], &api, false), "a.w.test"), "ns/own");
}

#[test]
fn a_namespaces_wildcard_serves_a_servers_name_for_others_only_if_it_is_assigned() {
    let host = "api.o.test";
    let of_other = |mut ingress: Ingress| {
        ingress.metadata.namespace = Some("other".to_owned());
        ingress
    };
    let lender = of_other(ingress("tls", json!({"tls": [{"secretName": "wildcard"}]})));
    let own_site = of_other(site(host, "wildcard"));
    let tenant = site(host, "");
    let mut api = cluster("admin/default");

    for (case, ingresses, assignee, is_served) in [
        ("its own site", vec![own_site.clone()], None, true),
        ("a tenant's site", vec![lender.clone(), tenant.clone()], None, false),
        ("a shared host", vec![own_site.clone(), tenant.clone()], None, false),
        ("a rule for all hosts", vec![lender.clone()], None, false),
        ("assigned to the tenant", vec![lender.clone(), tenant.clone()], Some("ns"), true),
        ("assigned to a third", vec![lender, tenant.clone()], Some("third"), false),
    ] {
        api.settings.acme_hosts =
            assignee.iter().map(|namespace| (host.to_owned(), namespace.to_string())).collect();
        publish(&mut api, host);

        let table = make(&ingresses, &api, false);
        assert_eq!(served(&table, host) == "other/wildcard", is_served, "{case}");
        let is_refused = !is_served && ingresses.contains(&tenant);
        assert_eq!(reasons(&table).contains("CertificateRefused"), is_refused, "{case}");
    }

    // A tenant attaches a route to a Gateway of the wildcard's namespace.
    api.settings.acme_hosts.clear();
    publish(&mut api, host);
    let mut table = make(&[own_site], &api, true);
    table.certificates.trust("ns", "other");
    assert_eq!(served(&table, host), "");
}

#[test]
fn a_certificate_with_a_servers_exact_name_serves_only_its_own_namespace() {
    let api = cluster_with_servers("a.d.test", &[]);
    let mut table = make(&[site("a.d.test", "own")], &api, true);
    assert_eq!(served(&table, "a.d.test"), "ns/own");

    table.certificates.trust("tenant", "ns");
    assert_eq!(served(&table, "a.d.test"), "");
}

#[test]
fn a_rule_for_the_whole_domain_does_not_get_the_wildcard_at_a_servers_name() {
    let table = make(&[site("*.w.test", "missing")], &cluster_with_servers("a.w.test", &[]), false);
    assert_eq!(["a.w.test", "b.w.test"].map(|host| served(&table, host)), ["", "kube-system/wildcard"]);
}

#[test]
fn a_user_who_reads_only_the_overview_learns_why_a_servers_name_has_no_certificate() {
    let settings = cluster_with_servers("192.0.2.1,a.w.test,b.w.test", &[("b.w.test", "ns")]).settings;
    let private_names = PrivateNames::new(&settings, None, None);
    let overview = HttpsOverview {
        private_names,
        cluster_certificates: settings.cluster_certificates,
        private_ca: None,
    };
    let data = overview.data().unwrap();
    let stored = r#""serverNames":["a.w.test","b.w.test"],"assignedServerNames":["b.w.test"]"#;
    assert!(data["overview.json"].contains(stored));

    let metadata = json!({"namespace": HttpsOverview::NAMESPACE, "name": HttpsOverview::CONFIG_MAP});
    let explanation = Explanation::of(vec![json!({"kind": "ConfigMap", "metadata": metadata, "data": data})]);
    let published = explanation.https().unwrap();

    assert!(explanation.certificate("a.w.test").is_none() && !published.covers("a.w.test", 0));
    assert!(published.advice("a.w.test", 0).unwrap().contains("adds a.w.test=NAMESPACE"));
    assert!(explanation.certificate("b.w.test").is_some() && published.advice("b.w.test", 0).is_none());
}

#[test]
fn a_private_domain_within_a_wildcard_domain_gets_certificates_of_its_own() {
    let settings = cluster("admin/default").settings;
    let private_names = PrivateNames::new(&settings, None, None);
    let overview = HttpsOverview {
        private_names,
        cluster_certificates: settings.cluster_certificates,
        private_ca: None,
    };
    assert_eq!(["a.w.test", "private.w.test"].map(|host| overview.covers(host, 0)), [true, false]);
}

#[tokio::test]
async fn a_wildcards_connection_is_not_reused_for_a_host_that_needs_its_own() {
    let (running, mut api) = with_backend().await;
    let ca = Holder::new("ca", &[], None);
    let mut wildcard = labelled(Holder::new("w", &["*.w.test"], Some(&ca)).secret());
    wildcard.metadata.namespace = Some("kube-system".to_owned());
    api.secrets.insert("kube-system/wildcard".to_owned(), wildcard);
    publish(&mut api, "server.w.test");
    api.settings.acme_hosts = [("assigned.w.test".to_owned(), "other".to_owned())].into();

    let mut passed = site("passed.w.test", "");
    passed.metadata.annotations = Some([(format!("{NGINX}/ssl-passthrough"), "true".to_owned())].into());
    running.apply(
        vec![site("b.w.test", ""), site("assigned.w.test", ""), site("server.w.test", ""), passed],
        &api,
    );

    let mut routes = RuleTable::default();
    let conditions = Conditions { path: Path::prefix("/"), method: None, headers: vec![], query: vec![] };
    let rule = Rule { conditions, action: Arc::default(), excluded: Arc::default() };
    routes.shared.add(Layer::Passthrough, running.https.port(), "route.w.test", rule);
    running.tables.rules.store(Arc::new(routes));

    for (host, want) in [
        ("b.w.test", "200"),
        ("passed.w.test", "421"),
        ("route.w.test", "421"),
        ("assigned.w.test", "421"),
        ("server.w.test", "421"),
    ] {
        let response = running.send_securely(&ca, "a.w.test", None, &get(host, "/", "")).await;
        assert_eq!(status(&response), want, "{host}");
    }
}

#[test]
fn an_expired_certificate_gives_way_to_one_that_is_valid() {
    let mut params = rcgen::CertificateParams::new(["a.w.test".to_owned()]).unwrap();
    params.not_after = rcgen::date_time_ymd(2000, 1, 1);
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let old =
        secret(&[("tls.crt", &params.self_signed(&key).unwrap().pem()), ("tls.key", &key.serialize_pem())]);
    let mut api = cluster("admin/default");
    api.secrets.insert("ns/old".to_owned(), old);

    let certificates = make(&[site("a.w.test", "old")], &api, false).certificates;
    let expires = params.not_after.unix_timestamp();
    std::assert_matches!(certificates.choose("a.w.test", expires - 1), Some(Choice::OfNamespace(_)));
    std::assert_matches!(certificates.choose("a.w.test", expires + 1), Some(Choice::OfCluster(_)));
    assert!(!api.settings.cluster_certificates.covers("a.w.test", i64::MAX));
}

#[test]
fn an_unusable_default_certificate_is_reported_to_the_ingresses_that_need_it() {
    for (default, cause) in
        [("admin/missing", "does not exist"), ("admin/broken", "no tls.key"), ("bare", "kube-system/bare")]
    {
        let api = cluster(default);
        let table = make(&[site("a.test", "")], &api, false);
        assert_eq!(reasons(&table), "InvalidDefaultCertificate");
        assert!(table.warnings.iter().all(|warning| warning.message.contains(cause)), "{default}");
        assert!(table.certificates.default_for(None).is_none());
        assert_eq!(reasons(&make(&[site("a.w.test", "own")], &api, false)), "");
    }
}

#[test]
fn a_listener_for_a_covered_host_needs_no_secret() {
    let api = cluster("admin/missing");
    for (hostname, references, is_resolved) in [
        ("*.w.test", json!([{"name": "missing"}]), true),
        ("a.w.test", json!([]), true),
        ("", json!([{"name": "missing"}]), true),
        ("a.test", json!([{"name": "missing"}]), false),
        ("a.test", json!([]), false),
    ] {
        let listener = json!({"name": "l", "protocol": "HTTPS", "port": 443, "hostname": hostname,
            "tls": {"certificateRefs": references}});
        let class = json!({"metadata": {"name": "own"}, "spec": {"controllerName": CONTROLLER}});
        let gateway = json!({"metadata": {"namespace": "ns", "name": "g"},
            "spec": {"gatewayClassName": "own", "listeners": [listener]}});
        let input = Input {
            classes: vec![apimachinery::object::typed(&class).unwrap()],
            gateways: vec![apimachinery::object::typed(&gateway).unwrap()],
            https_port: 443,
            settings: api.settings.clone(),
            ..Input::default()
        };

        let statuses = attach(&input, &api).statuses;
        let is_refused = statuses.iter().any(|one| one.status.to_string().contains("InvalidCertificateRef"));
        assert_eq!(is_refused, !is_resolved, "{hostname} {references}");
    }
}

#[test]
fn a_refused_route_takes_no_certificate_from_a_site_at_a_servers_name() {
    let api = cluster_with_servers("a.d.test", &[]);
    for (allowed, expected) in [("Same", "ns/own"), ("All", "")] {
        let listener = json!({"name": "l", "protocol": "HTTP", "port": 80, "allowedRoutes": {"namespaces": {"from": allowed}}});
        let class = json!({"metadata": {"name": "own"}, "spec": {"controllerName": CONTROLLER}});
        let gateway = json!({"metadata": {"namespace": "ns", "name": "g"},
            "spec": {"gatewayClassName": "own", "listeners": [listener]}});
        let route = json!({"metadata": {"namespace": "tenant", "name": "r"},
            "spec": {"parentRefs": [{"namespace": "ns", "name": "g"}]}});
        let input = Input {
            classes: vec![apimachinery::object::typed(&class).unwrap()],
            gateways: vec![apimachinery::object::typed(&gateway).unwrap()],
            routes: vec![apimachinery::object::typed(&route).unwrap()],
            settings: api.settings.clone(),
            ..Input::default()
        };

        let mut table = make(&[site("a.d.test", "own")], &api, true);
        table.certificates.extend(attach(&input, &api).certificates);
        assert_eq!(served(&table, "a.d.test"), expected, "{allowed}");
    }
}

#[test]
fn the_published_overview_keeps_its_form_and_has_no_key() {
    let stored = json!({"data": {"ca.crt": "pem", "overview.json": r#"{"privateNames":{"listed":["git.lan"],"reserved":true,"awaitsFirstUse":false,"hasAcme":true,"wildcardDomains":["w.lan"]},"clusterCertificates":{"all":[{"secret":"kube-system/w","isDefault":false,"isLabelled":true,"names":["*.w.lan"],"expires":9,"leaf":"AAAA"}],"defaultProblem":null}}"#}});
    let stored: ConfigMap = apimachinery::object::typed(&stored).unwrap();
    let overview = HttpsOverview::read(&stored).unwrap();
    assert!(overview.private_names.contains("a.lan") && overview.cluster_certificates.covers("a.w.lan", 8));
    assert_eq!(overview.data().ok(), stored.data);

    let cluster_certificates = cluster("admin/default").settings.cluster_certificates;
    let data = HttpsOverview { cluster_certificates, ..overview }.data().ok();
    let published = HttpsOverview::read(&ConfigMap { data, ..stored }).unwrap();
    assert!(published.cluster_certificates.default_certificate().unwrap().key.is_none());
}
