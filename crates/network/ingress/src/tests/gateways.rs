//! Requests, connections and datagrams through the routes of the Gateway API, after its conformance tests.

use tokio::net::UdpSocket;

use super::*;
use crate::config::gateway::api::Kind;
use crate::config::gateway::attach::{Input, attach};
use crate::confined::proxy::Proxy;

/// That of the Gateway's service. Nothing is sent there: it is what the kernel reports as a connection's first destination.
const ADDRESS: [u8; 4] = [192, 0, 2, 200];

struct Cluster {
    running: Running,
    api: Api,
    input: Input,
    statuses: HashMap<String, Value>,
}

fn object<T: serde::de::DeserializeOwned>(name: &str, spec: Value) -> T {
    apimachinery::object::typed(
        &json!({"metadata": {"namespace": "ns", "name": name, "generation": 2}, "spec": spec}),
    )
    .unwrap()
}

fn to(service: &str) -> Value {
    json!([{"backendRefs": [{"name": service, "port": 80}]}])
}

fn listener(name: &str, protocol: &str, port: u16) -> Value {
    json!({"name": name, "protocol": protocol, "port": port})
}

fn tls_listener(name: &str, host: &str, port: u16) -> Value {
    let tls = json!({"mode": name, "certificateRefs": if name == "Terminate" { json!([{"name": "tls"}]) } else { json!([]) }});
    json!({"name": name, "protocol": "TLS", "port": port, "hostname": host, "tls": tls})
}

impl Running {
    /// A connection as it arrives after DNAT from a port of the Gateway's service.
    pub async fn connect_to_gateway(&self, port: u16, secure: bool) -> TcpStream {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let stream = listener.accept().await.unwrap().0;
        let entry = crate::config::entry::Entry::new(
            [127, 0, 0, 1].into(),
            secure,
            0,
            Some((ADDRESS, port).into()),
            443,
        );
        let proxy = Arc::new(Proxy { tables: self.tables.clone(), pool: Arc::default() });
        let tls = secure.then(|| self.tls.clone());
        crate::confined::connections::Connections::default().admit(1, |activity| {
            tokio::spawn(server::connection(stream, entry, tls, proxy, activity, CancellationToken::new()))
                .abort_handle()
        });
        client
    }
}

impl Cluster {
    async fn new(listeners: impl FnOnce(&Running) -> Value) -> Cluster {
        let (running, api) = with_backend().await;
        let mut input =
            Input { http_port: running.http.port(), https_port: running.https.port(), ..Input::default() };
        input.classes.push(object("isopod", json!({"controllerName": CONTROLLER})));
        input
            .gateways
            .push(object("g", json!({"gatewayClassName": "isopod", "listeners": listeners(&running)})));
        Cluster { running, api, input, statuses: HashMap::new() }
    }

    fn give_address(&mut self) {
        let ports = self.input.gateways[0]
            .spec
            .listeners
            .iter()
            .map(|l| json!({"port": l.port, "protocol": l.transport()}));
        let service = json!({
            "metadata": {"labels": {"app.kubernetes.io/managed-by": "isopod", "gateway.networking.k8s.io/gateway-name": "g"}},
            "spec": {"ports": ports.collect::<Vec<_>>()},
            "status": {"loadBalancer": {"ingress": [{"ip": std::net::Ipv4Addr::from(ADDRESS).to_string()}]}}});
        self.api.services.insert("ns/g-isopod".into(), apimachinery::object::typed(&service).unwrap());
    }

    fn route(&mut self, kind: Kind, name: &str, section: &str, hosts: &[&str], rules: Value) {
        let parent = json!({"name": "g", "sectionName": section});
        self.input
            .routes
            .push(object(name, json!({"parentRefs": [parent], "hostnames": hosts, "rules": rules})));
        self.input.routes.last_mut().unwrap().spec.kind = kind;
        self.apply();
    }

    fn apply(&mut self) {
        let attached = attach(&self.input, &self.api);
        self.running.tables.rules.store(Arc::new(attached.rules));
        self.running.tables.changed.notify_one();
        self.running.resolver.certificates.store(Arc::new(attached.certificates));
        self.statuses =
            attached.statuses.into_iter().map(|s| (format!("{}/{}", s.resource, s.name), s.status)).collect();
    }

