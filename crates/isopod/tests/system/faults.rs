//! Injects network and machine faults and measures the recovery time. The times are printed, and
//! docs/reference/failures.md summarizes them.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::cluster::{BUSYBOX, Cluster, Namespace, until};
use crate::joining::{Joiner, token};
use crate::machine::{output, try_output};

const NAME: &str = "node-2";

/// The deadline for a node's automatic recovery, on a machine that is busy with other tests.
const RECOVERY_MAX: Duration = Duration::from_secs(30);

/// Adds the long faults, which take 20 minutes: a link down for 6 minutes, the API server out of reach for 10.
const LONG: &str = "ISOPOD_LONG_FAULTS";

/// The node's disk. Its images take a tenth of it.
const DISK: &str = "size=300m";

/// How long the node refuses pods after its disk was full; upstream's default is 5 minutes.
const PRESSURE_PERIOD: &str = "--kubelet-arg=eviction-pressure-transition-period=10s";

/// How many more files the agent may have open at the end; connections come and go.
const OPEN_FILES_MORE: usize = 30;

struct Faults<'a> {
    cluster: &'a Cluster,
    namespace: Namespace<'a>,
    node: Joiner<'a>,
    pods: u32,
}

/// A file system of its own for a directory.
struct Disk(std::path::PathBuf);

impl Disk {
    fn mount(directory: &Path) -> Disk {
        std::fs::create_dir_all(directory).expect("make the disk's directory");
        mount(Some("tmpfs"), directory, Some("tmpfs"), MsFlags::empty(), Some(DISK)).expect("mount the disk");
        Disk(directory.to_owned())
    }

    /// Writes until there is no room left; the path of the file.
    fn fill(&self) -> std::path::PathBuf {
        let path = self.0.join("filler");
        let mut file = std::fs::File::create(&path).expect("make the filler");
        let full = std::io::copy(&mut std::io::repeat(0), &mut file).expect_err("an endless disk");
        assert_eq!(full.kind(), std::io::ErrorKind::StorageFull, "{full}");
        path
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        if let Err(why) = umount2(&self.0, MntFlags::MNT_DETACH) {
            println!("{}: {why}", self.0.display());
        }
    }
}

