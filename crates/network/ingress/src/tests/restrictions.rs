//! What ingress-nginx's documentation says of external authentication, client certificates and limits.

use super::*;

const URL: (&str, &str) = ("auth-url", "http://login.auth.svc.cluster.local/check?from=$host");

/// Answers with the status that the request's cookie names.
fn decide(head: &str) -> String {
    let cookie = header(head, "cookie");
    let headers =
        "X-User: ann\r\nX-Private: 1\r\nSet-Cookie: a=1\r\nSet-Cookie: b=2\r\nWWW-Authenticate: Bearer\r\n";
    empty_response(cookie.strip_prefix("s=").unwrap_or("401"), headers)
}

async fn with_login() -> (Running, Api, tokio::sync::mpsc::UnboundedReceiver<String>) {
    let ((running, mut api), (address, heads)) = (with_backend().await, scripted(decide).await);
    api.serve("auth/login", Value::Null, &[address]);
    api.serve("login", Value::Null, &[address]);
    (running, api, heads)
}

#[tokio::test]
async fn only_a_success_of_the_authentication_service_lets_a_request_through() {
    let (running, mut api, _heads) = with_login().await;
    let (dead, _held) = refusing();
    api.serve("dead", Value::Null, &[dead]);
    api.secrets.insert("ns/users".into(), secret(&[("auth", "ann:{PLAIN}secret\n")]));
    let (any, users) = (("satisfy", "any"), ("auth-secret", "users"));
    let (near, far) = (("whitelist-source-range", "127.0.0.1"), ("whitelist-source-range", "192.0.2.1"));
    let signin = ("auth-signin", "https://login.test/start");
    for (annotations, said, head, want) in [
        (&[URL][..], "200", "", "200 one /p?q=1&r"),
        (&[URL], "202", "", "200 one /p?q=1&r"),
        (&[URL], "401", "", "401"),
        (&[URL], "403", "", "403"),
        (&[URL], "302", "", "500"),
        (&[URL], "404", "", "500"),
        (&[URL, ("auth-cache-key", "$http_cookie")], "200", "", "200 one /p?q=1&r"),
        (&[("auth-url", "http://dead.ns.svc/")], "200", "", "500"),
        (&[("auth-url", "http://absent.ns.svc/")], "200", "", "503"),
        (&[("auth-url", "http://$http_x_host/")], "200", "", "503"),
        (&[URL, ("auth-snippet", "return 200;")], "200", "", "503"),
        (&[signin], "200", "", "503"),
        (&[URL, signin], "401", "", "302 https://login.test/start?rd=http://a.test%2Fp%3Fq%3D1%26r"),
        (&[URL, signin], "403", "", "403"),
        (
            &[URL, ("auth-signin", "https://$host/in?rd=$escaped_request_uri")],
            "401",
            "",
            "302 https://a.test/in?rd=%2Fp%3Fq%3D1%26r",
        ),
        (
            &[URL, ("auth-signin", "/in?a=1"), ("auth-signin-redirect-param", "to")],
            "401",
            "",
            "302 /in?a=1&to=http://a.test%2Fp%3Fq%3D1%26r",
        ),
        (&[URL, far], "200", "", "403"),
        (&[URL, near], "401", "", "401"),
        (&[URL, far, any], "200", "", "200 one /p?q=1&r"),
        (&[URL, far, any], "401", "", "401"),
        (&[URL, near, any], "401", "", "200 one /p?q=1&r"),
        (&[URL, users], "200", "", "401"),
        (&[URL, users], "403", ANN, "403"),
        (&[URL, users], "200", ANN, "200 one /p?q=1&r"),
        (&[URL, users, any], "403", ANN, "200 one /p?q=1&r"),
        (&[URL, users, any], "200", "", "200 one /p?q=1&r"),
        (&[URL, users, any], "403", "", "401"),
    ] {
        running.annotate(&api, annotations);
        let response = running.get("a.test", "/p?q=1&r", &format!("Cookie: s={said}\r\n{head}")).await;
        assert_eq!(outcome(&response), want, "{annotations:?} {said} {head}");
        assert!(!body(&response).contains("authorization"), "{response}");
    }
}

