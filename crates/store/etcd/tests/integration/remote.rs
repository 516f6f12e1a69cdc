//! The store's trait over the network: against a member of ours and, where it is installed, the distribution's etcd.

use std::process::{Child, Command, Stdio};
use std::time::Duration;

use bytes::Bytes;
use clap::Parser;
use etcd::flags::Flags;
use etcd::remote::{Options, Remote};
use etcd::server;
use fixtures::{Certificate, Draft, Wait};
use futures::StreamExt;
use storage::{Change, Error, Event, Expect, KeyRange, RangeRequest, Store, WriteOutcome, WriteRequest};
use tokio_util::sync::CancellationToken;

use crate::ports;

#[derive(Parser)]
struct Arguments {
    #[command(flatten)]
    flags: Flags,
}

async fn connect(url: String, prefix: Option<&str>) -> Remote {
    let options = Options { endpoints: vec![url], prefix: prefix.map(str::to_owned), ..Options::default() };
    Wait::seconds(60).until("the store", async || Remote::connect(options.clone()).await).await
}

async fn write(store: &Remote, key: &str, expect: Expect, value: Option<&str>) -> WriteOutcome {
    let change = match value {
        Some(value) => Change::Put { value: Bytes::copy_from_slice(value.as_bytes()), lease: 0 },
        None => Change::Delete,
    };
    store.write(WriteRequest { key: key.to_owned().into(), expect, change }).await.unwrap()
}

fn written(outcome: WriteOutcome) -> i64 {
    match outcome {
        WriteOutcome::Written { revision } => revision,
        WriteOutcome::Unmet { .. } => panic!("{outcome:?}"),
    }
}

