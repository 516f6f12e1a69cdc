//! The console's Ingress: how it reaches the API servers, and that no tenant gets its requests.

use super::*;
use crate::config::console::{AUTHORITY, INGRESS, PROTOCOL, SERVERS};
use crate::config::gateway::api::Kind;
use crate::config::gateway::attach::{Input, attach};
use crate::config::{gateway, global};

const HOST: &str = "console.lab.test";
const SERVER_NAME: &str = "kubernetes.default.svc";
/// The outcome of a request for `/api/x` that has reached an API server's console.
const SERVED: &str = "200 console /api/x";

fn read<T: serde::de::DeserializeOwned>(value: Value) -> T {
    apimachinery::object::typed(&value).unwrap()
}

/// The Ingress that publishes the console at `host`, long after every tenant's object was made.
pub fn published(host: &str) -> Ingress {
    let mut ingress = crate::console::manifest(host, "isopod");
    ingress["metadata"]["creationTimestamp"] = json!("2030-01-01T00:00:00Z");
    read(ingress)
}

/// An Ingress of the tenant `ns` that leads to its Service and brings its own certificate.
fn of_tenant(host: &str, at: &str, annotations: &[(&str, &str)]) -> Ingress {
    let mut ingress = annotated("tenant", json!([path(at, "one")]), annotations);
    ingress.metadata.creation_timestamp = read(json!("2020-01-01T00:00:00Z"));

    let spec = ingress.spec.as_mut().unwrap();
    spec.rules.as_mut().unwrap()[0].host = Some(host.to_owned());
    spec.tls = read(json!([{"secretName": "tls"}]));
    ingress
}

/// An API server that offers these ALPN protocols. It answers as `console` or as `api`, by the one that is chosen.
async fn api_server(certificate: &Holder, protocols: &[&str]) -> SocketAddr {
    let acceptor = acceptor(certificate, protocols);
    listen(move |stream| {
        let accepting = acceptor.accept(stream);
        async move {
            let Ok(stream) = accepting.await else { return };
            let is_console = stream.get_ref().1.alpn_protocol() == Some(PROTOCOL.as_bytes());
            echo(if is_console { "console" } else { "api" }.to_owned(), stream).await;
        }
    })
    .await
}

fn acceptor(certificate: &Holder, protocols: &[&str]) -> TlsAcceptor {
    let (chain, key) = certificate.parts();
    let mut config =
        ServerConfig::builder_with_provider(rustls::crypto::aws_lc_rs::default_provider().into())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(chain, key)
            .unwrap();
    config.alpn_protocols = protocols.iter().map(|protocol| protocol.as_bytes().to_vec()).collect();
    TlsAcceptor::from(Arc::new(config))
}

struct Cluster {
    running: Running,
    api: Api,
    /// The CA of the console's certificate.
    site_ca: Holder,
    /// The CA of the tenant's certificate, which has the console's host too.
    tenant_ca: Holder,
    server_certificate: Holder,
    console: Ingress,
    ingresses: Vec<Ingress>,
    input: Input,
}

impl Cluster {
    async fn new() -> Cluster {
        let (running, mut api) = with_backend().await;
        let [cluster_ca, site_ca, tenant_ca] =
            ["cluster", "site", "tenant"].map(|name| Holder::new(name, &[], None));
        api.config_maps.insert(AUTHORITY.into(), read(json!({"data": {"ca.crt": cluster_ca.chain}})));

        let own = Holder::new("console", &[HOST], Some(&site_ca));
        let tenants = Holder::new("tenant", &[HOST, "*.lab.test"], Some(&tenant_ca));
        api.secrets.insert("kube-system/isopod-console-tls".into(), own.secret());
        api.secrets.insert("ns/tls".into(), tenants.secret());
        api.secrets.insert("ns/ca".into(), secret(&[("ca.crt", &tenant_ca.chain)]));

        let input = Input {
            classes: vec![read(
                json!({"metadata": {"name": "isopod"}, "spec": {"controllerName": CONTROLLER}}),
            )],
            http_port: running.http.port(),
            https_port: running.https.port(),
            ..Input::default()
        };
        let server_certificate = Holder::new("server", &[SERVER_NAME], Some(&cluster_ca));
        let server = api_server(&server_certificate, &["h2", "http/1.1", PROTOCOL]).await;

        let (console, ingresses) = (published(HOST), vec![]);
        let mut cluster =
            Cluster { running, api, site_ca, tenant_ca, server_certificate, console, ingresses, input };
        cluster.set_servers(&[server]);
        cluster
    }

