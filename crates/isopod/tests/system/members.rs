//! A cluster of `isopod etcd` on three machines, at etcd's default timeouts.

use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use base64::prelude::{BASE64_STANDARD, Engine};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};

use crate::cluster::{Cluster, until};
use crate::machine::{Machine, output, try_output};
use crate::writing::write_while;

/// Room for the member whose disk is filled.
const DISK: &str = "size=32m";

struct Member<'a> {
    cluster: &'a Cluster,
    machine: Machine,
    number: u8,
    data: PathBuf,
    process: Option<Child>,
}

impl<'a> Member<'a> {
    fn new(cluster: &'a Cluster, number: u8) -> Member<'a> {
        let data = cluster.directory.join(format!("member-{number}"));
        std::fs::create_dir_all(&data).expect("make the member's directory");
        output(Command::new("mount").args(["-t", "tmpfs", "-o", DISK, "tmpfs"]).arg(&data));
        Member { cluster, machine: cluster.network.add(number), number, data, process: None }
    }

    fn url(&self) -> String {
        format!("http://{}:2379", self.machine.address)
    }

    fn peer(&self) -> String {
        format!("http://{}:2380", self.machine.address)
    }

    fn start(&mut self, initial: &str, state: &str) {
        let mut etcd = self.machine.command(crate::sandbox::isopod());
        etcd.args(["etcd", "--name", &format!("m{}", self.number), "--data-dir"]).arg(self.data.join("etcd"));
        etcd.args(["--listen-client-urls", &self.url(), "--advertise-client-urls", &self.url()]);
        etcd.args(["--listen-peer-urls", &self.peer(), "--initial-advertise-peer-urls", &self.peer()]);
        etcd.args(["--initial-cluster", initial, "--initial-cluster-state", state]);
        let log = std::fs::File::options().create(true).append(true).open(self.log()).expect("open its log");
        etcd.stdout(Stdio::null()).stderr(log);
        self.process = Some(etcd.spawn().expect("start the member"));
    }

    fn log(&self) -> PathBuf {
        self.cluster.directory.join(format!("member-{}.log", self.number))
    }

    fn signal(&self, signal: Signal) {
        let process = self.process.as_ref().expect("it runs");
        kill(Pid::from_raw(process.id() as i32), signal).expect("signal the member");
    }

    fn end(&mut self, signal: Signal) {
        self.signal(signal);
        self.process.take().expect("it runs").wait().expect("the member ends");
    }

    /// Calls the JSON gateway from the outside.
    fn call(&self, path: &str, request: &Value) -> Option<Value> {
        let mut curl = Command::new("curl");
        curl.args(["--silent", "--fail", "--max-time", "0.5", "--data", &request.to_string()]);
        let answer = try_output(curl.arg(format!("{}/v3/{path}", self.url()))).ok()?;
        serde_json::from_str(&answer).ok()
    }

    fn is_leader(&self) -> bool {
        let status = self.call("maintenance/status", &json!({})).unwrap_or_default();
        status["leader"].is_string() && status["leader"] == status["header"]["member_id"]
    }

    fn has(&self, key: &str) -> bool {
        let answer = self.call("kv/range", &json!({ "key": BASE64_STANDARD.encode(key) }));
        answer.is_some_and(|answer| answer["count"] == "1")
    }

    /// A hash of the store's contents, equal on consistent members.
    fn hash(&self) -> Option<Value> {
        Some(self.call("maintenance/hashkv", &json!({}))?["hash"].clone())
    }
}

impl Drop for Member<'_> {
    fn drop(&mut self) {
        if let Some(process) = &mut self.process {
            let _ = process.kill();
            let _ = process.wait();
        }
        if std::thread::panicking() {
            let log = std::fs::read_to_string(self.log()).unwrap_or_default();
            let lines: Vec<&str> = log.lines().collect();
            println!(
                "--- the log of member {}\n{}",
                self.number,
                lines[lines.len().saturating_sub(15)..].join("\n")
            );
        }
        let _ = Command::new("umount").args(["--lazy"]).arg(&self.data).status();
    }
}