    /// The reasons of the false conditions at a JSON pointer into an object's status.
    fn faults(&self, object: &str, at: &str) -> String {
        let conditions = self.statuses[object].pointer(at).unwrap()["conditions"].as_array().unwrap();
        let faults = conditions.iter().filter(|c| c["status"] == "False" && c["type"] != "Conflicted");
        faults.map(|c| c["reason"].as_str().unwrap()).collect::<Vec<_>>().join(" ")
    }

    async fn get_securely(&self, port: u16, ca: &Holder, host: &str) -> String {
        match handshake(self.running.connect_to_gateway(port, true).await, ca, host, None).await {
            Ok(stream) => outcome(&exchange(stream, get(host, "/", "")).await),
            Err(_) => "no TLS".to_owned(),
        }
    }
}

#[tokio::test]
async fn regular_expressions_match_whole_paths_headers_and_parameters() {
    let mut cluster = Cluster::new(|running| json!([listener("l", "HTTP", running.http.port())])).await;
    cluster.api.serve("two", Value::Null, &[backend("two").await]);
    let regex = |name: &str, value: &str| json!({"type": "RegularExpression", "name": name, "value": value});
    let rule = |service: &str, matches: Value| json!({"matches": matches, "backendRefs": [{"name": service, "port": 80}]});
    let rules = json!([
        rule(
            "one",
            json!([{}, {"path": {"value": "/v1/users/much/longer"}}, {"path": {"type": "Exact", "value": "/v1/users/0"}}])
        ),
        rule(
            "two",
            json!([{"path": regex("", "/v[0-9]/users/.+")}, {"headers": [regex("version", "2|3")]}, {"queryParams": [regex("q", "a+ b")]}])
        ),
    ]);
    cluster.route(Kind::Http, "r", "l", &[], rules);
    for (path, head, want) in [
        ("/v1/users/7", "", "two"),
        ("/v1/users/much/longer", "", "two"),
        ("/v1/users/0", "", "one"),
        ("/x/v1/users/7", "", "one"),
        ("/V1/users/7", "", "one"),
        ("/", "Version: 3\r\n", "two"),
        ("/", "Version: 23\r\n", "one"),
        ("/?q=aa+b", "", "two"),
        ("/?q=aa+bb", "", "one"),
    ] {
        assert_eq!(
            outcome(&cluster.running.get("a.test", path, head).await),
            format!("200 {want} {path}"),
            "{head}"
        );
    }
    cluster.route(Kind::Http, "bad", "l", &[], json!([rule("two", json!([{"path": regex("", "/(?!a)")}]))]));
    assert_eq!(cluster.faults("httproutes/bad", "/parents/0"), "UnsupportedValue");
}

