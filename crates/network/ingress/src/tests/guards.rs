//! Who gets to a backend, with which request, and which warnings Ingresses get.

use super::*;
use crate::config::certificates::Certificate;
use crate::config::entry::Entry;
use crate::config::objects::{self, Port};
use crate::confined::connections::Connections;
use crate::confined::proxy::Proxy;
use crate::confined::warnings;

#[tokio::test]
async fn a_restriction_is_enforced_or_closes_its_ingress() {
    let (running, mut api) = with_backend().await;
    api.secrets.insert("ns/file".into(), secret(&[("auth", "ann:{PLAIN}secret\n")]));
    api.secrets.insert("ns/map".into(), secret(&[("ann", "{PLAIN}secret")]));
    api.secrets.insert("other/file".into(), secret(&[("auth", "ann:{PLAIN}secret\n")]));
    let (basic, file, any) = (("auth-type", "basic"), ("auth-secret", "file"), ("satisfy", "any"));
    let (near, far) =
        (("allowlist-source-range", "::1, 127.0.0.1"), ("whitelist-source-range", "192.0.2.0/24"));
    let closed = "503 503 AccessNotEnforceable";
    // The answers without and with a login, and the warnings.
    for (annotations, want) in [
        (&[("cert-manager.io/issuer", "x"), ("auth-url", "")][..], "200 200 "),
        (&[near], "200 200 "),
        (&[far], "403 403 "),
        (&[near, far], "403 403 "),
        (&[far, any], "403 403 "),
        (&[("haproxy.org/allow-list", "192.0.2.1")], "403 403 "),
        (&[near, ("denylist-source-range", "127.0.0.0/8")], "403 403 "),
        (&[("denylist-source-range", "192.0.2.0/24")], "200 200 "),
        (&[("haproxy.org/deny-list", "127.0.0.1")], "403 403 "),
        (&[basic, file], "401 200 "),
        (&[("nginx.org/basic-auth-secret", "file"), ("nginx.org/basic-auth-realm", "r")], "401 200 "),
        (&[basic, ("auth-secret", "ns/map"), ("auth-secret-type", "auth-map")], "401 200 "),
        (&[("haproxy.org/auth-type", "basic-auth"), ("haproxy.org/auth-secret", "map")], "401 200 "),
        (&[basic, file, far], "403 403 "),
        (&[basic, file, near], "401 200 "),
        (&[basic, file, far, any], "401 200 "),
        (&[basic, file, near, any], "200 200 "),
        (&[basic, file, any], "401 200 "),
        (&[("whitelist-source-range", "127.0.0.1, office")], closed),
        (&[basic], closed),
        (&[basic, ("auth-secret", "absent")], closed),
        (&[basic, ("auth-secret", "map")], closed),
        (&[basic, ("auth-secret", "other/file")], closed),
        (&[("auth-type", "digest"), file], closed),
        (&[("auth-url", "login.invalid/")], closed),
        (&[("auth-tls-secret", "ns/ca")], closed),
        (&[("server-snippet", "return 403;")], "403 403 "),
        (&[("server-snippet", "access_by_lua 'ngx.exit(403)';")], closed),
        (&[("configuration-snippet", "allow 192.0.2.1; deny all;")], "403 403 "),
        (&[("configuration-snippet", "deny 192.0.2.1; allow 127.0.0.0/8; deny all;")], "200 200 "),
        (&[("configuration-snippet", "allow 192.0.2.1; deny 127.0.0.1;")], closed),
        (&[far, ("configuration-snippet", "allow 127.0.0.1; deny all;")], "403 403 "),
        (&[basic, file, ("configuration-snippet", "allow 127.0.0.1; deny all;")], "401 200 "),
        (&[basic, file, ("configuration-snippet", "satisfy any; allow 127.0.0.1; deny all;")], "200 200 "),
        (&[basic, file, ("configuration-snippet", "satisfy any; allow 192.0.2.1; deny all;")], "401 200 "),
        (&[basic, file, ("configuration-snippet", "rewrite ^ /other break;")], "401 200 "),
        (&[basic, file, ("configuration-snippet", "location = / { allow all; }")], "401 200 "),
        (&[basic, ("configuration-snippet", "return 302 /other;")], closed),
        (&[("enable-modsecurity", "true")], closed),
        (&[("haproxy-ingress.github.io/config-backend", "http-request deny")], closed),
        (&[("traefik.ingress.kubernetes.io/router.middlewares", "login@file")], closed),
        (&[("traefik.ingress.kubernetes.io/router.entrypoints", "vpn")], closed),
        (&[("traefik.ingress.kubernetes.io/router.entrypoints", "websecure")], "308 308 "),
        (&[("force-ssl-redirect", "true")], "308 308 "),
        (&[("force-ssl-redirect", "true"), ("preserve-trailing-slash", "true")], "308 308 "),
        (&[("nginx.org/redirect-to-https", "true")], "308 308 "),
        (&[("ingress.cilium.io/force-https", "true")], "308 308 "),
        (&[("auth-keepalive", "10"), ("auth-cache-duration", "200 5m")], "200 200 UnsupportedAnnotation"),
        (&[("kubernetes.io/ingress.allow-http", "false")], "308 308 "),
        (&[("enable-modsecurity", "false"), ("proxy-buffering", "on")], "200 200 UnsupportedAnnotation"),
        (&[("canary", "true")], "404 404 InvalidCanary"),
    ] {
        let ingresses = [annotated("a", json!([path("/", "one")]), annotations)];
        running.apply(ingresses.to_vec(), &api);
        let without = running.get("a.test", "/", "X-Forwarded-For: 192.0.2.1\r\n").await;
        let with = running.get("a.test", "/", ANN).await;
        let have =
            format!("{} {} {}", status(&without), status(&with), reasons(&make(&ingresses, &api, false)));
        assert_eq!(have, want, "{annotations:?}");
    }
    running.apply(vec![annotated("a", json!([path("/", "one")]), &[file, ("auth-realm", "ä\"\r\nb")])], &api);
    assert_eq!(status(&running.get("a.test", "/", ANN).await), "200");
    let wrong = running.get("a.test", "/", "Authorization: Basic YW5uOndyb25n\r\n").await;
    assert!(status(&wrong) == "401" && wrong.contains("www-authenticate: Basic realm=\"äb\"\r\n"), "{wrong}");
}

