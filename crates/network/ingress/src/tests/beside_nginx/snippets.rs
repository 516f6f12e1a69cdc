//! Gives the same snippets to this proxy and to nginx, placed as ingress-nginx places them, and compares the answers.

use super::*;

/// `/closed` is a rule with a login, and `/far` one with an allow-list that lacks the client.
const SERVER: &str = r#"
    server {
        listen unix:DIR/socket-NUMBER; absolute_redirect off;
        OF_SERVER
        location / { OF_RULE PROXY }
        location /closed { auth_basic a; auth_basic_user_file /dev/null; OF_RULE PROXY }
        location /far { allow 192.0.2.1; deny all; OF_RULE PROXY }
    }"#;
const PROXY: &str = "proxy_http_version 1.1; proxy_pass http://BACKEND;";

/// A request as `METHOD HOST TARGET [HEADER]`, its outcome here, and the reason if nginx has another.
type Visit = (&'static str, &'static str, Option<&'static str>);

const SAME: Option<&str> = None;
const STAYS_TEXT: Option<&str> = Some("a visitor's text must not choose the host, or begin a query");
const ONCE: Option<&str> = Some("nginx appends the query a second time");
const SPELLING: Option<&str> = Some("the backend would decode the path, and serve what the snippet refuses");

/// The `server-snippet`, the `configuration-snippet`, and the requests.
#[rustfmt::skip]
const CASES: &[(&str, &str, &[Visit])] = &[
    ("", "rewrite ^(/app|/closed|/far)$ $1/ redirect;", &[
        ("GET a.test /app", "302 /app/", SAME),
        ("GET a.test /app?x=1&y=%20", "302 /app/?x=1&y=%20", SAME),
        ("GET a.test /app/", "200 one /app/", SAME),
        ("GET a.test /closed", "302 /closed/", SAME),
        ("GET a.test /closed/", "401", SAME),
        ("GET a.test /far", "302 /far/", SAME),
        ("GET a.test /far/", "403", SAME),
    ]),
    ("", "rewrite ^/a/(.*) /b?p=$1 permanent; rewrite ^/drop /b? permanent; rewrite ^/url https://b.test/x;", &[
        ("GET a.test /a/x?q=1", "301 /b?p=x&q=1", SAME),
        ("GET a.test /a/x&admin=1", "301 /b?p=x%26admin%3D1", Some("a visitor's text stays one parameter")),
        ("GET a.test /drop?q=1", "301 /b", SAME),
        ("GET a.test /url?q=1", "302 https://b.test/x?q=1", SAME),
    ]),
    ("rewrite ^/blog(.*)$ https://b.test$1 permanent;", "", &[
        ("GET a.test /blog", "301 https://b.test", SAME),
        ("GET a.test /blog/x?q=1", "301 https://b.test/x?q=1", SAME),
        ("GET a.test /blog@c.test", "301 https://b.test/@c.test", STAYS_TEXT),
        ("GET a.test /blog.c.test", "301 https://b.test/.c.test", STAYS_TEXT),
        ("GET a.test /blog%3F@c.test", "301 https://b.test/%3F@c.test", STAYS_TEXT),
    ]),
    ("", "location ~ ^/go/(.*) { return 301 /new/$1; } if ($request_uri ~ ^(.*)/$) { return 301 $1; }", &[
        ("GET a.test /go/x", "301 /new/x", SAME),
        ("GET a.test /go/x%0d%0aX-A:1", "301 /new/x%0D%0AX-A:1", Some("nginx lets the visitor add a header")),
        ("GET a.test /x%20y/", "301 /x%20y", SAME),
        ("GET a.test //c.test/", "301 http://a.test//c.test", STAYS_TEXT),
    ]),
    ("if ($host ~ ^www\\.(.+)$) { return 308 $scheme://$1$request_uri; }", "", &[
        ("GET www.a.test /x%2Fy?q=1", "308 http://a.test/x%2Fy?q=1", SAME),
        ("GET WWW.A.TEST:80 /closed", "308 http://a.test/closed", SAME),
        ("GET a.test /x", "200 one /x", SAME),
    ]),
    ("", "if ( $host != 'a.test' ) { rewrite ^ https://a.test$request_uri permanent; }", &[
        ("GET www.a.test /x", "301 https://a.test/x", SAME),
        ("GET www.a.test /x?q=1", "301 https://a.test/x?q=1", ONCE),
        ("GET a.test /x", "200 one /x", SAME),
    ]),
    ("return https://b.test$request_uri;", "", &[("POST a.test /far?q", "302 https://b.test/far?q", SAME)]),
    ("", "rewrite ^/api/(.*) /$1 break; rewrite ^/closed/(.*) /$1 break; rewrite ^/in$ /closed last;", &[
        ("GET a.test /api/x%20y?q=1", "200 one /x%20y?q=1", SAME),
        ("GET a.test /closed/x", "401", SAME),
        ("GET a.test /in", "401", SAME),
    ]),
    ("", "rewrite ^/one /two; rewrite ^/two /far; rewrite ^/loop /loop last; rewrite ^/x /y; rewrite ^/y /z break;", &[
        ("GET a.test /one", "403", SAME),
        ("GET a.test /loop", "500", SAME),
        ("GET a.test /x", "200 one /z", SAME),
    ]),
    ("location /secret { deny all; }", "rewrite ^/old/(.*) /$1 last; proxy_set_header X-B $request_uri;", &[
        ("GET a.test /old/secret", "403", SAME),
        ("GET a.test /old/x?q", "200 one /x?q; x-b: /old/x?q", SAME),
    ]),
    ("location ^~ /w { location = /w/dav { return 301 /dav/; } location /w/file { try_files $uri =404; } \
      return 301 /index$request_uri; } location /p { location ~ \\.a$ { return 410; } return 402; } \
      location ~ \\.[ab]$ { return 403; }", "", &[
        ("GET a.test /w/dav", "301 /dav/", SAME),
        ("GET a.test /w/file", "404", SAME),
        ("GET a.test /w/x.a?q", "301 /index/w/x.a?q", SAME),
        ("GET a.test /p/x.a", "410", SAME),
        ("GET a.test /p/x.b", "403", SAME),
        ("GET a.test /p/x", "402", SAME),
    ]),
    ("", "if ($uri ~* ^/admin) { return 403; } if ($request_uri ~ ^/metrics) { return 404; } \
          if ($http_x_c ~ bot) { return 429; } if ($arg_debug) { return 400; }", &[
        ("GET a.test //%41dmin", "403", SAME),
        ("GET a.test /;a/admin", "403", SPELLING),
        ("GET a.test /metrics", "404", SAME),
        ("GET a.test /%6detrics", "404", SPELLING),
        ("GET a.test / X-C:\u{e4}bot", "429", SAME),
        ("GET a.test /?DEBUG=1", "400", SAME),
        ("GET a.test /?debug=0", "200 one /?debug=0", SAME),
    ]),
    ("", "add_header X-A $http_origin; if ($request_method = OPTIONS) { add_header X-A inner; \
          add_header Content-Length 0; return 204; } if ($uri ~ \\.js$) { expires 1h; }", &[
        ("GET a.test / Origin:o", "200 one /; x-a: o", SAME),
        ("GET a.test /closed Origin:o", "401", SAME),
        ("OPTIONS a.test /closed Origin:o", "204; x-a: inner", SAME),
        ("GET a.test /a.js Origin:o", "200 one /a.js; x-a: o; cache-control: max-age=3600", SAME),
    ]),
    ("add_header X-A outer; location = /text { return 200 $host; }", "proxy_set_header X-B $http_x_c;", &[
        ("GET a.test /text", "200; x-a: outer", SAME),
        ("GET a.test / X-B:forged", "200 one /; x-a: outer", SAME),
        ("GET a.test / X-C:c", "200 one /; x-a: outer; x-b: c", SAME),
    ]),
    ("", "if ($http_origin ~* ^https://(app|admin)[.]test$) { set $cors $1; } \
          if ($request_method = OPTIONS) { set $cors \"${cors}-asks\"; } \
          if ($cors = app) { add_header X-A $http_origin; } \
          if ($CORS = 'app-asks') { add_header X-A $late; set $late $cors; return 204; }", &[
        ("GET a.test / Origin:https://app.test", "200 one /; x-a: https://app.test", SAME),
        ("GET a.test / Origin:https://other.test", "200 one /", SAME),
        ("OPTIONS a.test / Origin:https://app.test", "204; x-a: app-asks", SAME),
        ("GET a.test /", "200 one /", SAME),
    ]),
    ("set $who guest; if ($arg_as) { set $who $arg_as; }", "proxy_set_header X-B $who; add_header X-A is-$who;", &[
        ("GET a.test /", "200 one /; x-a: is-guest; x-b: guest", SAME),
        ("GET a.test /?as=b", "200 one /?as=b; x-a: is-b; x-b: b", SAME),
    ]),
    ("if ($request_uri ~ ^/admin) { set $shut 1; }", "if ($arg_key = k) { set $shut ''; } if ($shut) { return 403; }", &[
        ("GET a.test /admin", "403", SAME),
        ("GET a.test /admin?key=k", "200 one /admin?key=k", SAME),
        ("GET a.test /a%20b", "200 one /a%20b", SAME),
        ("GET a.test /%61dmin", "403", SPELLING),
    ]),
];

fn request(visit: &str) -> String {
    let mut words = visit.split(' ');
    let [method, host, target] = [(); 3].map(|()| words.next().unwrap());
    let head: String = words.map(|line| format!("{line}\r\n")).collect();
    get(host, target, &head).replacen("GET", method, 1)
}

/// The outcome, the response's headers that the cases set, and the backend's `X-B`.
fn summary(response: &str) -> String {
    let headers = ["x-a", "cache-control"].map(|name| format!("{name}: {}", header(response, name)));
    let of_backend = body(response).lines().filter(|line| line.starts_with("x-b:")).map(str::to_owned);
    let headers = headers.into_iter().filter(|line| !line.ends_with(": "));
    [outcome(response)].into_iter().chain(headers).chain(of_backend).collect::<Vec<_>>().join("; ")
}

fn ingresses(of_server: &str, of_rule: &str) -> Vec<Ingress> {
    let rules = [
        ("/", ("satisfy", "all")),
        ("/closed", ("auth-secret", "users")),
        ("/far", ("allowlist-source-range", "192.0.2.1")),
    ];
    let make = |(number, (start, restriction)): (usize, (&str, (&str, &str)))| {
        let annotations = [restriction, ("server-snippet", of_server), ("configuration-snippet", of_rule)];
        let mut ingress = annotated(&format!("i{number}"), json!([path(start, "one")]), &annotations);
        let rules = ingress.spec.as_mut().unwrap().rules.as_mut().unwrap();
        rules.push(rules[0].clone());
        rules[1].host = Some("www.a.test".into());
        ingress
    };
    rules.into_iter().enumerate().map(make).collect()
}

#[tokio::test]
async fn snippets_mean_what_they_mean_to_nginx_but_for_the_stated_differences() {
    let (running, mut api, backend) = (start().await, Api::default(), backend("one").await);
    api.serve("one", Value::Null, &[backend]);
    api.secrets.insert("ns/users".into(), secret(&[("auth", "ann:{PLAIN}secret\n")]));

    let server = |(number, (of_server, of_rule, _)): (usize, &(&str, &str, &[Visit]))| {
        let server = SERVER.replace("NUMBER", &number.to_string()).replace("PROXY", PROXY);
        server
            .replace("BACKEND", &backend.to_string())
            .replace("OF_SERVER", of_server)
            .replace("OF_RULE", of_rule)
    };
    let servers: String = CASES.iter().enumerate().map(server).collect();
    let directory = tempfile::tempdir().unwrap();
    let nginx = match prerequisites::program("nginx") {
        true => Some(start_nginx(directory.path(), &servers, &format!("socket-{}", CASES.len() - 1)).await),
        false => None,
    };

    let mut wrong = vec![];
    for (number, (of_server, of_rule, visits)) in CASES.iter().enumerate() {
        assert_eq!(running.apply(ingresses(of_server, of_rule), &api), "", "{of_server} {of_rule}");
        for (visit, want, difference) in *visits {
            let own = summary(&send(&running, &request(visit)).await);
            if own != *want {
                wrong.push(format!("{visit}\n  want  {want}\n  here  {own}"));
            }

            if nginx.is_some() {
                let socket =
                    UnixStream::connect(directory.path().join(format!("socket-{number}"))).await.unwrap();
                let other = summary(&exchange(socket, request(visit)).await);
                if (other == *want) == difference.is_some() {
                    wrong.push(format!("{visit}\n  want  {want}\n  nginx {other}\n  {difference:?}"));
                }
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}
