//! The client against servers on loopback.

use std::sync::Arc;

use http::{Method, Request};
use http_body_util::BodyExt;
use rustls::sign::CertifiedKey;
use tls_cases::Server;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use super::*;

const OK: &[u8] = b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n";

fn request(method: Method, url: &str) -> Request<Body> {
    Request::builder().method(method).uri(url).body(Body::empty()).unwrap()
}

async fn get(client: &Client, url: &str) -> Result<(), Error> {
    client.send(request(Method::GET, url)).await?.into_body().collect().await?;
    Ok(())
}

async fn listen() -> (TcpListener, String) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    (listener, url)
}

async fn read_head(stream: &mut TcpStream) -> String {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        head.push(stream.read_u8().await.unwrap().into());
    }
    head
}

/// Accepts a connection and answers its first request, whose head it returns too.
async fn answer(listener: &TcpListener, response: &[u8]) -> (TcpStream, String) {
    let (mut stream, _) = listener.accept().await.unwrap();
    let head = read_head(&mut stream).await;
    stream.write_all(response).await.unwrap();
    (stream, head)
}

/// Leaves one connection in the client's pool, and returns the server's end of it.
async fn warm_up(client: &Client, listener: &TcpListener, url: &str) -> TcpStream {
    let (outcome, (stream, _)) = tokio::join!(get(client, url), answer(listener, OK));
    outcome.unwrap();
    stream
}

#[tokio::test]
async fn only_trusted_server_certificates_are_accepted() {
    tls_cases::check(async |server| {
        let client = Clients::default().get(&Trust::Bundle(server.bundle.clone().into()), None).unwrap();
        let outcome = get(&client, &server.url()).await;
        assert!(outcome.err().is_none_or(|error| error.is_untrusted()));
    })
    .await;
}

#[tokio::test]
async fn a_connection_is_reused_only_under_its_own_bundle_and_identity() {
    let server = Server::trusted().await;
    let trust = Trust::Bundle(server.bundle.clone().into());
    let clients = Clients::default();
    for _ in 0..10 {
        get(&clients.get(&trust, None).unwrap(), &server.url()).await.unwrap();
    }
    assert_eq!(server.connections(), 1);

    let distrustful = clients.get(&Trust::Bundle(Vec::new()), None).unwrap();
    assert!(get(&distrustful, &server.url()).await.unwrap_err().is_untrusted());

    let made = rcgen::generate_simple_self_signed(["client".to_owned()]).unwrap();
    let key = made.signing_key.serialize_der().try_into().unwrap();
    let provider = rustls::crypto::aws_lc_rs::default_provider();
    let identity = Arc::new(CertifiedKey::from_der(vec![made.cert.der().clone()], key, &provider).unwrap());
    for _ in 0..2 {
        get(&clients.get(&trust, Some(identity.clone())).unwrap(), &server.url()).await.unwrap();
    }
    assert_eq!(server.connections(), 3);
}

#[tokio::test]
async fn an_endpoint_that_has_left_gets_no_more_requests() {
    let old = Server::trusted().await;
    let new = Server::trusted().await;
    let client = Clients::default().get(&Trust::Anybody, None).unwrap();

    for server in [&old, &new, &new] {
        let mut request = request(Method::GET, "https://hook.test/");
        request.extensions_mut().insert(Addresses::Known(vec![server.address]));
        client.send(request).await.unwrap().into_body().collect().await.unwrap();
    }

    assert_eq!((old.requests(), new.requests(), new.connections()), (1, 2, 1));
}

#[tokio::test]
async fn a_request_that_a_pooled_connection_loses_is_repeated_if_that_is_safe() {
    for (reuse, method, is_repeated) in [
        (Reuse::RepeatingReads, Method::GET, true),
        (Reuse::RepeatingReads, Method::POST, false),
        (Reuse::RepeatingAll, Method::POST, true),
    ] {
        let (listener, url) = listen().await;
        let client = Client::new(Config { reuse, ..Config::default() });
        let mut stream = warm_up(&client, &listener, &url).await;
        let server = tokio::spawn(async move {
            read_head(&mut stream).await;
            drop(stream);
            answer(&listener, OK).await
        });

        let outcome = client.send(request(method.clone(), &url)).await;
        assert_eq!(outcome.is_ok(), is_repeated, "{reuse:?} {method}");
        server.abort();
    }
}

