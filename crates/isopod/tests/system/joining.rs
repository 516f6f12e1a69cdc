//! Machines that join with a token, and clusters of several nodes on one machine.

use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::cluster::{BUSYBOX, Cluster, until};
use crate::machine::{Machine, output, try_output};
use crate::several::{Several, with_nodes};

const NAME: &str = "node-3";

/// A machine that is to become a node.
pub struct Joiner<'a> {
    cluster: &'a Cluster,
    pub machine: Machine,
    pub directory: PathBuf,
    /// The server that it joins first.
    server: String,
    name: &'static str,
    pub agent: Option<Child>,
}

impl<'a> Joiner<'a> {
    fn new(cluster: &'a Cluster) -> Joiner<'a> {
        let server = format!("https://{}:6443", cluster.machine.address);
        Joiner::of_server(cluster, 3, NAME, server)
    }

    /// `number` is that of the machine.
    pub fn of_server(cluster: &'a Cluster, number: u8, name: &'static str, server: String) -> Joiner<'a> {
        let directory = cluster.directory.join(name);
        std::fs::create_dir_all(&directory).expect("make its directory");
        Joiner { cluster, machine: cluster.network.add(number), directory, server, name, agent: None }
    }

    pub fn isopod(&self, command: &str) -> Command {
        let mut isopod = self.machine.command(crate::sandbox::isopod());
        let cgroup_root = format!("{}/{}", self.cluster.cgroup_root, self.name);
        isopod.arg(command).arg("--data-dir").arg(self.directory.join("data"));
        isopod.arg("--run-dir").arg(self.directory.join("run")).args(["--cgroup-root", &cgroup_root]);
        isopod
    }

    /// Refuses the connections that reach the kubelet through an interface. A router does that to those of `eth0`.
    pub fn close_kubelet_port(&self, interface: &str) {
        let rule = format!("iifname {interface} tcp dport 10250 reject with tcp reset");
        let table =
            format!("table inet router {{ chain input {{ type filter hook input priority 0; {rule}; }}; }}");
        output(self.machine.command("nft").arg(table));
    }

    pub fn start(&mut self, arguments: &[&str]) {
        let log = std::fs::File::create(self.directory.join("agent.log")).expect("make its log");
        let mut agent = self.isopod("agent");
        agent.args(["--node-name", self.name, "--server", &self.server]).args(arguments);
        agent.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log);
        self.agent = Some(agent.spawn().expect("start the agent"));
    }

    fn stop(&mut self) {
        if let Some(mut agent) = self.agent.take() {
            let _ = kill(Pid::from_raw(agent.id() as i32), Signal::SIGTERM);
            let _ = agent.wait();
        }
    }

    fn log(&self) -> String {
        std::fs::read_to_string(self.directory.join("agent.log")).unwrap_or_default()
    }
}

impl Drop for Joiner<'_> {
    fn drop(&mut self) {
        self.stop();
        if std::thread::panicking() {
            println!("--- the agent's log\n{}", self.log());
        }
        if let Err(why) = try_output(self.isopod("down").args(["--force", "--node-name", self.name])) {
            println!("{}: {why}", self.name);
        }
    }
}

pub fn token(cluster: &Cluster, arguments: &[&str]) -> String {
    let mut isopod = cluster.machine.command(crate::sandbox::isopod());
    isopod.arg("token").args(arguments).arg("--kubeconfig").arg(cluster.kubeconfig());
    output(&mut isopod).trim().to_owned()
}

fn token_id(token: &str) -> &str {
    token.rsplit("::").next().and_then(|t| t.split('.').next()).expect("the token's id")
}