#[tokio::test]
async fn a_backend_tls_policy_is_followed_or_its_service_gets_no_requests() {
    let mut cluster = Cluster::new(|running| json!([listener("l", "HTTP", running.http.port())])).await;
    let (ca, other) = (Holder::new("ca", &[], None), Holder::new("other", &[], None));
    let server = Holder::new("s", &["*.inner.test", "spiffe://test/web"], Some(&ca));
    cluster.api.serve("tls", Value::Null, &[tls_backend(&server, None).await]);
    for (name, pem) in [("ca", ca.chain.as_str()), ("other", &other.chain), ("junk", "junk")] {
        cluster.api.config_maps.insert(
            format!("ns/{name}"),
            apimachinery::object::typed(&json!({"data": {"ca.crt": pem}})).unwrap(),
        );
    }
    cluster.route(Kind::Http, "r", "l", &[], to("tls"));
    let spec = |section: Option<&str>, (kind, map): (&str, &str), host: &str, names: Value| {
        json!({"targetRefs": [{"group": "", "kind": "Service", "name": "tls", "sectionName": section}],
            "validation": {"caCertificateRefs": [{"group": "", "kind": kind, "name": map}], "hostname": host, "subjectAltNames": names}})
    };
    let (good, host, none) = (("ConfigMap", "ca"), "a.inner.test", json!([]));
    let uri = |uri: &str| json!({"type": "URI", "uri": uri});
    let name = |host: &str| json!({"type": "Hostname", "hostname": host});
    for (map, host, names, want) in [
        (good, host, &none, "200 tls:a.inner.test /;"),
        (good, "a.b.inner.test", &none, "502;"),
        (("ConfigMap", "other"), host, &none, "502;"),
        (good, "x.test", &json!([name("y.test"), name(host)]), "200 tls:x.test /;"),
        (good, "x.test", &json!([uri("spiffe://test/web")]), "200 tls:x.test /;"),
        (good, host, &json!([uri("spiffe://test/other"), name("y.test")]), "502;"),
        (("ConfigMap", "absent"), host, &none, "500;NoValidCACertificate InvalidCACertificateRef"),
        (("ConfigMap", "junk"), host, &none, "500;NoValidCACertificate InvalidCACertificateRef"),
        (("Other", "ca"), host, &none, "500;NoValidCACertificate InvalidKind"),
    ] {
        cluster.input.policies = vec![object("p", spec(None, map, host, names.clone()))];
        cluster.apply();
        let have = outcome(&cluster.running.get("a.test", "/", "").await);
        assert_eq!(
            format!("{have};{}", cluster.faults("backendtlspolicies/p", "/ancestors/0")),
            want,
            "{map:?} {host} {names}"
        );
    }
    let ancestor = &cluster.statuses["backendtlspolicies/p"]["ancestors"][0];
    assert_eq!(
        (&ancestor["ancestorRef"]["name"], &ancestor["conditions"][0]["observedGeneration"]),
        (&json!("g"), &json!(2))
    );
    // The older of two for one target holds, and one for a port goes before one for the service.
    for (sections, want) in [
        ([None, None], "a;Conflicted"),
        ([Some("web"); 2], "a;Conflicted"),
        ([None, Some("web")], "b;"),
        ([None, Some("x")], "a;"),
    ] {
        let policy =
            |(name, section)| object(name, spec(section, good, &format!("{name}.inner.test"), json!([])));
        cluster.input.policies = ["a", "b"].into_iter().zip(sections).map(policy).rev().collect();
        cluster.apply();
        let response = cluster.running.get("a.test", "/", "").await;
        assert_eq!(
            format!("{};{}", &body(&response)[4..5], cluster.faults("backendtlspolicies/b", "/ancestors/0")),
            want
        );
    }
    assert_eq!(cluster.input.config_maps().collect::<Vec<_>>(), ["ns/ca"; 2]);
}

#[tokio::test]
async fn tls_routes_pass_connections_through_or_end_their_tls_by_name() {
    let mut cluster = Cluster::new(|_| {
        json!([tls_listener("Passthrough", "*.a.test", 8443), tls_listener("Terminate", "end.a.test", 8443)])
    })
    .await;
    let ca = Holder::new("ca", &[], None);
    let own = Holder::new("s", &["*.a.test", "b.test"], Some(&ca));
    cluster.api.secrets.insert("ns/tls".into(), own.secret());
    cluster.api.serve("tls", Value::Null, &[tls_backend(&own, None).await]);
    cluster.apply();
    assert_eq!(cluster.faults("gateways/g", "/listeners/0"), "Pending");
    cluster.give_address();
    cluster.route(Kind::Tls, "through", "Passthrough", &["x.a.test", "end.a.test", "b.test"], to("tls"));
    cluster.route(Kind::Tls, "end", "Terminate", &[], to("one"));
    cluster.route(Kind::Tls, "absent", "Passthrough", &["absent.a.test"], to("absent"));
    cluster.route(Kind::Tls, "apart", "Passthrough", &["b.test"], to("tls"));
    cluster.route(Kind::Tcp, "tcp", "Passthrough", &[], to("one"));
    for (host, want) in [
        ("x.a.test", "200 tls:x.a.test /"),
        ("end.a.test", "200 one /"),
        ("y.a.test", "no TLS"),
        ("b.test", "no TLS"),
        ("absent.a.test", "no TLS"),
    ] {
        assert_eq!(cluster.get_securely(8443, &ca, host).await, want, "{host}");
    }
    let routes =
        ["tlsroutes/through", "tlsroutes/end", "tlsroutes/absent", "tlsroutes/apart", "tcproutes/tcp"];
    assert_eq!(
        routes.map(|route| cluster.faults(route, "/parents/0")),
        ["", "", "BackendNotFound", "NoMatchingListenerHostname", "NotAllowedByListeners"]
    );
    assert_eq!(["/listeners/0", "/listeners/1"].map(|at| cluster.faults("gateways/g", at)), ["", ""]);
    assert_eq!(cluster.statuses["gateways/g"]["listeners"][1]["supportedKinds"][0]["kind"], "TLSRoute");
    // A policy encrypts again what was decrypted.
    cluster
        .api
        .config_maps
        .insert("ns/ca".into(), apimachinery::object::typed(&json!({"data": {"ca.crt": ca.chain}})).unwrap());
    let validation =
        json!({"caCertificateRefs": [{"kind": "ConfigMap", "name": "ca"}], "hostname": "b.test"});
    cluster.input.policies.push(object(
        "p",
        json!({"targetRefs": [{"kind": "Service", "name": "tls"}], "validation": validation}),
    ));
    cluster.route(Kind::Tls, "again", "Terminate", &[], to("tls"));
    assert_eq!(cluster.get_securely(8443, &ca, "end.a.test").await, "200 tls:b.test /");
    assert_eq!(cluster.get_securely(8443, &ca, "x.a.test").await, "200 tls:x.a.test /");
}