/// Exercises the operations that an API server needs. `root` is the actual key prefix.
async fn behaves(store: Remote, plain: Remote, root: &str) {
    let first = written(write(&store, "/registry/a", Expect::Absent, Some("1")).await);
    let WriteOutcome::Unmet { current: Some(current), .. } =
        write(&store, "/registry/a", Expect::Absent, Some("2")).await
    else {
        panic!("written over")
    };
    assert_eq!((&current.value[..], current.mod_revision), (&b"1"[..], first));
    assert_eq!(&current.key[..], b"/registry/a");
    let second = written(write(&store, "/registry/a", Expect::ModRevision(first), Some("2")).await);
    std::assert_matches!(
        write(&store, "/registry/a", Expect::ModRevision(first), None).await,
        WriteOutcome::Unmet { .. }
    );
    std::assert_matches!(
        write(&store, "/registry/none", Expect::Anything, None).await,
        WriteOutcome::Unmet { .. }
    );
    let there = plain.range(RangeRequest::new(KeyRange::key(format!("{root}/a")))).await.unwrap();
    assert_eq!(there.kvs.len(), 1, "keys lie below {root}");

    let everything = KeyRange::prefix("/registry/");
    let mut watch = store.watch(everything.clone(), first).await.unwrap();
    let mut seen = Vec::new();
    while seen.len() < 2 {
        seen.extend(watch.next().await.unwrap().unwrap().events);
    }
    assert_eq!(seen.iter().map(Event::revision).collect::<Vec<_>>(), [first, second]);
    let third = written(write(&store, "/registry/a", Expect::ModRevision(second), None).await);
    let batch = watch.next().await.unwrap().unwrap();
    std::assert_matches!(&batch.events[..], [Event::Delete { key, revision, .. }] if key == "/registry/a" && *revision == third);

    // A write outside the prefix: both a revision read and the watch report its revision, without an event.
    let outside_revision = written(write(&plain, "elsewhere", Expect::Anything, Some("x")).await);
    let progress = async {
        loop {
            assert!(store.revision().await.unwrap() >= outside_revision);
            let next = tokio::time::timeout(Duration::from_millis(200), watch.next()).await;
            if let Ok(batch) = next {
                let batch = batch.unwrap().unwrap();
                assert!(batch.events.is_empty());
                if batch.revision >= outside_revision {
                    return;
                }
            }
        }
    };
    tokio::time::timeout(Duration::from_secs(10), progress).await.expect("the watch reports its progress");

    for i in 0..25 {
        written(write(&store, &format!("/registry/p/{i:02}"), Expect::Absent, Some("v")).await);
    }
    let pages = RangeRequest { limit: 10, ..RangeRequest::new(KeyRange::prefix("/registry/p/")) };
    let found = store.range(pages).await.unwrap();
    assert_eq!((found.kvs.len(), found.more, found.count), (10, true, 25));
    let old = RangeRequest { revision: Some(second), ..RangeRequest::new(everything.clone()) };
    assert_eq!(store.range(old.clone()).await.unwrap().kvs.len(), 1);
    store.compact(third).await.unwrap();
    std::assert_matches!(store.range(old).await, Err(Error::Compacted { .. }));
    let mut late = store.watch(everything, first).await.unwrap();
    std::assert_matches!(late.next().await, Some(Err(Error::Compacted { compacted })) if compacted == third);

    let lease = store.lease_grant(60).await.unwrap();
    let change = Change::Put { value: "v".into(), lease };
    let leased = WriteRequest { key: "/registry/l".into(), expect: Expect::Absent, change };
    written(store.write(leased).await.unwrap());
    store.lease_keep_alive(lease).await.unwrap();
    store.lease_revoke(lease).await.unwrap();
    assert_eq!(store.lease_keep_alive(lease).await, Err(Error::LeaseNotFound));
    let gone = store.range(RangeRequest::new(KeyRange::key("/registry/l"))).await.unwrap();
    assert!(gone.kvs.is_empty());
    assert!(store.size_bytes().await.unwrap() > 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn remote_store_works_against_isopod_etcd() {
    let directory = tempfile::tempdir().unwrap();
    let data = directory.path().join("a");
    let url = "http://127.0.0.1:0";
    let arguments = [
        "etcd",
        "--data-dir",
        data.to_str().unwrap(),
        "--listen-client-urls",
        url,
        "--advertise-client-urls",
        url,
    ];
    let prepared = server::prepare(Arguments::parse_from(arguments).flags.config().unwrap()).await.unwrap();
    let (url, shutdown) = (format!("http://{}", prepared.addresses()[0]), CancellationToken::new());
    let running = tokio::spawn(prepared.run(shutdown.clone()));
    let plain = connect(url.clone(), None).await;
    behaves(connect(url.clone(), None).await, plain.clone(), "/registry").await;
    behaves(connect(url, Some("/other/place/")).await, plain, "/other/place").await;
    shutdown.cancel();
    running.await.unwrap().unwrap();
}

struct Ended(Child);

impl Drop for Ended {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn remote_store_works_against_upstream_etcd() {
    if !prerequisites::program("etcd") {
        return;
    }
    let directory = tempfile::tempdir().unwrap();
    let (url, peer) =
        (format!("http://127.0.0.1:{}", ports::reserve()), format!("http://127.0.0.1:{}", ports::reserve()));
    let process = Command::new("etcd")
        .arg("--data-dir")
        .arg(directory.path().join("b"))
        .args(["--listen-client-urls", &url, "--advertise-client-urls", &url, "--listen-peer-urls", &peer])
        .args(["--initial-advertise-peer-urls", &peer, "--initial-cluster", &format!("default={peer}")])
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let _ended = Ended(process);
    let plain = connect(url.clone(), None).await;
    behaves(connect(url, None).await, plain, "/registry").await;
}

/// Three members of the distribution's etcd; `None` where it is not installed.
fn cluster(directory: &std::path::Path) -> Vec<(String, Ended)> {
    let urls: Vec<(String, String)> = (0..3)
        .map(|_| {
            (
                format!("http://127.0.0.1:{}", ports::reserve()),
                format!("http://127.0.0.1:{}", ports::reserve()),
            )
        })
        .collect();
    let all: Vec<String> = urls.iter().enumerate().map(|(i, (_, peer))| format!("m{i}={peer}")).collect();
    let mut members = Vec::new();
    for (i, (client, peer)) in urls.iter().enumerate() {
        let process = Command::new("etcd")
            .args(["--name", &format!("m{i}"), "--initial-cluster", &all.join(",")])
            .arg("--data-dir")
            .arg(directory.join(i.to_string()))
            .args(["--listen-client-urls", client, "--advertise-client-urls", client])
            .args(["--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer])
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        members.push((client.clone(), Ended(process)));
    }
    members
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_request_fails_while_one_of_three_members_is_down() {
    if !prerequisites::program("etcd") {
        return;
    }
    let directory = tempfile::tempdir().unwrap();
    let mut members = cluster(directory.path());
    let endpoints = members.iter().map(|(url, _)| url.clone()).collect();
    let store = Remote::connect(Options { endpoints, ..Options::default() }).await.unwrap();
    Wait::seconds(30).until("the first write", async || store.write(put("/registry/first")).await).await;
    // Choose a follower, because losing the leader affects every client.
    let mut follower = None;
    for (i, (url, _)) in members.iter().enumerate() {
        let mut client = tonic::client::Grpc::new(
            tonic::transport::Endpoint::from_shared(url.clone()).unwrap().connect().await.unwrap(),
        );
        client.ready().await.unwrap();
        let path = http::uri::PathAndQuery::from_static("/etcdserverpb.Maintenance/Status");
        let codec = tonic_prost::ProstCodec::<etcd::api::StatusRequest, etcd::api::StatusResponse>::default();
        let status =
            client.unary(tonic::Request::new(Default::default()), path, codec).await.unwrap().into_inner();
        if status.header.unwrap().member_id != status.leader {
            follower = Some(i);
        }
    }
    let down = members.remove(follower.unwrap());
    drop(down);
    let lease = store.lease_grant(60).await.unwrap();
    for i in 0..100 {
        store.write(put(&format!("/registry/{i}"))).await.unwrap_or_else(|e| panic!("write {i}: {e}"));
        store
            .range(RangeRequest::new(KeyRange::key("/registry/first")))
            .await
            .unwrap_or_else(|e| panic!("read {i}: {e}"));
        store.revision().await.unwrap();
        store.lease_keep_alive(lease).await.unwrap();
        if i % 10 == 0 {
            store.watch(KeyRange::prefix("/registry/"), 1).await.unwrap().next().await.unwrap().unwrap();
        }
    }
}

fn put(key: &str) -> WriteRequest {
    let change = Change::Put { value: "v".into(), lease: 0 };
    WriteRequest { key: key.to_owned().into(), expect: Expect::Anything, change }
}

/// An API server whose role covers only its prefix, on a member that requires client certificates, with concurrent writes to other keys.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_user_limited_to_the_prefix_reads_consistently() {
    if !prerequisites::program("etcd") {
        return;
    }
    let directory = tempfile::tempdir().unwrap();
    let file = |name: &str| directory.path().join(name).to_str().unwrap().to_owned();
    let ca = Certificate::ca("ca");
    std::fs::write(file("ca"), &ca.pem).unwrap();
    for name in ["server", "root", "limited"] {
        let certificate = Draft::for_hosts(&["127.0.0.1"]).common_name(name).signed_by(&ca);
        certificate.write(file(&format!("{name}.crt")), file(&format!("{name}.key")));
    }
    let (url, peer) =
        (format!("https://127.0.0.1:{}", ports::reserve()), format!("http://127.0.0.1:{}", ports::reserve()));
    let process = Command::new("etcd")
        .args([
            "--data-dir",
            &file("data"),
            "--cert-file",
            &file("server.crt"),
            "--key-file",
            &file("server.key"),
        ])
        .args([
            "--trusted-ca-file",
            &file("ca"),
            "--client-cert-auth",
            "--initial-cluster",
            &format!("default={peer}"),
        ])
        .args(["--listen-client-urls", &url, "--advertise-client-urls", &url])
        .args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer])
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let _ended = Ended(process);
    let connect = async |name: &str| {
        let read = |name: String| Some(std::fs::read(file(&name)).unwrap());
        let options = Options {
            endpoints: vec![url.clone()],
            ca: read("ca".into()),
            certificate: read(format!("{name}.crt")),
            key: read(format!("{name}.key")),
            ..Options::default()
        };
        Remote::connect(options).await.unwrap()
    };
    let root = connect("root").await;
    for command in [
        "user add root:r",
        "user add limited:l",
        "role add registry",
        "role grant-permission registry readwrite /registry/ /registry0",
        "user grant-role limited registry",
        "auth enable",
    ] {
        let output = Command::new("etcdctl")
            .env("ETCDCTL_API", "3")
            .args([
                "--endpoints",
                &url,
                "--cacert",
                &file("ca"),
                "--cert",
                &file("root.crt"),
                "--key",
                &file("root.key"),
            ])
            .args(command.split(' '))
            .output()
            .unwrap();
        assert!(output.status.success(), "{command}: {}", String::from_utf8_lossy(&output.stderr));
    }
    let store = connect("limited").await;
    let first = written(write(&store, "/registry/a", Expect::Absent, Some("1")).await);
    let mut watch = store.watch(KeyRange::prefix("/registry/b/"), first).await.unwrap();
    let outside_revision = written(write(&root, "elsewhere", Expect::Anything, Some("x")).await);
    assert!(store.revision().await.unwrap() >= outside_revision);
    let caught_up = async { while watch.next().await.unwrap().unwrap().revision < outside_revision {} };
    tokio::time::timeout(Duration::from_secs(10), caught_up).await.expect("the watch reports its progress");
    let denied = store.range(RangeRequest::new(KeyRange::key("elsewhere"))).await;
    std::assert_matches!(denied, Err(Error::Unavailable(why)) if why.contains("permission denied"));
}