#[tokio::test]
async fn a_service_that_replaces_the_credentials_sees_the_clients_but_the_backend_does_not() {
    let (running, api, mut heads) = with_login().await;
    running.annotate(&api, &[URL, ("auth-response-headers", "Authorization")]);

    let response = running.get("a.test", "/", "Cookie: s=200\r\nAuthorization: Bearer own\r\n").await;
    assert_eq!(outcome(&response), "200 one /");
    assert!(!body(&response).contains("Bearer own"), "{response}");
    assert_eq!(header(&heads.recv().await.unwrap(), "authorization"), "Bearer own");
}

#[tokio::test]
async fn the_authentication_service_learns_of_the_request_and_the_backend_of_its_answer() {
    let (running, mut api, mut heads) = with_login().await;
    let map = json!({"data": {"X-Forwarded-Uri": "$request_uri"}});
    api.config_maps.insert("ns/more".into(), apimachinery::object::typed(&map).unwrap());
    api.settings.cross_namespace_names = true;
    let copied = ("auth-response-headers", "X-User, X-Groups");
    let annotations = [
        URL,
        copied,
        ("auth-method", "POST"),
        ("auth-proxy-set-headers", "more"),
        ("auth-request-redirect", "/back"),
    ];
    assert_eq!(running.annotate(&api, &annotations), "");
    let named = crate::config::annotations::references(&annotated("a", json!([]), &annotations));
    assert_eq!([named.services, named.config_maps], [["auth/login"], ["ns/more"]]);
    let forged = "X-User: forged\r\nX_User: forged\r\nX-Groups: forged\r\nX-Original-Method: forged\r\nConnection: x-user\r\n";
    let request = get("a.test", "/p?q", &format!("Cookie: s=200\r\n{forged}Content-Length: 4\r\n"))
        .replace("GET", "PUT")
        + "text";
    let response = send(&running, &request).await;
    assert!(body(&response).contains("x-user: ann\n") && response.ends_with("text"), "{response}");
    assert!(
        !response.contains("x-private")
            && !body(&response).replace("x-original-method: forged", "").contains("forged"),
        "{response}"
    );
    assert_eq!(header(&response, "set-cookie"), "a=1 | b=2");
    let head = heads.recv().await.unwrap();
    assert!(
        head.starts_with("POST /check?from=a.test HTTP/1.1\r\n")
            && !head.contains("forged")
            && !head.contains("length: 4"),
        "{head}"
    );
    let names = [
        "host",
        "x-original-url",
        "x-original-method",
        "x-real-ip",
        "x-auth-request-redirect",
        "x-forwarded-uri",
    ];
    assert_eq!(
        names.map(|name| header(&head, name)),
        ["login.auth.svc.cluster.local", "http://a.test/p?q", "PUT", "127.0.0.1", "/back", "/p?q"]
    );

    for (always, want) in [("false", ""), ("true", "a=1 | b=2")] {
        running.annotate(&api, &[URL, ("auth-always-set-cookie", always)]);
        let response = running.get("a.test", "/", "").await;
        assert_eq!(
            [header(&response, "www-authenticate"), header(&response, "set-cookie")],
            ["Bearer", want]
        );
    }
    running.annotate(&api, &[URL, copied, ("satisfy", "any"), ("whitelist-source-range", "127.0.0.1")]);
    let response = running.get("a.test", "/", "X-User: forged\r\nX.User: forged\r\n").await;
    assert!(status(&response) == "200" && !response.contains("forged"), "{response}");
}