#[tokio::test]
async fn at_the_nodes_addresses_a_tls_route_gets_only_hosts_that_it_names_and_nobody_else_has() {
    let mut cluster =
        Cluster::new(|running| json!([tls_listener("Passthrough", "", running.https.port())])).await;
    let ca = Holder::new("ca", &[], None);
    cluster.api.serve(
        "tls",
        Value::Null,
        &[tls_backend(&Holder::new("s", &["*.a.test", "b.test"], Some(&ca)), None).await],
    );
    cluster.input.ingress_claims.add("theirs.a.test", "other", "");
    cluster.input.gateways[0].metadata.creation_timestamp = "2020".into();
    cluster.route(Kind::Tls, "named", "Passthrough", &["*.a.test"], to("tls"));
    cluster.route(Kind::Tls, "all", "Passthrough", &[], to("tls"));
    for (host, want) in
        [("x.a.test", "200 tls:x.a.test /"), ("theirs.a.test", "no TLS"), ("b.test", "no TLS")]
    {
        assert_eq!(
            outcome(&cluster.running.send_securely(&ca, host, None, &get(host, "/", "")).await),
            want,
            "{host}"
        );
    }
    assert_eq!(
        ["tlsroutes/named", "tlsroutes/all"].map(|route| cluster.faults(route, "/parents/0")),
        ["", "HostnameConflict"]
    );
}

#[tokio::test]
async fn tcp_routes_share_connections_by_weight_and_need_grants() {
    let mut cluster = Cluster::new(|_| {
        json!([listener("a", "TCP", 25), listener("b", "TCP", 26), listener("c", "TCP", 27)])
    })
    .await;
    // These speak first, and then echo until the client has closed its half.
    for name in ["x", "y", "other/z"] {
        let greeting = listen(move |mut stream| async move {
            stream.write_all(name.as_bytes()).await.unwrap();
            let mut rest = vec![];
            stream.read_to_end(&mut rest).await.unwrap();
            stream.write_all(&rest).await.unwrap();
        });
        cluster.api.serve(name, Value::Null, &[greeting.await]);
    }
    cluster.give_address();
    let weighted = [("x", 3), ("y", 1), ("one", 0)]
        .map(|(name, weight)| json!({"name": name, "port": 80, "weight": weight}));
    cluster.route(Kind::Tcp, "older", "a", &[], json!([{"backendRefs": weighted}]));
    cluster.route(Kind::Tcp, "younger", "a", &[], to("one"));
    cluster.route(
        Kind::Tcp,
        "far",
        "b",
        &[],
        json!([{"backendRefs": [{"namespace": "other", "name": "z", "port": 80}]}]),
    );
    let talk = async |cluster: &Cluster, port: u16| {
        let (mut stream, mut text) = (cluster.running.connect_to_gateway(port, false).await, vec![]);
        if let Ok(first) = stream.read_u8().await {
            text.push(first);
            stream.write_all(b"!").await.unwrap();
            stream.shutdown().await.unwrap();
            stream.read_to_end(&mut text).await.unwrap();
        }
        String::from_utf8(text).unwrap()
    };
    let mut have = vec![];
    for port in [25, 25, 25, 25, 26, 27] {
        have.push(talk(&cluster, port).await);
    }
    have[..4].sort();
    assert_eq!(have, ["x!", "x!", "x!", "y!", "", ""]);
    assert_eq!(cluster.statuses["gateways/g"]["listeners"][0]["attachedRoutes"], 2);
    for (kind, want) in [("HTTPRoute", "RefNotPermitted "), ("TCPRoute", " other/z!")] {
        let from = json!({"group": "gateway.networking.k8s.io", "kind": kind, "namespace": "ns"});
        cluster.input.grants = vec![object("grant", json!({"from": [from], "to": [{"kind": "Service"}]}))];
        cluster.input.grants[0].metadata.namespace = "other".into();
        cluster.apply();
        assert_eq!(
            format!("{} {}", cluster.faults("tcproutes/far", "/parents/0"), talk(&cluster, 26).await),
            want
        );
    }
}