    fn set_servers(&mut self, servers: &[SocketAddr]) {
        let slices = servers.iter().map(|server| {
            read(json!({"addressType": "IPv4", "ports": [{"name": "https", "port": server.port()}],
                "endpoints": [{"addresses": [server.ip().to_string()]}]}))
        });
        self.api.slices.insert(SERVERS.into(), slices.collect());
        self.apply();
    }

    fn annotate(&mut self, annotations: &[(&str, &str)]) {
        self.console.metadata.annotations = annotated("", json!([]), annotations).metadata.annotations;
    }

    /// Gives the tenant a Gateway with one listener and one route.
    fn add_gateway(&mut self, kind: Kind, mode: &str, listener_host: Option<&str>, route_hosts: &[&str]) {
        let metadata = json!({"namespace": "ns", "name": "g", "creationTimestamp": "2020-01-01T00:00:00Z"});
        let secure = json!({"name": "secure", "protocol": if kind == Kind::Tls { "TLS" } else { "HTTPS" },
            "port": self.input.https_port, "hostname": listener_host,
            "tls": {"mode": mode, "certificateRefs": [{"name": "tls"}]}});
        let plain = json!({"name": "plain", "protocol": "HTTP", "port": self.input.http_port, "hostname": listener_host});
        let spec = json!({"gatewayClassName": "isopod", "listeners": [secure, plain]});
        self.input.gateways = vec![read(json!({"metadata": metadata, "spec": spec}))];

        let spec = json!({"parentRefs": [{"name": "g"}], "hostnames": route_hosts,
            "rules": [{"backendRefs": [{"name": "one", "port": 80}]}]});
        self.input.routes = vec![read(json!({"metadata": metadata, "spec": spec}))];
        self.input.routes[0].spec.kind = kind;
    }

    /// Builds the tables as the proxy does, with a record in which the tenant came first. Returns the warnings.
    fn apply(&mut self) -> Vec<table::Warning> {
        self.input.ingress_claims = table::claims(&self.ingresses);
        self.input.record = Record::default().updated(&gateway::hosts::claims(&self.input), 0);

        let mut ingresses = [&self.ingresses[..], std::slice::from_ref(&self.console)].concat();
        let mut settings = self.api.settings.clone().with_console(&ingresses);
        global::apply(
            &self.api.config_maps.values().cloned().collect::<Vec<_>>(),
            &mut settings,
            &mut ingresses,
        );
        self.input.ingress_claims = table::claims(&ingresses);
        self.input.settings = settings.clone();

        let attached = attach(&self.input, &self.api);
        let mut table = table::make(ingresses, &self.api, &attached.claims, &settings);
        table.certificates.extend(attached.certificates);

        let Running { tables, resolver, .. } = &self.running;
        tables.settings.store(Arc::new(settings));
        tables.rules.store(Arc::new(attached.rules));
        tables.routes.store(Arc::new(table.routes));
        resolver.certificates.store(Arc::new(table.certificates));
        table.warnings.into_iter().collect()
    }

    /// The outcome of a request by a browser that trusts only the console's own certificate.
    async fn visit(&self, head: &str) -> String {
        outcome(&self.running.send_securely(&self.site_ca, HOST, None, &get(HOST, "/api/x", head)).await)
    }

