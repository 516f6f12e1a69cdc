//! Several servers: a single one grows to three, and the cluster outlives any of them.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::cluster::{BUSYBOX, Cluster, until};
use crate::joining::Joiner;
use crate::machine::{Machine, output, try_output};
use crate::writing::{self, Written};

const AGENT: &str = "agent-1";
/// Sets how many servers are killed at random.
const KILLS: &str = "ISOPOD_SERVER_KILLS";
/// Sets how many seconds a server stays down at least.
const OUTAGE: &str = "ISOPOD_SERVER_OUTAGE";

fn number_from(variable: &str, default: u64) -> u64 {
    std::env::var(variable).map_or(default, |text| text.parse().expect("a number"))
}

/// A machine with a server on it.
pub struct Server<'a> {
    cluster: &'a Cluster,
    pub machine: Machine,
    pub name: String,
    pub directory: PathBuf,
}

impl<'a> Server<'a> {
    /// `number` is that of the machine.
    pub fn new(cluster: &'a Cluster, number: u8) -> Server<'a> {
        let name = format!("server-{number}");
        let directory = cluster.directory.join(&name);
        std::fs::create_dir_all(&directory).expect("make its directory");
        Server { cluster, machine: cluster.network.add(number), name, directory }
    }

    fn isopod(&self, command: &str) -> Command {
        let mut isopod = self.machine.command(crate::sandbox::isopod());
        let cgroup_root = format!("{}/{}", self.cluster.cgroup_root, self.name);
        isopod.arg(command).arg("--data-dir").arg(self.directory.join("data"));
        isopod.arg("--run-dir").arg(self.directory.join("run")).args(["--cgroup-root", &cgroup_root]);
        isopod
            .arg("--write-kubeconfig")
            .arg(self.directory.join("kubeconfig"))
            .args(["--node-name", &self.name]);
        isopod
    }

    fn url(&self) -> String {
        format!("https://{}:6443", self.machine.address)
    }

    pub fn up(&self, arguments: &[&str]) {
        output(self.isopod("up").args(arguments));
    }

    fn join(&self, first: &Server<'_>) {
        let token =
            std::fs::read_to_string(first.directory.join("data/server-token")).expect("the server token");
        self.up(&["--server", &first.url(), "--token", token.trim()]);
    }

    fn kill(&self) {
        let text =
            std::fs::read_to_string(self.directory.join("run/isopod.pid")).expect("the server's pid file");
        kill(Pid::from_raw(text.trim().parse().expect("a pid")), Signal::SIGKILL).expect("kill the server");
    }

    pub fn try_kubectl(&self, line: &str) -> Result<String, String> {
        let mut kubectl = self.machine.command("timeout");
        kubectl.args(["-k", "5", "240", "kubectl", "--kubeconfig"]).arg(self.directory.join("kubeconfig"));
        try_output(kubectl.args(line.split(' ')).env("HOME", &self.directory))
    }

    pub fn kubectl(&self, line: &str) -> String {
        self.try_kubectl(line).unwrap_or_else(|why| panic!("{why}"))
    }

    /// The servers as `isopod status` lists them: name and state.
    fn members(&self) -> Vec<(String, String)> {
        let text = try_output(self.isopod("status").arg("--verbose")).unwrap_or_default();
        let members = text.lines().filter_map(|line| line.strip_prefix("member")?.split_once(" at "));
        members
            .filter_map(|(name, rest)| Some((name.trim().to_owned(), rest.split_once(": ")?.1.to_owned())))
            .collect()
    }

    /// Runs a pod on this machine, and waits for it.
    fn run_pod(&self, pod: &str) {
        self.import_images();
        self.run_pod_on(&self.name, pod);
    }

    pub fn import_images(&self) {
        output(self.isopod("images").arg("import").arg(self.cluster.image("busybox.tar")));
    }

    fn run_pod_on(&self, node: &str, pod: &str) {
        let overrides = format!("--overrides={{\"spec\":{{\"nodeName\":\"{node}\"}}}}");
        self.kubectl(&format!("run {pod} --image {BUSYBOX} {overrides} -- sleep 100000"));
        self.kubectl(&format!("wait --timeout=120s --for=condition=Ready pod/{pod}"));
    }
}

impl Drop for Server<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let log = std::fs::read_to_string(self.directory.join("data/isopod.log")).unwrap_or_default();
            let lines: Vec<&str> = log.lines().collect();
            println!("--- the log of {}\n{}", self.name, lines[lines.len().saturating_sub(30)..].join("\n"));
        }
        if let Err(why) = try_output(self.isopod("down").args(["--purge", "--force", "--yes"])) {
            println!("{}: {why}", self.name);
        }
    }
}

