//! The commands other than starting a cluster, and the state that they must leave alone.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use crate::cluster::{Cluster, until};
use crate::machine::{Machine, output, try_output};

/// Runs a command that must fail, and returns its message.
fn refused(command: &mut Command) -> String {
    match try_output(command) {
        Ok(text) => panic!("{command:?} succeeded:\n{text}"),
        Err(why) => why,
    }
}

pub fn touch_only_what_is_theirs(cluster: &Cluster) {
    let other = cluster.directory.join("other");
    std::fs::create_dir_all(other.join("etcd")).expect("make a directory");
    std::fs::write(other.join("thesis.txt"), "years of work").expect("write a file");
    let down = |data: &Path, run: &Path| {
        let mut down = cluster.machine.command(crate::sandbox::isopod());
        down.arg("down").arg("--data-dir").arg(data).arg("--run-dir").arg(run);
        down
    };
    let why = refused(down(&other, &cluster.directory.join("run-of-none")).arg("--purge"));
    assert!(why.contains("not a data directory of Isopod"), "{why}");
    let why = refused(&mut down(&other, &cluster.run_dir()));
    assert!(why.contains("keeps its data in"), "{why}");
    assert!(other.join("thesis.txt").exists() && other.join("etcd").exists());

    let interfaces = cluster.machine.interfaces();
    let tables = output(cluster.machine.command("nft").args(["list", "tables"]));
    output(&mut down(&other, &cluster.directory.join("run-of-none")));
    assert_eq!(cluster.machine.interfaces(), interfaces);
    assert_eq!(output(cluster.machine.command("nft").args(["list", "tables"])), tables);

    let pid = cluster.server_pid();
    let why = refused(&mut cluster.isopod("server", &[]));
    assert!(why.contains(&format!("process {pid}")), "{why}");
    assert_eq!(cluster.server_pid(), pid, "the pid file is the first server's");
    assert!(cluster.kubectl("get nodes").contains(" Ready "));
    std::fs::remove_dir_all(&other).expect("remove the directory");
}

pub fn reach_the_runtime_and_the_cluster(cluster: &Cluster) {
    let run_dir = format!("--run-dir={}", cluster.run_dir().display());
    let isopod = |arguments: &[&str]| {
        let mut isopod = cluster.machine.command(crate::sandbox::isopod());
        isopod.args(arguments);
        output(&mut isopod)
    };
    let images = isopod(&["images", "list", &run_dir]);
    assert!(images.contains("isopod.local/examples/busybox:1"), "{images}");
    assert_eq!(isopod(&["ctr", &run_dir, "images", "list", "-q"]).lines().next(), images.lines().next());
    let own_namespace = isopod(&["ctr", &run_dir, "-n", "k8s.io", "images", "list", "-q"]);
    assert_eq!(own_namespace.lines().next(), images.lines().next());
    assert!(isopod(&["kubectl", &run_dir, "get", "nodes", "-o", "name"]).contains("node/node-1"));
    assert!(isopod(&["logs", &run_dir, "--tail", "1"]).lines().count() == 1);
    let status = isopod(&["status", "--verbose", &run_dir]);
    assert!(status.contains(&format!("at https://{}:6443", cluster.machine.address)), "{status}");

    // Output that is lost fails the command.
    let full_disk = std::fs::File::create("/dev/full").expect("open /dev/full");
    let mut kubeconfig = cluster.machine.command(crate::sandbox::isopod());
    let lost = kubeconfig.args(["kubeconfig", &run_dir]).stdout(full_disk).output().expect("run isopod");
    assert!(!lost.status.success());

    // A short name in an archive becomes the one that a pod means by it.
    let name = "isopod.local/examples/busybox:1";
    let short = cluster.directory.join("short.tar").display().to_string();
    isopod(&["ctr", &run_dir, "images", "tag", name, "short:1"]);
    isopod(&["ctr", &run_dir, "images", "export", &short, "short:1"]);
    isopod(&["ctr", &run_dir, "images", "remove", "short:1"]);
    assert!(isopod(&["images", "import", &run_dir, &short]).contains("imported docker.io/library/short:1"));
    isopod(&["ctr", &run_dir, "images", "remove", "docker.io/library/short:1"]);

    // An image that arrives in the directory of archives.
    output(
        cluster.machine.command(crate::sandbox::isopod()).args(["ctr", &run_dir, "images", "remove", name]),
    );
    std::fs::create_dir_all(cluster.data_dir().join("images")).expect("the directory of archives");
    let archive = cluster.data_dir().join("images/busybox.tar");
    std::fs::copy(cluster.image("busybox.tar"), &archive).expect("copy an archive");
    until("the import", || isopod(&["images", "list", &run_dir]).contains(name).then_some(()));
    std::fs::remove_file(&archive).expect("remove the archive");
}