    /// Checks that HTTPS reaches the console without a demand for a certificate, and that plain HTTP is redirected.
    async fn assert_intact(&self, case: &str) {
        assert_eq!(self.visit("").await, SERVED, "{case}");
        assert!(self.running.tables.routes.load().site(HOST).hints.is_none(), "{case}");

        for path in ["/", "/api/x", "/.well-known/acme-challenge/token"] {
            let redirect = format!("308 https://{HOST}:{}{path}", self.running.https.port());
            assert_eq!(outcome(&self.running.get(HOST, path, "").await), redirect, "{case}");
        }
    }
}

#[tokio::test]
async fn the_console_is_served_over_https_without_a_warning() {
    let mut cluster = Cluster::new().await;
    assert_eq!(cluster.apply(), []);
    cluster.assert_intact("alone").await;

    let request =
        get("Console.Lab.Test.:443", "/", "X-Forwarded-Proto: http\r\nContent-Type: application/grpc\r\n");
    let response = cluster.running.send_securely(&cluster.site_ca, HOST, None, &request).await;
    assert!(body(&response).starts_with("console HTTP/1.1 /\n"), "{response}");
    assert!(response.contains("x-forwarded-proto: https\n"), "{response}");
}

#[tokio::test]
async fn only_a_verified_server_that_agrees_to_the_protocol_gets_requests() {
    let mut cluster = Cluster::new().await;
    let forged = Holder::new("forged", &[SERVER_NAME], Some(&cluster.tenant_ca));
    let unfit = [
        ("without the console", api_server(&cluster.server_certificate, &["h2", "http/1.1"]).await),
        ("without ALPN", api_server(&cluster.server_certificate, &[]).await),
        ("of another CA", api_server(&forged, &[PROTOCOL]).await),
    ];
    for (case, server) in unfit {
        cluster.set_servers(&[server]);
        assert_eq!(cluster.visit("").await, "502", "{case}");
    }

    let (dead, _socket) = refusing();
    let live = api_server(&cluster.server_certificate, &[PROTOCOL]).await;
    cluster.set_servers(&[dead, unfit[0].1, live]);
    for _ in 0..6 {
        assert_eq!(cluster.visit("").await, SERVED);
    }

    cluster.api.config_maps.remove(AUTHORITY);
    assert_eq!(cluster.apply()[0].reason, "InvalidBackend");
    assert_eq!(cluster.visit("").await, "503");
}

#[tokio::test]
async fn neither_a_request_nor_a_stream_waits_for_its_end() {
    let mut cluster = Cluster::new().await;
    let acceptor = acceptor(&cluster.server_certificate, &[PROTOCOL]);
    let server = listen(move |stream| {
        let accepting = acceptor.accept(stream);
        async move {
            let mut stream = accepting.await.unwrap();
            read_head(&mut stream).await;
            let beginning = "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n9\r\nfirst\r\n\r\n\r\n";
            stream.write_all(beginning.as_bytes()).await.unwrap();
            let _ = stream.read_to_end(&mut vec![]).await;
        }
    });
    cluster.set_servers(&[server.await]);

    let connection = TcpStream::connect(cluster.running.https).await.unwrap();
    let mut stream = handshake(connection, &cluster.site_ca, HOST, None).await.unwrap();
    let unfinished =
        format!("PUT / HTTP/1.1\r\nHost: {HOST}\r\nTransfer-Encoding: chunked\r\n\r\n1\r\na\r\n");
    stream.write_all(unfinished.as_bytes()).await.unwrap();

    let reading = async { read_head(&mut stream).await + &read_head(&mut stream).await };
    let response = tokio::time::timeout(PATIENCE, reading).await.unwrap();
    assert!(status(&response) == "200" && response.contains("first"), "{response}");
}