pub fn a_machine_joins_with_a_token(cluster: &Cluster) {
    let mut joiner = Joiner::new(cluster);
    let created = token(cluster, &["create", "--ttl", "10m", "--description", "a test"]);
    assert!(token(cluster, &["list"]).contains("a test"));
    joiner.close_kubelet_port("eth0");
    joiner.start(&["--token", &created]);
    until("the node", || try_output(&mut cluster.kubectl_command(&["get", "node", NAME])).ok());
    cluster.kubectl(&format!("wait --timeout=120s --for=condition=Ready node/{NAME}"));
    output(joiner.isopod("images").arg("import").arg(cluster.image("busybox.tar")));

    // A pod there has a network, names, logs and a shell.
    let n = cluster.namespace("joined");
    let overrides = format!("{{\"spec\":{{\"nodeName\":\"{NAME}\"}}}}");
    let run = ["run", "there", "--image", BUSYBOX, "--overrides", &overrides, "--"];
    output(n.kubectl_command(&run).args(["sh", "-c", "echo here; sleep 1000"]));
    n.wait("condition=Ready", "pod/there");
    until("a name", || {
        try_output(&mut n.kubectl_command(&[
            "exec",
            "there",
            "--",
            "nslookup",
            "kubernetes.default.svc.cluster.local",
        ]))
        .ok()
    });
    assert_eq!(n.kubectl("logs there").trim(), "here");

    // The node's own rights are enough for its status.
    let status = output(joiner.isopod("status").arg("--verbose"));
    assert!(status.contains(&format!("{NAME} Ready")), "{status}");
    assert!(!status.contains("list the nodes"), "{status}");

    // No credential of the machine may do more than a node and its components need.
    let pki = joiner.directory.join("data/pki");
    for identity in ["node", "kube-proxy", "flannel", "cluster-dns"] {
        let mut kubectl = joiner.machine.command("kubectl");
        kubectl.args(["--kubeconfig", "/dev/null", "--server", &joiner.server]);
        for (flag, file) in [
            ("--certificate-authority", "ca.crt".to_owned()),
            ("--client-certificate", format!("{identity}.crt")),
            ("--client-key", format!("{identity}.key")),
        ] {
            kubectl.arg(flag).arg(pki.join(file));
        }
        let secrets = try_output(kubectl.args(["get", "secrets", "-A"])).expect_err("secrets were listed");
        assert!(secrets.contains("Forbidden"), "{identity}: {secrets}");
    }

    // Once it is a node it needs no token, nor does one that was deleted from the cluster.
    joiner.stop();
    token(cluster, &["delete", token_id(&created)]);
    cluster.kubectl(&format!("delete node {NAME}"));
    joiner.start(&[]);
    until("the node", || try_output(&mut cluster.kubectl_command(&["get", "node", NAME])).ok());
    cluster.kubectl(&format!("wait --timeout=120s --for=condition=Ready node/{NAME}"));

    a_replaced_machine_returns_only_with_a_new_token(&mut joiner, &created);

    // A kubelet that not even its tunnel reaches is reported.
    let why = || {
        let mut why = cluster.machine.command(crate::sandbox::isopod());
        try_output(why.args(["why", &format!("node/{NAME}"), "--kubeconfig"]).arg(cluster.kubeconfig()))
    };
    until("the tunnel", || why().ok().filter(|answer| answer.contains("reaches its kubelet")));
    joiner.close_kubelet_port("lo");
    let answer = why().expect_err("the node counts as healthy");
    assert!(answer.contains("is unreachable"), "{answer}");
}

fn a_replaced_machine_returns_only_with_a_new_token(joiner: &mut Joiner<'_>, old_token: &str) {
    let cluster = joiner.cluster;
    let remove = |joiner: &mut Joiner<'_>| {
        joiner.stop();
        cluster.kubectl(&format!("delete node {NAME}"));
    };
    let join = |joiner: &mut Joiner<'_>| {
        joiner.start(&["--token", &token(cluster, &["create", "--ttl", "10m"])]);
        until("the node", || try_output(&mut cluster.kubectl_command(&["get", "node", NAME])).ok());
    };

    // With other keys, it is another machine.
    let keys = joiner.directory.join("data/pki");
    let old_keys = joiner.directory.join("old-keys");
    remove(joiner);
    std::fs::rename(&keys, &old_keys).expect("move the keys aside");
    join(joiner);

    remove(joiner);
    std::fs::remove_dir_all(&keys).expect("delete the new keys");
    std::fs::rename(&old_keys, &keys).expect("put the old keys back");
    joiner.start(&["--token", old_token]);
    until("the refusal", || joiner.log().contains("another machine joined as node").then_some(()));

    joiner.stop();
    join(joiner);
}

