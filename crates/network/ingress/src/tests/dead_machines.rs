//! Endpoints whose machine drops every packet.

use std::time::Duration;

use socket2::{SockFilter, SockRef};

use super::operation::ask;
use super::*;
use crate::confined::connecting::connect;
use crate::confined::pool::Pool;
use crate::confined::proxy::Proxy;

/// Makes a socket drop all that arrives. Newer kernels allow a filter on a TCP socket only with privileges.
fn deafen(socket: &impl std::os::fd::AsFd) {
    SockRef::from(socket).attach_filter(&[SockFilter::new(nix::libc::BPF_RET as u16, 0, 0, 0)]).unwrap();
}

/// A proxy with two endpoints. The first is the listener, and the second answers as "alive".
async fn two_endpoints() -> (Arc<Proxy>, tokio::net::TcpListener) {
    let (running, mut api) = (start().await, Api::default());
    let first = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let second = tokio::net::TcpListener::bind("127.0.0.2:0").await.unwrap();
    api.serve("one", Value::Null, &[first.local_addr().unwrap(), second.local_addr().unwrap()]);
    running.annotate(&api, &[]);

    tokio::spawn(async move {
        loop {
            tokio::spawn(echo("alive".into(), second.accept().await.unwrap().0));
        }
    });
    (Arc::new(Proxy { tables: running.tables.clone(), pool: Arc::default() }), first)
}

#[tokio::test]
async fn a_request_goes_elsewhere_long_before_the_connect_timeout() {
    if !prerequisites::root() {
        return;
    }
    let (proxy, dead) = two_endpoints().await;
    deafen(&dead);

    assert_eq!(outcome(&ask(&proxy, &get("a.test", "/", "")).await), "200 alive /");
    assert!(!proxy.pool.health.begin_check(dead.local_addr().unwrap()), "the first attempt is still running");
}

#[tokio::test(start_paused = true)]
async fn a_dead_endpoint_is_noticed_although_the_visitor_gives_up() {
    if !prerequisites::root() {
        return;
    }
    let dead = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    deafen(&dead);
    let (address, health) = (dead.local_addr().unwrap(), Pool::default().health);

    let attempt = connect(&health, address, Duration::from_secs(5), false);
    tokio::time::timeout(Duration::from_millis(1), attempt).await.unwrap_err();
    tokio::time::sleep(Duration::from_secs(6)).await;
    assert!(health.is_dead(address));
}

/// The outcome of a request that gets a pooled connection to a machine that has died.
async fn on_a_dead_connection(method: &str) -> String {
    let (proxy, listener) = two_endpoints().await;
    let request = get("a.test", "/", "");
    let answer_once = async {
        let mut stream = listener.accept().await.unwrap().0;
        read_head(&mut stream).await;
        stream.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").await.unwrap();
        stream
    };
    let (_, stream) = tokio::join!(ask(&proxy, &request), answer_once);
    ask(&proxy, &request).await;

    deafen(&listener);
    deafen(&stream);
    outcome(
        &tokio::time::timeout(Duration::from_secs(30), ask(&proxy, &request.replacen("GET", method, 1)))
            .await
            .unwrap(),
    )
}

#[tokio::test]
async fn a_request_on_a_dead_connection_ends_and_is_repeated_only_if_that_is_safe() {
    if !prerequisites::root() {
        return;
    }
    let (safe, other) = tokio::join!(on_a_dead_connection("GET"), on_a_dead_connection("POST"));
    assert_eq!([safe, other], ["200 alive /", "502"]);
}
