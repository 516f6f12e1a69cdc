//! Clusters of several members within this process.

mod network;
mod process;
mod recovery;
mod released;

use std::time::Duration;

use etcd::cluster::{Change, Role};
use etcd::disk::Disk;
use etcd::{Options, Put};
use futures::StreamExt;
use network::{Hub, Node, record};
use storage::{Error, KeyRange, Store};

use crate::support::{FakeDisk, dump, put, small};

const LIMIT: Duration = Duration::from_secs(20);

/// Waits until `what` holds. It polls often, because members pass through some states quickly.
async fn until(what: &str, holds: impl AsyncFnMut() -> bool) {
    fixtures::Wait::at_most(LIMIT)
        .pausing_millis(5, 5)
        .until(&format!("the state in which {what}"), holds)
        .await;
}

fn options() -> Options {
    Options { read_timeout: Duration::from_secs(2), ..small() }
}

async fn three(hub: &Hub) -> Vec<Node> {
    let mut nodes = Vec::new();
    for id in 1..=3 {
        nodes.push(Node::start(hub, id, FakeDisk::default(), &[1, 2, 3], &options()).await);
    }
    nodes
}

async fn leader(nodes: &[Node]) -> usize {
    let mut found = 0;
    until("one leads", async || {
        let leads =
            nodes.iter().position(|n| n.engine.lead().role == Role::Leader && n.engine.lead().leader == n.id);
        found = leads.unwrap_or_default();
        leads.is_some()
    })
    .await;
    found
}

