//! Clients that read nothing, or never finish a request: they hold no seats, and the memory that waits for them is
//! limited.

use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use http::{Request, Response};
use http_body_util::{BodyExt as _, Empty};
use hyper::body::Incoming;
use hyper::client::conn::http2::{Builder, SendRequest};
use hyper_util::rt::{TokioExecutor, TokioIo};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::limits::negotiate;
use super::node_load::metric;
use crate::common::raw::{ADMIN, ALICE};
use crate::common::{Cluster, WAIT, cluster_on, engine};

const MAPS: &str = "/api/v1/namespaces/default/configmaps";
const WATCH: &str = "/api/v1/namespaces/default/configmaps?watch=true";
const JSON: &str = "application/json";
const PROTOBUF: &str = "application/vnd.kubernetes.protobuf";
const OBJECT_BYTES: usize = 200_000;
const LIMIT: usize = 4 << 20;
/// What an unfinished request counts as, besides its body.
const REQUEST_BYTES: usize = 16 << 10;

/// A server with three large ConfigMaps that alice may read.
async fn server(data: &tempfile::TempDir, change: impl FnOnce(&mut kube_apiserver::Config)) -> Cluster {
    let cluster = cluster_on(engine(data), change).await;
    cluster.grant(json!([{"apiGroups": ["*"], "resources": ["*"], "verbs": ["*"]}])).await;
    for name in ["a", "b", "c"] {
        cluster.add(MAPS, json!({"metadata": {"name": name}, "data": {"x": "x".repeat(OBJECT_BYTES)}})).await;
    }
    cluster
}

async fn change(cluster: &Cluster, name: &str, round: usize) {
    let reply = cluster.merge(&format!("{MAPS}/{name}"), json!({"data": {"round": round.to_string()}})).await;
    assert_eq!(reply.code, 200);
}

/// An HTTP/2 connection on which the server can send 1 KiB of each response ahead of its reader.
struct NarrowClient {
    sender: SendRequest<Empty<Bytes>>,
    token: &'static str,
}

impl NarrowClient {
    async fn connect(cluster: &Cluster, token: &'static str) -> NarrowClient {
        let stream = TokioIo::new(negotiate(cluster, "h2").await);
        let mut builder = Builder::new(TokioExecutor::new());
        let (sender, connection) = builder.initial_stream_window_size(1024).handshake(stream).await.unwrap();
        tokio::spawn(connection);
        NarrowClient { sender, token }
    }

    async fn get(&self, path: &str, accept: &str) -> hyper::Result<Response<Incoming>> {
        let request = Request::get(format!("https://x{path}"))
            .header("authorization", format!("Bearer {}", self.token))
            .header("accept", accept);
        self.sender.clone().send_request(request.body(Empty::new()).unwrap()).await
    }
}

/// Reads a watch until it has `count` events.
async fn events(watch: &mut Response<Incoming>, count: usize) -> Vec<Value> {
    let (mut text, mut lines) = (Vec::new(), 0);
    while lines < count {
        let piece = watch.frame().await.unwrap().unwrap().into_data().unwrap();
        lines += memchr::memchr_iter(b'\n', &piece).count();
        text.extend_from_slice(&piece);
    }
    serde_json::Deserializer::from_slice(&text).into_iter().map(Result::unwrap).collect()
}

async fn unread_bytes(cluster: &Cluster) -> usize {
    metric(cluster, "isopod_apiserver_unread_bytes ", "").await as usize
}

async fn closed_connections(cluster: &Cluster) -> usize {
    metric(cluster, "isopod_apiserver_unread_closed_connections_total ", "").await as usize
}

#[tokio::test]
async fn unread_watches_and_lists_hold_no_seats() {
    let data = tempfile::tempdir().unwrap();
    let cluster = server(&data, |config| {
        config.flow_control.reading_max = 4;
        config.flow_control.writing_max = 4;
    })
    .await;
    let level = r#"priority_level="global-default""#;
    let greedy = NarrowClient::connect(&cluster, ALICE).await;

    let mut unread = Vec::new();
    for path in [WATCH, MAPS, WATCH, MAPS] {
        unread.push(greedy.get(path, JSON).await.unwrap());
        assert_eq!(metric(&cluster, "apiserver_flowcontrol_current_executing_seats{", level).await, 0.0);
    }

    // With more watches than the level has seats, a write still passes those that wait.
    let mut flood: FuturesUnordered<_> = (0..200).map(|_| greedy.get(WATCH, JSON)).collect();
    unread.push(flood.next().await.unwrap().unwrap());
    let waiting = async || metric(&cluster, "apiserver_flowcontrol_current_inqueue_requests{", level).await;
    WAIT.until("the watches wait", async || waiting().await > 100.0).await;

    let create = "POST /apis/coordination.k8s.io/v1/namespaces/default/leases";
    assert_eq!(cluster.send(ALICE, create, &[], &json!({"metadata": {"name": "l"}})).await.code, 201);
    assert!(waiting().await > 100.0);
}