impl Faults<'_> {
    /// Waits for `sign`, and prints how long that took.
    fn recovers(&self, fault: &str, sign: &str, mut check: impl FnMut() -> bool) {
        let begun = Instant::now();
        until(sign, || check().then_some(()));
        let took = begun.elapsed();
        println!("  {fault}: {sign} after {:.1} s", took.as_secs_f64());
        assert!(took < RECOVERY_MAX, "{fault}: {sign} took {took:?}");
    }

    /// The node runs a pod that was bound to it after the fault.
    fn starts_pods(&mut self, fault: &str) {
        self.pods += 1;
        let name = format!("after-{}", self.pods);
        self.namespace.apply(&pod(&name, NAME));
        self.recovers(fault, "a new pod runs", || self.phase(&name) == "Running");
    }

    fn phase(&self, pod: &str) -> String {
        self.namespace.field(&format!("pod/{pod}"), "{.status.phase}")
    }

    fn condition(&self, condition: &str) -> Option<String> {
        let path = format!("-o=jsonpath={{.status.conditions[?(@.type==\"{condition}\")].status}}");
        let line = ["get", "node", NAME, path.as_str()];
        try_output(&mut self.cluster.kubectl_command(&line)).ok().map(|status| status.trim().to_owned())
    }

    fn is_ready(&self) -> bool {
        self.condition("Ready").as_deref() == Some("True")
    }

    /// Runs a command in the pod `near`, bypassing the API server.
    fn in_pod(&self, command: &str) -> Result<String, String> {
        let id = self.container("near").ok_or("no container")?;
        let now = SystemTime::now().duration_since(UNIX_EPOCH).expect("a clock").as_nanos();
        let (exec, script) = (format!("t{now}"), format!("timeout 4 {command}"));
        try_output(&mut self.runtime(&["tasks", "exec", "--exec-id", &exec, &id, "sh", "-c", &script]))
    }

    fn container(&self, pod: &str) -> Option<String> {
        let filter =
            format!("labels.\"io.kubernetes.pod.name\"=={pod},labels.\"io.cri-containerd.kind\"==container");
        let id = try_output(&mut self.runtime(&["containers", "list", "-q", &filter])).ok()?;
        (!id.trim().is_empty()).then(|| id.trim().to_owned())
    }

    fn runtime(&self, arguments: &[&str]) -> Command {
        let mut ctr = self.node.machine.command("ctr");
        ctr.arg("--address").arg(self.node.directory.join("run/containerd/containerd.sock"));
        ctr.args(["--namespace", "k8s.io"]).args(arguments);
        ctr
    }

    fn nft(&self, script: &str) {
        output(self.node.machine.command("nft").arg(script));
    }

    fn import_image(&self) {
        output(self.node.isopod("images").arg("import").arg(self.cluster.image("busybox.tar")));
    }

    fn open_files(&self) -> usize {
        let agent = self.node.agent.as_ref().expect("the agent runs").id();
        std::fs::read_dir(format!("/proc/{agent}/fd")).expect("the agent's files").count()
    }

    /// For `seconds`, the cluster changes while the node runs on cached state, and `works` is run repeatedly in its
    /// pod. Afterwards no stale state may remain on the node.
    fn while_cut_off(&mut self, fault: &str, seconds: u64, works: &[&str], end: impl FnOnce(&Self)) {
        let end_of_fault = Instant::now() + Duration::from_secs(seconds);
        self.namespace.kubectl("delete pod far leaves --grace-period=1 --wait=false");
        until("the old pod's end", || {
            self.namespace.kubectl("get pod far --ignore-not-found -o name").is_empty().then_some(())
        });
        self.namespace.apply(&pod("far", "node-1"));
        while let Some(left) = end_of_fault.checked_duration_since(Instant::now()) {
            for command in works {
                let result = self.in_pod(command);
                result.unwrap_or_else(|why| panic!("{fault}, {left:?} before its end: {command}: {why}"));
            }
            std::thread::sleep(left.min(Duration::from_secs(2)));
        }
        self.namespace.wait("condition=Ready", "pod/far");
        end(self);
        // A connection to the old pod would wait for longer than rules take to change.
        let page = format!("timeout 1 wget -q -O- http://{}/", self.address_of("far"));
        self.recovers(fault, "the service answers from its new pod", || self.in_pod(&page).is_ok());
        self.starts_pods(fault);
        self.recovers(fault, "the node is Ready", || self.is_ready());
        self.recovers(fault, "the deleted pod has ended", || self.container("leaves").is_none());
        self.namespace.kubectl("wait --for=delete --timeout=60s pod/leaves");
        self.namespace.apply(&pod("leaves", NAME));
        self.namespace.wait("condition=Ready", "pod/leaves");
    }

    fn address_of(&self, service: &str) -> String {
        self.namespace.field(&format!("service/{service}"), "{.spec.clusterIP}")
    }

    /// The node evicts its pods, stays up, and admits pods again once space is available.
    fn fills_its_disk(&mut self, disk: &Disk) {
        let fault = "disk full";
        let filler = disk.fill();
        self.recovers(fault, "the node reports it", || {
            self.condition("DiskPressure").as_deref() == Some("True")
        });
        self.recovers(fault, "a pod is evicted", || {
            let reasons = self.namespace.field("pods", "{.items[*].status.reason}");
            reasons.contains("Evicted")
        });
        assert!(self.is_ready(), "a full disk is no reason to give the node up");
        assert_eq!(self.phase("far"), "Running", "another node's pods have room");
        std::fs::remove_file(filler).expect("make room");
        self.recovers("disk no longer full", "the node reports it", || {
            self.condition("DiskPressure").as_deref() == Some("False")
        });
        // Its image was imported, so making room has not deleted it.
        self.starts_pods("disk no longer full");
    }
}

/// A pod that is not evicted from an unreachable node.
fn pod(name: &str, node: &str) -> String {
    format!(
        "
apiVersion: v1
kind: Pod
metadata: {{name: {name}, labels: {{app: {name}}}}}
spec:
  nodeName: {node}
  terminationGracePeriodSeconds: 1
  tolerations: [{{operator: Exists, effect: NoExecute}}]
  containers:
    - name: c
      image: {BUSYBOX}
      command: [sh, -c, 'mkdir -p /w; hostname > /w/index.html; exec httpd -f -p 80 -h /w']
"
    )
}

