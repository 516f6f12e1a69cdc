//! ExternalName services, proxies before this one, dead endpoints, the access log and metrics.

use super::*;
use crate::confined::proxy::Proxy;

fn external_name(api: &mut Api, name: &str, host: &str, port: u16) {
    let service = json!({"spec": {"type": "ExternalName", "externalName": host, "ports": [{"port": 80, "targetPort": port}]}});
    api.services.insert(format!("ns/{name}"), apimachinery::object::typed(&service).unwrap());
}

#[tokio::test]
async fn an_external_name_reaches_only_what_the_administrator_allows() {
    let (running, mut api) = (start().await, Api::default());
    let far = backend("far").await;
    api.serve("near", Value::Null, &[far]);
    api.serve("other/web", Value::Null, &[far]);
    // Closed, and with loopback and other namespaces allowed.
    for (host, port, want) in [
        ("localhost", far.port(), ["503 ", "200 "]),
        ("127.0.0.1", far.port(), ["503 InvalidBackend", "200 "]),
        ("2130706433", far.port(), ["503 ", "200 "]),
        ("near.ns.svc.cluster.local", 80, ["200 ", "200 "]),
        ("web.other.svc.cluster.local.", 80, ["503 InvalidBackend", "200 "]),
        ("one.ns.svc", 80, ["503 InvalidBackend", "503 InvalidBackend"]),
    ] {
        external_name(&mut api, "one", host, port);
        for (is_open, want) in [false, true].into_iter().zip(want) {
            api.settings.external_ranges = ranges(if is_open { "127.0.0.1" } else { "0.0.0.0/0" }).unwrap();
            api.settings.cross_namespace_names = is_open;
            let warnings = running.annotate(&api, &[]);
            assert_eq!(
                format!("{} {warnings}", status(&running.get("a.test", "/", "").await)),
                want,
                "{host} {is_open}"
            );
        }
    }
    let secure = tls_backend(&Holder::new("s", &["localhost"], None), None).await;
    external_name(&mut api, "one", "localhost", secure.port());
    running.annotate(&api, &[("backend-protocol", "HTTPS")]);
    assert_eq!(outcome(&running.get("a.test", "/", "").await), "200 tls:localhost /");
    external_name(&mut api, "one", "127.0.0.1", running.http.port());
    running.annotate(&api, &[]);
    assert_eq!(status(&running.get("a.test", "/", "").await), "508");
}

#[tokio::test]
async fn only_trusted_proxies_are_believed_about_their_clients() {
    let (running, mut api) = with_backend().await;
    for (trusted, head, want) in [
        ("10.0.0.0/8", "X-Forwarded-For: 192.0.2.1\r\nX-Forwarded-Proto: https", "127.0.0.1 http 80"),
        ("127.0.0.1", "X-Forwarded-For: 192.0.2.1\r\nX-Forwarded-Proto: https", "192.0.2.1 https 443"),
        (
            "127.0.0.1",
            "X-Forwarded-For: 192.0.2.9, 192.0.2.1:5000\r\nX-Forwarded-Port: 81",
            "192.0.2.1 http 81",
        ),
        (
            "127.0.0.1 10.0.0.0/8",
            "X-Forwarded-For: 10.0.0.9, 2001:db8::1\r\nX-Forwarded-For: 10.0.0.1",
            "2001:db8::1 http 80",
        ),
        ("127.0.0.1", "X-Forwarded-For: 192.0.2.1, unknown", "0.0.0.0 http 80"),
        ("127.0.0.1", "X-Real-IP: 192.0.2.1", "127.0.0.1 http 80"),
    ] {
        api.settings.trusted_proxies = ranges(trusted).unwrap();
        running.annotate(&api, &[]);
        // On this connection, the destination is known if the kernel tracks connections.
        let response = running
            .get("a.test", "/", &format!("{head}\r\n"))
            .await
            .replace(&format!(": {}\n", running.http.port()), ": 80\n");
        assert_eq!(
            ["x-real-ip", "x-forwarded-proto", "x-forwarded-port"]
                .map(|name| header(body(&response), name))
                .join(" "),
            want
        );
    }
    running.annotate(&api, &[("whitelist-source-range", "192.0.2.1"), ("force-ssl-redirect", "true")]);
    for (client, scheme, want) in
        [("192.0.2.1", "https", "200"), ("192.0.2.2", "https", "403"), ("192.0.2.1", "http", "308")]
    {
        let head = format!("X-Forwarded-For: {client}\r\nX-Forwarded-Proto: {scheme}\r\n");
        assert_eq!(status(&running.get("a.test", "/", &head).await), want);
    }
}