/// Writes until that succeeds.
async fn write(node: &Node, key: &str, value: &str) {
    until("a write succeeds", async || put(&node.engine, key, value).await.is_ok()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_member_takes_writes_and_serves_reads_and_watches() {
    let hub = Hub::default();
    let nodes = three(&hub).await;
    let mut events = nodes[2].engine.watch(KeyRange::prefix("/"), 0).await.unwrap();
    for (i, node) in nodes.iter().enumerate() {
        let revision = put(&node.engine, &format!("/{i}"), "v").await.unwrap();
        for other in &nodes {
            let kv =
                other.engine.range(storage::RangeRequest::new(KeyRange::key(format!("/{i}")))).await.unwrap();
            assert_eq!(kv.kvs[0].mod_revision, revision, "member {} is behind", other.id);
        }
    }
    let mut seen = 0;
    while seen < 3 {
        seen += events.next().await.unwrap().unwrap().events.len();
    }
    // Files roll, are checkpointed and cleaned on each member.
    for i in 0..300 {
        put(&nodes[i % 3].engine, &format!("/k{}", i % 20), &"x".repeat(i % 90)).await.unwrap();
    }
    let revision = nodes[0].engine.revision().await.unwrap();
    nodes[1].engine.compact_to(revision - 10, true).await.unwrap();
    let mut hashes = Vec::new();
    for node in &nodes {
        node.engine.linearize().await.unwrap();
        hashes.push(node.engine.hash_kv(revision).await.unwrap());
    }
    assert!(hashes.iter().all(|hash| *hash == hashes[0]), "{hashes:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nothing_acknowledged_is_lost_when_leaders_fall() {
    let hub = Hub::default();
    let mut nodes = three(&hub).await;
    let mut acknowledged = std::collections::BTreeMap::new();
    for round in 0..6 {
        for i in 0..40 {
            let (key, value) = (format!("/k{}", i % 7), format!("{round}-{i}"));
            write(&nodes[i % 3], &key, &value).await;
            acknowledged.insert(key, value);
        }
        let at = leader(&nodes).await;
        let fallen = nodes.remove(at);
        let id = fallen.id;
        // Unsynced writes are lost.
        let disk = fallen.stop().await.after_power_loss(|_| 0);
        write(&nodes[round % 2], "/after", &format!("{round}")).await;
        acknowledged.insert("/after".into(), format!("{round}"));
        nodes.insert(at, Node::start(&hub, id, disk, &[], &options()).await);
    }
    for node in &nodes {
        until("the member has caught up", async || node.engine.linearize().await.is_ok()).await;
        let found: Vec<(String, String)> =
            dump(&node.engine).await.into_iter().map(|(k, v, _)| (k, v)).collect();
        assert_eq!(found, acknowledged.clone().into_iter().collect::<Vec<_>>(), "member {}", node.id);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_is_cut_off_serves_no_old_reads_and_no_writes() {
    let hub = Hub::default();
    let nodes = three(&hub).await;
    write(&nodes[0], "/a", "1").await;
    for both_ways in [true, false] {
        let old = leader(&nodes).await;
        hub.isolate(nodes[old].id, &[1, 2, 3], both_ways);
        let other = &nodes[(old + 1) % 3];
        until("another leads", async || {
            let lead = other.engine.lead().leader;
            lead != 0 && lead != nodes[old].id
        })
        .await;
        write(other, "/a", "2").await;
        assert!(nodes[old].engine.revision().await.is_err(), "an old leader answered a linearizable read");
        std::assert_matches!(put(&nodes[old].engine, "/b", "lost").await, Err(Error::Unavailable(_)));
        hub.heal();
        until("the old leader follows", async || nodes[old].engine.linearize().await.is_ok()).await;
        assert!(dump(&nodes[old].engine).await.iter().any(|(k, v, _)| k == "/a" && v == "2"));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_member_gets_the_state_while_writes_go_on() {
    let hub = Hub::default();
    let first = Node::start(&hub, 1, FakeDisk::default(), &[1], &options()).await;
    for i in 0..200 {
        write(&first, &format!("/k{i}"), &"v".repeat(50)).await;
    }
    let second = Node::start(&hub, 2, FakeDisk::default(), &[], &options()).await;
    let learner = etcd::cluster::members::Record { learner: true, ..record(2) };
    first.engine.reconfigure(Change::AddLearner, 2, Some(learner)).await.unwrap();
    for i in 0..200 {
        write(&first, &format!("/m{i}"), "w").await;
    }
    until("the learner is promoted", async || {
        first.engine.reconfigure(Change::AddVoter, 2, Some(record(2))).await.is_ok()
    })
    .await;
    second.engine.linearize().await.unwrap();
    assert_eq!(dump(&second.engine).await, dump(&first.engine).await);
    // The state is also complete after a restart.
    let disk = second.stop().await.after_power_loss(|_| 0);
    let second = Node::start(&hub, 2, disk, &[], &options()).await;
    write(&second, "/last", "1").await;
    assert_eq!(dump(&second.engine).await, dump(&first.engine).await);
    first.engine.transfer_lead(2).await.unwrap();
    assert_eq!(first.engine.lead().leader, 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_directory_of_a_member_alone_grows_to_three() {
    // A store of format 2, without records of members: puts, a delete, a lease, a compaction and a user.
    const ID: u64 = 0x8e9e_05c5_2164_694d;
    const FILES: [(&str, &[u8]); 2] = [
        ("VERSION", include_bytes!("format-2/VERSION")),
        ("log-00000001-0000000000000001", include_bytes!("format-2/log-00000001-0000000000000001")),
    ];
    let disk = FakeDisk::default();
    for (name, bytes) in FILES {
        let mut file = disk.append_to(name, 0).unwrap();
        file.append(bytes).unwrap();
        file.sync().unwrap();
    }
    disk.sync().unwrap();
    let hub = Hub::default();
    let first = Node::start(&hub, ID, disk, &[], &options()).await;
    let found = [("/k1", "again", 5_i64), ("/k3", "value3", 4), ("/leased", "x", 7)];
    let found = found.map(|(key, value, revision)| (key.to_owned(), value.to_owned(), revision));
    assert_eq!(dump(&first.engine).await, found);
    let mut others = Vec::new();
    for id in [2, 3] {
        others.push(Node::start(&hub, id, FakeDisk::default(), &[], &options()).await);
        until("the member is let in", async || {
            first.engine.reconfigure(Change::AddVoter, id, Some(record(id))).await.is_ok()
        })
        .await;
    }
    for other in &others {
        until("the state has arrived", async || other.engine.linearize().await.is_ok()).await;
        assert_eq!(dump(&other.engine).await, found);
        assert_eq!(other.engine.compacted(), 4);
        assert_eq!(other.engine.lease_ids().len(), 1);
        assert!(other.engine.meta_get(b"authUsers/root").is_some());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_without_disk_space_gives_up_the_lead_and_comes_back() {
    let hub = Hub::default();
    let nodes = three(&hub).await;
    write(&nodes[0], "/a", "1").await;
    let full = leader(&nodes).await;
    nodes[full].disk.0.lock().capacity = Some(0);
    let other = &nodes[(full + 1) % 3];
    write(other, "/a", "2").await;
    until("another leads", async || other.engine.lead().leader != nodes[full].id).await;
    nodes[full].disk.0.lock().capacity = None;
    until("it has caught up", async || nodes[full].engine.linearize().await.is_ok()).await;
    assert_eq!(dump(&nodes[full].engine).await, dump(&other.engine).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leases_survive_their_leader() {
    let hub = Hub::default();
    let mut nodes = three(&hub).await;
    let running: Vec<_> = nodes
        .iter()
        .map(|node| {
            let engine = node.engine.downgrade();
            tokio::spawn(async move {
                if let Some(engine) = engine.upgrade() {
                    engine.run_leases(tokio::time::sleep(LIMIT)).await
                }
            })
        })
        .collect();
    let (short, long) = (11, 12);
    until("a lease is granted", async || nodes[0].engine.grant(short, 2).await.is_ok()).await;
    nodes[1].engine.grant(long, 600).await.unwrap();
    for lease in [short, long] {
        let put = Put { lease, ..Put::new(format!("/{lease}").into(), "v".into()) };
        nodes[2].engine.put(put).await.unwrap();
    }
    let at = leader(&nodes).await;
    running[at].abort();
    let fallen = nodes.remove(at);
    drop(fallen);
    until("the short lease runs out", async || {
        let left = dump_of(&nodes[0]).await;
        left.as_deref() == Some(&["/12".to_owned()][..])
    })
    .await;
    assert_eq!(nodes[1].engine.renew(long).await.unwrap(), 600);
    let left = nodes[0].engine.lease_time(long, true).await.unwrap().unwrap();
    assert!(left.remaining_seconds > 590 && left.keys.len() == 1, "{left:?}");
    std::assert_matches!(nodes[0].engine.renew(short).await, Err(Error::LeaseNotFound));
    running.iter().for_each(|task| task.abort());
}

/// The keys, if the cluster answers.
async fn dump_of(node: &Node) -> Option<Vec<String>> {
    node.engine.linearize().await.ok()?;
    Some(dump(&node.engine).await.into_iter().map(|(key, ..)| key).collect())
}