#[tokio::test]
async fn no_older_ingress_of_a_tenant_changes_an_answer_for_the_console() {
    let mut cluster = Cluster::new().await;
    let mut with_default = of_tenant(HOST, "/other", &[]);
    with_default.spec.as_mut().unwrap().default_backend = read(path("/", "one")["backend"].clone());
    let mut namesake = of_tenant(HOST, "/", &[]);
    namesake.metadata.name = Some(INGRESS.to_owned());

    let alias = format!("www.{HOST}");
    let cases = [
        ("the same path", of_tenant(HOST, "/", &[])),
        ("a longer path", of_tenant(HOST, "/api", &[])),
        ("the same name", namesake),
        ("an expression", of_tenant(HOST, "/api/.*", &[("use-regex", "true")])),
        ("a restriction", of_tenant(HOST, "/api", &[("whitelist-source-range", "0.0.0.0/0")])),
        ("challenges", of_tenant(HOST, "/.well-known/acme-challenge", &[])),
        ("a wildcard", of_tenant("*.lab.test", "/api", &[])),
        ("a broader wildcard", of_tenant("*.test", "/api", &[])),
        ("all hosts", of_tenant("", "/api", &[])),
        ("a default backend", with_default),
        ("a canary", of_tenant(HOST, "/", &[("canary", "true"), ("canary-weight", "100")])),
        ("an alias", of_tenant(&alias, "/", &[("from-to-www-redirect", "true")])),
        ("a root", of_tenant(HOST, "/", &[("app-root", "/app")])),
        ("a snippet", of_tenant(HOST, "/", &[("server-snippet", "return 302 https://a.test/;")])),
        ("passthrough", of_tenant(HOST, "/", &[("ssl-passthrough", "true")])),
        ("passthrough of a wildcard", of_tenant("*.lab.test", "/", &[("ssl-passthrough", "true")])),
        ("client certificates", of_tenant(HOST, "/", &[("auth-tls-secret", "ca")])),
        ("plain HTTP", of_tenant(HOST, "/", &[("ssl-redirect", "false")])),
    ];
    for exclusive in [false, true] {
        cluster.api.settings.exclusive_hosts = exclusive;
        for (case, ingress) in &cases {
            cluster.ingresses = vec![ingress.clone()];
            let warnings = cluster.apply();
            cluster.assert_intact(&format!("{case}, exclusive: {exclusive}")).await;
            assert!(
                warnings.iter().all(|warning| warning.ingress.starts_with("ns/")),
                "{case}: {warnings:?}"
            );
        }
    }

    cluster.ingresses = vec![of_tenant(HOST, "/api", &[])];
    assert_eq!(cluster.apply()[0].message, format!("Host {HOST} is not served: it belongs to the console"));
}

#[tokio::test]
async fn no_older_gateway_of_a_tenant_changes_an_answer_for_the_console() {
    let mut cluster = Cluster::new().await;
    let kinds = [
        (Kind::Http, "Terminate"),
        (Kind::Grpc, "Terminate"),
        (Kind::Tls, "Terminate"),
        (Kind::Tls, "Passthrough"),
    ];
    let hosts: [(Option<&str>, &[&str]); 5] = [
        (Some(HOST), &[]),
        (Some("*.lab.test"), &[]),
        (Some("*.test"), &[HOST]),
        (None, &[HOST]),
        (None, &[]),
    ];

    for (kind, mode) in kinds {
        for (listener_host, route_hosts) in hosts {
            cluster.add_gateway(kind, mode, listener_host, route_hosts);
            cluster.apply();
            cluster.assert_intact(&format!("{kind:?} {mode} {listener_host:?} {route_hosts:?}")).await;
        }
    }
}