#[tokio::test]
async fn no_spelling_of_a_path_gets_around_a_restriction() {
    let (running, api) = with_backend().await;
    let far = ("whitelist-source-range", "192.0.2.0/24");
    let ingresses = vec![
        annotated("a", json!([path("/", "one"), path("/admin/logo", "one")]), &[]),
        annotated("b", json!([path("/admin", "one")]), &[far]),
        annotated("c", json!([path("/api(/|$)(.*)", "one")]), &[("use-regex", "true"), ("auth-url", "x")]),
    ];
    running.apply(ingresses, &api);
    for (want, paths) in [
        ("403", &["/admin", "//admin", "/%61dmin", "/admin%2Fx", "/admin;x", "/;/admin", "/admin\\x"][..]),
        ("400", &["/x/..;/admin", "/admin%00", "/admin/logo%2Fx", "/admin/logo;x"]),
        ("400", &["/;%2Fx/admin", "/;%5Cx/admin%2Fy", "/admin;%2Flogo", "//admin/logo%2Fx"]),
        ("503", &["/api/x", "/API"]),
        ("200", &["/", "/admin/logo", "/admin/%6cogo", "/a%2Fb//c;d"]),
    ] {
        for path in paths {
            let response = running.get("a.test", path, "").await;
            assert_eq!(status(&response), want, "{path}");
            assert!(want != "200" || response.contains(&format!("one HTTP/1.1 {path}\n")), "{response}");
        }
    }
}

