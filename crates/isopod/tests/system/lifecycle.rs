//! Starting, crashing and stopping a cluster.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::cluster::{Cluster, until};
use crate::descriptors;
use crate::machine::{output, try_output};

pub fn up_leaves_a_ready_node_and_a_private_kubeconfig(cluster: &Cluster) {
    let nodes = cluster.kubectl("get nodes");
    assert!(nodes.contains("node-1") && nodes.contains(" Ready "), "{nodes}");
    let mode = std::fs::metadata(cluster.kubeconfig()).expect("the kubeconfig").permissions().mode();
    assert_eq!(mode & 0o777, 0o600);
    for entry in std::fs::read_dir(cluster.data_dir().join("pki")).expect("the keys").flatten() {
        let mode = entry.metadata().expect("its mode").permissions().mode();
        assert_eq!(mode & 0o077, 0, "{} is open to others", entry.path().display());
    }
    let again = cluster.up();
    assert!(again.contains("running already"), "{again}");
    let status = output(&mut cluster.isopod("status", &[]));
    assert!(
        status.starts_with("The cluster is healthy.") && status.contains("\nbroken      nothing"),
        "{status}"
    );
    for label in ["applications", "backups", "free space", "certificates", "version", "readyz      ok"] {
        assert!(status.contains(&format!("\n{label}")), "{status}");
    }
    assert!(!status.contains("API server") && !status.contains("a pod starts"), "{status}");

    let status = output(cluster.isopod("status", &[]).arg("--verbose"));
    assert!(status.contains("node-1 Ready"), "{status}");
    for said in [again, status] {
        assert!(said.contains("a pod starts, and reaches the Service"), "{said}");
    }
}

/// Container IDs and restart counts of the pods that serve the example.
fn containers(cluster: &Cluster) -> String {
    let path =
        "jsonpath={range .items[*].status.containerStatuses[*]}{.containerID} {.restartCount}{\"\\n\"}{end}";
    output(&mut cluster.kubectl_command(&["get", "pods", "-l", "app in (web-mongo,web-redis)", "-o", path]))
}

fn page(cluster: &Cluster) -> String {
    let url = format!("http://{}:30080/", cluster.machine.address);
    output(Command::new("curl").args(["-sS", "-m", "10", &url]))
}

pub fn up_restart_applies_flags_and_leaves_pods_alone(cluster: &Cluster) {
    let restart = |flag: &str| try_output(cluster.isopod("up", &[]).args(["--restart", flag]));
    let before = containers(cluster);
    let pid = cluster.server_pid();

    // The kubelet has that port.
    for flag in ["--kubelet-arg=max-pods=many", "--bind-address=203.0.113.9", "--https-listen-port=10250"] {
        let refusal = restart(flag).unwrap_err();
        assert!(refusal.contains("was not restarted"), "{refusal}");
        assert_eq!(cluster.server_pid(), pid);
    }

    // Only a start finds out that the Ingress proxy has the kubelet's new port.
    let failure = restart("--kubelet-arg=port=80").unwrap_err();
    assert!(failure.contains("runs with its earlier settings"), "{failure}");
    assert_eq!(cluster.kubectl("get --raw /readyz"), "ok");

    restart("--kubelet-arg=max-pods=93").unwrap();
    until("the new limit", || {
        (cluster.kubectl("get node node-1 -o jsonpath={.status.capacity.pods}") == "93").then_some(())
    });
    assert_eq!(containers(cluster), before);
    assert!(page(cluster).contains("Welcome to nginx"));
}

pub fn killed_server_leaves_pods_and_traffic_alone(cluster: &Cluster) {
    let before = containers(cluster);
    assert_eq!(before.lines().count(), 4, "{before}");
    cluster.kubectl("create configmap kept --from-literal=a=b");
    let pid = cluster.server_pid();
    kill(Pid::from_raw(pid), Signal::SIGKILL).expect("kill the server");
    until("the end of the server", || (!Path::new(&format!("/proc/{pid}")).exists()).then_some(()));
    for _ in 0..20 {
        assert!(page(cluster).contains("Welcome to nginx"));
    }
    cluster.up();
    assert_ne!(cluster.server_pid(), pid);
    assert_eq!(cluster.kubectl("get configmap kept -o jsonpath={.data.a}"), "b");
    // The kubelet has reported every pod again once it reports a new one.
    cluster.kubectl(&format!("run after-kill --image={} --restart=Never -- true", crate::cluster::BUSYBOX));
    cluster.kubectl("wait --timeout=60s --for=jsonpath={.status.phase}=Succeeded pod/after-kill");
    assert_eq!(containers(cluster), before, "containers were left alone");
    assert!(page(cluster).contains("Welcome to nginx"));
}

