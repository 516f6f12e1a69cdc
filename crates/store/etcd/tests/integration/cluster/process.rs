//! Members as their clients see them, with sockets of their own.

use std::path::Path;
use std::process::{Command, Output};
use std::time::Duration;

use etcd::flags::Flags;
use etcd::rpc::Member;
use etcd::server;
use tokio_util::sync::CancellationToken;

use super::until;
use crate::support::put;

#[derive(clap::Parser)]
struct Arguments {
    #[command(flatten)]
    flags: Flags,
}

struct Running {
    member: std::sync::Weak<Member>,
    shutdown: CancellationToken,
    task: tokio::task::JoinHandle<anyhow::Result<()>>,
}

impl Running {
    fn member(&self) -> std::sync::Arc<Member> {
        self.member.upgrade().expect("the member runs")
    }

    async fn write(&self, key: &str) {
        until("a write succeeds", async || put(&self.member().engine, key, "1").await.is_ok()).await;
    }

    async fn stop(self) {
        self.shutdown.cancel();
        self.task.await.unwrap().unwrap();
    }
}

/// Three members in `directory`, once they have a quorum; and their client and peer URLs.
async fn three(directory: &Path) -> (Vec<Running>, Vec<(String, String)>) {
    let (names, urls) = (["a", "b", "c"], free(6));
    let (clients, peers) = urls.split_at(3);
    let mut members = Vec::new();
    for i in 0..3 {
        members.push(
            begin(directory, names[i], (&clients[i], &peers[i]), &[&initial(&names, peers)]).await.unwrap(),
        );
    }
    for member in &members {
        member.write("/k").await;
    }
    (members, clients.iter().cloned().zip(peers.iter().cloned()).collect())
}

/// Addresses that nobody listens on. Their IP is this process's own, so that other tests do not take their ports.
fn free(count: usize) -> Vec<String> {
    let [_, a, b, c] = std::process::id().to_be_bytes();
    let own = std::net::Ipv4Addr::new(127, 128 + a, b, c);

    let listeners: Vec<_> = (0..count).map(|_| std::net::TcpListener::bind((own, 0)).unwrap()).collect();
    listeners.iter().map(|l| format!("http://{}", l.local_addr().unwrap())).collect()
}

fn initial(names: &[&str], peers: &[String]) -> String {
    let members: Vec<String> = names.iter().zip(peers).map(|(name, url)| format!("{name}={url}")).collect();
    format!("--initial-cluster={}", members.join(","))
}