/// A control plane without a node, on a machine of its own, run from a directory with relative paths.
struct Alone {
    machine: Machine,
    directory: PathBuf,
}

impl Alone {
    fn isopod(&self, line: &str) -> Command {
        let mut isopod = self.machine.command(crate::sandbox::isopod());
        isopod.current_dir(&self.directory).args(line.split_whitespace()).env("HOME", &self.directory);
        isopod.env("ISOPOD_CONFIG_FILE", "config.yaml").env("ISOPOD_RUN_DIR", "run").stdin(Stdio::null());
        isopod
    }

    fn kubectl(&self, line: &str) -> String {
        output(&mut self.isopod(&format!("kubectl {line}")))
    }
}

impl Drop for Alone {
    fn drop(&mut self) {
        let _ = self.isopod("down --purge --yes").stdout(Stdio::null()).status();
    }
}

pub fn take_their_flags_from_everywhere(cluster: &Cluster) {
    let directory = cluster.directory.join("alone");
    std::fs::create_dir_all(&directory).expect("make a directory");
    let alone = Alone { machine: cluster.network.add(3), directory };
    let config =
        "data-dir: data\nwrite-kubeconfig: kubeconfig\ndisable-agent: true\nservice-cidr: 10.50.0.0/16\n";
    std::fs::write(alone.directory.join("config.yaml"), config).expect("write the configuration");

    let begun = Instant::now();
    let why = refused(&mut alone.isopod("up --node-name Not_A_Name"));
    assert!(why.contains("--node-name") && begun.elapsed() < Duration::from_secs(10), "{why}");
    output(&mut alone.isopod("up --write-kubeconfig-mode=0640"));
    for name in ["data/etcd", "run/isopod.pid", "kubeconfig"] {
        assert!(alone.directory.join(name).exists(), "{name} is not where the user was");
    }
    assert!(alone.kubectl("get service kubernetes -o jsonpath={.spec.clusterIP}").starts_with("10.50."));
    output(&mut alone.isopod("kubeconfig merge"));
    let contexts = output(
        alone
            .machine
            .command("kubectl")
            .args(["config", "get-contexts", "-o", "name"])
            .env("HOME", &alone.directory)
            .env_remove("KUBECONFIG"),
    );
    assert_eq!(contexts.trim(), "isopod");
    manifests(&alone);
    alone.kubectl("create configmap saved");
    let saved = output(&mut alone.isopod("snapshot save before-the-loss"));
    let snapshot = saved.split(' ').next().unwrap_or_default().to_owned();
    alone.kubectl("delete configmap saved");

    // Another server holds the port: its responses must not be mistaken for this server's.
    let why = refused(alone.isopod("up --data-dir second").env("ISOPOD_RUN_DIR", "second-run"));
    assert!(why.contains("cannot listen"), "{why}");

    output(&mut alone.isopod("down"));
    let why = refused(&mut alone.isopod("up --service-cidr 10.60.0.0/16"));
    assert!(why.contains("10.50.0.0/16") && why.contains("10.60.0.0/16"), "{why}");
    std::fs::write(alone.directory.join("config.yaml"), config.replace("service-cidr: 10.50.0.0/16\n", ""))
        .expect("rewrite it");
    let why = refused(&mut alone.isopod(&format!("snapshot restore {snapshot}")));
    assert!(why.contains("--force"), "{why}");
    output(&mut alone.isopod(&format!("snapshot restore --force {snapshot}")));
    output(&mut alone.isopod("up"));
    assert!(alone.kubectl("get service kubernetes -o jsonpath={.spec.clusterIP}").starts_with("10.50."));
    assert!(alone.kubectl("get configmaps -o name").contains("/saved"));
    std::fs::remove_file(alone.directory.join(&snapshot)).expect("remove the snapshot");
    output(&mut alone.isopod("down --purge --yes"));
    for name in ["data", "run", "kubeconfig"] {
        assert!(!alone.directory.join(name).exists(), "{name} is left");
    }
}