pub fn down_keeps_state_for_the_next_up(cluster: &Cluster) {
    cluster.kubectl("create configmap kept --from-literal=a=b");
    cluster.down(false);
    nothing_is_left(cluster);
    // What remains of a pod that was deleted while the kubelet was down.
    let uid = format!("orphan-{}", std::process::id());
    let orphans_logs = Path::new("/var/log/pods").join(format!("default_deleted_{uid}"));
    for directory in [&cluster.data_dir().join("kubelet/pods").join(uid), &orphans_logs] {
        std::fs::create_dir_all(directory).expect("create the orphan's directory");
    }
    descriptors::up_with_an_open_file(cluster);
    until("the removal of the orphan's logs", || (!orphans_logs.exists()).then_some(()));
    assert_eq!(cluster.kubectl("get configmap kept -o jsonpath={.data.a}"), "b");
    for deployment in ["web-mongo", "web-redis", "client"] {
        cluster.kubectl(&format!("rollout status --timeout=180s deployment/{deployment}"));
    }
    until("traffic", || {
        let url = format!("http://{}:30081/", cluster.machine.address);
        let answer = crate::machine::try_output(Command::new("curl").args(["-sS", "-m", "10", &url])).ok()?;
        answer.contains("Welcome to nginx").then_some(())
    });
    descriptors::assert_none_is_inherited(cluster);
}

pub fn down_leaves_nothing_behind(cluster: &Cluster) {
    cluster.kubectl(&format!("run finished --image={} --restart=Never -- true", crate::cluster::BUSYBOX));
    cluster.kubectl("wait --timeout=60s --for=jsonpath={.status.phase}=Succeeded pod/finished");
    let uid = cluster.kubectl("get pod finished -o jsonpath={.metadata.uid}");
    let volumes = cluster.data_dir().join("kubelet/pods").join(&uid);
    until("the removal of the finished pod's volumes", || (!volumes.exists()).then_some(()));
    let logs = Path::new("/var/log/pods").join(format!("default_finished_{uid}"));
    assert!(logs.exists());
    cluster.down(true);
    nothing_is_left(cluster);

    // A run across noon or midnight has made a scheduled snapshot, which a purge keeps.
    if let Ok(entries) = std::fs::read_dir(cluster.data_dir()) {
        let left: Vec<_> = entries.flatten().map(|entry| entry.file_name()).collect();
        assert_eq!(left, ["snapshots"]);
        std::fs::remove_dir_all(cluster.data_dir()).expect("remove the snapshots");
    }
    for path in [cluster.data_dir(), cluster.run_dir(), cluster.kubeconfig(), logs] {
        assert!(!path.exists(), "{} is still there", path.display());
    }
}

pub fn nothing_is_left(cluster: &Cluster) {
    let directory = cluster.directory.to_string_lossy().into_owned();
    let processes: Vec<String> = std::fs::read_dir("/proc")
        .expect("processes")
        .flatten()
        .filter(|e| e.file_name().to_string_lossy().parse::<u32>().is_ok_and(|pid| pid != std::process::id()))
        .filter_map(|e| std::fs::read(e.path().join("cmdline")).ok())
        .map(|c| String::from_utf8_lossy(&c).replace('\0', " "))
        .filter(|c| c.contains(&directory))
        .collect();
    assert!(processes.is_empty(), "processes are left: {processes:#?}");
    let mounts = std::fs::read_to_string("/proc/self/mounts").expect("mounts");
    let mounts: Vec<&str> = mounts.lines().filter(|l| l.contains(&directory)).collect();
    assert!(mounts.is_empty(), "mounts are left: {mounts:#?}");
    assert_eq!(cluster.machine.interfaces(), ["lo", "eth0"]);
    assert_eq!(output(cluster.machine.command("nft").args(["list", "tables"])).trim(), "");
    assert!(cluster.cgroups().is_empty(), "cgroups are left: {:?}", cluster.cgroups());
}

pub fn a_servers_node_has_its_role_and_version(cluster: &Cluster) {
    const ROLE: &str = "node-role.kubernetes.io/control-plane";
    let line = format!("get nodes -l {ROLE} -o jsonpath={{.items[*].status.nodeInfo.kubeletVersion}}");
    let labelled = || until("the role", || Some(cluster.kubectl(&line)).filter(|found| !found.is_empty()));
    assert_eq!(labelled(), apimachinery::version::GIT_VERSION);
    cluster.kubectl(&format!("label node node-1 {ROLE}-"));
    labelled();
}