#[tokio::test]
async fn ambiguous_requests_are_refused_and_forged_headers_removed() {
    let (running, api) = with_backend().await;
    running.apply(vec![ingress("a", json!({"rules": [{"http": {"paths": [path("/", "one")]}}]}))], &api);
    let many: String = (0..200).map(|n| format!("X-{n}: {}\r\n", "a".repeat(300))).collect();
    for (head, want) in [
        ("GET / HTTP/1.0\r\n", "200"),
        ("GET /?query=up{job=\"a\"}>0 HTTP/1.1\r\nHost: a\r\n", "200"),
        ("GET / HTTP/1.1\r\nHost: [::1]:80\r\n", "200"),
        (&format!("GET / HTTP/1.1\r\nHost: a\r\n{many}"), "200"),
        ("GET / HTTP/1.1\r\n", "400"),
        ("GET / HTTP/1.1\r\nHost: a\r\nHost: b\r\n", "400"),
        ("GET / HTTP/1.1\r\nHost: a@b\r\n", "400"),
        ("GET / HTTP/1.1\r\nHost: a b\r\n", "400"),
        ("GET / HTTP/1.1\r\nHost: a:b\r\n", "400"),
        ("CONNECT a:1 HTTP/1.1\r\nHost: a\r\n", "405"),
        ("POST / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: gzip, chunked\r\n", "501"),
        ("GET /switch HTTP/1.1\r\nHost: a\r\n", "502"),
    ] {
        let response = send(&running, &format!("{head}Connection: close\r\n\r\n")).await;
        assert_eq!(status(&response), want, "{head:.80}");
    }
    let head = "X_Forwarded_For: forged\r\nX-Forwarded-Ssl: forged\r\nX-Original-URL: forged\r\nProxy: forged\r\n\
        X.Real.IP: forged\r\nSsl.Client_Verify: forged\r\n\
        Connection: upgrade\r\nUpgrade: forged, H2C\r\nContent-Type: application/grpc-web+proto\r\nMy_Own: 1\r\n";
    let response = running.get("a", "/", head).await;
    assert!(response.contains("one HTTP/1.1") && response.contains("my_own: 1"), "{response}");
    assert!(!response.contains("forged"), "{response}");
}

#[tokio::test]
async fn a_response_with_chunks_and_a_length_arrives_whole() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (running, mut api) = (start().await, Api::default());
    api.serve("one", Value::Null, &[listener.local_addr().unwrap()]);
    running.apply(vec![annotated("a", json!([path("/", "one")]), &[])], &api);
    let answering = async {
        let mut stream = listener.accept().await.unwrap().0;
        assert!(stream.read(&mut [0; 4096]).await.unwrap() > 0);
        let head = format!("HTTP/1.1 200 OK\r\n{}Content-Length: 3\r\n", "X: 1\r\n".repeat(200));
        let response = format!("{head}Transfer-Encoding: chunked\r\n\r\n5\r\nwhole\r\n0\r\n\r\n");
        stream.write_all(response.as_bytes()).await.unwrap();
    };
    let (response, ()) = tokio::join!(running.get("a.test", "/", ""), answering);
    assert!(response.contains("whole"), "{response}");
}

#[test]
fn unmatched_requests_stay_with_the_ingress_of_their_host() {
    let mut api = Api::default();
    // Namespace and name, host, path, and whether it has a default backend; oldest first.
    let ingresses = [
        ("a", "a.test", "/api", true),
        ("b", "b.test", "/api", true),
        ("c", "c.w.test", "/api", false),
        ("d", "*.w.test", "/", false),
        ("e", "", "/any", true),
        ("f", "c.w.test", "/login", true),
        ("g", "g.w.test", "/", false),
    ];
    let ingresses = ingresses.map(|(name, host, at, has_default)| {
        let service = json!({"spec": {"ports": [{"port": 80}]}});
        api.services.insert(format!("{name}/web"), apimachinery::object::typed(&service).unwrap());
        let default = has_default.then(|| path("/", "web")["backend"].clone());
        let rules = json!([{"host": host, "http": {"paths": [path(at, "web")]}}]);
        let mut ingress = ingress(name, json!({"rules": rules, "defaultBackend": default}));
        ingress.metadata.namespace = Some(name.into());
        ingress
    });
    let (shared, exclusive) = (make(&ingresses, &api, false), make(&ingresses, &api, true));
    for (host, path, want) in [
        ("b.test", "/other", "b b"),
        ("b.test", "/any", "b b"),
        ("c.w.test", "/other", "- -"),
        ("c.w.test", "/login", "f -"),
        ("g.w.test", "/", "g d"),
        ("x.w.test", "/any", "d d"),
        ("unknown.test", "/", "e e"),
    ] {
        let have = [&shared, &exclusive].map(|t| t.routes.find(host, path).map_or("-", |r| &*r.namespace));
        assert_eq!(have.join(" "), want, "{host}{path}");
    }
    let warned = [shared, exclusive].map(|t| t.warnings.iter().map(|w| &w.ingress[..1]).collect::<String>());
    assert_eq!(warned, ["cdfg", "fg"]);
}

