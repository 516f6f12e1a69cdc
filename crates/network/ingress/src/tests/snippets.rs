//! Snippets of the kinds that charts such as Nextcloud's have.

use super::*;

const SNIPPET: &str = r#"
    server_tokens off; # A comment; with signs {
    rewrite ^/.well-known/finger /index.php?service=finger last;
    rewrite ^/old/(.*) /$1;
    rewrite "^/v\d{2}$" /new permanent;
    location = /.well-known/dav { return 301 $scheme://$host/dav; }
    location = /data/robots.txt { allow all; access_log off; }
    location ~ ^/(?:config|data)/ { deny all; }
    location ~* \.bak$ { return 404; }
    location /near { allow 127.0.0.0/8; deny all; }
    location /near/not { allow 192.0.2.0/24; deny all; }
"#;

#[tokio::test]
async fn a_server_snippet_rewrites_redirects_and_denies_for_its_whole_host() {
    let (running, api) = with_backend().await;
    let ingresses = vec![
        annotated("a", json!([path("/", "one")]), &[("server-snippet", SNIPPET)]),
        annotated("b", json!([path("/config", "one")]), &[]),
        annotated("c", json!([path("/admin", "one")]), &[("allowlist-source-range", "192.0.2.1")]),
    ];
    assert_eq!(running.apply(ingresses, &api), "");

    for (path, want) in [
        ("/dav/data/a%20b", "200 one /dav/data/a%20b"),
        ("/.well-known/finger?a=1", "200 one /index.php?service=finger&a=1"),
        ("/.well-known/dav", "301 http://a.test/dav"),
        ("/old/v12", "301 /new"),
        ("/data/robots.txt", "200 one /data/robots.txt"),
        ("/near/by", "200 one /near/by"),
        ("/near/a.BAK", "404"),
    ] {
        assert_eq!(outcome(&running.get("a.test", path, "").await), want, "{path}");
    }
    for path in [
        "/data/a",
        "//%64ata%2Fa",
        "/data;b/a",
        "/data/robots.txt;a",
        "/config/a",
        "/old/data/a",
        "/old/admin",
        "/near/not",
    ] {
        assert_eq!(status(&running.get("a.test", path, "").await), "403", "{path}");
    }
}

#[tokio::test]
async fn snippets_change_the_headers_of_responses() {
    let (running, mut api) = with_backend().await;
    let (address, _heads) =
        scripted(|_| empty_response("404", "A: 1\r\nB: 1\r\nC: 1\r\nLocation: http://b/c\r\n")).await;
    api.serve("one", Value::Null, &[address]);
    let more =
        "more_set_headers 'B: 2; x'; add_header C 2 always; add_header D 2; proxy_redirect http:// https://;";
    running.annotate(&api, &[("server-snippet", "proxy_hide_header A;"), ("configuration-snippet", more)]);

    let response = running.get("a.test", "/", "").await;
    assert_eq!(["a", "b", "c", "d"].map(|name| header(&response, name)), ["", "2; x", "1 | 2", ""]);
    assert_eq!(header(&response, "location"), "https://b/c");
}

#[tokio::test]
async fn a_snippet_that_cannot_be_followed_in_full_closes_its_ingress_and_says_why() {
    let (running, api) = with_backend().await;
    let with = |name: &str, text: &str| {
        annotated(name, json!([path(&format!("/{name}"), "one")]), &[("server-snippet", text)])
    };
    let mut foreign = with("b", "deny all;");
    foreign.metadata.namespace = Some("other".into());
    let mut hostless = with("b", "deny all;");
    hostless.spec.as_mut().unwrap().rules.as_mut().unwrap()[0].host = None;

    for (ingress, want) in [
        (with("b", "auth_basic a;"), "use the annotation auth-secret"),
        (
            with("b", "location /a { proxy_set_header A b; proxy_pass http://a; }"),
            "an Ingress with this path",
        ),
        (with("b", "if ($a) { return 403; }"), "`if ($a)`, but the proxy has no variable $a"),
        (with("b", "set $args a=1;"), "`set $args a=1`, which is not supported"),
        (with("b", "set $proxy_upstream_name a;"), "`set $proxy_upstream_name a`, which is not supported"),
        (with("b", "set $a $b;"), "no variable $b"),
        (with("b", "auth_request_set $a $upstream_http_a; set $a b;"), "`set $a b`, which is not supported"),
        (with("b", "sub_filter secret '';"), "may restrict access"),
        (with("b", "location /a { proxy_set_header Upgrade ''; }"), "`proxy_set_header Upgrade"),
        (with("b", "more_set_input_headers 'Content-Length: 1';"), "`more_set_input_headers Content-Length"),
        (with("b", "location /a { access_log off; }"), "nginx answers 404"),
        (with("b", "proxy_cookie_flags a secure;"), "`proxy_cookie_flags"),
        (with("b", "location /a { expires 1d; }"), "nginx answers 404"),
        (with("b", "try_files $uri =404;"), "`try_files"),
        (with("b", &"add_header A $request_uri;".repeat(251)), "502 directives and variables"),
        (with("b", &format!("return 200 '{}';", "$http_x".repeat(500))), "may have 500"),
        (with("b", "location /a { internal; }"), "`internal`"),
        (with("b", "location ~ ^/(?!a) { deny all; }"), "not RE2"),
        (with("b", "add_header Content-Length 1;"), "`add_header"),
        (with("b", "location /a { deny all;"), "not valid"),
        (with("b", &"a {".repeat(50_000)), "not valid"),
        (with("b", "deny all;"), "older Ingress"),
        (foreign, "another namespace"),
        (hostless, "exact host"),
    ] {
        let ingresses = vec![with("a", "deny 192.0.2.1;"), ingress];
        let warnings = make(&ingresses, &api, false).warnings;
        assert!(warnings.iter().any(|warning| warning.message.contains(want)), "{want}: {warnings:?}");

        running.apply(ingresses, &api);
        assert_eq!(status(&running.get("a.test", "/b", "").await), "503", "{want}");
        assert_eq!(status(&running.get("a.test", "/a", "").await), "200", "{want}");
    }
}

#[tokio::test]
async fn a_request_that_variables_or_expressions_would_multiply_is_refused() {
    let (running, api) = with_backend().await;
    let long = "a".repeat(30_000);
    let repeated = "$http_x".repeat(100);
    let locations: String = (0..100).map(|number| format!("location ~ b{number} {{ deny all; }}")).collect();

    for (annotation, value, usual) in [
        ("configuration-snippet", format!("return 200 '{repeated}';"), "200"),
        ("server-snippet", format!("return 200 '{repeated}';"), "200"),
        ("configuration-snippet", "add_header A $http_x;".repeat(100), "200"),
        ("server-snippet", format!("add_header A '{repeated}'; return 204;"), "204"),
        ("configuration-snippet", format!("proxy_set_header A '{repeated}';"), "200"),
        ("server-snippet", "rewrite ^(.*)$ $1;".repeat(100), "200"),
        ("server-snippet", "rewrite b /c;".repeat(100), "200"),
        ("server-snippet", "if ($http_x = b) { return 403; }".repeat(100), "200"),
        ("server-snippet", "if ($uri ~ b) { return 403; }".repeat(100), "200"),
        ("server-snippet", locations, "200"),
        ("permanent-redirect", format!("https://b.test/{repeated}"), "301"),
        ("upstream-hash-by", repeated.clone(), "200"),
        ("auth-url", format!("http://one.ns.svc/{repeated}"), "200"),
    ] {
        let case = format!("{annotation}: {value:.40}");
        assert_eq!(running.annotate(&api, &[(annotation, &value)]), "", "{case}");
        assert_eq!(status(&running.get("a.test", "/a", "X: a\r\n").await), usual, "{case}");

        let response = running.get("a.test", &format!("/{long}"), &format!("X: {long}\r\n")).await;
        assert_eq!(status(&response), "400", "{case}");
        assert!(response.len() < 1000 && body(&response).contains("too long"), "{case}");
    }
}

#[tokio::test]
async fn a_usual_snippet_serves_the_longest_path_that_nginx_accepts() {
    let (running, api) = with_backend().await;
    assert_eq!(running.annotate(&api, &[("server-snippet", SNIPPET)]), "");

    let path = format!("/files/{}", "a%20b;c/".repeat(1000));
    assert_eq!(status(&running.get("a.test", &path, "").await), "200");
}

#[tokio::test]
async fn a_directive_that_is_not_followed_is_reported_unless_the_proxy_behaves_so_anyway() {
    let (running, api) = with_backend().await;
    for (snippet, want) in [
        ("proxy_set_header Upgrade $http_upgrade; proxy_set_header Connection \"Upgrade\";", ""),
        ("proxy_redirect off; proxy_intercept_errors off; proxy_ssl_verify off; proxy_read_timeout 1h;", ""),
        (
            "proxy_buffers 4 8k; proxy_cache_bypass $http_upgrade;",
            "in part (proxy_buffers, proxy_cache_bypass)",
        ),
        (
            "sub_filter '</head>' '<link></head>'; sub_filter_once on;",
            "in part (sub_filter, sub_filter_once)",
        ),
        ("proxy_set_header Connection close;", "in part (proxy_set_header)"),
        ("more_clear_input_headers X-Real-IP;", "in part (the removal of x-real-ip)"),
        ("client_max_body_size 1;", "that proxy-body-size overrides"),
    ] {
        for kind in ["server-snippet", "configuration-snippet"] {
            let annotations = [(kind, snippet), ("proxy-body-size", "1m")];
            let ingresses = vec![annotated("a", json!([path("/", "one")]), &annotations)];
            let warnings: String =
                make(&ingresses, &api, false).warnings.into_iter().map(|w| w.message).collect();
            assert!(
                warnings.ends_with(want) && warnings.is_empty() == want.is_empty(),
                "{snippet}: {warnings}"
            );

            running.apply(ingresses, &api);
            assert_eq!(outcome(&running.get("a.test", "/", "").await), "200 one /", "{snippet}");
        }
    }
}

#[tokio::test]
async fn snippets_change_the_headers_of_requests_and_limit_their_bodies() {
    let (running, api) = with_backend().await;
    let snippet = "proxy_set_header X-Forwarded-For $proxy_add_x_forwarded_for; proxy_set_header X-User '';
        proxy_set_header X-Real-IP $http_x_absent; more_set_input_headers 'X-Base: /base';
        proxy_set_header X-Id $request_id; more_set_headers 'X-Id $request_id'; client_max_body_size 1k;";
    assert_eq!(running.annotate(&api, &[("configuration-snippet", snippet)]), "");

    let response = running.get("a.test", "/", "X-Forwarded-For: 192.0.2.1\r\nX_User: forged\r\n").await;
    let seen = |name| header(body(&response), name);
    assert_eq!(
        ["x-forwarded-for", "x-real-ip", "x_user", "x-base"].map(seen),
        ["127.0.0.1", "127.0.0.1", "", "/base"]
    );
    assert!(seen("x-id").len() == 32 && seen("x-id") == header(&response, "x-id"), "{response}");
    assert_eq!(status(&running.get("a.test", "/", "Content-Length: 1025\r\n").await), "413");
}

#[tokio::test]
async fn only_the_authentication_service_fills_a_header_that_a_snippet_copies_from_it() {
    let (running, mut api) = with_backend().await;
    let (address, _heads) = scripted(|head| match head.starts_with("GET /verify ") {
        true => empty_response("200", "X-Name: ann\r\n"),
        false => empty_response("200", ""),
    })
    .await;
    api.serve("login", Value::Null, &[address]);
    let copy = "auth_request_set $name $upstream_http_x_name; proxy_set_header X-User $name;";
    let login = [("configuration-snippet", "rewrite ^/auth$ /verify break;")];

    for (url, want) in [
        ("http://login.ns.svc/verify", "ann"),
        ("http://$host/auth", "ann"),
        ("http://login.ns.svc/anonymous", ""),
        ("", ""),
    ] {
        let guarded =
            annotated("a", json!([path("/", "one")]), &[("configuration-snippet", copy), ("auth-url", url)]);
        assert_eq!(
            running.apply(vec![guarded, annotated("b", json!([path("/auth", "login")]), &login)], &api),
            ""
        );

        let response = running.get("a.test", "/", "X-User: forged\r\n").await;
        assert_eq!((status(&response), header(body(&response), "x-user").as_str()), ("200", want), "{url}");
    }
}

#[tokio::test]
async fn a_server_snippet_diverts_no_request_of_another_namespace_or_of_a_certificate_authority() {
    let (running, mut api) = with_backend().await;
    api.serve("other/one", Value::Null, &[backend("other").await]);
    let snippet = "rewrite ^/(own|theirs)/x /moved redirect; if ($arg_a) { return 403; }
        location /theirs/y { return 302 /moved; } location /theirs/z { deny all; }
        location /.well-known { return 301 /moved; }";
    let mut foreign = annotated("c", json!([path("/theirs", "one")]), &[]);
    foreign.metadata.namespace = Some("other".into());
    let owner = annotated("a", json!([path("/", "one")]), &[("server-snippet", snippet)]);
    let solver = annotated("b", json!([path("/.well-known/acme-challenge/token", "one")]), &[]);
    running.apply(vec![owner, solver, foreign], &api);

    for (path, want) in [
        ("/own/x", "302 /moved"),
        ("/own?a=1", "403"),
        ("/theirs/x", "200 other /theirs/x"),
        ("/theirs/y", "200 other /theirs/y"),
        // Its rule may count on a restriction of the whole host.
        ("/theirs/z", "403"),
        ("/theirs/y?a=1", "403"),
        ("/theirs/x?a=1", "403"),
        ("/.well-known/a", "301 /moved"),
        ("/.well-known/acme-challenge/token", "200 one /.well-known/acme-challenge/token"),
    ] {
        assert_eq!(outcome(&running.get("a.test", path, "").await), want, "{path}");
    }
}

#[tokio::test]
async fn a_rule_whose_snippet_refuses_covers_the_paths_that_ingress_nginx_gives_it() {
    let (running, api) = with_backend().await;
    let mut login = path("/login", "one");
    login["pathType"] = "ImplementationSpecific".into();
    let refusing = annotated("b", json!([login]), &[("configuration-snippet", "return 404;")]);
    running.apply(vec![annotated("a", json!([path("/", "one")]), &[]), refusing], &api);

    for (path, want) in [("/login.php", "404"), ("/%6cogin", "404"), ("/other", "200")] {
        assert_eq!(status(&running.get("a.test", path, "").await), want, "{path}");
    }
}

#[tokio::test]
async fn rewrite_target_follows_a_snippets_rewrite_unless_that_is_final() {
    let (running, api) = with_backend().await;
    let snippet =
        "rewrite ^(/app)$ $1/ redirect; rewrite ^/app/old /app/new; rewrite ^/app/raw /as-is break;";
    let annotations = [("rewrite-target", "/$2"), ("configuration-snippet", snippet)];
    running.apply(vec![annotated("a", json!([path("/app(/|$)(.*)", "one")]), &annotations)], &api);

    for (path, want) in [
        ("/app", "302 /app/"),
        ("/app/", "200 one /"),
        ("/app/old", "200 one /new"),
        ("/app/raw", "200 one /as-is"),
    ] {
        assert_eq!(outcome(&running.get("a.test", path, "").await), want, "{path}");
    }
}

#[tokio::test]
async fn a_location_that_only_repeats_what_the_proxy_does_changes_nothing() {
    let (running, api) = with_backend().await;
    let snippet = r#"
        location / { proxy_http_version 1.1; proxy_set_header Upgrade $http_upgrade;
            proxy_set_header Connection "upgrade"; proxy_set_header Host $host; }
        location ^~ /secret/ws { proxy_buffering off; } location ~ ^/secret { return 403; }
        location /empty { } location /file { proxy_buffering off; try_files $uri =404; }"#;

    for kind in ["server-snippet", "configuration-snippet"] {
        assert_eq!(running.annotate(&api, &[(kind, snippet)]), "");
        for (path, want) in [("/ws", "200"), ("/secret/ws", "403"), ("/empty", "404"), ("/file", "404")] {
            assert_eq!(status(&running.get("a.test", path, "").await), want, "{kind} {path}");
        }

        let patient = [(kind, "location / { proxy_read_timeout 1d; }")];
        assert_eq!(running.annotate(&api, &patient), "UnsupportedAnnotation");
        assert_eq!(status(&running.get("a.test", "/", "").await), "200");
    }
}

#[tokio::test]
async fn a_server_snippet_sets_no_request_header_and_says_so() {
    let (running, api) = with_backend().await;
    assert_eq!(running.annotate(&api, &[("server-snippet", "proxy_set_header Host $host;")]), "");

    let forgotten = [("server-snippet", "proxy_set_header Authorization old;")];
    assert_eq!(running.annotate(&api, &forgotten), "UnsupportedAnnotation");
    let response = running.get("a.test", "/", "").await;
    assert_eq!((status(&response), header(body(&response), "authorization").as_str()), ("200", ""));
}

#[tokio::test]
async fn a_variable_belongs_to_its_namespace_and_the_hosts_refusals_hold_for_all() {
    let (running, api) = with_backend().await;
    let of_host = "set $open 1; if ($arg_a) { set $shut 1; } if ($shut) { return 410; }";
    let of_rule = "if ($arg_key = k) { set $open 1; } if ($open != 1) { return 403; } return 204;";
    let mut foreign = annotated("b", json!([path("/b", "one")]), &[("configuration-snippet", of_rule)]);
    foreign.metadata.namespace = Some("other".into());
    running.apply(
        vec![annotated("a", json!([path("/", "one")]), &[("server-snippet", of_host)]), foreign],
        &api,
    );

    for (path, want) in [("/b", "403"), ("/b?key=k", "204"), ("/b?key=k&a=1", "410")] {
        assert_eq!(status(&running.get("a.test", path, "").await), want, "{path}");
    }
}

#[tokio::test]
async fn a_variable_cannot_grow_beyond_the_requests_allowance() {
    let (running, api) = with_backend().await;
    running.annotate(&api, &[("configuration-snippet", &format!("set $a x; {}", "set $a $a$a;".repeat(60)))]);
    assert_eq!(status(&running.get("a.test", "/", "").await), "400");
}
