//! Disasters, and the commands of docs/guides/recovery.md that mend them.

use std::path::PathBuf;
use std::process::Command;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::cluster::{Cluster, until};
use crate::cluster_flags::await_flag;
use crate::machine::{Machine, output, try_output};
use crate::sandbox::path_with;

const RUNBOOKS: &str = include_str!("../../../../docs/guides/recovery.md");
const NAMES: [&str; 4] = ["a", "b", "c", "d"];
const VOLUME: &str = "data/volumes/pvc-1_default_data/table";

/// The machines and commands below a heading of the runbooks.
pub fn commands(heading: &str) -> Vec<(&'static str, &'static str)> {
    commands_of(RUNBOOKS, heading)
}

/// The machines and commands below a heading of a page: its lines that start with a prompt such as `a# `.
pub fn commands_of(page: &'static str, heading: &str) -> Vec<(&'static str, &'static str)> {
    let (_, section) = page.split_once(&format!("\n## {heading}\n")).expect("the runbook");
    let lines = section.lines().take_while(|line| !line.starts_with("## "));
    let candidates = lines.filter_map(|line| line.split_once("# "));
    let commands: Vec<_> = candidates.filter(|(machine, _)| machine.len() == 1).collect();
    assert!(!commands.is_empty(), "{heading} has no commands");
    commands
}

/// The machines of the runbooks.
pub struct Machines {
    pub directory: PathBuf,
    pub machines: Vec<Machine>,
    /// Further variables of the machines' shells.
    pub variables: Vec<(&'static str, String)>,
    /// The parent of the nodes' control groups. Without it, the servers run no nodes.
    cgroup_root: Option<String>,
}

impl Machines {
    /// Machines that run pods.
    pub fn with_nodes(cluster: &Cluster, name: &str) -> Machines {
        let mut machines = Machines::new(cluster, name);
        machines.cgroup_root = Some(cluster.cgroup_root.clone());
        machines
    }

    /// Machines with control planes only.
    pub fn new(cluster: &Cluster, name: &str) -> Machines {
        let directory = cluster.directory.join(name);
        for name in NAMES {
            std::fs::create_dir_all(directory.join(name)).expect("make its directory");
        }
        let machines = (2..6).map(|number| cluster.network.add(number)).collect();
        Machines { directory, machines, variables: Vec::new(), cgroup_root: None }
    }

    pub fn shell(&self, name: &str, line: &str) -> Command {
        let machine =
            &self.machines[NAMES.iter().position(|known| *known == name).expect("a machine's name")];
        let home = self.directory.join(name);
        let programs = std::path::Path::new(crate::sandbox::isopod()).parent().expect("its directory");
        let mut shell = machine.command("bash");
        shell.args(["-euc", line]).current_dir(&home).env("HOME", &home);
        shell.env("PATH", path_with(&[&programs]));
        shell.env("ISOPOD_DATA_DIR", home.join("data")).env("ISOPOD_RUN_DIR", home.join("run"));
        shell
            .env("ISOPOD_WRITE_KUBECONFIG", home.join("kubeconfig"))
            .env("KUBECONFIG", home.join("kubeconfig"));
        shell.env("ISOPOD_NODE_NAME", name).envs(self.variables.clone());
        match &self.cgroup_root {
            Some(root) => shell.env("ISOPOD_CGROUP_ROOT", format!("{root}/{name}")),
            None => shell.env("ISOPOD_DISABLE_AGENT", "true"),
        };
        shell.env("A", self.machines[0].address.to_string()).env("D", self.machines[3].address.to_string());
        shell
    }

    pub fn run(&self, name: &str, line: &str) -> String {
        output(&mut self.shell(name, line))
    }

    pub fn assert_refused(&self, name: &str, line: &str, reason: &str) {
        let why = try_output(&mut self.shell(name, line)).expect_err(line);
        assert!(why.contains(reason), "{why}");
    }

    /// Runs the commands below a heading of the runbooks.
    pub fn follow(&self, heading: &str) {
        for (name, line) in commands(heading) {
            self.run(name, line);
        }
    }