#[tokio::test]
async fn a_pooled_connection_whose_peer_has_vanished_is_replaced() {
    // Newer kernels allow a filter on a TCP socket only with privileges.
    if !prerequisites::root() {
        return;
    }
    let (listener, url) = listen().await;
    let client = Client::new(Config::default());
    let stream = warm_up(&client, &listener, &url).await;

    let drop_every_packet = socket2::SockFilter::new(0x06, 0, 0, 0);
    socket2::SockRef::from(&stream).attach_filter(&[drop_every_packet]).unwrap();

    let replacement = warm_up(&client, &listener, &url).await;
    assert_ne!(replacement.peer_addr().unwrap(), stream.peer_addr().unwrap());
}

#[tokio::test]
async fn a_streaming_response_holds_up_no_other_request_and_outlives_the_pool() {
    let (listener, url) = listen().await;
    let client = Client::new(Config::default());
    let unfinished = answer(&listener, b"HTTP/1.1 200 OK\r\ncontent-length: 4\r\n\r\n");
    let (response, (mut stream, _)) = tokio::join!(client.send(request(Method::GET, &url)), unfinished);

    let mut idle = warm_up(&client, &listener, &url).await;
    drop(client);
    assert_eq!(idle.read(&mut [0]).await.unwrap(), 0);

    stream.write_all(b"late").await.unwrap();
    assert_eq!(response.unwrap().into_body().collect().await.unwrap().to_bytes(), "late");
}

#[tokio::test]
async fn an_idle_pool_closes_its_connections_and_leaves_no_task() {
    let (listener, url) = listen().await;
    let client = Client::new(Config::default());
    let mut stream = warm_up(&client, &listener, &url).await;

    tokio::time::pause();
    tokio::time::sleep(2 * pool::IDLE_TIMEOUT).await;

    assert_eq!(stream.read(&mut [0]).await.unwrap(), 0);
    assert_eq!(tokio::runtime::Handle::current().metrics().num_alive_tasks(), 0);
}

#[tokio::test]
async fn a_proxy_gets_its_credentials_and_tunnels_https() {
    let server = Server::trusted().await;
    let address = server.address;
    let (listener, url) = listen().await;
    let proxy = tokio::spawn(async move {
        let (mut near, head) = answer(&listener, b"HTTP/1.1 200 OK\r\n\r\n").await;
        let mut far = TcpStream::connect(address).await.unwrap();
        let _ = tokio::io::copy_bidirectional(&mut near, &mut far).await;
        head
    });

    let config = Config { proxy: Proxy::Url(url.replace("//", "//a:b@")), ..Config::default() };
    let client = Clients::new(config).get(&Trust::Bundle(server.bundle.clone().into()), None).unwrap();
    get(&client, &server.url()).await.unwrap();
    drop(client);

    let head = proxy.await.unwrap();
    assert!(head.starts_with(&format!("CONNECT {address} ")) && head.contains("Basic YTpi"), "{head}");
}

#[tokio::test]
async fn a_socks_proxy_gets_its_credentials_and_the_name_and_port_of_the_destination() {
    let (listener, url) = listen().await;
    let proxy = tokio::spawn(async move {
        let (mut stream, _) = listener.accept().await.unwrap();
        let dialogue: [(&[u8], &[u8]); 3] = [
            (&[5, 1, 2], &[5, 2]),
            (&[1, 1, b'a', 1, b'b'], &[1, 0]),
            (b"\x05\x01\x00\x03\x07s3.test\x00\x50", &[5, 0, 0, 1, 0, 0, 0, 0, 0, 0]),
        ];
        for (expected, reply) in dialogue {
            let mut message = vec![0; expected.len()];
            stream.read_exact(&mut message).await.unwrap();
            assert_eq!(message, expected);
            stream.write_all(reply).await.unwrap();
        }

        let head = read_head(&mut stream).await;
        stream.write_all(OK).await.unwrap();
        head
    });

    let config = Config { proxy: Proxy::Url(url.replace("http://", "socks5://a:b@")), ..Config::default() };
    let client = Clients::new(config).get(&Trust::Bundle(Vec::new()), None).unwrap();
    get(&client, "http://s3.test/bucket").await.unwrap();
    assert_eq!(proxy.await.unwrap(), "GET /bucket HTTP/1.1\r\nhost: s3.test\r\n\r\n");
}
