//! Connection-level behaviour: arbitrary `:authority` values, mass cancellation, browsers, all kinds of certificates,
//! corrupt values.

use std::time::Duration;

use etcd::api;
use futures::{SinkExt, StreamExt};
use http::uri::PathAndQuery;
use prost::Message as _;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio_tungstenite::tungstenite::{Message, client::IntoClientRequest};
use tonic_prost::ProstCodec;

use crate::serving::{call, flags, raw, serve, start};

type Socket = tokio_tungstenite::WebSocketStream<tokio_tungstenite::MaybeTlsStream<tokio::net::TcpStream>>;

const LIMIT: Duration = Duration::from_secs(20);

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = (payload.len() as u32).to_be_bytes();
    [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

fn literal(name: &str, value: &str) -> Vec<u8> {
    [&[0x40, name.len() as u8], name.as_bytes(), &[value.len() as u8], value.as_bytes()].concat()
}

/// Sends two range requests on one connection, as gRPC does: first with literal header fields, then with HPACK indexes.
/// Reads until the server has answered both or reset one.
async fn ask_twice(address: std::net::SocketAddr, authority: &str) -> (usize, usize) {
    let mut stream = tokio::net::TcpStream::connect(address).await.unwrap();
    let first = [
        literal(":path", "/etcdserverpb.KV/Range"),
        literal(":authority", authority),
        vec![0x83, 0x86],
        literal("content-type", "application/grpc"),
        literal("te", "trailers"),
    ];
    // The newest field has the number 62.
    let second = [0x80 | 65, 0x80 | 64, 0x83, 0x86, 0x80 | 63, 0x80 | 62];
    let message = api::RangeRequest { key: "a".into(), ..Default::default() }.encode_to_vec();
    let body = [&[0, 0, 0, 0, message.len() as u8][..], &message].concat();
    let mut sent = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
    sent.extend(frame(4, 0, 0, &[]));
    for (id, fields) in [(1, first.concat()), (3, second.to_vec())] {
        sent.extend(frame(1, 4, id, &fields));
        sent.extend(frame(0, 1, id, &body));
    }
    stream.write_all(&sent).await.unwrap();
    let (mut answered, mut reset) = (0, 0);
    while answered + reset < 2 {
        let mut header = [0; 9];
        tokio::time::timeout(LIMIT, stream.read_exact(&mut header)).await.unwrap().unwrap();
        let length = u32::from_be_bytes([0, header[0], header[1], header[2]]) as usize;
        stream.read_exact(&mut vec![0; length]).await.unwrap();
        match header[3] {
            // The trailers end the stream.
            1 if header[4] & 1 != 0 => answered += 1,
            3 => reset += 1,
            7 => panic!("the connection ends"),
            _ => {}
        }
    }
    (answered, reset)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn any_authority_is_served() {
    let directory = tempfile::tempdir().unwrap();
    let running = start(&directory.path().join("a"), &[]).await;
    for authority in [
        "localhost:2379",
        "http://localhost:2379",
        "https://10.0.0.1:2379",
        "#initially=[127.0.0.1:2379]",
        "etcd-endpoints://0xc0001/127.0.0.1:2379",
        "unix:/run/etcd.sock",
        "",
    ] {
        assert_eq!(ask_twice(running.address, authority).await, (2, 0), "{authority:?}");
    }
    running.stop().await;
}

async fn channel(address: std::net::SocketAddr) -> tonic::transport::Channel {
    tonic::transport::Endpoint::from_shared(format!("http://{address}")).unwrap().connect().await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mass_stream_resets_keep_the_connection_open() {
    let directory = tempfile::tempdir().unwrap();
    let running = start(&directory.path().join("a"), &[]).await;
    let mut stream = tokio::net::TcpStream::connect(running.address).await.unwrap();
    let fields = [
        &[0x83, 0x86][..],
        &literal(":path", "/etcdserverpb.KV/Put"),
        &literal("content-type", "application/grpc"),
    ];
    let mut sent = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
    sent.extend(frame(4, 0, 0, &[]));
    for i in 0..3000u32 {
        sent.extend(frame(1, 4, 2 * i + 1, &fields.concat()));
        sent.extend(frame(3, 0, 2 * i + 1, &8u32.to_be_bytes()));
    }
    // A live connection acknowledges a ping.
    sent.extend(frame(6, 0, 0, b"are here"));
    let (mut reader, mut writer) = stream.split();
    let read = async {
        loop {
            let mut header = [0; 9];
            reader.read_exact(&mut header).await.unwrap();
            let length = u32::from_be_bytes([0, header[0], header[1], header[2]]) as usize;
            let mut payload = vec![0; length];
            reader.read_exact(&mut payload).await.unwrap();
            assert_ne!(header[3], 7, "{}", String::from_utf8_lossy(&payload));
            if header[3] == 6 && payload == b"are here" {
                return;
            }
        }
    };
    let (written, ()) =
        tokio::time::timeout(LIMIT, async { tokio::join!(writer.write_all(&sent), read) }).await.unwrap();
    written.unwrap();
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn browsers_watch_over_a_websocket() {
    let directory = tempfile::tempdir().unwrap();
    let running = start(&directory.path().join("a"), &["--cors=http://page"]).await;
    let at = running.address;
    let allowed = raw(at, "OPTIONS /v3/watch", "Origin: http://page\r\n", "").await.to_lowercase();
    assert!(
        allowed.starts_with("http/1.1 200") && allowed.contains("access-control-allow-origin: http://page"),
        "{allowed}"
    );
    let other = raw(at, "GET /version", "Origin: http://other\r\n", "").await.to_lowercase();
    assert!(!other.contains("access-control"), "{other}");

    let (mut socket, _) = tokio_tungstenite::connect_async(format!("ws://{at}/v3/watch")).await.unwrap();
    let say = |text: &str| Message::Text(text.into());
    let next = async |socket: &mut Socket| -> String {
        let message = tokio::time::timeout(LIMIT, socket.next()).await.unwrap().unwrap().unwrap();
        message.into_text().unwrap().to_string()
    };
    socket.send(say(r#"{"create_request":{"key":"YQ=="}}"#)).await.unwrap();
    assert!(next(&mut socket).await.contains(r#""created":true"#));
    call(at, "", "kv/put", r#"{"key":"YQ==","value":"MQ=="}"#).await;
    assert!(next(&mut socket).await.contains(r#""value":"MQ==""#));
    // The client keeps sending requests.
    socket.send(say(r#"{"create_request":{"key":"Yg==","watch_id":"5"}}"#)).await.unwrap();
    assert!(next(&mut socket).await.contains(r#""watch_id":"5""#));
    socket.close(None).await.unwrap();

    let mut request = format!("ws://{at}/v3/kv/range").into_client_request().unwrap();
    request.headers_mut().insert("sec-websocket-protocol", "Bearer, none.1".parse().unwrap());
    let (mut socket, answer) = tokio_tungstenite::connect_async(request).await.unwrap();
    assert_eq!(answer.headers()["sec-websocket-protocol"], "Bearer");
    socket.send(say(r#"{"key":"YQ=="}"#)).await.unwrap();
    assert!(next(&mut socket).await.contains(r#""count":"1""#));
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_certificate_may_be_server_client_and_authority() {
    if !prerequisites::program("openssl") {
        return;
    }
    let directory = tempfile::tempdir().unwrap();
    let path = |name: &str| directory.path().join(name).to_str().unwrap().to_owned();
    fixtures::Draft::for_hosts(&["localhost"]).ca().self_signed().write(path("c"), path("k"));
    let more = [
        format!("--cert-file={}", path("c")),
        format!("--key-file={}", path("k")),
        format!("--trusted-ca-file={}", path("c")),
        "--client-cert-auth".to_owned(),
        "--cipher-suites=TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256".to_owned(),
    ];
    let running =
        serve(&flags(&directory.path().join("a"), "https", &more.each_ref().map(String::as_str))).await;
    let put = |suite: &'static str| {
        std::process::Command::new("openssl")
            .args([
                "s_client",
                "-connect",
                &running.address.to_string(),
                "-tls1_2",
                "-cipher",
                suite,
                "-brief",
            ])
            .args(["-cert", &path("c"), "-key", &path("k"), "-CAfile", &path("c")])
            .stdin(std::process::Stdio::null())
            .output()
            .unwrap()
            .status
            .success()
    };
    tokio::task::block_in_place(|| {
        assert!(put("ECDHE-ECDSA-AES128-GCM-SHA256"));
        assert!(!put("ECDHE-ECDSA-AES256-GCM-SHA384"), "not among --cipher-suites");
    });
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_damaged_value_raises_the_alarm() {
    let directory = tempfile::tempdir().unwrap();
    let data = directory.path().join("a");
    let running = start(&data, &[]).await;
    call(running.address, "", "kv/put", r#"{"key":"dmljdGlt","value":"cHJlY2lvdXM="}"#).await;
    running.stop().await;
    let log = std::fs::read_dir(&data).unwrap().map(|f| f.unwrap().path());
    let log = log.into_iter().find(|f| f.file_name().unwrap().to_str().unwrap().starts_with("log-")).unwrap();
    // Corrupt the data after opening, as a disk would: replay verifies the log at startup.
    let running = start(&data, &[]).await;
    let at = running.address;
    let mut bytes = std::fs::read(&log).unwrap();
    let place = bytes.windows(8).position(|w| w == b"precious").unwrap();
    bytes[place] ^= 1;
    let mut file = std::fs::File::options().write(true).open(&log).unwrap();
    std::io::Write::write_all(&mut file, &bytes).unwrap();
    let read = call(at, "", "kv/range", r#"{"key":"dmljdGlt"}"#).await;
    assert!(read.contains("corrupt cluster"), "{read}");
    let is_raised = async || call(at, "", "maintenance/alarm", "{}").await.contains("CORRUPT");
    fixtures::Wait::at_most(LIMIT).until("the alarm", is_raised).await;
    assert!(raw(at, "GET /health", "", "").await.contains("ALARM CORRUPT"));
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hashes_and_leases_are_reported_as_etcd_does() {
    let directory = tempfile::tempdir().unwrap();
    let running = start(&directory.path().join("a"), &[]).await;
    let at = running.address;
    for value in ["MQ==", "Mg==", "Mw=="] {
        call(at, "", "kv/put", &format!(r#"{{"key":"YQ==","value":"{value}"}}"#)).await;
    }
    call(at, "", "kv/compaction", r#"{"revision":"4"}"#).await;
    let hash = call(at, "", "maintenance/hashkv", "{}").await;
    assert!(hash.contains(r#""compact_revision":"4""#), "{hash}");
    assert!(call(at, "", "maintenance/hashkv", r#"{"revision":"3"}"#).await.contains("compacted"));
    for (id, ttl) in [(1, 900), (2, 300), (3, 600)] {
        call(at, "", "lease/grant", &format!(r#"{{"ID":"{id}","TTL":"{ttl}"}}"#)).await;
    }
    let leases = call(at, "", "lease/leases", "{}").await;
    assert!(leases.contains(r#""leases":[{"ID":"2"},{"ID":"3"},{"ID":"1"}]"#), "{leases}");
    running.stop().await;
}

#[tokio::test]
async fn directories_that_hold_something_else_are_refused() {
    let directory = tempfile::tempdir().unwrap();
    let path = |name: &str| directory.path().join(name);
    std::fs::create_dir_all(path("etcds/member/snap")).unwrap();
    let refused = |name: &str| {
        let flags = flags(&path(name), "http", &[]);
        async move {
            let error = etcd::server::prepare(flags.config().unwrap()).await.err().expect("refused");
            format!("{error:#}")
        }
    };
    let error = refused("etcds").await;
    assert!(error.contains("snapshot restore"), "{error}");

    let running = start(&path("lost"), &[]).await;
    call(running.address, "", "kv/put", r#"{"key":"YQ=="}"#).await;
    running.stop().await;
    for file in std::fs::read_dir(path("lost")).unwrap().map(|f| f.unwrap().path()) {
        if file.file_name().unwrap().to_str().unwrap().starts_with("log-") {
            std::fs::remove_file(file).unwrap();
        }
    }
    let error = refused("lost").await;
    assert!(error.contains("neither a log nor a checkpoint"), "{error}");
}

/// Keep-alives fail for a user who may not renew the lease, but not for others on the connection.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keep_alives_are_answered_in_order() {
    let directory = tempfile::tempdir().unwrap();
    let running = start(&directory.path().join("a"), &[]).await;
    call(running.address, "", "lease/grant", r#"{"ID":"1","TTL":"60"}"#).await;
    let mut client = tonic::client::Grpc::new(channel(running.address).await);
    client.ready().await.unwrap();
    let requested = futures::stream::iter([1, 2, 1].map(|id| api::LeaseKeepAliveRequest { id }));
    let codec = ProstCodec::<api::LeaseKeepAliveRequest, api::LeaseKeepAliveResponse>::default();
    let path = PathAndQuery::from_static("/etcdserverpb.Lease/LeaseKeepAlive");
    let answers = client.streaming(tonic::Request::new(requested), path, codec).await.unwrap().into_inner();
    let left: Vec<i64> = answers.map(|answer| answer.unwrap().ttl).collect().await;
    assert_eq!(left, [60, 0, 60]);
    running.stop().await;
}