    pub fn join(&self, name: &str, flags: &str) {
        self.run(
            name,
            &format!(
                "cp ../a/data/server-token . && isopod up --server $A --token-file server-token {flags}"
            ),
        );
    }

    pub fn crash(&self, names: &[&str]) {
        for name in names {
            let pid = std::fs::read_to_string(self.directory.join(name).join("run/isopod.pid"))
                .expect("a pid file");
            kill(Pid::from_raw(pid.trim().parse().expect("a pid")), Signal::SIGKILL)
                .expect("kill the server");
            self.await_end(name);
        }
    }

    pub fn await_end(&self, name: &str) {
        let runs = "isopod status --verbose 2>&1 | grep -q '^server  *running'";
        until("the end of the server", || try_output(&mut self.shell(name, runs)).err());
    }

    /// Asserts that exactly these servers are healthy members, and that each has exactly these config maps.
    pub fn assert_cluster(&self, names: [&str; 3], config_maps: &str) {
        until("three healthy servers", || {
            let status = try_output(&mut self.shell(names[0], "isopod status --verbose")).ok()?;
            let works = |line: &&str| line.ends_with(": follows") || line.ends_with(": leads the store");
            let members: Vec<&str> = status.lines().filter(|line| line.starts_with("member ")).collect();
            let is_there =
                |name| members.iter().any(|line| line.contains(&format!(" {name} at ")) && works(line));
            (members.len() == 3 && names.into_iter().all(is_there) && !status.contains("PROBLEM"))
                .then_some(())
        });
        for name in names {
            let list = "kubectl get configmaps --field-selector metadata.name!=kube-root-ca.crt -o jsonpath='{.items[*].metadata.name}'";
            assert_eq!(
                until("a list", || try_output(&mut self.shell(name, list)).ok()),
                config_maps,
                "on {name}"
            );
        }
    }