#[tokio::test]
async fn an_authentication_url_at_the_requests_host_goes_to_that_hosts_rule() {
    let (running, api, _heads) = with_login().await;
    let guarded = annotated("a", json!([path("/", "one")]), &[("auth-url", "https://$host/oauth2/auth")]);
    let login = |annotations: &[(&str, &str)]| annotated("b", json!([path("/oauth2", "login")]), annotations);
    for (ingresses, want) in [
        (vec![guarded.clone(), login(&[])], ["200", "401"]),
        (vec![guarded.clone(), login(&[("whitelist-source-range", "192.0.2.1")])], ["403", "403"]),
        (vec![guarded.clone()], ["500", "500"]),
    ] {
        assert_eq!(running.apply(ingresses, &api), "");
        let (with, without) =
            (running.get("a.test", "/", "Cookie: s=200\r\n").await, running.get("a.test", "/", "").await);
        assert_eq!([status(&with), status(&without)], want);
    }
}

#[tokio::test]
async fn no_ingress_answers_for_an_authentication_url_that_a_route_serves() {
    let (running, api) = with_backend().await;
    let guarded = annotated("a", json!([path("/app", "one")]), &[("auth-url", "http://$host/oauth2/auth")]);
    running.apply(vec![guarded, annotated("b", json!([path("/", "one")]), &[])], &api);
    let target = Target { backend: None, weight: 1, filters: Filters::default() };
    let action = Arc::new(Action { targets: vec![target], ..Action::default() });
    let conditions =
        Conditions { path: Path::prefix("/oauth2"), method: None, headers: vec![], query: vec![] };
    let rule = Rule { conditions, action, excluded: Arc::default() };
    let mut table = RuleTable::default();
    table.shared.add(Layer::Http, running.http.port(), "a.test", rule);
    running.tables.rules.store(Arc::new(table));
    assert_eq!(status(&running.get("a.test", "/app", "").await), "500");
}

#[tokio::test]
async fn another_namespaces_rule_for_all_hosts_does_not_answer_for_an_authentication_url() {
    let (running, mut api) = with_backend().await;
    api.settings.cluster = ranges("127.0.0.1,::1").unwrap();
    api.services.insert("other/one".into(), api.services["ns/one"].clone());
    api.slices.insert("other/one".into(), api.slices["ns/one"].clone());
    let guarded = annotated("a", json!([path("/", "one")]), &[("auth-url", "http://localhost/auth")]);
    for (namespace, want) in [("ns", "200"), ("other", "500")] {
        let mut all = ingress("b", json!({"rules": [{"http": {"paths": [path("/", "one")]}}]}));
        all.metadata.namespace = Some(namespace.into());
        running.apply(vec![guarded.clone(), all], &api);
        assert_eq!(status(&running.get("a.test", "/", "").await), want, "{namespace}");
    }
}

/// The Ingress in another namespace, which gets a copy of the service `one`.
fn moved(mut ingress: Ingress, namespace: &str, api: &mut Api) -> Ingress {
    api.services.insert(format!("{namespace}/one"), api.services["ns/one"].clone());
    api.slices.insert(format!("{namespace}/one"), api.slices["ns/one"].clone());
    ingress.metadata.namespace = Some(namespace.into());
    ingress
}

#[tokio::test]
async fn a_namespace_that_takes_the_path_of_an_authentication_url_admits_nobody() {
    let (running, mut api, _heads) = with_login().await;
    let guarded = annotated("a", json!([path("/", "one")]), &[("auth-url", "http://$host/oauth2/auth")]);
    let own = annotated("b", json!([path("/oauth2", "login")]), &[]);
    let shared = moved(own.clone(), "auth", &mut api);
    let longer = annotated("c", json!([path("/oauth2/auth", "one")]), &[]);
    let (earlier, later) = (moved(longer.clone(), "early", &mut api), moved(longer, "other", &mut api));
    for (others, want) in [
        (vec![shared.clone()], "401"),
        (vec![shared, later.clone()], "500"),
        (vec![own.clone(), later], "500"),
        (vec![own, earlier], "500"),
    ] {
        running.apply([vec![guarded.clone()], others].concat(), &api);
        assert_eq!(status(&running.get("a.test", "/", "").await), want);
    }
}

