//! WebSockets into a pod whose kubelet may speak only SPDY.

use std::sync::Arc;

use fixtures::Certificate;
use futures::{SinkExt, StreamExt};
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::protocol::Role;

use crate::common::{Cluster, cluster};

const V5: &str = "v5.channel.k8s.io";
const TUNNEL: &str = "SPDY/3.1+portforward.k8s.io";

/// Both ends of a stream into a pod.
struct Stream {
    client: WebSocketStream<TokioIo<Upgraded>>,
    kubelet: TlsStream<TcpStream>,
    /// The head of the request that the kubelet got, in lower case.
    request: String,
}

async fn open(cluster: &Cluster, kubelet: &TcpListener, path: &str, protocol: &str) -> Stream {
    let request = http::Request::get(format!("/api/v1/namespaces/default/pods/{path}"))
        .header("connection", "Upgrade")
        .header("upgrade", "websocket")
        .header("sec-websocket-key", "dGhlIHNhbXBsZSBub25jZQ==")
        .header("sec-websocket-protocol", protocol);
    let connecting = async {
        let response = cluster.client.send(request.body(kube::client::Body::empty()).unwrap()).await.unwrap();
        assert_eq!(response.status(), 101);
        let upgraded = TokioIo::new(hyper::upgrade::on(response).await.unwrap());
        WebSocketStream::from_raw_socket(upgraded, Role::Client, None).await
    };

    let (client, (kubelet, request)) = tokio::join!(connecting, accept_upgrade(kubelet));
    Stream { client, kubelet, request }
}

async fn accept_upgrade(listener: &TcpListener) -> (TlsStream<TcpStream>, String) {
    let own = Certificate::for_hosts(&["127.0.0.1"]);
    let acceptor = TlsAcceptor::from(Arc::new(fixtures::server_tls(&own.pem, &own.key_pem)));
    let mut stream = acceptor.accept(listener.accept().await.unwrap().0).await.unwrap();

    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        head.push(stream.read_u8().await.unwrap().to_ascii_lowercase().into());
    }

    let upgrade = head.lines().find(|line| line.starts_with("upgrade:")).unwrap();
    let answer = format!("HTTP/1.1 101 Switching Protocols\r\nconnection: Upgrade\r\n{upgrade}\r\n\r\n");
    stream.write_all(answer.as_bytes()).await.unwrap();
    (stream, head)
}

impl Stream {
    async fn next_message(&mut self) -> Vec<u8> {
        loop {
            let message = self.client.next().await.unwrap().unwrap();
            if !message.is_ping() {
                return message.into_data().into();
            }
        }
    }
}

fn spdy_frame(stream: u32, data: &str) -> Vec<u8> {
    [&stream.to_be_bytes()[..], &(data.len() as u32).to_be_bytes(), data.as_bytes()].concat()
}

#[tokio::test]
async fn websockets_are_translated_only_for_a_kubelet_that_does_not_take_them() {
    let cluster = cluster().await;
    let kubelet = TcpListener::bind("127.0.0.1:0").await.unwrap();
    for (name, features) in [("old", json!([])), ("new", json!(["ExtendWebSocketsToKubelet"]))] {
        let status = json!({"addresses": [{"type": "InternalIP", "address": "127.0.0.1"}], "declaredFeatures": features,
            "daemonEndpoints": {"kubeletEndpoint": {"Port": kubelet.local_addr().unwrap().port()}}});
        cluster.add("/api/v1/nodes", json!({"metadata": {"name": name}, "status": status})).await;
        cluster.add_pod(name, name).await;
    }

    let mut exec = open(&cluster, &kubelet, "old/exec?command=date&stdout=1", V5).await;
    assert!(
        exec.request.contains("upgrade: spdy/3.1") && !exec.request.contains("websocket"),
        "{}",
        exec.request
    );
    exec.kubelet.write_all(&[spdy_frame(3, "today"), spdy_frame(1, "status")].concat()).await.unwrap();
    for want in ["\x01", "\x01today", "\x03status"] {
        assert_eq!(exec.next_message().await, want.as_bytes());
    }

    let mut tunnel = open(&cluster, &kubelet, "old/portforward", TUNNEL).await;
    assert!(tunnel.request.contains("x-stream-protocol-version: portforward.k8s.io"), "{}", tunnel.request);
    tunnel.client.send(Message::binary(vec![1])).await.unwrap();
    assert_eq!(tunnel.kubelet.read_u8().await.unwrap(), 1);
    tunnel.kubelet.write_u8(2).await.unwrap();
    assert_eq!(tunnel.next_message().await, [2]);

    for (path, protocol) in [("new/exec", V5), ("new/portforward", TUNNEL), ("old/exec", "v4.channel.k8s.io")]
    {
        let passed = open(&cluster, &kubelet, path, protocol).await;
        assert!(passed.request.contains("upgrade: websocket"), "{path}: {}", passed.request);
    }
}
