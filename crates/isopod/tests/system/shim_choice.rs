//! The node's choice of its shim and OCI runtime, and what it does where they or containerd fail.

use std::path::{Path, PathBuf};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::cluster::{BUSYBOX, Cluster, Namespace, until};
use crate::machine::output;
use crate::sandbox::path_with;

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
    let path = path_with(&[&programs]);
    kill_server(cluster);
    output(cluster.isopod("up", &["--default-runtime=crun".as_ref()]).env("PATH", path));
    assert_status(cluster, &["on runc, with containerd's shim", "failed on Isopod's", "failed on crun"]);
    start_pod(&namespace, "on-containerds");
    restart_and_delete(&namespace, "on-isopods");

    kill_server(cluster);
    up_on_runc(cluster);
    assert_status(cluster, &["with Isopod's shim"]);
    restart_and_delete(&namespace, "on-containerds");
}

pub fn pods_outlive_an_update_of_containerd(cluster: &Cluster) {
    let namespace = cluster.namespace("updated-containerd");
    let programs = cluster.directory.join("updated-programs");
    std::fs::create_dir(&programs).unwrap();
    let running = || read_pid(&cluster.run_dir().join("containerd/containerd.pid"));
    let program_of = |pid: Pid| std::fs::read_link(format!("/proc/{pid}/exe"));
    let whole = std::fs::read(program_of(running()).unwrap()).unwrap();
    let program = programs.join("containerd");
    start_pod(&namespace, "app");
    let first = running();

    atomic_file::write(&program, &whole[..whole.len() / 8], 0o755).unwrap();
    kill_server(cluster);
    output(cluster.isopod("up", &[]).env("PATH", path_with(&[&programs])));
    assert_eq!(running(), first, "a broken program must not replace the running one");

    atomic_file::write(&program, &whole, 0o755).unwrap();
    until("the new containerd", || {
        let pid = std::fs::read_to_string(cluster.run_dir().join("containerd/containerd.pid")).ok()?;
        (program_of(Pid::from_raw(pid.trim().parse().ok()?)).ok()? == program).then_some(())
    });
    until("an answer of the runtime", || {
        let exec = namespace.kubectl_command(&["exec", "app", "--", "true"]).output().unwrap();
        exec.status.success().then_some(())
    });
    restart_and_delete(&namespace, "app");
}

pub fn up_waits_for_the_runtime_without_a_pod_network(cluster: &Cluster) {
    output(&mut cluster.isopod("up", &["--disable=flannel,network-policy".as_ref()]));

    // The node records this after its trial pod.
    assert!(cluster.run_dir().join("containerd/choice.json").exists());
    output(&mut cluster.isopod("images", &["import".as_ref(), cluster.image("busybox.tar").as_os_str()]));
}

pub fn a_pod_leaves_a_runtime_that_is_gone_when_its_container_exits(cluster: &Cluster) {
    let namespace = cluster.namespace("lost-runtime");
    let programs = cluster.directory.join("passing-runtimes");
    std::fs::create_dir(&programs).unwrap();
    atomic_file::write(&programs.join("crun"), "#!/bin/sh\nexec runc \"$@\"\n", 0o755).unwrap();
    let path = path_with(&[&programs]);

    kill_server(cluster);
    output(cluster.isopod("up", &["--default-runtime=crun".as_ref()]).env("PATH", path));
    assert_status(cluster, &["run on crun"]);
    start_pod(&namespace, "app");

    kill_server(cluster);
    up_on_runc(cluster);
    std::fs::remove_file(programs.join("crun")).unwrap();
    assert_eq!(container_field(&namespace, "app", "restartCount"), "0");

    kill(first_process(&bundle(cluster, &namespace, "app")), Signal::SIGKILL).unwrap();
    await_restart(&namespace, "app");
    assert_eq!(namespace.exec("app", "hostname").trim(), "app");
}

pub fn a_container_never_runs_beside_its_successor(cluster: &Cluster) {
    let namespace = cluster.namespace("forgotten");
    start_pod(&namespace, "kept");
    start_pod(&namespace, "lost");
    let lost = bundle(cluster, &namespace, "lost");
    let process = first_process(&lost);

    // A starting containerd forgets a container whose shim has no file. Only the usual file can be restored.
    std::fs::write(lost.join("shim-binary-path"), "/missing").unwrap();
    std::fs::remove_file(cluster.data_dir().join("containerd/bin/containerd-shim-isopod-v2")).unwrap();
    kill(read_pid(&cluster.run_dir().join("containerd/containerd.pid")), Signal::SIGKILL).unwrap();

    await_restart(&namespace, "lost");
    assert!(kill(process, None).is_err(), "the first container still runs");
    restart_and_delete(&namespace, "kept");
}

pub fn probes_and_hooks_do_not_wait_for_their_children(cluster: &Cluster) {
    let namespace = cluster.namespace("probe-children");
    let probe = "[ -e /hung ] || { touch /hung; sleep 777; exit 1; }; sleep 888 &";
    let pod = serde_json::json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "app"}, "spec": {
        "terminationGracePeriodSeconds": 1,
        "containers": [{"name": "app", "image": BUSYBOX, "command": ["sleep", "1000"],
            "lifecycle": {"postStart": {"exec": {"command": ["sh", "-c", "sleep 999 &"]}}},
            "readinessProbe": {"exec": {"command": ["sh", "-c", probe]}, "timeoutSeconds": 3}}]}});
    namespace.apply(&pod.to_string());
    namespace.wait("condition=Ready", "pod/app");

    let commands = namespace.exec("app", "cat /proc/[0-9]*/cmdline; true");
    assert_eq!(["777", "888", "999"].map(|seconds| commands.contains(seconds)), [false, true, true]);
}

/// `up` remembers the runtime that it was given before.
fn up_on_runc(cluster: &Cluster) {
    output(
        &mut cluster
            .isopod("up", &["--default-runtime=runc".as_ref(), "--kubelet-arg=max-pods=107".as_ref()]),
    );
}

fn container_field(namespace: &Namespace<'_>, pod: &str, path: &str) -> String {
    namespace.field(&format!("pod/{pod}"), &format!("{{.status.containerStatuses[0].{path}}}"))
}

fn await_restart(namespace: &Namespace<'_>, pod: &str) {
    let field = |path| container_field(namespace, pod, path);
    until("the container's restart", || {
        (field("restartCount") != "0" && field("ready") == "true").then_some(())
    });
}

fn bundle(cluster: &Cluster, namespace: &Namespace<'_>, pod: &str) -> PathBuf {
    let id = container_field(namespace, pod, "containerID");
    let bundles = cluster.run_dir().join("containerd/state/io.containerd.runtime.v2.task/k8s.io");
    bundles.join(id.trim_start_matches("containerd://"))
}

fn first_process(bundle: &Path) -> Pid {
    read_pid(&bundle.join("init.pid"))
}

fn read_pid(file: &Path) -> Pid {
    Pid::from_raw(std::fs::read_to_string(file).unwrap().trim().parse().unwrap())
}

fn assert_status(cluster: &Cluster, phrases: &[&str]) {
    let status = output(cluster.isopod("status", &[]).arg("--verbose"));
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
    let field = |path: &str| container_field(namespace, name, path);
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