fn service(name: &str) -> String {
    format!(
        "
apiVersion: v1
kind: Service
metadata: {{name: {name}}}
spec: {{selector: {{app: {name}}}, ports: [{{port: 80}}]}}
"
    )
}

pub fn nodes_recover_from_faults(cluster: &Cluster) {
    let disk = Disk::mount(&cluster.directory.join(NAME).join("data"));
    let server = format!("https://{}:6443", cluster.machine.address);
    let mut node = Joiner::of_server(cluster, 2, NAME, server);
    node.start(&["--token", &token(cluster, &["create"]), PRESSURE_PERIOD]);
    until("the node", || try_output(&mut cluster.kubectl_command(&["get", "node", NAME])).ok());
    cluster.kubectl("wait --timeout=120s --for=condition=Ready node/node-2");
    let namespace = cluster.namespace("faults");
    let mut f = Faults { cluster, namespace, node, pods: 0 };
    f.import_image();
    let pods = [pod("far", "node-1"), pod("stays", "node-1"), pod("near", NAME), pod("leaves", NAME)];
    let services = [service("far"), service("stays"), service("near")];
    f.namespace.apply(&[pods.as_slice(), &services].concat().join("---"));
    f.namespace.kubectl("wait --timeout=120s --for=condition=Ready pod/far pod/stays pod/near pod/leaves");
    let far = format!("wget -q -O- http://{}/", f.address_of("far"));
    let by_name = |name: &str| format!("wget -q -O- http://{name}.faults.svc.cluster.local/");
    for page in [&far, &by_name("far"), &by_name("stays"), &by_name("near")] {
        until("the service", || f.in_pod(page).ok());
    }
    let open_files = f.open_files();

    // Another program reloads its firewall.
    f.nft("flush ruleset");
    f.recovers("rules flushed", "the service answers", || f.in_pod(&far).is_ok());

    let runtime = f.node.directory.join("run/containerd/containerd.pid");
    let runtime = std::fs::read_to_string(runtime).expect("a pid file");
    let runtime: i32 = runtime.trim().parse().expect("a pid");
    kill(Pid::from_raw(runtime), Signal::SIGKILL).expect("kill the runtime");
    f.starts_pods("runtime killed");

    let subnet = || cluster.kubectl("get node node-2 -o=jsonpath={.spec.podCIDR}");
    let before = subnet();
    cluster.kubectl("delete node node-2");
    f.recovers("node deleted", "it is Ready again", || f.is_ready());
    f.recovers("node deleted", "it has the subnet of its running pods", || subnet() == before);
    f.recovers("node deleted", "a service of its pod answers", || f.in_pod(&by_name("near")).is_ok());

    let long = std::env::var_os(LONG).is_some();
    for seconds in [10, 60, 360].into_iter().take(if long { 3 } else { 2 }) {
        cluster.network.cut(2, true);
        let fault = format!("link down for {seconds} s");
        f.while_cut_off(&fault, seconds, &[&by_name("near")], |f| f.cluster.network.cut(2, false));
    }

    // Only the API server is unreachable.
    let address = cluster.machine.address;
    f.nft(&format!(
        "table ip fault {{ chain out {{ type filter hook output priority 300; ip daddr {address} tcp dport 6443 drop; }}; \
         chain in {{ type filter hook input priority -300; ip saddr {address} tcp sport 6443 drop; }}; }}"
    ));
    let seconds = if long { 600 } else { 45 };
    let fault = format!("API server out of reach for {seconds} s");
    f.while_cut_off(&fault, seconds, &[&by_name("near"), &by_name("stays")], |f| {
        f.nft("delete table ip fault")
    });

    // A power failure does not close connections.
    cluster.network.cut(1, true);
    kill(Pid::from_raw(cluster.server_pid()), Signal::SIGKILL).expect("kill the server");
    std::thread::sleep(Duration::from_secs(9));
    cluster.network.cut(1, false);
    cluster.up();
    f.starts_pods("server without power for 9 s");

    let now = f.open_files();
    println!("  open files of the agent: {open_files} before, {now} after");
    assert!(now < open_files + OPEN_FILES_MORE, "the agent had {open_files} files open, and has {now}");
    f.fills_its_disk(&disk);
    f.namespace.kubectl("delete pods --all --timeout=60s");
}