#[test]
fn a_public_name_is_not_taken_for_a_service() {
    let service = crate::config::objects::service_of_host;
    for host in ["sso.corp.svc", "sso.corp.svc.cluster.local", "sso.corp.svc.cluster.local."] {
        assert_eq!(service(host).as_deref(), Some("corp/sso"), "{host}");
    }
    assert_eq!(service("sso.corp.svc.example.com"), None);
}

#[tokio::test]
async fn an_authentication_url_reaches_the_node_only_if_the_administrator_allows_it() {
    let (running, mut api, mut heads) = with_login().await;
    let port = api.slices["ns/login"][0].ports.as_ref().unwrap()[1].port.unwrap();
    let (by_address, by_name) = (format!("http://127.0.0.1:{port}/"), format!("http://localhost:{port}/"));
    api.settings.cluster = ranges("127.0.0.1").unwrap();
    for (opened, want) in [("127.0.0.0/8", ["503", "500", "500"]), ("127.0.0.1", ["200"; 3])] {
        assert!(heads.is_empty());
        api.settings.external_ranges = ranges(opened).unwrap();
        for (url, want) in [&by_address, &by_name, URL.1].into_iter().zip(want) {
            running.annotate(&api, &[("auth-url", url)]);
            assert_eq!(
                status(&running.get("a.test", "/", "Cookie: s=200\r\n").await),
                want,
                "{opened} {url}"
            );
        }
    }
    assert!(heads.recv().await.is_some());
}

#[test]
fn an_authentication_url_names_no_special_address_and_only_reads_in_other_namespaces() {
    let mut api = Api::default();
    api.serve("auth/login", Value::Null, &[]);
    api.serve("login", Value::Null, &[]);
    let alias = json!({"spec": {"type": "ExternalName", "externalName": "login.auth.svc"}});
    api.services.insert("ns/alias".into(), apimachinery::object::typed(&alias).unwrap());
    // Whether the Ingress is served, by default and with cross-namespace-names.
    for (host, method, want) in [
        ("login.auth.svc", "", [true, true]),
        ("login.auth.svc", "GET", [true, true]),
        ("login.auth.svc", "HEAD", [true, true]),
        ("login.auth.svc", "POST", [false, true]),
        ("login.auth.svc.cluster.local", "DELETE", [false, true]),
        ("login.ns.svc", "POST", [true, true]),
        ("alias.ns.svc", "POST", [false, false]),
        ("203.0.113.9", "POST", [true, true]),
        ("127.0.0.1", "", [false, false]),
        ("0.0.0.0", "", [false, false]),
        ("169.254.7.7", "", [false, false]),
        ("10.96.0.1", "", [false, false]),
        ("[::1]", "", [false, false]),
        ("[::ffff:127.0.0.1]", "", [false, false]),
        ("[fe80::1]", "", [false, false]),
    ] {
        let url = format!("http://{host}/check");
        let ingresses =
            [annotated("a", json!([path("/", "login")]), &[("auth-url", &url), ("auth-method", method)])];
        let have = [false, true].map(|is_allowed| {
            api.settings.cross_namespace_names = is_allowed;
            make(&ingresses, &api, false).warnings.is_empty()
        });
        assert_eq!(have, want, "{method} {host}");
    }
}

fn revocation_list(ca: &Holder, of: &Holder) -> String {
    let at = rcgen::date_time_ymd(2020, 1, 1);
    let revoked = rcgen::RevokedCertParams {
        serial_number: of.serial.into(),
        revocation_time: at,
        reason_code: None,
        invalidity_date: None,
    };
    let list = rcgen::CertificateRevocationListParams {
        this_update: at,
        next_update: rcgen::date_time_ymd(2100, 1, 1),
        crl_number: 1.into(),
        issuing_distribution_point: None,
        revoked_certs: vec![revoked],
        key_identifier_method: rcgen::KeyIdMethod::Sha256,
    };
    list.signed_by(&ca.issuer).unwrap().pem().unwrap()
}