#[test]
fn a_host_has_the_certificate_of_its_own_namespace() {
    let mut api = Api::default();
    let mut serve = |namespace: &str, host: &str, rules: Value| {
        let own = rcgen::generate_simple_self_signed(vec![host.to_owned()]).unwrap();
        let tls = secret(&[("tls.crt", &own.cert.pem()), ("tls.key", &own.signing_key.serialize_pem())]);
        api.secrets.insert(format!("{namespace}/tls"), tls);
        let mut ingress = ingress("i", json!({"rules": rules, "tls": [{"secretName": "tls"}]}));
        ingress.metadata.namespace = Some(namespace.into());
        (ingress, own.cert.der().clone())
    };
    let (stranger, owner) =
        (serve("a", "x.w.test", json!([])), serve("b", "*.w.test", json!([{"host": "x.w.test"}])));
    let table = make(&[stranger.0, owner.0], &api, false);
    assert_eq!(table.certificates.find("x.w.test").unwrap().cert[0], owner.1);
}

#[tokio::test]
async fn a_host_whose_secret_is_unusable_is_not_served_in_clear_text() {
    let (running, mut api) = with_backend().await;
    api.secrets.insert("ns/broken".into(), secret(&[("tls.crt", "x"), ("tls.key", "y")]));
    for name in ["absent", "broken"] {
        let rules = json!([{"host": "a.test", "http": {"paths": [path("/", "one")]}}]);
        let spec = json!({"rules": rules, "tls": [{"secretName": name, "hosts": ["a.test"]}]});
        let both = [ingress("a", spec.clone()), ingress("b", spec)];
        running.apply(both.to_vec(), &api);
        assert_eq!(status(&running.get("a.test", "/", "").await), "308");
        assert_eq!(reasons(&make(&both, &api, false)), "InvalidTLS InvalidTLS");
    }
}

#[test]
fn certificates_of_version_1_and_keys_on_p521_are_used() {
    use aws_lc_rs::signature::{ECDSA_P521_SHA512_ASN1, UnparsedPublicKey};
    use x509_parser::prelude::{FromDer, X509Certificate};
    let (version_1, key) = (include_bytes!("p521-version-1.crt"), include_bytes!("p521.key"));
    let mut certificates = crate::config::certificates::Certificates::default();
    certificates.add(&[], &Certificate::of_pem(version_1, key).unwrap(), "ns");
    let found = certificates.find("a.test").unwrap();
    let signer = found.key.choose_scheme(&[rustls::SignatureScheme::ECDSA_NISTP521_SHA512]).unwrap();
    let signature = signer.sign(b"hello").unwrap();
    let (_, parsed) = X509Certificate::from_der(&found.cert[0]).unwrap();
    assert_eq!(parsed.version().0, 0);
    let public =
        UnparsedPublicKey::new(&ECDSA_P521_SHA512_ASN1, &parsed.public_key().subject_public_key.data);
    public.verify(b"hello", &signature).unwrap();
    let other = rcgen::generate_simple_self_signed(vec![]).unwrap();
    assert!(Certificate::of_pem(version_1, other.signing_key.serialize_pem().as_bytes()).is_err());
    assert!(Certificate::of_pem(other.cert.pem().as_bytes(), key).is_err());
}