#[tokio::test]
async fn a_gateways_service_at_a_nodes_address_takes_no_requests_for_the_nodes_other_ports() {
    let mut cluster = Cluster::new(|_| json!([listener("a", "TCP", 25)])).await;
    cluster.give_address();
    cluster.apply();
    cluster.running.annotate(&cluster.api, &[]);
    assert_eq!(
        outcome(&exchange(cluster.running.connect_to_gateway(80, false).await, get("a.test", "/", "")).await),
        "200 one /"
    );
}

#[tokio::test]
async fn a_udp_flow_stays_with_its_endpoint_until_that_is_removed() {
    let mut cluster = Cluster::new(|_| json!([listener("udp", "UDP", 53), listener("tcp", "TCP", 53)])).await;
    let mut endpoints = vec![];
    for name in *b"xy" {
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        endpoints.push(socket.local_addr().unwrap());
        tokio::spawn(async move {
            let mut buffer = vec![name; 1 << 16];
            while let Ok((length, client)) = socket.recv_from(&mut buffer[1..]).await {
                socket.send_to(&buffer[..=length], client).await.unwrap();
            }
        });
    }
    let serve = |cluster: &mut Cluster, endpoints: &[SocketAddr]| {
        cluster.api.serve("dns", Value::Null, endpoints);
        cluster.api.services.get_mut("ns/dns").unwrap().spec.as_mut().unwrap().ports.as_mut().unwrap()[0]
            .protocol = Some("UDP".into());
        cluster.apply();
    };
    cluster.give_address();
    serve(&mut cluster, &endpoints);
    cluster.route(Kind::Udp, "r", "udp", &[], to("dns"));
    cluster.route(Kind::Tcp, "r", "tcp", &[], to("dns"));
    assert_eq!(
        ["udproutes/r", "tcproutes/r"].map(|route| cluster.faults(route, "/parents/0")),
        ["", "BackendNotFound"]
    );
    assert_eq!(cluster.faults("gateways/g", "/listeners/0"), "");
    // An address of its own, as the port is not the kernel's choice.
    let address = std::net::IpAddr::from([127, 1, rand::random(), rand::random_range(1..255)]);
    let port = *cluster.running.tables.rules.load().datagrams.keys().next().unwrap();
    let serving =
        tokio::spawn(crate::confined::datagrams::serve(cluster.running.tables.clone(), vec![address]));
    let ask = async |client: &UdpSocket, length: usize| {
        let mut buffer = vec![0; 1 << 16];
        loop {
            client.send_to(&buffer[..length], (address, port)).await.unwrap();
            // Datagrams are lost until the proxy listens, and answers to repeated ones may be late.
            while let Ok(Ok(received)) =
                tokio::time::timeout(Duration::from_millis(100), client.recv(&mut buffer)).await
            {
                if received == length + 1 {
                    return buffer[0];
                }
            }
        }
    };
    let checks = async {
        let (one, two) =
            (UdpSocket::bind("127.0.0.1:0").await.unwrap(), UdpSocket::bind("127.0.0.1:0").await.unwrap());
        let (first, second) = (ask(&one, 1).await, ask(&two, 1).await);
        assert_ne!(first, second);
        serve(&mut cluster, &endpoints);
        assert_eq!([ask(&two, 0).await, ask(&one, 9000).await], [second, first]);
        serve(&mut cluster, &endpoints[1..]);
        assert_eq!([ask(&one, 2).await, ask(&two, 2).await], [b'y'; 2]);
    };
    tokio::time::timeout(PATIENCE, checks).await.unwrap();
    serving.abort();
}