/// Creates config maps through whichever server answers while `during` runs.
fn write_while(servers: &[&Server<'_>], begin: &str, during: impl FnOnce()) -> Written {
    let pki = servers[0].directory.join("data/pki");
    let write = |server: usize, name: &str| {
        let mut curl = servers[0].machine.command("curl");
        curl.args(["--silent", "--max-time", "0.5", "--output", "/dev/null", "--write-out", "%{http_code}"]);
        curl.arg("--cacert").arg(pki.join("ca.crt")).arg("--cert").arg(pki.join("admin.crt"));
        curl.arg("--key").arg(pki.join("admin.key")).args(["--header", "Content-Type: application/json"]);
        curl.args([
            "--data",
            &format!("{{\"metadata\":{{\"name\":\"{name}\",\"labels\":{{\"written\":\"\"}}}}}}"),
        ]);
        let url = format!("{}/api/v1/namespaces/default/configmaps", servers[server].url());
        let answer = curl.arg(url).output().expect("run curl");
        // A retry after a lost response may find that the write succeeded.
        matches!(&answer.stdout[..], b"201" | b"409")
    };
    writing::write_while(servers.len(), begin, write, during)
}

fn assert_all_there(server: &Server<'_>, written: &Written) {
    let there = server.kubectl("get configmaps -o name");
    let there: BTreeSet<&str> = there.lines().filter_map(|line| line.strip_prefix("configmap/")).collect();
    written.assert_among(|name| there.contains(name));
}

fn containers(server: &Server<'_>) -> String {
    let path = "{range .items[*]}{.metadata.name} {.status.containerStatuses[0].containerID}{\"\\n\"}{end}";
    let mut kubectl = server.machine.command("kubectl");
    kubectl.arg("--kubeconfig").arg(server.directory.join("kubeconfig"));
    output(kubectl.args(["get", "pods", "-l", "run", "-o", &format!("jsonpath={path}")]))
}

fn api_servers(server: &Server<'_>) -> usize {
    let path = "jsonpath={.endpoints[*].addresses[0]}";
    let addresses = server.try_kubectl(&format!("get endpointslice kubernetes -o {path}"));
    addresses.map_or(0, |addresses| addresses.split_whitespace().count())
}

fn all_follow(server: &Server<'_>, count: usize) -> Option<()> {
    let members = server.members();
    let work = |state: &str| state == "follows" || state == "leads the store";
    (members.len() == count && members.iter().all(|(name, state)| name != "(new)" && work(state)))
        .then_some(())
}

/// Whether the leaders' Leases, and that of the server's node, last for so many seconds.
fn has_lease_durations(server: &Server<'_>, of_leaders: &str, of_node: &str) -> bool {
    let lasts = |namespace: &str, name: &str, seconds: &str| {
        let line = format!("get lease -n {namespace} {name} -o jsonpath={{.spec.leaseDurationSeconds}}");
        server.try_kubectl(&line).is_ok_and(|found| found == seconds)
    };
    let leaders = ["isopod", "kube-controller-manager", "kube-scheduler"];
    leaders.iter().all(|name| lasts("kube-system", name, of_leaders))
        && lasts("kube-node-lease", &server.name, of_node)
}

pub fn three_servers_outlive_each_of_them(cluster: &Cluster) {
    // A server started standalone, without replication.
    let first = Server::new(cluster, 2);
    first.up(&[]);
    first.kubectl("create configmap from-before --from-literal=a=b");
    first.run_pod("on-first");
    output(first.isopod("down").arg("--force"));
    first.up(&["--cluster-init"]);
    until("the long Leases of a lone machine", || has_lease_durations(&first, "600", "240").then_some(()));
    let others = [Server::new(cluster, 3), Server::new(cluster, 4)];
    others[0].join(&first);
    others[1].join(&others[0]);
    until("the usual Leases", || has_lease_durations(&first, "15", "40").then_some(()));
    assert!(others[1].kubectl("get configmap from-before -o name").contains("from-before"));
    until("three API servers", || (api_servers(&others[1]) == 3).then_some(()));
    until("three members", || all_follow(&others[1], 3));
    others[0].run_pod("on-second");
    others[1].run_pod("on-third");
    first.kubectl("wait --timeout=120s --for=condition=Ready pod/on-first");
    let mut agent = Joiner::of_server(cluster, 5, AGENT, first.url());
    let token = std::fs::read_to_string(first.directory.join("data/token")).expect("the nodes' token");
    agent.close_kubelet_port("eth0");
    agent.start(&["--token", token.trim()]);
    until("the agent's node", || first.try_kubectl(&format!("get node {AGENT}")).ok());
    first.kubectl(&format!("wait --timeout=120s --for=condition=Ready node/{AGENT}"));
    output(agent.isopod("images").arg("import").arg(cluster.image("busybox.tar")));
    first.run_pod_on(AGENT, "on-agent");
    for server in [&first, &others[0], &others[1]] {
        until("the agent's tunnel", || server.try_kubectl("exec on-agent -- true").ok());
    }
    let before = containers(&first);

    // The first server held every leader role.
    let written = write_while(&[&first, &others[0], &others[1]], "killed", || first.kill());
    println!("a server was killed: the longest time without a write was {} ms", written.longest.as_millis());
    assert_all_there(&others[0], &written);
    until("the end of the dead API server", || (api_servers(&others[0]) == 2).then_some(()));
    // The scheduler takes the dead node for a live one until its heartbeats have been missed for long enough.
    others[0].kubectl(&format!("cordon {}", first.name));
    let image = format!("create deployment afterwards --image {BUSYBOX} -- sleep 100000");
    others[0].kubectl(&image);
    others[0].kubectl("wait --timeout=180s --for=condition=Available deployment/afterwards");
    // The agent had joined the server that is down, and works with the others, however long that takes.
    let back = Instant::now() + Duration::from_secs(number_from(OUTAGE, 0));
    let ready = format!("get node {AGENT} -o jsonpath={{.status.conditions[?(@.type==\"Ready\")].status}}");
    while Instant::now() < back {
        assert_eq!(others[0].kubectl(&ready), "True");
        std::thread::sleep(Duration::from_secs(5));
    }
    others[0].run_pod_on(AGENT, "on-agent-afterwards");
    others[0].kubectl("delete pod on-agent-afterwards --grace-period=1");
    assert_eq!(others[0].kubectl(&ready), "True");
    first.up(&[]);
    until("three members again", || all_follow(&first, 3));
    first.kubectl(&format!("uncordon {}", first.name));
    assert_eq!(containers(&first), before, "pods were restarted");

    // A lost server is removed and replaced.
    let lost = &others[1];
    output(lost.isopod("down").args(["--purge", "--force", "--yes"]));
    output(first.isopod("server").args(["remove", &lost.name]));
    until("two members", || all_follow(&first, 2));
    assert!(!first.kubectl("get nodes -o name").contains(&lost.name));
    lost.join(&others[0]);
    until("three members", || all_follow(&first, 3));
    // A server that rejoins without its data replaces its old member.
    output(others[0].isopod("down").args(["--purge", "--force", "--yes"]));
    others[0].join(&first);
    until("three members", || all_follow(&first, 3));
    assert!(lost.kubectl("get configmap from-before -o name").contains("from-before"));

    kill_at_random(&[&first, &others[0], lost]);
}

/// Kills servers while a Deployment is updated again and again.
fn kill_at_random(servers: &[&Server<'_>]) {
    let kills = number_from(KILLS, 2);
    for server in servers {
        server.import_images();
    }
    servers[0].kubectl(&format!("create deployment rolling --image {BUSYBOX} --replicas 3 -- sleep 100000"));
    servers[0].kubectl("rollout status deployment/rolling --timeout=180s");
    servers[0].kubectl("wait --timeout=120s --for=condition=Ready pods -l run");
    let before = containers(servers[0]);
    let mut longest = Duration::ZERO;
    for round in 0..kills {
        let victim = servers[rand::random_range(0..servers.len())];
        let witness = servers.iter().find(|server| server.name != victim.name).expect("another server");
        let written = write_while(servers, &format!("round-{round}"), || {
            witness.kubectl(&format!("set env deployment/rolling ROUND={round}"));
            std::thread::sleep(Duration::from_millis(rand::random_range(0..2000)));
            victim.kill();
        });
        println!(
            "{}: {} writes, the longest wait {} ms",
            victim.name,
            written.names.len(),
            written.longest.as_millis()
        );
        longest = longest.max(written.longest);
        assert_all_there(witness, &written);
        victim.up(&[]);
        until("all members", || all_follow(victim, servers.len()));
        victim.kubectl("rollout status deployment/rolling --timeout=180s");
        // Other pods count the restart after an earlier `down` of their node.
        let restarts = victim.kubectl(
            "get pods -l app=rolling -o jsonpath={.items[*].status.containerStatuses[*].restartCount}",
        );
        assert!(restarts.split(' ').all(|count| count == "0"), "containers were restarted: {restarts}");
        assert_eq!(containers(victim), before, "pods were replaced");
        assert_all_there(victim, &written);
        victim.kubectl("delete configmaps -l written --wait=false");
    }
    servers[0].kubectl("get configmap from-before");
    println!(
        "{kills} servers were killed at random; the longest time without a write was {} ms",
        longest.as_millis()
    );
}

pub fn servers_join_with_their_own_token_only(cluster: &Cluster) {
    let (first, other) = (Server::new(cluster, 2), Server::new(cluster, 3));
    first.up(&["--cluster-init", "--disable-agent"]);
    let read =
        |name: &str| std::fs::read_to_string(first.directory.join("data").join(name)).expect("a token");
    let (own, nodes) = (read("server-token"), read("token"));
    let wrong = format!("{}0", own.trim());
    let alone = format!("https://{}:6443", cluster.machine.address);
    for (server, token, reason) in [
        (&first.url(), nodes.trim(), "this token does not let a server join"),
        (&first.url(), wrong.as_str(), "does not know the token"),
        (&alone, own.trim(), "does not match the token's CA hash"),
    ] {
        let mut joining = other.isopod("server");
        joining.args(["--disable-agent", "--server", server, "--token", token]).stdout(Stdio::null());
        let run = joining.output().expect("run the server");
        let log = String::from_utf8_lossy(&run.stderr).into_owned();
        assert_eq!(run.status.code(), Some(1), "{reason}: {log}");
        assert!(log.contains(reason), "{reason}: {log}");
    }
    assert!(!other.directory.join("data/pki/ca.key").exists());
    // Only administrators and joining servers have access.
    let pki = first.directory.join("data/pki");
    let mut node = first.machine.command("curl");
    node.args(["--silent", "--cacert"]).arg(pki.join("ca.crt"));
    let bearer = nodes.trim().rsplit("::").next().expect("the node's part").to_owned();
    node.args(["--header", &format!("Authorization: Bearer {bearer}"), "--data", "{}"]);
    assert!(output(node.arg(format!("{}/isopod/servers", first.url()))).contains("Forbidden"));
}