#[test]
fn mistakes_and_lost_ports_are_reported() {
    let mut api = Api::default();
    api.serve("one", Value::Null, &[]);
    let external = json!({"spec": {"type": "ExternalName", "externalName": "web.other.svc"}});
    api.services.insert("ns/far".into(), apimachinery::object::typed(&external).unwrap());
    let mut wrong_port = path("/port", "one");
    wrong_port["backend"]["service"]["port"]["number"] = json!(81);
    let paths = json!([path("/", "one"), path("/a", "absent"), path("/far", "far"), wrong_port]);
    let table = make(&[annotated("a", paths, &[])], &api, false);
    let messages: Vec<&str> = table.warnings.iter().map(|w| w.message.as_str()).collect();
    let far = &format!("Service far {}", objects::NoBackend::OtherNamespace);
    assert_eq!(messages, ["Service absent does not exist", far, "Service one has no port 81"]);

    let classes = [apimachinery::object::typed(&json!({"metadata": {"name": "other"}})).unwrap()];
    for (class, want) in [(json!("other"), false), (json!("typo"), true), (Value::Null, false)] {
        let ingress = ingress("a", json!({"ingressClassName": class}));
        assert_eq!(warnings::missing_class(&ingress, &classes).is_some(), want, "{class}");
    }
    for (ip, port, protocol, want) in
        [(1, 443, "TCP", true), (1, 443, "UDP", false), (1, 8080, "TCP", false), (200, 80, "TCP", false)]
    {
        let service = json!({"metadata": {"namespace": "ns", "name": "s"},
            "spec": {"ports": [{"port": port, "protocol": protocol}]},
            "status": {"loadBalancer": {"ingress": [{"ip": format!("192.0.2.{ip}")}]}}});
        let service = apimachinery::object::typed(&service).unwrap();
        let taken = crate::config::ports::ports_taken_by(&service, &[[192, 0, 2, 1].into()], [80, 443]);
        assert_eq!(taken.is_some(), want, "{ip} {port} {protocol}");
    }
}

#[test]
fn addresses_that_the_api_does_not_check_are_no_endpoints() {
    let mut api = Api::default();
    api.serve("one", Value::Null, &[]);
    for (kind, address, want) in
        [("FQDN", "127.0.0.1", 0), ("IPv6", "::ffff:127.0.0.1", 0), ("IPv6", "fd00::1", 1)]
    {
        let slice = json!({"addressType": kind, "ports": [{"name": "web", "port": 80}], "endpoints": [{"addresses": [address]}]});
        api.slices.insert("ns/one".into(), vec![apimachinery::object::typed(&slice).unwrap()]);
        assert_eq!(
            objects::backend(&api, &api.settings, "ns/one", Port::Tcp(80)).unwrap().0.endpoints.len(),
            want,
            "{address}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn silent_connections_are_closed() {
    let preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
    // A request for http://a/ follows the settings.
    let with_request = [&preface[..], b"\0\0\x06\x01\x05\0\0\0\x01\x82\x86\x84\x01\x01a"].concat();
    for (sent, seconds) in
        [(&b""[..], 30), (b"PRI", 30), (b"GET / HT", 30), (preface, 30), (&with_request, 90)]
    {
        let (mut client, stream) = tokio::io::duplex(4096);
        let entry = Arc::new(Entry::new([127, 0, 0, 1].into(), false, 80, None, 443));
        let proxy = Arc::new(Proxy { tables: Arc::default(), pool: Arc::default() });
        Connections::default().admit(1, |activity| {
            tokio::spawn(server::requests(Box::new(stream), entry, proxy, activity, CancellationToken::new()))
                .abort_handle()
        });
        client.write_all(sent).await.unwrap();
        let began = tokio::time::Instant::now();
        tokio::time::timeout(Duration::from_secs(600), client.read_to_end(&mut vec![]))
            .await
            .unwrap()
            .unwrap();
        assert!((30..=seconds).contains(&began.elapsed().as_secs()), "{sent:?}: {:?}", began.elapsed());
    }
}

#[tokio::test]
async fn requests_beyond_a_backends_stream_limit_get_another_connection() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            // The request's body is the response's, so neither ends.
            let echo = service_fn(|r: Request<Incoming>| {
                std::future::ready(Ok::<_, Infallible>(Response::new(r.into_body())))
            });
            let mut builder = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
            tokio::spawn(builder.max_concurrent_streams(1).serve_connection(TokioIo::new(stream), echo));
        }
    });
    let (running, mut api) = (start().await, Api::default());
    api.serve("one", json!("kubernetes.io/h2c"), &[address]);
    running.apply(vec![annotated("a", json!([path("/", "one")]), &[])], &api);
    let mut open = vec![];
    for _ in 0..=std::thread::available_parallelism().unwrap().get() {
        let mut stream = TcpStream::connect(running.http).await.unwrap();
        stream
            .write_all(b"POST / HTTP/1.1\r\nHost: a.test\r\nTransfer-Encoding: chunked\r\n\r\n")
            .await
            .unwrap();
        let mut start = [0; 12];
        tokio::time::timeout(Duration::from_secs(20), stream.read_exact(&mut start)).await.unwrap().unwrap();
        assert_eq!(&start, b"HTTP/1.1 200");
        open.push(stream);
    }
}