/// `a.test` and `b.test` under a certificate of the CA that is returned, and that CA in the secret `ca`.
async fn with_authority() -> (Running, Api, Holder, impl Fn(Ingress) -> Ingress) {
    let ((running, mut api), ca) = (with_backend().await, Holder::new("My CA", &[], None));
    api.secrets.insert("ns/tls".into(), Holder::new("s", &["a.test", "b.test"], Some(&ca)).secret());
    api.secrets.insert("ns/ca".into(), secret(&[("ca.crt", &ca.chain)]));
    let secure = |mut ingress: Ingress| {
        ingress.spec.as_mut().unwrap().tls =
            apimachinery::object::typed(&json!([{"secretName": "tls"}])).unwrap();
        ingress
    };
    (running, api, ca, secure)
}

#[tokio::test]
async fn client_certificates_are_verified_as_the_annotations_say() {
    let (running, mut api, ca, secure) = with_authority().await;
    let client = |name: &str, issuer: &Holder| Holder::new(name, &["c"], Some(issuer));
    let (middle, other) = (Holder::new("middle", &[], Some(&ca)), Holder::new("other", &[], None));
    let (ann, bob, stranger) = (client("ann", &ca), client("bob, CN=ann", &ca), client("ann", &other));
    let deep = client("ann", &Holder::new("lower", &[], Some(&middle)));
    let near = client("ann", &middle);
    api.secrets
        .insert("ns/crl".into(), secret(&[("ca.crt", &ca.chain), ("ca.crl", &revocation_list(&ca, &bob))]));
    api.secrets.insert("ns/broken".into(), secret(&[("ca.crt", &ca.chain), ("ca.crl", "x")]));
    let (on, verify) = (("auth-tls-secret", "ns/ca"), |how| ("auth-tls-verify-client", how));
    // For no certificate, ann, bob, a stranger, and behind one and two intermediate CAs.
    for (annotations, want) in [
        (&[on][..], "400 200 200 400 200 400"),
        (&[on, verify("on"), ("auth-tls-verify-depth", "2")], "400 200 200 400 200 200"),
        (&[on, verify("off")], "200 200 200 200 200 200"),
        (&[on, verify("optional")], "200 200 200 400 200 400"),
        (&[on, verify("optional_no_ca")], "200 200 200 200 200 200"),
        (&[on, verify("yes")], "503 503 503 503 503 503"),
        (&[on, ("auth-tls-match-cn", "CN=(ann|eve)")], "400 200 403 400 200 400"),
        (&[on, ("auth-tls-error-page", "https://b.test/help")], "302 200 200 302 200 302"),
        (&[("auth-tls-secret", "crl")], "400 200 400 400 200 400"),
        (&[("auth-tls-secret", "broken")], "503 503 503 503 503 503"),
        (&[("auth-tls-secret", "other/ca")], "503 503 503 503 503 503"),
    ] {
        running.apply(vec![secure(annotated("a", json!([path("/", "one")]), annotations))], &api);
        let mut have = vec![];
        for own in [None, Some(&ann), Some(&bob), Some(&stranger), Some(&near), Some(&deep)] {
            have.push(
                status(&running.send_securely(&ca, "a.test", own, &get("a.test", "/", "")).await).to_owned(),
            );
        }
        assert_eq!(have.join(" "), want, "{annotations:?}");
    }
    let annotations = [on, verify("optional_no_ca"), ("auth-tls-pass-certificate-to-upstream", "true")];
    running.apply(vec![secure(annotated("a", json!([path("/", "one")]), &annotations))], &api);
    for (own, lines) in [
        (
            Some(&ann),
            &[
                "verify: SUCCESS\n",
                "subject-dn: CN=ann\n",
                "issuer-dn: CN=My CA\n",
                "cert: -----BEGIN%20CERTIFICATE-----%0A",
            ][..],
        ),
        (Some(&stranger), &["verify: FAILED:"]),
        (None, &["verify: NONE\n"]),
    ] {
        let response = running
            .send_securely(&ca, "a.test", own, &get("a.test", "/", "ssl-client-subject-dn: forged\r\n"))
            .await;
        assert!(
            lines.iter().all(|line| response.contains(&format!("ssl-client-{line}")))
                && !response.contains("forged"),
            "{response}"
        );
    }
}

