//! Connections that are quiet between requests, or that carry much at once.

use tokio::io::DuplexStream;
use tokio::time::{Instant, sleep, timeout};

use super::*;
use crate::config::entry::Entry;
use crate::confined::connections::Connections;
use crate::confined::header_timer::QUIET_AFTER;
use crate::confined::proxy::Proxy;

const HEAD: &[u8] = b"HEAD / HTTP/1.1\r\nHost: a.test\r\n\r\n";

/// A narrow connection to a proxy without rules.
fn connect(shutdown: CancellationToken) -> DuplexStream {
    let (client, stream) = tokio::io::duplex(16);
    let entry = Arc::new(Entry::new([127, 0, 0, 1].into(), false, 80, None, 443));
    let proxy = Arc::new(Proxy { tables: Arc::default(), pool: Arc::default() });
    Connections::default().admit(1, |activity| {
        tokio::spawn(server::requests(Box::new(stream), entry, proxy, activity, shutdown)).abort_handle()
    });
    client
}

#[tokio::test(start_paused = true)]
async fn a_client_may_pause_anywhere_in_a_request_and_before_it_reads() {
    let mut client = connect(CancellationToken::new());
    for position in 0..HEAD.len() {
        for part in [&HEAD[..position], &HEAD[position..]] {
            client.write_all(part).await.unwrap();
            sleep(QUIET_AFTER * 2).await;
        }

        let head = read_head(&mut client).await;
        assert!(status(&head) == "404" && head.ends_with("\r\n\r\n"), "{position}: {head}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_quiet_connection_ends_on_time() {
    for (later, is_stopped, seconds) in [("", false, 30), ("GET /", false, 30), ("", true, 15)] {
        let shutdown = CancellationToken::new();
        let mut client = connect(shutdown.clone());
        client.write_all(HEAD).await.unwrap();
        read_head(&mut client).await;
        let began = Instant::now();

        sleep(Duration::from_secs(10)).await;
        if is_stopped {
            shutdown.cancel();
        }
        assert_eq!(exchange(client, later).await, "");
        assert_eq!(began.elapsed().as_secs(), seconds, "{later:?} {is_stopped}");
    }
}

#[tokio::test]
async fn a_large_body_passes_through_tls_unchanged() {
    let (running, mut api) = with_backend().await;
    let ca = Holder::new("ca", &[], None);
    api.secrets.insert("ns/tls".into(), Holder::new("a", &["a.test"], Some(&ca)).secret());
    let rules = json!([{"host": "a.test", "http": {"paths": [path("/", "one")]}}]);
    running.apply(vec![ingress("a", json!({"rules": rules, "tls": [{"secretName": "tls"}]}))], &api);

    let content: String = (0..200_000).map(|number| number.to_string()).collect();
    let request = get("a.test", "/", &format!("Content-Length: {}\r\n", content.len())) + &content;
    assert!(running.send_securely(&ca, "a.test", None, &request).await.ends_with(&content));
}

#[tokio::test]
async fn the_client_gets_the_start_of_a_response_that_breaks_off() {
    let (running, mut api) = with_backend().await;
    let (broken, _heads) =
        scripted(|_| "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nab\r\nno chunk".into()).await;
    api.serve("one", Value::Null, &[broken]);
    running.annotate(&api, &[]);

    assert_eq!(body(&running.get("a.test", "/", "").await), "2\r\nab\r\n");
}

#[tokio::test]
async fn an_endpoints_connection_is_closed_when_either_side_leaves() {
    let (running, mut api) = with_backend().await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    api.serve("one", Value::Null, &[listener.local_addr().unwrap()]);
    running.annotate(&api, &[]);

    // The abandoned request comes last, as the proxy may then connect just to check the endpoint.
    for is_answered in [true, false] {
        let mut client = TcpStream::connect(running.http).await.unwrap();
        client.write_all(HEAD).await.unwrap();
        let (mut endpoint, _) = timeout(PATIENCE, listener.accept()).await.unwrap().unwrap();
        read_head(&mut endpoint).await;

        if is_answered {
            endpoint.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").await.unwrap();
            assert_eq!(status(&read_head(&mut client).await), "204");
            endpoint.shutdown().await.unwrap();
        } else {
            drop(client);
        }
        assert_eq!(exchange(endpoint, "").await, "");
    }
}

#[tokio::test]
async fn an_endpoints_connection_is_used_again_after_every_kind_of_body() {
    let (running, mut api) = with_backend().await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    api.serve("one", Value::Null, &[listener.local_addr().unwrap()]);
    running.annotate(&api, &[]);

    let request = b"GET / HTTP/1.1\r\nHost: a.test\r\n\r\n";
    let mut client = TcpStream::connect(running.http).await.unwrap();
    client.write_all(request).await.unwrap();
    let (mut endpoint, _) = timeout(PATIENCE, listener.accept()).await.unwrap().unwrap();
    read_head(&mut endpoint).await;

    for rest in [
        "Content-Length: 0\r\n\r\n",
        "Content-Length: 1\r\n\r\na",
        "Transfer-Encoding: chunked\r\n\r\n1\r\na\r\n0\r\n\r\n",
    ] {
        endpoint.write_all(format!("HTTP/1.1 200 OK\r\n{rest}").as_bytes()).await.unwrap();
        client.write_all(request).await.unwrap();
        assert!(timeout(PATIENCE, read_head(&mut endpoint)).await.unwrap().starts_with("GET"), "{rest}");
    }
}