pub fn machines_that_may_not_join_log_why(cluster: &Cluster) {
    let joiner = Joiner::new(cluster);
    let expired = token(cluster, &["create", "--ttl", "1s"]);
    // A server of a different cluster.
    let impostor = |command: &str| {
        let mut isopod = joiner.machine.command(crate::sandbox::isopod());
        let directory = joiner.directory.join("impostor");
        isopod.args([command, "--disable-agent", "--data-dir"]).arg(directory.join("data"));
        isopod
            .arg("--run-dir")
            .arg(directory.join("run"))
            .arg("--write-kubeconfig")
            .arg(directory.join("kubeconfig"));
        isopod
    };
    output(&mut impostor("up"));
    let refused =
        std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| refuse(&joiner, cluster, &expired)));
    output(impostor("down").args(["--purge", "--force", "--yes"]));
    if let Err(why) = refused {
        std::panic::resume_unwind(why);
    }
}

fn refuse(joiner: &Joiner<'_>, cluster: &Cluster, expired: &str) {
    let own = std::fs::read_to_string(cluster.data_dir().join("token")).expect("the server's token");
    let own = own.trim();
    let last = if own.ends_with('a') { "b" } else { "a" };
    let wrong = format!("{}{last}", &own[..own.len() - 1]);
    // Its ID is listed until the token is deleted, which is soon after it has expired.
    until("the end of the token", || (!token(cluster, &["list"]).contains(token_id(expired))).then_some(()));

    let (server, other) = (joiner.server.clone(), format!("https://{}:6443", joiner.machine.address));
    for (server, token, name, reason) in [
        (&server, wrong.as_str(), NAME, "the secret part of the token"),
        (&server, expired, NAME, "or it has expired or been deleted"),
        (&server, own, "node-1", "has a node node-1 already, and it is Ready"),
        (&server, own, "kubernetes", "no node may be called kubernetes"),
        (&other, own, NAME, "(isopod token create). Otherwise the token is for a different cluster"),
    ] {
        let mut agent = joiner.machine.command("timeout");
        agent.args(["60", crate::sandbox::isopod(), "agent", "--server", server, "--token", token]);
        agent.args(["--node-name", name, "--data-dir"]).arg(joiner.directory.join("refused/data"));
        let run =
            agent.arg("--run-dir").arg(joiner.directory.join("refused/run")).output().expect("run the agent");
        let log = String::from_utf8_lossy(&run.stderr).into_owned();
        assert_eq!(run.status.code(), Some(1), "{reason}: {log}");
        assert!(log.contains(reason), "{reason}: {log}");
    }
}