#[tokio::test]
async fn no_other_ingress_name_or_open_connection_gets_around_client_certificates() {
    let (running, mut api, ca, secure) = with_authority().await;
    let ann = Holder::new("ann", &["c"], Some(&ca));
    let plain = ("ssl-redirect", "false");
    let ingresses = vec![
        secure(annotated("a", json!([path("/a", "one")]), &[("auth-tls-secret", "ca"), plain])),
        annotated("b", json!([path("/b", "one"), path("/.well-known/acme-challenge/t", "one")]), &[]),
        ingress("c", json!({"rules": [{"http": {"paths": [path("/c", "one")]}}]})),
    ];
    running.apply(ingresses.clone(), &api);
    for (name, own, path, want) in [
        ("a.test", None, "/b", "400"),
        ("a.test", Some(&ann), "/b", "200"),
        ("a.test", None, "/c", "404"),
        ("b.test", Some(&ann), "/a", "421"),
    ] {
        assert_eq!(
            status(&running.send_securely(&ca, name, own, &get("a.test", path, "")).await),
            want,
            "{name} {path}"
        );
    }
    for (path, want) in [("/a", "400"), ("/b", "308"), ("/.well-known/acme-challenge/t", "200")] {
        assert_eq!(status(&running.get("a.test", path, "").await), want, "{path}");
    }
    let mut open =
        handshake(TcpStream::connect(running.https).await.unwrap(), &ca, "a.test", Some(&ann)).await.unwrap();
    let mut ask = async || {
        open.write_all(b"HEAD /b HTTP/1.1\r\nHost: a.test\r\n\r\n").await.unwrap();
        status(&read_head(&mut open).await).to_owned()
    };
    assert_eq!(ask().await, "200");
    api.secrets
        .insert("ns/ca".into(), secret(&[("ca.crt", &ca.chain), ("ca.crl", &revocation_list(&ca, &ann))]));
    running.apply(ingresses.clone(), &api);
    assert_eq!(ask().await, "400");
    api.secrets.remove("ns/ca");
    running.apply(ingresses, &api);
    assert_eq!(ask().await, "503");
}

#[tokio::test]
async fn another_namespaces_demand_for_client_certificates_holds_where_a_namespace_has_none() {
    let (running, mut api, ca, secure) = with_authority().await;
    let theirs = Holder::new("their CA", &[], None);
    let (ann, eve) = (Holder::new("ann", &["c"], Some(&ca)), Holder::new("eve", &["c"], Some(&theirs)));
    // More names than a handshake can carry.
    let long = ["a", "b", "c"].map(|letter| Holder::new(&letter.repeat(30_000), &[], None).chain).concat();
    api.secrets.insert("early/ca".into(), secret(&[("ca.crt", &theirs.chain)]));
    api.secrets.insert("early/long".into(), secret(&[("ca.crt", &format!("{}{long}", theirs.chain))]));
    let on = [("auth-tls-secret", "ca")];
    // Without a certificate, for ann and for eve: at a path without annotations, then at the other namespace's.
    for (own, their_secret, want) in [
        (&[][..], "ca", "400 400 200 400 400 200"),
        (&[], "long", "400 400 200 400 400 200"),
        (&[], "absent", "503 503 503 503 503 503"),
        (&on, "ca", "400 200 400 400 400 200"),
        (&on, "absent", "400 200 400 503 503 503"),
        (&on, "", "400 200 400 400 200 400"),
    ] {
        let other = annotated("c", json!([path("/c", "one")]), &[("auth-tls-secret", their_secret)]);
        let ingresses = vec![
            secure(annotated("a", json!([path("/a", "one")]), own)),
            annotated("b", json!([path("/b", "one")]), &[]),
            moved(other, "early", &mut api),
        ];
        let warnings = make(&ingresses, &api, false).warnings;
        let is_warned = warnings.iter().any(|w| w.message.contains("needs a client certificate"));
        assert_eq!(is_warned, own.is_empty() || their_secret.is_empty(), "{own:?} {their_secret}");
        running.apply(ingresses, &api);
        let mut have = vec![];
        for path in ["/b", "/c"] {
            for client in [None, Some(&ann), Some(&eve)] {
                let response = running.send_securely(&ca, "a.test", client, &get("a.test", path, "")).await;
                have.push(status(&response).to_owned());
            }
        }
        assert_eq!(have.join(" "), want, "{own:?} {their_secret}");
    }
}