    fn revision(&self, name: &str) -> u64 {
        let line = "kubectl get --raw /api/v1/namespaces | grep -o 'resourceVersion\":\"[0-9]*' | head -1 | tr -dc 0-9";
        self.run(name, line).parse().expect("a revision")
    }
}

impl Drop for Machines {
    fn drop(&mut self) {
        for name in NAMES {
            if std::thread::panicking() {
                let log = try_output(&mut self.shell(name, "tail -n 15 data/isopod.log"));
                println!("--- the log of {name}\n{}", log.unwrap_or_default());
            }
            if let Err(why) = try_output(&mut self.shell(name, "isopod down --purge --force --yes")) {
                println!("{name}: {why}");
            }
        }
    }
}

pub fn runbooks_work_as_printed(cluster: &Cluster) {
    let m = Machines::new(cluster, "runbooks");
    m.run("a", "isopod up --cluster-init --service-cidr 10.50.0.0/16");
    m.join("b", "");
    m.join("c", "");
    for name in ["a", "b", "c"] {
        m.run(name, &format!("mkdir -p $(dirname {VOLUME}) && echo rows >{VOLUME}"));
    }
    m.run("a", "kubectl create configmap first");
    m.follow("Saving snapshots");
    m.run("b", "isopod snapshot save && cp data/snapshots/* ../a/snapshot.tar.gz && cp data/snapshots/* ../d/snapshot.tar.gz");

    m.crash(&["c"]);
    m.assert_refused("c", "isopod server --cluster-reset", "has not lost its quorum");
    m.run("d", "cp ../a/data/server-token .");
    m.follow("A server is lost");
    m.assert_cluster(["a", "b", "d"], "first");
    m.assert_refused("c", "isopod up", "isopod server rejoin");
    m.run("c", "isopod server rejoin --token-file ../a/data/server-token");
    m.run("a", "isopod server delete d");
    m.await_end("d");

    // After a reset, only the Node of a lost server is left, and `why` advises the same command for it.
    let node = "{apiVersion: v1, kind: Node, metadata: {name: lost, labels: {node-role.kubernetes.io/control-plane: \"true\"}}}";
    m.run("a", &format!("echo '{node}' | kubectl create -f - && isopod server delete lost"));
    m.assert_refused("a", "isopod server delete lost", "was not found");

    m.run("b", "kubectl create configmap second --from-literal=a=needle && kubectl create configmap third");
    m.crash(&["b"]);
    m.run("b", "sed -i s/needle/noodle/ data/etcd/log-*");
    m.assert_refused("b", "isopod up", "isopod server rejoin");
    m.follow("A server's store is unusable");
    m.assert_cluster(["a", "b", "c"], "first second third");

    m.run("a", "kubectl create configmap last");
    let before_reset = m.revision("a");
    m.crash(&["b", "c"]);
    until("the end of readiness", || try_output(&mut m.shell("a", "kubectl get --raw /readyz")).err());
    assert!(m.run("a", "isopod snapshot save 2>&1").contains("this server has no quorum"));
    m.follow("The quorum is lost");
    m.assert_cluster(["a", "b", "c"], "first last second third");
    let before_restore = m.revision("a");
    assert!(before_restore > before_reset + 1_000_000);

    m.follow("Restoring a snapshot");
    m.assert_cluster(["a", "b", "c"], "first");
    assert!(m.revision("a") > before_restore);
    for name in ["a", "b", "c"] {
        assert_eq!(m.run(name, &format!("cat {VOLUME}")), "rows\n");
    }

    m.crash(&["a", "b", "c"]);
    for name in ["a", "b", "d"] {
        m.run(name, "rm -rf data run kubeconfig && cp ../c/data/server-token .");
    }
    m.follow("All servers are lost");
    m.assert_cluster(["d", "a", "b"], "first");
    assert!(m.run("b", "kubectl get service kubernetes -o jsonpath={.spec.clusterIP}").starts_with("10.50."));
    let headings = RUNBOOKS.lines().filter(|line| line.starts_with("## "));
    // The test of backups follows the other five, and `recovery_with_nodes` two.
    assert_eq!(headings.count(), 13, "a runbook is not tested");
}

pub fn joins_resume_and_flags_must_agree(cluster: &Cluster) {
    let m = Machines::new(cluster, "joins");
    let start =
        "(cp ../a/data/server-token . && isopod up --server $A --token-file server-token) >up.log 2>&1 &";
    let logs = |name, text: &str| {
        until(text, || try_output(&mut m.shell(name, &format!("grep -q '{text}' data/isopod.log"))).ok());
    };
    m.run("a", "isopod up --cluster-init && kubectl create configmap first");
    m.run("b", "nft 'add table ip wall; add chain ip wall in { type filter hook input priority 0; }; add rule ip wall in tcp dport 2380 drop'");
    m.run("b", start);
    until("a member without state", || try_output(&mut m.shell("b", "grep -q '^3 ' data/etcd/VERSION")).ok());
    m.crash(&["b"]);
    m.run("b", "nft delete table ip wall && isopod up");

    // The quorum depends on b. Its failed start leaves no trace, and its next one changes both servers.
    m.run("b", "isopod down");
    m.assert_refused(
        "b",
        "ISOPOD_DISABLE=ingress isopod up --flannel-backend ipsec",
        "--flannel-backend ipsec",
    );
    assert!(!m.run("b", "cat data/up.yaml").contains("ingress"), "the next start would have the flag");
    m.run("b", "isopod up");
    await_flag(&m, &["a", "b"], "disable", "");
    m.run("a", "kubectl create configmap second");
    m.assert_refused("a", "isopod server rejoin", "nothing was changed");
    m.run("b", "isopod up --restart --disable ingress");
    await_flag(&m, &["a", "b"], "disable", "ingress");

    let join = "isopod up --server $A --token-file ../a/data/server-token --disable servicelb";
    m.assert_refused("c", join, "--disable is servicelb on this server and ingress in the cluster");
    m.join("c", "--disable ingress");
    m.run("c", "isopod down");

    m.run("d", &format!("export ISOPOD_DISABLE=ingress; {start}"));
    logs("d", "isopod server delete c");
    m.run("a", "isopod server delete c");
    m.assert_cluster(["a", "b", "d"], "first second");
}
