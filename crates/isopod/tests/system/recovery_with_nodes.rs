//! The runbooks of docs/guides/recovery.md that change a machine's role or address, judged by an application.

use std::process::Command;

use crate::cluster::{BUSYBOX, Cluster, until};
use crate::machine::{output, try_output};
use crate::recovery::Machines;

const PORT: u16 = 8080;

/// Joins `d` as an agent that no unit runs, and gives it a site whose page is in a volume.
fn start_agent_with_site(cluster: &Cluster, m: &Machines, server: &str) {
    m.run("d", &format!(
        "isopod agent --server https://{server}:6443 --token-file ../a/data/token --node-label disk=fast >agent.log 2>&1 &"
    ));
    until("the agent's node", || {
        try_output(&mut m.shell("a", "kubectl wait --for=condition=Ready node/d")).ok()
    });
    m.run("d", &format!("isopod images import {}", cluster.image("busybox.tar").display()));

    let manifest = format!(
        "apiVersion: v1
kind: PersistentVolumeClaim
metadata: {{name: pages}}
spec: {{accessModes: [ReadWriteOnce], resources: {{requests: {{storage: 1Mi}}}}}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {{name: site}}
spec:
  selector: {{matchLabels: {{app: site}}}}
  template:
    metadata: {{labels: {{app: site}}}}
    spec:
      nodeSelector: {{disk: fast}}
      terminationGracePeriodSeconds: 1
      volumes: [{{name: pages, persistentVolumeClaim: {{claimName: pages}}}}]
      containers:
      - name: site
        image: {BUSYBOX}
        command: [httpd, -f, -p, '{PORT}', -h, /pages]
        volumeMounts: [{{name: pages, mountPath: /pages}}]
---
apiVersion: v1
kind: Service
metadata: {{name: site}}
spec: {{type: LoadBalancer, selector: {{app: site}}, ports: [{{port: {PORT}}}]}}"
    );
    m.run("a", &format!("kubectl apply -f - <<'END'\n{manifest}\nEND"));
    m.run("a", "kubectl rollout status deployment/site --timeout=120s");
    let write = "kubectl exec deployment/site -- sh -c 'echo rows >/pages/index.html'";
    until("the page", || try_output(&mut m.shell("a", write)).ok());
}

fn await_page(address: &str) {
    until("the site's page", || {
        let page =
            try_output(Command::new("curl").args(["-fsS", "-m", "3", &format!("http://{address}:{PORT}/")]));
        page.ok().filter(|page| page == "rows\n")
    });
}

fn await_health(m: &Machines, name: &str) {
    until("a healthy cluster", || try_output(&mut m.shell(name, "isopod status --check")).ok());
}

pub fn an_agent_becomes_a_server(cluster: &Cluster) {
    let m = Machines::with_nodes(cluster, "promotion");
    let [first, agent] = [0, 3].map(|index| m.machines[index].address.to_string());
    m.run("a", "isopod up --cluster-init");
    start_agent_with_site(cluster, &m, &first);
    await_page(&agent);
    let containers = || m.run("a", "kubectl get pods -o jsonpath='{..containerID}'");
    let (containers_before, pid) = (containers(), m.run("d", "cat run/isopod.pid"));

    // These are refused while the agent runs.
    m.run("d", "cp ../a/data/server-token .");
    assert!(m.run("d", "isopod up").contains("up --token-file server-token"));
    m.assert_refused("d", "isopod server rejoin", "this machine is an agent");
    m.assert_refused("d", "isopod up --cluster-init", "a flag of servers");
    m.assert_refused("d", "isopod up --token-file ../a/data/token", "does not let a server join");
    m.assert_refused("d", "isopod up --token-file server-token --node-name other", "belong to the node d");
    let wall = |rule: &str| {
        format!("nft 'add table ip wall {{ chain in {{ type filter hook input priority 0; {rule}; }}; }}'")
    };
    for (name, reason) in [("d", "the server a cannot reach"), ("a", "this machine cannot reach")] {
        m.run(name, &wall("tcp dport 2380 reject with tcp reset"));
        m.assert_refused("d", "isopod up --token-file server-token", reason);
        m.run(name, "nft delete table ip wall");
    }
    assert_eq!(m.run("d", "cat run/isopod.pid"), pid);

    // The server is admitted, gets no data, and dies.
    m.run("d", &wall("tcp dport 2380 meta length gt 100 drop"));
    std::thread::scope(|scope| {
        scope.spawn(|| m.assert_refused("d", "isopod up --token-file server-token", "is an agent again"));
        until("a member without state", || {
            try_output(&mut m.shell("d", "grep -q '^3 ' data/etcd/VERSION")).ok()
        });
        m.run("d", "kill -KILL $(cat run/isopod.pid)");
    });
    m.run(
        "d",
        "nft delete table ip wall && test ! -e data/pki/ca.key -a ! -e data/etcd -a ! -e data/server-token",
    );
    assert!(
        m.run("d", "tr '\\0' ' ' </proc/$(cat run/isopod.pid)/cmdline").contains("--node-labels=disk=fast")
    );
    await_health(&m, "a");

    // The server that the agent was told to join is gone. New settings and the promotion come from one that it has
    // learnt of since.
    m.run("d", "isopod up --restart --server https://127.0.0.1:1");
    m.run("a", "isopod up --restart --trash-retention 5h");
    until("the new setting on the agent", || {
        try_output(&mut m.shell("d", "grep -q 5h data/cluster.json")).ok()
    });

    m.follow("An agent becomes a server");
    await_health(&m, "d");
    await_page(&agent);
    assert_eq!(containers(), containers_before);
    assert_eq!(m.run("d", "isopod status --verbose | grep -c '^member '"), "2\n");
    assert!(m.run("d", "cat data/up.yaml").contains("disk=fast"));
    assert!(m.run("a", "isopod server delete d --dry-run 2>&1").contains("default/pages"));
}

/// Moves all machines to a network such as `192.0.2`, whose router is the sandbox.
fn renumber(m: &mut Machines, network: &str) {
    output(Command::new("ip").args(["-4", "address", "flush", "dev", "switch"]));
    output(Command::new("ip").args(["address", "add", &format!("{network}.1/24"), "dev", "switch"]));

    for (index, machine) in m.machines.iter_mut().enumerate() {
        machine.address = format!("{network}.{}", 10 + index).parse().unwrap();
        let change = format!(
            "ip -4 address flush dev eth0; ip address add {}/24 dev eth0; ip route replace default via {network}.1",
            machine.address
        );
        output(machine.command("sh").args(["-ec", &change]));
    }
    m.variables = vec![("VIP", format!("{network}.100")), ("POOL", format!("{network}.200-{network}.209"))];
}

fn await_page_in_pool(m: &Machines, network: &str) {
    let ask = "kubectl get service site -o jsonpath='{.status.loadBalancer.ingress[0].ip}'";
    let in_pool = |address: &String| address.starts_with(&format!("{network}.20"));
    await_page(&until("an address of the pool", || try_output(&mut m.shell("a", ask)).ok().filter(in_pool)));
}

pub fn the_whole_network_gets_new_addresses(cluster: &Cluster) {
    let mut m = Machines::with_nodes(cluster, "renumbering");
    renumber(&mut m, "192.0.2");
    m.run("a", "isopod up --cluster-init --api-vip $VIP --load-balancer-pool $POOL");
    m.join("b", "--api-vip $VIP");
    m.join("c", "");
    start_agent_with_site(cluster, &m, "192.0.2.100");
    await_page_in_pool(&m, "192.0.2");

    // One server alone is no outage.
    m.crash(&["c"]);
    m.assert_refused("c", "isopod why", "The cluster still works");
    m.run("c", "isopod up");

    renumber(&mut m, "203.0.113");
    for name in ["a", "b", "c"] {
        m.await_end(name);
    }
    m.assert_refused("a", "isopod why", "--cluster-reset");
    m.assert_refused("b", "isopod up", "If the whole network has new addresses");
    m.assert_refused("c", "isopod server rejoin", "If the whole network has new addresses");

    m.follow("The whole network has new addresses");
    m.assert_cluster(["a", "b", "c"], "");
    await_page_in_pool(&m, "203.0.113");
    await_health(&m, "b");
    until("the API at its new address", || {
        try_output(&mut m.shell("b", "kubectl --server https://$VIP:6443 exec deployment/site -- true")).ok()
    });
}