fn manifests(alone: &Alone) {
    let manifests = alone.directory.join("data/manifests");
    let config_map =
        |name: &str| format!("---\napiVersion: v1\nkind: ConfigMap\nmetadata: {{name: {name}}}\n");
    let names = || alone.kubectl("get configmaps -o name");
    std::fs::write(manifests.join("two.yaml"), config_map("one") + &config_map("two"))
        .expect("write a manifest");
    until("both objects", || (names().contains("/one") && names().contains("/two")).then_some(()));
    std::fs::write(manifests.join("two.yaml"), config_map("two")).expect("change the manifest");
    until("the end of the object that went", || (!names().contains("/one")).then_some(()));
    assert!(names().contains("/two"));
    let kept = manifests.join("kept.yaml");
    std::fs::write(&kept, "{apiVersion: v1, kind: Namespace, metadata: {name: kept}}")
        .expect("write a manifest");
    until("the namespace", || alone.kubectl("get namespaces -o name").contains("/kept").then_some(()));
    std::fs::remove_file(kept).expect("remove the manifest");
    std::fs::remove_file(manifests.join("two.yaml")).expect("remove the manifest");
    until("the end of the other", || (!names().contains("/two")).then_some(()));
    until("both in the log", || {
        let log = std::fs::read_to_string(alone.directory.join("data/isopod.log")).unwrap_or_default();
        (log.contains("deleted ConfigMap two") && log.contains("kept Namespace kept")).then_some(())
    });
    assert_eq!(alone.kubectl("get namespace kept -o jsonpath={.status.phase}"), "Active");
}

pub fn print_to_whom_listens(cluster: &Cluster) {
    let isopod = crate::sandbox::isopod();
    let shell = |script: &str| {
        output(cluster.machine.command("bash").args(["-o", "pipefail", "-c", script]).env("ISOPOD", isopod))
    };
    let version = shell("$ISOPOD version");
    assert!(version.contains("v1.37") && version.contains("commit"), "{version}");
    assert!(shell("$ISOPOD help").contains("Usage") && shell("$ISOPOD help up").contains("--data-dir"));
    // `head` exits before all output is written.
    assert!(!shell("$ISOPOD completions bash | head -1").is_empty());
    let pages = cluster.directory.join("pages");
    output(cluster.machine.command(isopod).arg("manual").arg(&pages));
    assert!(pages.join("isopod-up.1").exists());
}

pub fn config_check_names_settings_without_effect(cluster: &Cluster) {
    let mut check = cluster.machine.command(crate::sandbox::isopod());
    check.args(["config", "check", "--data-dir"]).arg(cluster.directory.join("unused"));
    check.arg("--run-dir").arg(cluster.directory.join("unused-run")).args([
        "--kube-apiserver-arg=tracing-config-file=/none",
        "--kube-scheduler-arg=feature-gates=QOSReserved=true",
        "--kubelet-arg=cpu-cfs-quota-period=10ms",
    ]);

    let checked = check.output().expect("run isopod");
    let warnings = String::from_utf8_lossy(&checked.stderr);
    assert!(checked.status.success(), "{warnings}");
    for setting in ["--tracing-config-file", "QOSReserved", "cpuCFSQuotaPeriod"] {
        let is_named = warnings.lines().any(|line| line.contains(setting) && line.contains("no effect"));
        assert!(is_named, "{setting}: {warnings}");
    }
}