#[tokio::test]
async fn the_forwarded_port_is_the_hosts_unless_a_trusted_proxy_names_one() {
    let (running, mut api) = with_backend().await;
    let stated = "X-Forwarded-Port: 81\r\n";
    let secure = "X-Forwarded-Proto: https\r\n";
    for (trusted, host, head, want) in [
        ("10.0.0.0/8", "a.test:8443", "", "8443"),
        ("10.0.0.0/8", "a.test:8443", stated, "8443"),
        ("127.0.0.1", "a.test:8443", stated, "81"),
        ("127.0.0.1", "a.test:8443", secure, "8443"),
        ("127.0.0.1", "a.test:", secure, "443"),
        ("127.0.0.1", "a.test:0", secure, "443"),
    ] {
        api.settings.trusted_proxies = ranges(trusted).unwrap();
        running.annotate(&api, &[]);
        let response = running.get(host, "/", head).await;
        assert_eq!(header(body(&response), "x-forwarded-port"), want, "{trusted} {host} {head}");
    }
}

#[tokio::test]
async fn the_proxy_protocol_is_required_of_trusted_proxies_and_of_nobody_else() {
    let (running, mut api) = with_backend().await;
    let ca = Holder::new("ca", &[], None);
    api.secrets.insert("ns/tls".into(), Holder::new("s", &["a.test"], Some(&ca)).secret());
    let rules = json!([{"host": "a.test", "http": {"paths": [path("/", "one")]}}]);
    let ingresses =
        vec![ingress("a", json!({"rules": rules})), ingress("b", json!({"tls": [{"secretName": "tls"}]}))];
    api.settings = Settings {
        proxy_protocol: true,
        trusted_proxies: ranges("127.0.0.1").unwrap(),
        ..Settings::default()
    };
    running.apply(ingresses.clone(), &api);
    let binary = |rest: &[u8]| [b"\r\n\r\n\0\r\nQUIT\n", rest].concat();
    let line = b"PROXY TCP4 192.0.2.1 192.0.2.2 5000 443\r\n";
    let request = get("a.test", "/", "");
    for (first, want) in [
        (line.to_vec(), "192.0.2.1"),
        (b"PROXY TCP6 2001:db8::1 2001:db8::2 5000 80\r\n".to_vec(), "2001:db8::1"),
        (b"PROXY UNKNOWN\r\n".to_vec(), "127.0.0.1"),
        (binary(&[0x21, 0x11, 0, 16, 192, 0, 2, 1, 192, 0, 2, 2, 0, 1, 0, 80, 4, 0, 1, 0]), "192.0.2.1"),
        (binary(&[&[0x21, 0x21, 0, 36, 0xfd][..], &[0; 35]].concat()), "fd00::"),
        (binary(&[0x20, 0, 0, 0]), "127.0.0.1"),
        (binary(&[0x21, 0x11, 0, 4, 192, 0, 2, 1]), ""),
        (b"PROXY TCP4 nobody 192.0.2.2 5000 80\r\n".to_vec(), ""),
        (format!("PROXY UNKNOWN {}\r\n", "x".repeat(100)).into_bytes(), ""),
        (vec![], ""),
    ] {
        let response =
            exchange(TcpStream::connect(running.http).await.unwrap(), [&first, request.as_bytes()].concat())
                .await;
        assert_eq!(header(body(&response), "x-real-ip"), want, "{first:?}");
        assert_eq!(response.is_empty(), want.is_empty());
    }
    let mut stream = TcpStream::connect(running.https).await.unwrap();
    stream.write_all(line).await.unwrap();
    let response = exchange(
        handshake(stream, &ca, "a.test", None).await.unwrap(),
        get("a.test", "/", "X-Forwarded-For: 192.0.2.9\r\n"),
    )
    .await;
    assert_eq!(
        ["x-real-ip", "x-forwarded-port"].map(|name| header(body(&response), name)),
        ["192.0.2.1", "443"]
    );
    api.settings.trusted_proxies = ranges("10.0.0.1").unwrap();
    running.apply(ingresses, &api);
    assert_eq!(status(&send(&running, &request).await), "200");
    assert_eq!(status(&send(&running, &format!("{}{request}", String::from_utf8_lossy(line))).await), "400");
}

#[test]
fn settings_of_the_class_that_have_no_effect_are_reported() {
    let class = |name: &str, value: &str| {
        let class = json!({"metadata": {"annotations": {format!("ingress.isopod.local/{name}"): value}}, "spec": {"controller": CONTROLLER}});
        table::settings(&[apimachinery::object::typed(&class).unwrap()])
    };
    assert_eq!(class("trusted-proxies", "10.0.0.0/8, ::1").trusted_proxies.len(), 2);
    for (name, value, want) in [
        ("access-log", "true", ""),
        ("trusted-proxies", "office", "InvalidClass"),
        ("proxy-protocol", "true", "InvalidClass"),
        ("acess-log", "true", "InvalidClass"),
    ] {
        let api = Api { settings: class(name, value), ..Api::default() };
        assert_eq!(reasons(&make(&[annotated("a", json!([]), &[])], &api, false)), want, "{name}");
    }
}

/// Sends a request to a proxy on this thread.
pub async fn ask(proxy: &Arc<Proxy>, request: &str) -> String {
    let (client, stream) = tokio::io::duplex(1 << 16);
    let entry = Arc::new(crate::config::entry::Entry::new([192, 0, 2, 1].into(), false, 80, None, 443));
    let mut serving = None;
    crate::confined::connections::Connections::default().admit(1, |activity| {
        serving
            .insert(tokio::spawn(server::requests(
                Box::new(stream),
                entry,
                proxy.clone(),
                activity,
                CancellationToken::new(),
            )))
            .abort_handle()
    });
    let response = exchange(client, request).await;
    serving.unwrap().await.unwrap();
    response
}