async fn begin(directory: &Path, name: &str, urls: (&str, &str), more: &[&str]) -> anyhow::Result<Running> {
    use clap::Parser;
    let (client, peer) = urls;
    let data_dir = directory.join(name);
    let mut arguments =
        vec!["etcd", "--name", name, "--data-dir", data_dir.to_str().unwrap(), "--bcrypt-cost=4"];
    arguments.extend(["--listen-client-urls", client, "--advertise-client-urls", client]);
    arguments.extend(["--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer]);
    arguments.extend(["--heartbeat-interval=20", "--election-timeout=200"]);
    arguments.extend(more);
    let (config, peering) = Arguments::parse_from(arguments).flags.member()?;
    let prepared = server::prepare_member(config, peering).await?;
    let member = std::sync::Arc::downgrade(&prepared.member());
    let shutdown = CancellationToken::new();
    let task = tokio::spawn(prepared.run(shutdown.clone()));
    Ok(Running { member, shutdown, task })
}

async fn etcdctl(endpoints: &str, arguments: &[&str]) -> Output {
    let mut command = Command::new("etcdctl");
    command.env("ETCDCTL_API", "3").args(["--endpoints", endpoints]).args(arguments);
    tokio::task::spawn_blocking(move || command.output().unwrap()).await.unwrap()
}

async fn etcdctl_output(endpoints: &str, arguments: &[&str]) -> String {
    let output = etcdctl(endpoints, arguments).await;
    assert!(output.status.success(), "{arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

async fn refused(endpoints: &str, arguments: &[&str]) -> String {
    let output = etcdctl(endpoints, arguments).await;
    assert!(!output.status.success(), "{arguments:?} succeeded");
    String::from_utf8(output.stderr).unwrap()
}

/// The id by which the tools know a member.
fn id(list: &str, url: &str) -> String {
    let line =
        list.lines().find(|line| line.contains(url)).unwrap_or_else(|| panic!("{url} is not in {list}"));
    line.split(',').next().unwrap().to_owned()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_members_serve_etcdctl() {
    if !prerequisites::program("etcdctl") {
        return;
    }
    let directory = tempfile::tempdir().unwrap();
    let (names, urls) = (["a", "b", "c"], free(6));
    let (clients, peers) = urls.split_at(3);
    let cluster = initial(&names, peers);
    let mut members = Vec::new();
    for i in 0..3 {
        let begun = begin(directory.path(), names[i], (&clients[i], &peers[i]), &[&cluster]).await;
        members.push(begun.unwrap());
    }
    let all = clients.join(",");
    for client in clients {
        assert_eq!(etcdctl_output(client, &["put", "/k", client]).await, "OK\n");
        assert!(etcdctl_output(&all, &["get", "/k"]).await.contains(client.as_str()));
    }
    until("all members are published", async || {
        let list = etcdctl_output(&clients[0], &["member", "list"]).await;
        clients.iter().all(|client| list.contains(client.as_str()))
    })
    .await;
    let status = etcdctl_output(&clients[0], &["endpoint", "status", "--cluster"]).await;
    assert_eq!(status.lines().count(), 3, "{status}");
    assert_eq!(status.matches(", true, false,").count(), 1, "one member leads: {status}");
    let hashes = etcdctl_output(&clients[0], &["endpoint", "hashkv", "--cluster"]).await;
    let hashes: std::collections::BTreeSet<&str> =
        hashes.lines().filter_map(|l| l.split(", ").nth(1)).collect();
    assert_eq!(hashes.len(), 1, "{hashes:?}");

    // Leadership moves to the member that is named.
    let list = etcdctl_output(&clients[0], &["member", "list"]).await;
    let leads = members.iter().position(|m| m.member.upgrade().unwrap().engine.leads()).unwrap();
    let next = id(&list, &peers[(leads + 1) % 3]);
    let moved = etcdctl_output(&all, &["move-leader", &next]).await;
    assert!(moved.contains("Leadership transferred"), "{moved}");

    // Users are valid on all members, whichever member created them.
    etcdctl_output(&clients[0], &["user", "add", "root:secret"]).await;
    etcdctl_output(&clients[1], &["user", "grant-role", "root", "root"]).await;
    etcdctl_output(&clients[2], &["auth", "enable"]).await;
    for client in clients {
        let error = refused(client, &["get", "/k"]).await;
        assert!(error.contains("user name is empty"), "{error}");
        etcdctl_output(client, &["--user", "root:secret", "get", "/k"]).await;
    }
    etcdctl_output(&all, &["--user", "root:secret", "auth", "disable"]).await;

    // A rolling restart: each comes back with what it had.
    for i in 0..3 {
        members.remove(i).stop().await;
        etcdctl_output(&clients[(i + 1) % 3], &["put", "/k", &format!("restart {i}")]).await;
        let again = begin(directory.path(), names[i], (&clients[i], &peers[i]), &[&cluster]).await;
        members.insert(i, again.unwrap());
        until("it serves again", async || etcdctl(&clients[i], &["get", "/k"]).await.status.success()).await;
        assert!(etcdctl_output(&clients[i], &["get", "/k"]).await.contains(&format!("restart {i}")));
    }
    for member in members {
        member.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_alone_grows_to_three_and_replaces_one() {
    if !prerequisites::program("etcdctl") {
        return;
    }
    let directory = tempfile::tempdir().unwrap();
    let urls = free(8);
    let (clients, peers) = urls.split_at(4);
    let first = begin(directory.path(), "a", (&clients[0], &peers[0]), &[]).await.unwrap();
    let at = clients[0].as_str();
    etcdctl_output(at, &["put", "/k", "old"]).await;
    let error = refused(at, &["member", "add", "x", &format!("--peer-urls={}", peers[0])]).await;
    assert!(error.contains("Peer URLs already exists"), "{error}");
    let only = id(&etcdctl_output(at, &["member", "list"]).await, &peers[0]);
    let error = refused(at, &["member", "remove", &only]).await;
    assert!(error.contains("not enough started members"), "{error}");

    let existing = "--initial-cluster-state=existing";
    let added = etcdctl_output(at, &["member", "add", "b", &format!("--peer-urls={}", peers[1])]).await;
    assert!(added.contains(existing.trim_start_matches("--initial-cluster-state=")), "{added}");
    let two = initial(&["a", "b"], peers);
    let second = begin(directory.path(), "b", (&clients[1], &peers[1]), &[&two, existing]).await.unwrap();
    until("the second has the data", async || {
        let output = etcdctl(&clients[1], &["get", "/k"]).await;
        String::from_utf8_lossy(&output.stdout).contains("old")
    })
    .await;

    // The third member joins as a learner.
    let third_url = format!("--peer-urls={}", peers[2]);
    until("the cluster is well enough for a third", async || {
        etcdctl(at, &["member", "add", "c", "--learner", &third_url]).await.status.success()
    })
    .await;
    let three = initial(&["a", "b", "c"], peers);
    let third = begin(directory.path(), "c", (&clients[2], &peers[2]), &[&three, existing]).await.unwrap();
    let learner = id(&etcdctl_output(at, &["member", "list"]).await, &peers[2]);
    until("the learner is promoted", async || {
        etcdctl(at, &["member", "promote", &learner]).await.status.success()
    })
    .await;
    let error = refused(at, &["member", "promote", &learner]).await;
    assert!(error.contains("can only promote a learner member"), "{error}");

    // Its data is lost: it must not vote with an empty log under its old name.
    third.stop().await;
    std::fs::remove_dir_all(directory.path().join("c")).unwrap();
    let again = begin(directory.path(), "c", (&clients[2], &peers[2]), &[&three]).await;
    let error = format!("{:#}", again.err().unwrap());
    assert!(error.contains("already been bootstrapped"), "{error}");
    std::fs::remove_dir_all(directory.path().join("c")).unwrap();
    etcdctl_output(at, &["member", "remove", &learner]).await;
    until("it may come back", async || {
        etcdctl(at, &["member", "add", "c", &third_url]).await.status.success()
    })
    .await;
    let third = begin(directory.path(), "c", (&clients[2], &peers[2]), &[&three, existing]).await.unwrap();
    until("it has the data again", async || {
        let output = etcdctl(&clients[2], &["get", "/k"]).await;
        String::from_utf8_lossy(&output.stdout).contains("old")
    })
    .await;

    // Two are lost permanently: the last continues alone with what it has.
    second.stop().await;
    third.stop().await;
    first.stop().await;
    let alone = begin(directory.path(), "a", (at, &peers[0]), &["--force-new-cluster"]).await.unwrap();
    etcdctl_output(at, &["put", "/k", "new"]).await;
    assert_eq!(etcdctl_output(at, &["member", "list"]).await.lines().count(), 1);
    alone.stop().await;
    tokio::time::timeout(Duration::from_secs(10), async {
        let last = begin(directory.path(), "a", (at, &peers[0]), &[]).await.unwrap();
        assert!(etcdctl_output(at, &["get", "/k"]).await.contains("new"));
        last.stop().await;
    })
    .await
    .unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reset_is_refused_until_the_quorum_is_lost_and_then_keeps_the_others_out() {
    let directory = tempfile::tempdir().unwrap();
    let (mut members, urls) = three(directory.path()).await;
    let start = async |name, i: usize, more: &[&str]| {
        begin(directory.path(), name, (&urls[i].0, &urls[i].1), more).await
    };
    members.pop().unwrap().stop().await;
    // Beside a majority, and beside one member with which it would be a majority.
    for answering in ["a, b", "a"] {
        let mut refusal = String::new();
        until("the directory is free", async || {
            refusal = format!("{:#}", start("c", 2, &["--force-new-cluster"]).await.err().unwrap());
            !refusal.contains("in use")
        })
        .await;
        assert!(refusal.ends_with(&format!("these members answer: {answering}")), "{refusal}");
        members.pop().unwrap().stop().await;
    }
    let alone = start("c", 2, &["--force-new-cluster"]).await.unwrap();
    alone.write("/new").await;
    let old = start("a", 0, &[]).await.unwrap();
    tokio::time::timeout(super::LIMIT, old.task).await.expect("the old member leaves").unwrap().unwrap();
    alone.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_was_reset_out_of_reach_does_not_stop_the_majority() {
    let directory = tempfile::tempdir().unwrap();
    let (mut members, urls) = three(directory.path()).await;
    members.pop().unwrap().stop().await;
    // The engine itself does not ask the others.
    let disk = std::sync::Arc::new(etcd::Directory::open(&directory.path().join("c")).unwrap());
    let released = disk.released();
    let engine = etcd::Engine::open(disk, etcd::Options::default()).unwrap();
    let reset = super::network::begin(&super::Hub::default(), engine.owner().unwrap(), true);
    engine.replicate(reset).await.unwrap();
    drop(engine);
    released.cancelled().await;
    let alone = begin(directory.path(), "c", (&urls[2].0, &urls[2].1), &[]).await.unwrap();
    alone.write("/apart").await;
    for round in 0..10 {
        for member in &members {
            // Each question is answered with the member's removal.
            assert_eq!(member.member().engine.answering().await.len(), 1);
            member.write(&format!("/{round}")).await;
        }
    }
    assert!(members.iter().all(|member| !member.task.is_finished()));
    for member in members.into_iter().chain([alone]) {
        member.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_join_that_ended_before_the_state_arrived_is_resumed() {
    let (directory, urls) = (tempfile::tempdir().unwrap(), free(4));
    let first = begin(directory.path(), "a", (&urls[0], &urls[2]), &[]).await.unwrap();
    first.write("/k").await;
    first.member().add_member(vec![urls[3].clone()], true).await.unwrap();
    let id = first.member().engine.members().into_iter().find(|record| record.learner).unwrap().id;
    let owner = etcd::cluster::Owner { member: id, cluster: first.member().header.cluster_id };
    let disk = std::sync::Arc::new(etcd::Directory::open(&directory.path().join("b")).unwrap());
    let released = disk.released();
    let engine = etcd::Engine::open(disk, etcd::Options::default()).unwrap();
    engine.replicate(super::network::begin(&super::Hub::default(), owner, false)).await.unwrap();
    drop(engine);
    released.cancelled().await;
    let flags = [&*initial(&["a", "b"], &urls[2..]), "--initial-cluster-state=existing"];
    let second = begin(directory.path(), "b", (&urls[1], &urls[3]), &flags).await.unwrap();
    until("the state has arrived", async || second.member().engine.linearize().await.is_ok()).await;
    assert_eq!(second.member().engine.current_revision(), first.member().engine.current_revision());
    second.stop().await;
    first.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_with_a_damaged_cluster_id_takes_the_others_for_strangers() {
    let directory = tempfile::tempdir().unwrap();
    let (mut members, urls) = three(directory.path()).await;
    members.pop().unwrap().stop().await;
    let version = directory.path().join("c/VERSION");
    let text = std::fs::read_to_string(&version).unwrap();
    std::fs::write(&version, &text[..text.len() - 3]).unwrap();
    let mut damaged = None;
    until("the directory is free", async || {
        damaged = begin(directory.path(), "c", (&urls[2].0, &urls[2].1), &[]).await.ok();
        damaged.is_some()
    })
    .await;
    members.extend(damaged);
    for (member, count) in members.iter().zip([1, 1, 2]) {
        let replication = member.member().replication.get().unwrap().clone();
        until("the others answer", async || replication.strangers().await.len() == count).await;
    }
    for member in members {
        member.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_are_added_while_the_enlarged_cluster_has_a_quorum() {
    let directory = tempfile::tempdir().unwrap();
    let (names, urls) = (["a", "b", "c", "d", "e"], free(14));
    let (clients, peers, spare) = (&urls[..5], &urls[5..10], &urls[10..]);
    let initial = initial(&names, peers);
    let mut members = Vec::new();
    for i in 0..5 {
        let more = [initial.as_str(), "--max-learners=2"];
        members.push(begin(directory.path(), names[i], (&clients[i], &peers[i]), &more).await.unwrap());
    }
    let first = members[0].member();
    until("all have started", async || first.engine.members().iter().all(|record| record.started())).await;
    let add = async |url: &String, learner| first.add_member(vec![url.clone()], learner).await;

    members.pop().unwrap().stop().await;
    // By then the leader has heard nothing of the stopped member for two election timeouts.
    tokio::time::sleep(Duration::from_secs(1)).await;
    until("a learner is added", async || add(&spare[0], true).await.is_ok()).await;
    until("a second learner is added", async || add(&spare[1], true).await.is_ok()).await;
    assert!(add(&spare[2], true).await.unwrap_err().message().contains("too many learner"));
    until("a voter is added", async || add(&spare[3], false).await.is_ok()).await;

    drop(first);
    for member in members {
        member.stop().await;
    }
}