fn leader(members: &[Member<'_>]) -> usize {
    until("a leader", || members.iter().position(Member::is_leader))
}

fn all_agree(members: &[Member<'_>]) {
    until("members that hold the same", || {
        let first = members[0].hash()?;
        members.iter().all(|member| member.hash().as_ref() == Some(&first)).then_some(())
    });
}

/// Writes while `fault` is done to a cluster and `repair` undoes it; nothing acknowledged may be missing afterwards.
fn endure(
    members: &mut Vec<Member<'_>>,
    name: &str,
    fault: impl FnOnce(&mut [Member<'_>]),
    repair: impl FnOnce(&mut [Member<'_>]),
) {
    // The writer needs the members' addresses only.
    let urls: Vec<String> = members.iter().map(Member::url).collect();
    let write = |server: usize, key: &str| {
        let put = json!({ "key": BASE64_STANDARD.encode(key), "value": "" });
        let mut curl = Command::new("curl");
        curl.args(["--silent", "--fail", "--max-time", "0.5", "--data", &put.to_string()]);
        try_output(curl.arg(format!("{}/v3/kv/put", urls[server]))).is_ok()
    };
    let written = write_while(urls.len(), name, write, || fault(members));
    println!("{name}: the longest time without a write was {} ms", written.longest.as_millis());
    repair(members);
    all_agree(members);
    written.assert_among(|key| members[0].has(key));
}

pub fn etcd_members_outlive_every_fault(cluster: &Cluster) {
    let mut members: Vec<Member<'_>> = (2..5).map(|number| Member::new(cluster, number)).collect();
    let named: Vec<String> = members.iter().map(|m| format!("m{}={}", m.number, m.peer())).collect();
    let initial = named.join(",");
    members.iter_mut().for_each(|member| member.start(&initial, "new"));

    let led = leader(&members);
    endure(
        &mut members,
        "leader-killed",
        |members| members[led].end(Signal::SIGKILL),
        |members| members[led].start(&initial, "new"),
    );
    let led = leader(&members);
    endure(
        &mut members,
        "leader-paused",
        |members| members[led].signal(Signal::SIGSTOP),
        |members| members[led].signal(Signal::SIGCONT),
    );
    let led = leader(&members);
    endure(
        &mut members,
        "leader-cut-off",
        |members| cluster.network.cut(members[led].number, true),
        |members| cluster.network.cut(members[led].number, false),
    );
    let led = leader(&members);
    let rest = members[led].data.join("rest");
    endure(
        &mut members,
        "leaders-disk-full",
        |_| {
            // Fails when there is no room any more, which is the point.
            let _ = std::fs::write(&rest, vec![0; 64 << 20]);
        },
        |_| std::fs::remove_file(&rest).expect("make room"),
    );
    let lost = (leader(&members) + 1) % members.len();
    endure(
        &mut members,
        "data-deleted",
        |members| {
            members[lost].end(Signal::SIGKILL);
            std::fs::remove_dir_all(members[lost].data.join("etcd")).expect("delete its data");
        },
        |members| {
            let (peer, other) = (members[lost].peer(), (lost + 1) % members.len());
            let list = members[other].call("cluster/member/list", &json!({})).expect("the list of members");
            let listed = list["members"].as_array().expect("a list");
            let id = listed.iter().find(|member| member["peerURLs"][0] == *peer).map(|member| &member["ID"]);
            let remove = json!({ "ID": id.expect("the lost member") });
            until("its removal", || members[other].call("cluster/member/remove", &remove));
            until("its return", || members[other].call("cluster/member/add", &json!({ "peerURLs": [peer] })));
            members[lost].start(&initial, "existing");
        },
    );
    endure(
        &mut members,
        "rolling-restart",
        |members| {
            for member in members {
                member.end(Signal::SIGTERM);
                member.start(&initial, "existing");
                until("it serves again", || member.hash());
            }
        },
        |_| {},
    );
}
