//! The node's choice of its shim and OCI runtime.

use std::path::Path;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::cluster::{BUSYBOX, Cluster, Namespace, until};
use crate::machine::output;

const BROKEN_CRUN: &str = "#!/bin/sh\nexit 1\n";
/// Works for containerd's shim only. The real one is next in the search path.
const CHOOSY_RUNC: &str = r#"#!/bin/sh
case $(readlink /proc/$PPID/exe) in *shim-isopod*) exit 1 ;; esac
PATH=${PATH#*:} exec runc "$@"
"#;

pub fn pods_outlive_a_fallback_to_containerds_shim_and_the_return(cluster: &Cluster) {
    let namespace = cluster.namespace("shim-choice");
    assert_status(cluster, &["with Isopod's shim"]);
    start_pod(&namespace, "on-isopods");

    let programs = cluster.directory.join("faulty-runtimes");
    std::fs::create_dir(&programs).unwrap();
    atomic_file::write(&programs.join("crun"), BROKEN_CRUN, 0o755).unwrap();
    atomic_file::write(&programs.join("runc"), CHOOSY_RUNC, 0o755).unwrap();
    let path = format!("{}:{}", programs.display(), std::env::var("PATH").unwrap());
    kill_server(cluster);
    output(cluster.isopod("up", &[]).env("PATH", path));
    assert_status(cluster, &["on runc, with containerd's shim", "failed on Isopod's", "failed on crun"]);
    start_pod(&namespace, "on-containerds");
    restart_and_delete(&namespace, "on-isopods");

    kill_server(cluster);
    cluster.up();
    assert_status(cluster, &["with Isopod's shim"]);
    restart_and_delete(&namespace, "on-containerds");
}

fn assert_status(cluster: &Cluster, phrases: &[&str]) {
    let status = output(&mut cluster.isopod("status", &[]));
    assert!(phrases.iter().all(|phrase| status.contains(phrase)), "{phrases:?} in {status}");
}

fn kill_server(cluster: &Cluster) {
    let pid = cluster.server_pid();
    kill(Pid::from_raw(pid), Signal::SIGKILL).unwrap();
    until("the end of the server", || (!Path::new(&format!("/proc/{pid}")).exists()).then_some(()));
}

fn start_pod(namespace: &Namespace<'_>, name: &str) {
    let script = "trap 'exit 3' TERM; sleep 1000 & wait";
    output(&mut namespace.kubectl_command(&["run", name, "--image", BUSYBOX, "--", "sh", "-c", script]));
    namespace.wait("condition=Ready", &format!("pod/{name}"));
}

/// The pod must still have its first container.
fn restart_and_delete(namespace: &Namespace<'_>, name: &str) {
    let pod = format!("pod/{name}");
    let field = |path: &str| namespace.field(&pod, &format!("{{.status.containerStatuses[0].{path}}}"));
    assert_eq!(field("restartCount"), "0");

    // The container may end before this command's own exit is reported.
    let _ = namespace.kubectl_command(&["exec", name, "--", "kill", "1"]).output();
    until("the container's restart", || {
        (field("restartCount") == "1" && field("ready") == "true").then_some(())
    });
    assert_eq!(field("lastState.terminated.exitCode"), "3");
    assert_eq!(namespace.exec(name, "hostname").trim(), name);
    namespace.kubectl(&format!("delete {pod} --grace-period=1"));
}