pub fn one_machine_holds_a_cluster_of_three_nodes(cluster: &Cluster) {
    with_nodes(cluster, "three", "3", &[], |several| {
        several.apply(EACH);
        several.kubectl("rollout status --timeout=120s daemonset/each");
        let pods = several.kubectl("get pods -l app=each -o name");
        assert_eq!(pods.lines().count(), 3, "{pods}");
        let address = several.kubectl("get service each -o jsonpath={.spec.clusterIP}");
        for pod in pods.lines() {
            several.kubectl(&format!("exec {pod} -c client -- timeout 5 wget -q -O- http://{address}"));
            several.kubectl(&format!("exec {pod} -c client -- nslookup each.default.svc.cluster.local"));
            until("its log", || {
                several.kubectl(&format!("logs {pod} -c web")).contains("GET /").then_some(())
            });
        }
        // The host reaches services by their addresses and by the ports of every node.
        let nodes = several
            .kubectl("get nodes -o jsonpath={.items[*].status.addresses[?(@.type==\"InternalIP\")].address}");
        let ports = nodes.split(' ').map(|node| format!("{node}:30091"));
        for target in ports.chain([address]) {
            several.curl(&target);
        }
        balancers_share_a_port(several);
        a_policy_admits_the_ingress_of_another_node(several);

        // Nodes that start before their server have only its previous settings.
        several.restart("3", &["--disable", "network-policy"]);
        for node in ["node-2", "node-3"] {
            until("the server's new settings", || {
                several.settings(node).contains("\"disable\": \"network-policy\"").then_some(())
            });
        }
        several.kubectl("rollout status --timeout=120s daemonset/each");
    });
}

fn a_policy_admits_the_ingress_of_another_node(several: &Several) {
    let pod = several.kubectl("get pods -l app=each --field-selector spec.nodeName=node-2 -o name");
    let pod = pod.trim();
    several.kubectl(&format!("label {pod} far=true"));
    several.kubectl(&format!("expose {pod} --name far --port 80 --selector far=true"));
    several.kubectl("create ingress far --rule /*=far:80");
    let proxy = until("the Ingress's address", || {
        let address = several.kubectl("get ingress far -o jsonpath={.status.loadBalancer.ingress[0].ip}");
        (!address.trim().is_empty()).then(|| address.trim().to_owned())
    });
    let address = several.kubectl(&format!("get {pod} -o jsonpath={{.status.podIP}}"));
    let other = several.kubectl("get pods -l app=each --field-selector spec.nodeName=node-3 -o name");
    several.apply(&format!(
        "
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {{name: from-ingress}}
spec:
  podSelector: {{matchLabels: {{far: 'true'}}}}
  ingress: [{{from: [{{ipBlock: {{cidr: {proxy}/32}}}}], ports: [{{port: 80}}]}}]
"
    ));
    let fetch = format!("exec {} -c client -- timeout 2 wget -q -O- http://{address}", other.trim());
    until("the policy to deny other pods", || several.try_kubectl(&fetch).err());
    until("the page", || several.try_curl(&proxy).ok().filter(|page| page.contains("Welcome to nginx")));
    several.kubectl("delete networkpolicy/from-ingress ingress/far service/far");
}

fn balancers_share_a_port(several: &Several) {
    several.apply(BALANCERS);
    let addresses = until("the balancers' addresses", || {
        let addresses = several
            .kubectl("get services -l balancer -o jsonpath={.items[*].status.loadBalancer.ingress[*].ip}");
        (addresses.split_whitespace().count() == 2).then_some(addresses)
    });
    for address in addresses.split_whitespace() {
        until("the balancer", || several.try_curl(address).ok());
    }
}

const EACH: &str = "
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: each}
spec:
  selector: {matchLabels: {app: each}}
  template:
    metadata: {labels: {app: each}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
        - name: web
          image: isopod.local/examples/nginx:1
          readinessProbe: {httpGet: {path: /, port: 80}, periodSeconds: 1}
        - name: client
          image: isopod.local/examples/busybox:1
          command: [sleep, \"1000\"]
---
apiVersion: v1
kind: Service
metadata: {name: each}
spec: {type: NodePort, selector: {app: each}, ports: [{port: 80, nodePort: 30091}]}
";

const BALANCERS: &str = "
apiVersion: v1
kind: Service
metadata: {name: first, labels: {balancer: first}}
spec: {type: LoadBalancer, selector: {app: each}, ports: [{port: 80}]}
---
apiVersion: v1
kind: Service
metadata: {name: second, labels: {balancer: second}}
spec: {type: LoadBalancer, externalTrafficPolicy: Local, selector: {app: each}, ports: [{port: 80}]}
";