#[tokio::test]
async fn an_endpoint_that_refuses_is_set_aside_but_still_tried_as_the_last() {
    let (running, mut api, (dead, socket)) = (start().await, Api::default(), refusing());
    let alive = backend("alive").await;
    api.serve("one", Value::Null, &[dead, alive]);
    running.annotate(&api, &[]);
    let proxy = Arc::new(Proxy { tables: running.tables.clone(), pool: Arc::default() });
    for _ in 0..2 {
        assert_eq!(outcome(&ask(&proxy, &get("a.test", "/", "")).await), "200 alive /");
    }
    let order = || proxy.pool.health.order(&[dead, alive], 0, false).collect::<Vec<_>>();
    // The first call may be the one that tries it again.
    assert!([order(), order()].contains(&vec![alive, dead]));
    let listener = socket.listen(8).unwrap();
    tokio::spawn(async move { echo("back".into(), listener.accept().await.unwrap().0).await });
    api.serve("one", Value::Null, &[dead]);
    running.annotate(&api, &[]);
    assert_eq!(outcome(&ask(&proxy, &get("a.test", "/", "")).await), "200 back /");
    assert_eq!(order(), [dead, alive]);
}

#[derive(Clone, Default)]
struct Log(Arc<parking_lot::Mutex<Vec<u8>>>);

impl std::io::Write for Log {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.0.lock().extend(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

#[tokio::test]
async fn requests_are_logged_and_counted_if_the_class_says_so() {
    let (log, (running, mut api)) = (Log::default(), with_backend().await);
    let writer = log.clone();
    let _logging = tracing::subscriber::set_default(
        tracing_subscriber::fmt().with_ansi(false).with_writer(move || writer.clone()).finish(),
    );
    let proxy = Arc::new(Proxy { tables: running.tables.clone(), pool: Arc::default() });
    let ingresses = vec![
        annotated("counted", json!([path("/", "one")]), &[]),
        annotated("quiet", json!([path("/quiet", "one")]), &[("enable-access-log", "false")]),
    ];
    running.apply(ingresses.clone(), &api);
    let scrape = get("a.test", "/.well-known/isopod/metrics", "");
    assert_eq!(outcome(&ask(&proxy, &scrape).await), "200 one /.well-known/isopod/metrics");
    api.settings =
        Settings { access_log: true, metrics_clients: ranges("192.0.2.1").unwrap(), ..Settings::default() };
    running.apply(ingresses, &api);
    let response = ask(&proxy, &get("a.test", "/p?token=1", "User-Agent: a\" status=1\r\n")).await;
    ask(&proxy, &get("a.test", "/quiet", "")).await;
    let text = String::from_utf8(log.0.lock().clone()).unwrap();
    let want = format!(
        r#"client=192.0.2.1 method=GET host="a.test" path="/p" protocol=HTTP/1.1 status=200 bytes={} "#,
        body(&response).len()
    );
    assert!(text.lines().count() == 1 && text.contains(&want) && !text.contains("token"), "{text}");
    assert!(
        text.contains(r#"route="Ingress/ns/counted" endpoint=127.0.0.1:"#)
            && text.ends_with("agent=\"a\\\" status=1\"\n"),
        "{text}"
    );
    let metrics = ask(&proxy, &scrape).await;
    let labels = r#"kind="Ingress",namespace="ns",name="counted""#;
    for line in [
        format!("requests_total{{{labels},status=\"2xx\"}} 2\n"),
        format!("response_seconds_count{{{labels}}} 2\n"),
    ] {
        assert!(metrics.contains(&format!("isopod_ingress_{line}")), "{metrics}");
    }
    assert!(!running.get("a.test", "/.well-known/isopod/metrics", "").await.contains("isopod_ingress"));
}

#[tokio::test]
async fn a_websocket_client_that_only_writes_notices_that_its_backend_has_closed() {
    const UPGRADE: &str = "Connection: upgrade\r\nUpgrade: websocket\r\n\r\n";
    let closing = listen(|mut stream: TcpStream| async move {
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") {
            head.push(stream.read_u8().await.unwrap());
        }
        stream.write_all(format!("HTTP/1.1 101 Switching Protocols\r\n{UPGRADE}").as_bytes()).await.unwrap();
    });
    let mut api = Api::default();
    api.serve("one", Value::Null, &[closing.await]);
    let running = start().await;
    running.annotate(&api, &[]);

    let mut client = TcpStream::connect(running.http).await.unwrap();
    client.write_all(format!("GET / HTTP/1.1\r\nHost: a.test\r\n{UPGRADE}").as_bytes()).await.unwrap();
    let mut status_line = [0; 12];
    client.read_exact(&mut status_line).await.unwrap();
    assert_eq!(&status_line, b"HTTP/1.1 101");

    let more_than_sockets_buffer = vec![0; 128 << 20];
    assert!(client.write_all(&more_than_sockets_buffer).await.is_err());
}
