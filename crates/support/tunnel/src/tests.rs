//! Both ends of a tunnel, joined in memory, with a loopback listener for the kubelet.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::Empty;
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, duplex};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use crate::server::{CONNECT_TIMEOUT, TUNNELS_PER_NODE_MAX};
use crate::{Config, Error, Stream, Tunnels, agent};

struct Agent {
    kubelet: TcpListener,
    replaced: CancellationToken,
}

impl Agent {
    /// Also returns the server's end of its connection.
    async fn start() -> (Agent, DuplexStream) {
        let kubelet = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let config = Config { kubelet: kubelet.local_addr().unwrap() };
        let (near, far) = duplex(64 << 10);

        let replaced = CancellationToken::new();
        let token = replaced.clone();
        tokio::spawn(async move { agent::serve(config, near, &token).await });
        (Agent { kubelet, replaced }, far)
    }

    /// Both ends of a new stream to the node `a`.
    async fn stream(&self, tunnels: &Tunnels) -> (Stream, TcpStream) {
        (tunnels.connect("a").await.unwrap(), self.kubelet.accept().await.unwrap().0)
    }
}

/// Serves a tunnel of the node `a`.
async fn accept(tunnels: &Arc<Tunnels>, connection: DuplexStream) -> JoinHandle<Result<(), Error>> {
    let tunnels = tunnels.clone();
    let serving = tokio::spawn(async move { tunnels.serve("a", connection).await });
    tokio::task::yield_now().await;
    serving
}

async fn open() -> (Arc<Tunnels>, Agent, JoinHandle<Result<(), Error>>) {
    let tunnels = Arc::default();
    let (agent, connection) = Agent::start().await;
    let serving = accept(&tunnels, connection).await;
    (tunnels, agent, serving)
}

#[tokio::test]
async fn all_output_arrives_while_the_readers_of_other_streams_pause() {
    const SIZE: usize = 2 << 20;
    let (tunnels, agent, _serving) = open().await;

    let mut streams = Vec::new();
    for number in 0..16 {
        let (stream, mut kubelet) = agent.stream(&tunnels).await;
        tokio::spawn(async move { kubelet.write_all(&vec![number; SIZE]).await });
        streams.push((number, stream));
    }

    while let Some((number, mut stream)) = streams.pop() {
        let mut output = Vec::new();
        stream.read_to_end(&mut output).await.unwrap();
        assert!(output == vec![number; SIZE]);
    }
}

#[tokio::test]
async fn a_tunnel_serves_only_its_own_node_and_reports_a_stopped_kubelet() {
    let (tunnels, agent, _serving) = open().await;
    std::assert_matches!(tunnels.connect("b").await, Err(Error::NoTunnel));

    drop(agent);
    std::assert_matches!(tunnels.connect("a").await, Err(Error::Refused));
}

#[tokio::test]
async fn an_agent_connects_to_nothing_but_its_kubelet() {
    let (_agent, connection) = Agent::start().await;
    let other = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = other.local_addr().unwrap();
    let handshake = hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(connection));
    let (mut sender, requests) = handshake.await.unwrap();
    tokio::spawn(requests);

    for destination in [address.to_string(), format!("kubelet:{}", address.port())] {
        let request = http::Request::connect(destination).body(Empty::<Bytes>::new()).unwrap();
        assert_eq!(sender.send_request(request).await.unwrap().status(), 403);
    }
}

#[tokio::test]
async fn closing_a_tunnel_ends_its_streams() {
    let (tunnels, agent, serving) = open().await;
    let (mut stream, mut kubelet) = agent.stream(&tunnels).await;

    serving.abort();
    assert!(stream.read(&mut [0]).await.is_err());
    assert!(kubelet.read_u8().await.is_err());
    std::assert_matches!(tunnels.connect("a").await, Err(Error::NoTunnel));
}

#[tokio::test]
async fn a_replaced_tunnel_closes_after_its_last_stream() {
    let (tunnels, agent, serving) = open().await;
    let (mut stream, mut kubelet) = agent.stream(&tunnels).await;

    agent.replaced.cancel();
    tokio::time::pause();
    tokio::time::sleep(Duration::from_secs(120)).await;
    tokio::time::resume();
    assert!(tunnels.connect("a").await.is_err());

    stream.write_u8(7).await.unwrap();
    assert_eq!(kubelet.read_u8().await.unwrap(), 7);
    drop((stream, kubelet));
    serving.await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_silent_tunnel_is_given_up() {
    let tunnels = Arc::default();
    let (connection, _silent) = duplex(64 << 10);
    let serving = accept(&tunnels, connection).await;

    std::assert_matches!(tunnels.connect("a").await, Err(Error::Timeout));
    assert!(tokio::time::timeout(Duration::from_secs(30), serving).await.is_ok());
    std::assert_matches!(tunnels.connect("a").await, Err(Error::NoTunnel));
}

#[tokio::test]
async fn an_older_tunnel_is_used_if_the_newest_is_silent() {
    let (tunnels, _agent, _serving) = open().await;
    let (connection, _silent) = duplex(64 << 10);
    let _newest = accept(&tunnels, connection).await;

    let skip_timeout = async {
        tokio::time::pause();
        tokio::time::advance(CONNECT_TIMEOUT).await;
        tokio::time::resume();
    };
    let (stream, ()) = tokio::join!(tunnels.connect("a"), skip_timeout);
    stream.unwrap();
}

#[tokio::test]
async fn the_newest_tunnel_is_used_and_the_oldest_makes_room() {
    let (tunnels, _first, oldest) = open().await;
    let mut agents = Vec::new();
    for _ in 0..TUNNELS_PER_NODE_MAX {
        let (agent, connection) = Agent::start().await;
        agents.push((agent, accept(&tunnels, connection).await));
    }
    oldest.await.unwrap().unwrap();

    let (mut stream, mut kubelet) = agents.last().unwrap().0.stream(&tunnels).await;
    kubelet.write_u8(7).await.unwrap();
    assert_eq!(stream.read_u8().await.unwrap(), 7);
}