#[tokio::test]
async fn a_client_beyond_its_rate_gets_503_also_after_the_table_changed() {
    let api = with_backend().await.1;
    let (rpm, once) = (("limit-rpm", "1"), ("limit-burst-multiplier", "1"));
    for (annotations, want) in [
        (&[rpm][..], 6),
        (&[rpm, once], 2),
        (&[rpm, ("limit-whitelist", "127.0.0.0/8")], 10),
        (&[rpm, ("limit-allowlist", "127.0.0.1")], 10),
        (&[("limit-rpm", "x")], 0),
    ] {
        let (running, mut admitted) = (start().await, 0);
        for _ in 0..10 {
            running.annotate(&api, annotations);
            let response = running.get("a.test", "/", "").await;
            assert!(["200", "503"].contains(&status(&response)));
            admitted += usize::from(status(&response) == "200");
        }
        assert_eq!(admitted, want, "{annotations:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn limits_per_second_and_on_speed_have_the_documented_units() {
    let annotations = [("limit-rps", "2"), ("limit-rate", "10"), ("limit-rate-after", "100")];
    let table = make(&[annotated("a", json!([path("/", "one")]), &annotations)], &Api::default(), false);
    let options = table.routes.find("a.test", "/").unwrap().options.clone().unwrap();
    let limiter = crate::config::rates::Limiter::default();
    let admitted = || {
        (0..50).filter_map(|_| limiter.admit(options.limits.as_ref().unwrap(), [127, 0, 0, 1].into())).count()
    };
    assert_eq!(admitted(), 11);
    tokio::time::advance(Duration::from_secs(1)).await;
    assert_eq!(admitted(), 2);
    assert_eq!(options.pace.map(|pace| (pace.bytes_per_second, pace.after)), Some((10 << 10, 100 << 10)));
}

#[tokio::test]
async fn limit_connections_counts_requests_and_tunnels_until_they_end() {
    let (running, api) = with_backend().await;
    running.annotate(&api, &[("limit-connections", "2")]);
    let mut open = vec![];
    for (head, first) in [
        ("GET /switch HTTP/1.1\r\nConnection: upgrade\r\nUpgrade: echo", "101"),
        ("POST / HTTP/1.1\r\nExpect: 100-continue\r\nContent-Length: 1", "100"),
    ] {
        let mut stream = TcpStream::connect(running.http).await.unwrap();
        stream.write_all(format!("{head}\r\nHost: a.test\r\n\r\n").as_bytes()).await.unwrap();
        assert_eq!(status(&read_head(&mut stream).await), first);
        open.push(stream);
    }
    assert_eq!(status(&running.get("a.test", "/", "").await), "503");
    open.pop();
    let freed = async { while status(&running.get("a.test", "/", "").await) != "200" {} };
    tokio::time::timeout(PATIENCE, freed).await.unwrap();
}