#[tokio::test]
async fn watches_share_the_large_objects_that_wait_for_them_and_get_them_in_order() {
    let data = tempfile::tempdir().unwrap();
    let cluster = server(&data, |config| config.unread_bytes_max = LIMIT).await;
    cluster.add(MAPS, json!({"metadata": {"name": "ab"}})).await;
    let slow = NarrowClient::connect(&cluster, ADMIN).await;
    let mut watches = Vec::new();
    for _ in 0..100 {
        watches.push(slow.get(WATCH, JSON).await.unwrap());
    }
    for (round, name) in ["ab", "a", "ab", "b", "c"].into_iter().enumerate() {
        change(&cluster, name, round).await;
    }
    assert!((OBJECT_BYTES..LIMIT).contains(&unread_bytes(&cluster).await));

    let seen = events(&mut watches[0], 9).await;
    let names: Vec<&Value> = seen.iter().map(|event| &event["object"]["metadata"]["name"]).collect();
    assert_eq!(names, ["a", "ab", "b", "c", "ab", "a", "ab", "b", "c"]);
    assert_eq!(seen[0]["type"], "ADDED");
    assert!(seen[0]["object"]["metadata"]["resourceVersion"].is_string());
    assert_eq!(closed_connections(&cluster).await, 0);

    drop(watches);
    WAIT.until("nothing waits", async || unread_bytes(&cluster).await == 0).await;
}

#[tokio::test]
async fn the_client_with_the_most_unread_responses_is_closed_and_a_slow_reader_is_not() {
    let data = tempfile::tempdir().unwrap();
    let cluster = server(&data, |config| config.unread_bytes_max = LIMIT).await;
    let slow = NarrowClient::connect(&cluster, ADMIN).await;
    let mut watch = slow.get(WATCH, JSON).await.unwrap();

    let object = format!("{MAPS}/a");
    for (path, accept) in
        [(WATCH, PROTOBUF), (MAPS, JSON), (MAPS, PROTOBUF), (object.as_str(), "application/yaml")]
    {
        let greedy = NarrowClient::connect(&cluster, ALICE).await;
        let _unread = futures::future::join_all((0..28).map(|_| greedy.get(path, accept))).await;

        WAIT.until(&format!("{path} as {accept} is closed"), async || greedy.sender.is_closed()).await;
        WAIT.until("its memory is free", async || unread_bytes(&cluster).await < LIMIT / 4).await;
    }

    assert_eq!(closed_connections(&cluster).await, 4);
    assert_eq!(events(&mut watch, 3).await.len(), 3);
}

#[tokio::test]
async fn events_do_not_pile_up_for_one_watch_that_is_not_read() {
    let data = tempfile::tempdir().unwrap();
    let cluster = server(&data, |config| config.unread_bytes_max = LIMIT).await;

    for upgrade in ["", "Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Key: a2V5\r\n"] {
        let closed_before = closed_connections(&cluster).await;
        let mut stream = negotiate(&cluster, "http/1.1").await;
        let head =
            format!("GET {WATCH} HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer {ALICE}\r\n{upgrade}\r\n");
        stream.write_all(head.as_bytes()).await.unwrap();
        stream.flush().await.unwrap();
        stream.read_u8().await.unwrap();

        // The sockets take some megabytes first.
        for round in 0.. {
            change(&cluster, "a", round).await;
            if unread_bytes(&cluster).await > LIMIT || closed_connections(&cluster).await > closed_before {
                break;
            }
            assert!(round < 500, "the events are not counted");
        }

        WAIT.until("nothing waits", async || unread_bytes(&cluster).await == 0).await;
        assert_eq!(closed_connections(&cluster).await, closed_before + 1);
    }
}

/// The head of alice's request for a new ConfigMap, whose body has `length` bytes.
fn create_head(length: usize) -> String {
    format!(
        "POST {MAPS} HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer {ALICE}\r\nContent-Length: {length}\r\n\r\n"
    )
}

#[tokio::test]
async fn requests_with_unfinished_bodies_hold_no_seats_and_can_still_be_finished() {
    let data = tempfile::tempdir().unwrap();
    let cluster = server(&data, |config| {
        config.flow_control.reading_max = 4;
        config.flow_control.writing_max = 4;
    })
    .await;
    let body = json!({"metadata": {"name": "late"}}).to_string();
    let (begun, rest) = body.split_at(5);

    let mut unfinished = Vec::new();
    for count in 1..=12 {
        let mut stream = negotiate(&cluster, "http/1.1").await;
        stream.write_all((create_head(body.len()) + begun).as_bytes()).await.unwrap();
        stream.flush().await.unwrap();
        WAIT.until("the request is counted", async || unread_bytes(&cluster).await >= count * REQUEST_BYTES)
            .await;
        unfinished.push(stream);
    }

    let level = r#"priority_level="global-default""#;
    assert_eq!(metric(&cluster, "apiserver_flowcontrol_current_executing_seats{", level).await, 0.0);
    let create = "POST /apis/coordination.k8s.io/v1/namespaces/default/leases";
    assert_eq!(cluster.send(ALICE, create, &[], &json!({"metadata": {"name": "l"}})).await.code, 201);

    let mut status = [0; 12];
    unfinished[0].write_all(rest.as_bytes()).await.unwrap();
    unfinished[0].flush().await.unwrap();
    unfinished[0].read_exact(&mut status).await.unwrap();
    assert_eq!(&status, b"HTTP/1.1 201");
}

#[tokio::test]
async fn the_client_with_too_many_bytes_of_unfinished_bodies_is_closed() {
    let data = tempfile::tempdir().unwrap();
    let cluster = server(&data, |config| config.unread_bytes_max = LIMIT).await;
    let half = create_head(2 * OBJECT_BYTES) + &" ".repeat(OBJECT_BYTES);

    let mut unfinished = Vec::new();
    for _ in 0..2 * LIMIT / OBJECT_BYTES {
        let mut stream = negotiate(&cluster, "http/1.1").await;
        // The server may close the connection at any time.
        let _ = stream.write_all(half.as_bytes()).await;
        let _ = stream.flush().await;
        unfinished.push(stream);
    }

    WAIT.until("connections are closed", async || closed_connections(&cluster).await > 0).await;
    WAIT.until("the rest fits", async || unread_bytes(&cluster).await <= LIMIT).await;
}
