//! Examines ports on loopback. The API server reports the sockets but forwards no port, so only the address is asked.

use std::sync::Arc;

use kube::client::Body;
use parking_lot::Mutex;
use serde_json::json;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;

use super::Reply::*;
use super::*;
use crate::verdict::tests::Site;
use crate::verdict::{Detour, WorkingPorts};

/// Examines a published port three times. Returns its last state, and the first line of each request that it has got.
async fn examine_thrice(answer: fn(&str) -> &'static str) -> (Port, Vec<String>) {
    examine_thrice_with(true, answer).await
}

async fn examine_thrice_with(asks_address: bool, answer: fn(&str) -> &'static str) -> (Port, Vec<String>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let requests = Arc::new(Mutex::new(Vec::new()));
    let serving = async {
        loop {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut request = [0; 4096];
            let length = stream.read(&mut request).await.unwrap();
            if let Some(line) = str::from_utf8(&request[..length]).unwrap().lines().next() {
                requests.lock().push(line.to_owned());
                stream.write_all(answer(line).as_bytes()).await.unwrap();
            }
        }
    };

    let report = json!({"sockets": {"tcp": ["0.0.0.0:9100"], "udp": []}}).to_string();
    let reporting =
        move |_| std::future::ready(http::Response::builder().body(Body::from(report.clone().into_bytes())));
    let api = JsonApi::new(kube::Client::new(tower::service_fn(reporting), "home"));

    let url = format!("http://{address}/");
    let application = ObjectRef::new("Application", "home", "blog");
    let mut sites = Sites::default();
    sites.add(application.clone(), Url::parse(&url).unwrap(), Some(address));

    let observation = Site::replying(Unknown).unrouted().observe(&WorkingPorts::default());
    let mut port = observation.ports().next().unwrap().clone();
    port = Port { workload_uid: url.clone(), url: Some(url), number: 9100, entrance: Some(address), ..port };
    let examining = async {
        for _ in 0..3 {
            Examiner { api: &api, sites: &sites, application: &application, asks_address }
                .examine(&mut port, false)
                .await;
        }
    };

    tokio::select! {
        () = examining => {}
        () = serving => {}
    }
    (port, requests.lock().clone())
}

#[tokio::test]
async fn an_error_behind_a_redirect_is_the_reply_of_the_port() {
    let (port, _) = examine_thrice(|request| match request {
        "GET / HTTP/1.1" => "HTTP/1.1 302 Found\r\nLocation: /login\r\n\r\n",
        _ => "HTTP/1.1 500 Oops\r\n\r\n",
    })
    .await;

    assert_eq!((port.reply, port.redirected_to.unwrap().uri.path()), (Status(500), "/login"));
}

#[tokio::test]
async fn a_port_that_has_not_answered_in_http_gets_no_second_request() {
    let (port, requests) = examine_thrice(|_| "@PJL INFO STATUS\r\n").await;

    assert_eq!((port.reply, requests), (Open, vec!["GET / HTTP/1.1".to_owned()]));
}

#[tokio::test]
async fn a_process_that_may_only_use_the_api_sends_nothing_to_the_address() {
    let (port, requests) = examine_thrice_with(false, |_| "HTTP/1.1 500 Oops\r\n\r\n").await;

    assert_eq!((port.reply_of_address, requests), (Unknown, vec![]));
}

#[test]
fn a_login_hides_no_failing_pod_and_a_sound_pod_no_failing_proxy() {
    let endless = Misdirected(Detour::Endless);
    let choose = |of_pod, of_address: Reply, has_prefix| {
        if address_decides(of_pod, &of_address.into(), has_prefix) { of_address } else { of_pod }
    };

    for (case, of_pod, of_address, expected) in [
        ("an error behind a login", Status(500), Status(401), Status(500)),
        ("a missing page behind a login", Status(404), Status(302), Status(404)),
        ("a closed port behind a redirect", Closed, Status(302), Closed),
        ("a rule that serves nothing", Status(200), Status(503), Status(503)),
        ("a program that refuses the proxy", Status(200), Status(400), Status(400)),
        ("a loop that only the proxy causes", Status(200), endless, endless),
        ("a redirect to another of its hosts", Status(301), Status(403), Status(403)),
        ("an error behind a cache", Status(500), Status(200), Status(500)),
        ("a pod that speaks TLS", Open, Status(302), Status(302)),
        ("a laptop in another network", Status(200), Silent, Status(200)),
        ("a firewall that refuses this machine", Open, Closed, Open),
    ] {
        assert_eq!(choose(of_pod, of_address, false), expected, "{case}");
    }
    assert_eq!(choose(Status(500), Status(200), true), Status(200), "a path that the proxy rewrites");
}
