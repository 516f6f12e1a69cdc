//! Requests that make more of themselves, and connections that flood: they are refused, and the server goes on.

use std::sync::Arc;
use std::time::Duration;

use kube::client::ConfigExt as _;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::common::{Cluster, cluster, cluster_on, code, engine};

const JSON: &str = "application/json";
const MERGE: &str = "application/merge-patch+json";

/// The response, or the code of the refusal.
async fn send(cluster: &Cluster, method: &str, path: &str, kind: &str, body: &Value) -> Result<Value, u16> {
    let request = http::Request::builder().method(method).uri(path).header("content-type", kind);
    cluster.client.request(request.body(body.to_string().into_bytes()).unwrap()).await.map_err(|e| code(e).0)
}

fn nested(levels: usize) -> Value {
    (0..levels).fold(json!(1), |inner, _| json!({"a": inner}))
}

#[tokio::test]
async fn whatever_is_stored_can_be_sent_back() {
    const THINGS: &str = "/apis/example.com/v1/things";
    let cluster = cluster().await;
    let item =
        json!({"type": "object", "properties": {"text": {"type": "string", "default": "x".repeat(10_000)}}});
    let schema = json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true,
        "properties": {"list": {"type": "array", "items": item}}});
    let definition = json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": "things.example.com"}, "spec": {"group": "example.com", "scope": "Cluster",
        "names": {"plural": "things", "kind": "Thing"},
        "versions": [{"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": schema}}]}});
    let definitions = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
    send(&cluster, "POST", definitions, JSON, &definition).await.unwrap();
    let thing = json!({"apiVersion": "example.com/v1", "kind": "Thing", "metadata": {"name": "t"},
        "first": "x".repeat(2 << 20), "deep": nested(114)});
    let create = async || {
        send(&cluster, "POST", THINGS, JSON, &thing).await.inspect_err(|code| assert_eq!(*code, 404))
    };
    fixtures::Wait::seconds(60).until("the resource", create).await;

    let path = format!("{THINGS}/t");
    let sink = json!([{"op": "add", "path": "/b", "value": nested(100)},
        {"op": "move", "from": "/deep", "path": format!("/b{}", "/a".repeat(100))}]);
    let applied = json!({"apiVersion": "example.com/v1", "kind": "Thing", "metadata": {"name": "t"},
        "second": "x".repeat(2 << 20)});
    for (what, query, kind, patch, want) in [
        ("moves", "", "application/json-patch+json", sink, 400),
        ("managed fields", "", MERGE, json!({"other": nested(119)}), 400),
        ("a merge", "?dryRun=All", MERGE, json!({"second": "x".repeat(2 << 20)}), 413),
        ("an apply", "?fieldManager=m", "application/apply-patch+yaml", applied, 413),
        ("defaults", "", MERGE, json!({"list": vec![json!({}); 2000]}), 413),
    ] {
        let outcome = send(&cluster, "PATCH", &format!("{path}{query}"), kind, &patch).await;
        assert_eq!(outcome.err(), Some(want), "{what}");
    }
    let mut another = thing.clone();
    (another["metadata"]["name"], another["deep"]) = (json!("u"), nested(119));
    assert_eq!(send(&cluster, "POST", THINGS, JSON, &another).await.err(), Some(400));

    let stored = send(&cluster, "PATCH", &path, MERGE, &json!({"first": null})).await.unwrap();
    send(&cluster, "PUT", &path, JSON, &stored).await.unwrap();
}

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    [&(payload.len() as u32).to_be_bytes()[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

pub(super) type Stream = tokio_rustls::client::TlsStream<tokio::net::TcpStream>;

pub(super) async fn negotiate(cluster: &Cluster, protocol: &str) -> Stream {
    let mut config = kube::Config::new(format!("https://{}", cluster.handle.address()).parse().unwrap());
    config.accept_invalid_certs = true;
    let mut tls = config.rustls_client_config().unwrap();
    tls.alpn_protocols = vec![protocol.into()];
    let connector = tokio_rustls::TlsConnector::from(Arc::new(tls));
    let socket = tokio::net::TcpStream::connect(cluster.handle.address()).await.unwrap();
    connector.connect("127.0.0.1".try_into().unwrap(), socket).await.unwrap()
}

/// An HTTP/2 connection on which the client has sent its preface.
async fn connect(cluster: &Cluster) -> Stream {
    let mut stream = negotiate(cluster, "h2").await;
    stream
        .write_all(&[b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec(), frame(4, 0, 0, &[])].concat())
        .await
        .unwrap();
    stream
}

#[tokio::test]
async fn a_user_may_have_as_many_groups_as_fit_into_a_mebibyte_of_headers() {
    use http_body_util::{BodyExt as _, Full};
    use hyper::client::conn::{http1, http2};
    use hyper_util::rt::{TokioExecutor, TokioIo};

    let cluster = cluster().await;
    // HTTP/2 counts 32 bytes more for each header.
    for (protocol, groups) in [("http/1.1", 18_000), ("h2", 12_000)] {
        let mut request = http::Request::post("https://x/apis/authentication.k8s.io/v1/selfsubjectreviews")
            .header("content-type", JSON)
            .header("authorization", "Bearer t")
            .header("impersonate-user", "ann");
        for group in 0..groups {
            request = request.header("impersonate-group", format!("{group:036}"));
        }
        let review = r#"{"apiVersion": "authentication.k8s.io/v1", "kind": "SelfSubjectReview"}"#;
        let request = request.body(Full::new(review.as_bytes())).unwrap();

        let stream = TokioIo::new(negotiate(&cluster, protocol).await);
        let response = if protocol == "h2" {
            let (mut sender, connection) = http2::handshake(TokioExecutor::new(), stream).await.unwrap();
            tokio::spawn(connection);
            sender.send_request(request).await.unwrap()
        } else {
            let (mut sender, connection) = http1::handshake(stream).await.unwrap();
            tokio::spawn(connection);
            sender.send_request(request).await.unwrap()
        };

        assert_eq!(response.status(), 201, "{protocol}");
        let review: Value = serde_json::from_slice(&response.collect().await.unwrap().to_bytes()).unwrap();
        // The server adds system:authenticated.
        assert_eq!(review["status"]["userInfo"]["groups"].as_array().unwrap().len(), groups + 1);
    }
}

/// CVE-2023-44487
#[tokio::test]
async fn an_http2_connection_without_an_identity_is_closed() {
    const HEADERS: u8 = 1;
    const GOAWAY: u8 = 7;
    const REQUESTS: u32 = 50;
    let data = tempfile::tempdir().unwrap();
    let cluster = cluster_on(engine(&data), |config| config.http2_streams_max = 5).await;
    for (authorization, stays) in [("Bearer t", true), ("Bearer wrong", false), ("", false)] {
        // GET https://x/, and the header 23 of HPACK's static table.
        let head = [0x82, 0x87, 0x84, 0x01, 0x01, b'x', 0x0f, 0x08, authorization.len() as u8];
        let get = [&head[..], authorization.as_bytes()].concat();
        let (mut stream, mut kinds) = (connect(&cluster).await, Vec::new());
        // One request after the other, by a client that ignores GOAWAY.
        let requests = async {
            for id in (0..REQUESTS).map(|i| 2 * i + 1) {
                stream.write_all(&frame(HEADERS, 5, id, &get)).await?;
                stream.flush().await?;
                loop {
                    let mut head = [0; 9];
                    stream.read_exact(&mut head).await?;
                    let length = u32::from_be_bytes([0, head[0], head[1], head[2]]);
                    stream.read_exact(&mut vec![0; length as usize]).await?;
                    kinds.push(head[3]);
                    if head[3] == HEADERS {
                        break;
                    }
                }
                // The window that response bodies use up.
                stream.write_all(&frame(8, 0, 0, &(1u32 << 20).to_be_bytes())).await?;
            }
            Ok::<_, std::io::Error>(())
        };
        let outcome = tokio::time::timeout(Duration::from_secs(60), requests).await.unwrap();
        assert_eq!((outcome.is_ok(), !kinds.contains(&GOAWAY)), (stays, stays), "{authorization:?}");
    }
}

/// CVE-2019-9512
#[tokio::test]
async fn answers_to_pings_do_not_pile_up_for_a_client_that_reads_none() {
    let cluster = cluster().await;
    let mut stream = connect(&cluster).await;
    let pings = frame(6, 0, 0, &[0; 8]).repeat(1000);
    let mut sent = 0;
    // Ends when the server no longer reads.
    while let Ok(Ok(())) = tokio::time::timeout(Duration::from_secs(1), stream.write_all(&pings)).await {
        sent += pings.len();
        assert!(sent < 64 << 20, "more than the sockets' buffers hold");
    }
    cluster.client.apiserver_version().await.unwrap();
}

/// Rapid reset is CVE-2023-44487, provoked resets CVE-2019-9514, empty frames CVE-2019-9518, endless headers
/// CVE-2023-45288.
#[tokio::test]
async fn http2_floods_end_their_own_connection() {
    let cluster = cluster().await;
    // GET https://x/, from HPACK's static table.
    let get = [0x82, 0x87, 0x84, 0x01, 0x01, b'x'];
    let streams = || (0..2000).map(|i| 2 * i + 1);
    let resets = streams().flat_map(|id| [frame(1, 5, id, &get), frame(3, 0, id, &[0, 0, 0, 8])].concat());
    let provoked = streams().flat_map(|id| frame(1, 5, id, &get[..1]));
    let endless = |payload: &[u8]| [frame(1, 1, 1, &get), frame(9, 0, 1, payload).repeat(2000)].concat();
    for (what, flood) in [
        ("resets", resets.collect::<Vec<u8>>()),
        ("provoked resets", provoked.collect()),
        ("empty frames", endless(&[])),
        ("headers", endless(&[0, 1, b'a', 1, b'b'].repeat(20))),
    ] {
        let (mut reader, mut writer) = tokio::io::split(connect(&cluster).await);
        let mut answers = Vec::new();
        // Either may fail, as the server does not read on.
        let write = async { writer.write_all(&flood).await.and(writer.flush().await) };
        let closed = async { tokio::join!(write, reader.read_to_end(&mut answers)) };
        assert!(tokio::time::timeout(Duration::from_secs(30), closed).await.is_ok(), "{what}");
        cluster.client.apiserver_version().await.unwrap();
    }
}

#[tokio::test]
async fn the_limit_of_http2_streams_follows_its_flag() {
    use clap::Args as _;
    use kube_apiserver::Flags;

    let data = tempfile::tempdir().unwrap();
    let store = std::sync::Arc::new(engine(&data));
    for (value, want) in [("7", Some(7)), ("0", Some(250)), ("-1", None), ("many", None)] {
        let line = ["kube-apiserver".to_owned(), format!("--http2-max-streams-per-connection={value}")];
        let matches = Flags::augment_args(clap::Command::new("kube-apiserver")).get_matches_from(line);
        let mut config = kube_apiserver::Config::new(store.clone(), vec![], vec![]);
        let applied = Flags::apply_given(&matches, &mut config);
        assert_eq!(applied.ok().map(|()| config.http2_streams_max), want, "{value}");
    }
}