#[tokio::test]
async fn a_gateways_own_address_serves_nothing_for_the_consoles_host() {
    let mut cluster = Cluster::new().await;
    cluster.add_gateway(Kind::Http, "Terminate", None, &[]);
    let ports = [cluster.input.http_port, cluster.input.https_port]
        .map(|port| json!({"port": port, "protocol": "TCP"}));
    let service = json!({
        "metadata": {"labels": {"app.kubernetes.io/managed-by": "isopod", "gateway.networking.k8s.io/gateway-name": "g"}},
        "spec": {"ports": ports}, "status": {"loadBalancer": {"ingress": [{"ip": "192.0.2.200"}]}}});
    cluster.api.services.insert("ns/g-isopod".into(), read(service));
    cluster.apply();

    let secure = cluster.running.connect_to_gateway(cluster.input.https_port, true).await;
    assert!(handshake(secure, &cluster.site_ca, HOST, None).await.is_err());
    for (host, want) in [(HOST, "404"), ("shop.lab.test", "200")] {
        let plain = cluster.running.connect_to_gateway(cluster.input.http_port, false).await;
        assert_eq!(status(&exchange(plain, get(host, "/", "")).await), want, "{host}");
    }
}

#[tokio::test]
async fn the_console_never_borrows_a_tenants_certificate_and_leaves_it_its_other_hosts() {
    let mut cluster = Cluster::new().await;
    cluster.api.secrets.remove("kube-system/isopod-console-tls");
    cluster.ingresses = vec![of_tenant("*.lab.test", "/", &[])];
    cluster.apply();

    for (host, want) in [(HOST, "no TLS"), ("shop.lab.test", "200")] {
        let response =
            cluster.running.send_securely(&cluster.tenant_ca, host, None, &get(host, "/", "")).await;
        assert_eq!(status(&response), want, "{host}");
    }
}

#[tokio::test]
async fn a_trusted_proxy_cannot_vouch_for_plain_http() {
    let mut cluster = Cluster::new().await;
    cluster.api.settings.trusted_proxies = ranges("127.0.0.0/8").unwrap();
    cluster.apply();

    assert_eq!(status(&cluster.running.get(HOST, "/", "X-Forwarded-Proto: https\r\n").await), "403");
    assert!(cluster.visit("X-Forwarded-Proto: http\r\n").await.starts_with("308"));
    assert_eq!(cluster.visit("X-Forwarded-Proto: https\r\n").await, SERVED);
}

#[tokio::test]
async fn of_ingress_nginxs_global_settings_only_address_ranges_apply() {
    let mut cluster = Cluster::new().await;
    let (login, mut heads) = scripted(|_| empty_response("200", "")).await;
    cluster.api.serve("ns/login", Value::Null, &[login]);

    for (key, value, want) in [
        ("global-auth-url", "http://login.ns.svc/", SERVED),
        ("whitelist-source-range", "192.0.2.0/24", "403"),
        ("block-cidrs", "127.0.0.0/8", "403"),
        ("enable-modsecurity", "true", "503"),
    ] {
        let metadata = json!({"namespace": "ingress-nginx", "name": "ingress-nginx-controller"});
        cluster
            .api
            .config_maps
            .insert("nginx".into(), read(json!({"metadata": metadata, "data": {key: value}})));
        cluster.apply();
        assert_eq!(cluster.visit("Cookie: secret=1\r\n").await, want, "{key}");
    }
    assert!(heads.try_recv().is_err());
}

#[tokio::test]
async fn annotations_can_restrict_the_console_but_not_weaken_it() {
    let mut cluster = Cluster::new().await;
    for annotation in [
        ("ssl-redirect", "false"),
        ("ssl-passthrough", "true"),
        ("backend-protocol", "GRPCS"),
        ("rewrite-target", "/apis"),
        ("enable-cors", "true"),
        ("canary", "true"),
    ] {
        cluster.annotate(&[annotation]);
        assert_eq!(cluster.apply()[0].reason, "UnsupportedAnnotation", "{annotation:?}");
        cluster.assert_intact(annotation.0).await;
    }

    for (annotation, want) in [
        (("whitelist-source-range", "127.0.0.0/8"), SERVED),
        (("whitelist-source-range", "192.0.2.0/24"), "403"),
        (("auth-url", "http://one.ns.svc/"), "503"),
    ] {
        cluster.annotate(&[annotation]);
        cluster.apply();
        assert_eq!(cluster.visit("").await, want, "{annotation:?}");
    }
}
