use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use nix::sched::{CloneFlags, unshare};
use nix::sys::signal::Signal;
use nix::sys::wait::{WaitStatus, waitpid};
use nix::unistd::{Pid, gettid};
use serde_json::{Value, json};
use tempfile::TempDir;

use super::*;

/// A sandbox's bundle in the shape that containerd gives it, for a pod in the host's network.
struct Bundle {
    directory: TempDir,
    id: String,
    spec: Value,
    /// Holds the pod's network namespace until it is dropped.
    network: Option<std::sync::mpsc::Sender<()>>,
}

impl Bundle {
    fn new() -> Bundle {
        let directory = TempDir::with_prefix("isopod-test-").unwrap();
        let id = directory.path().file_name().unwrap().to_str().unwrap().to_owned();

        // A copy, because the forks of other tests can inherit the original while it is open for writing.
        let original = directory.path().join("program");
        fs::write(&original, pause_program::program().unwrap()).unwrap();
        output(Command::new("install").arg("-D").arg(original).arg(directory.path().join("rootfs/pause")));

        let capabilities = ["CAP_CHOWN", "CAP_KILL"];
        let spec = json!({
            "ociVersion": "1.0.2-dev",
            "process": {
                "user": {"uid": 65535, "gid": 65534, "additionalGids": [7, 2000]},
                "args": ["/pause"], "env": ["PATH=/bin"], "cwd": "/", "noNewPrivileges": true, "oomScoreAdj": 900,
                "capabilities": {"bounding": capabilities, "effective": capabilities, "permitted": capabilities},
                "rlimits": [{"type": "RLIMIT_NOFILE", "soft": 512, "hard": 512}],
            },
            "root": {"path": "rootfs", "readonly": true},
            "hostname": "web-0",
            "mounts": [
                {"destination": "/proc", "type": "proc", "source": "proc"},
                {"destination": "/dev", "type": "tmpfs", "source": "tmpfs"},
            ],
            "annotations": {"io.kubernetes.cri.container-type": "sandbox"},
            "linux": {
                "sysctl": {"kernel.msgmax": "4321", "kernel.domainname": "pods"},
                "resources": {"devices": [{"allow": false, "access": "rwm"}], "cpu": {"shares": 2}},
                "cgroupsPath": format!("/{id}"),
                "namespaces": [{"type": "pid"}, {"type": "ipc"}, {"type": "uts"}, {"type": "mount"}],
                "seccomp": {"defaultAction": "SCMP_ACT_ALLOW",
                    "syscalls": [{"names": ["reboot"], "action": "SCMP_ACT_ERRNO"}]},
                "maskedPaths": ["/proc/kcore"], "readonlyPaths": ["/proc/sys"],
            },
        });
        Bundle { directory, id, spec, network: None }
    }

    fn with_network() -> Bundle {
        let (holder, released) = std::sync::mpsc::channel();
        let (report, thread) = std::sync::mpsc::channel();
        std::thread::spawn(move || {
            unshare(CloneFlags::CLONE_NEWNET).unwrap();
            report.send(gettid()).unwrap();
            let _ = released.recv();
        });

        let mut bundle = Bundle::new();
        let network = json!({"type": "network", "path": format!("/proc/{}/ns/net", thread.recv().unwrap())});
        bundle.spec["linux"]["namespaces"].as_array_mut().unwrap().push(network);
        bundle.spec["linux"]["sysctl"]["net.ipv4.ip_unprivileged_port_start"] = json!("77");
        bundle.network = Some(holder);
        bundle
    }

    fn path(&self) -> &Path {
        self.directory.path()
    }

    fn plan(&self, spec: &Value) -> Result<Plan, String> {
        Plan::new(spec.to_string().as_bytes(), self.path(), &self.id, false)
    }

    fn cgroup(&self) -> Cgroup {
        Cgroup::at(&self.id).unwrap()
    }

    fn create(&self) -> Outcome {
        fs::write(self.path().join("config.json"), self.spec.to_string()).unwrap();
        create(self.path(), &self.id, false).unwrap()
    }

    fn start(&self) -> i32 {
        match self.create() {
            Outcome::Started(pid) => await_waiting(pid),
            other => panic!("{other:?}"),
        }
    }

    fn start_with_runc(&self) -> i32 {
        fs::write(self.path().join("config.json"), self.spec.to_string()).unwrap();
        let mut runc = Command::new("runc");
        runc.args(["--root", "state", "--log", "log", "run", "--detach", "--pid-file", "pid", &self.id]);
        runc.current_dir(self.path()).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());

        let read = |name| fs::read_to_string(self.path().join(name)).unwrap();
        assert!(runc.status().unwrap().success(), "{}", read("log"));
        await_waiting(read("pid").parse().unwrap())
    }
}

impl Drop for Bundle {
    fn drop(&mut self) {
        let _ = Cgroup::at(&self.id).and_then(|cgroup| cgroup.destroy());
    }
}

fn output(command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

fn proc_file(pid: i32, name: &str) -> String {
    fs::read_to_string(format!("/proc/{pid}/{name}")).unwrap()
}

fn status(pid: i32, key: &str) -> String {
    let text = proc_file(pid, "status");
    text.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix(":\t")).unwrap().to_owned()
}

fn await_waiting(pid: i32) -> i32 {
    let deadline = Instant::now() + Duration::from_secs(60);
    while !proc_file(pid, "stat").contains("(pause) S") {
        assert!(Instant::now() < deadline, "{}", proc_file(pid, "stat"));
        std::thread::sleep(Duration::from_millis(10));
    }
    pid
}

/// What must be the same whoever started the process.
fn describe(pid: i32, bundle: &Bundle) -> Vec<String> {
    let keys = ["Umask", "Uid", "Gid", "Groups", "SigCgt", "NoNewPrivs", "Seccomp"];
    let mut facts = keys.map(|key| format!("{key}: {}", status(pid, key))).to_vec();
    facts.extend(["NSpid", "NSsid"].map(|key| format!("{key} is 1: {}", status(pid, key).ends_with("\t1"))));
    facts.extend(["limits", "oom_score_adj", "cmdline"].map(|name| proc_file(pid, name)));

    // runc leaves out the controllers that it does not know.
    let cgroups = proc_file(pid, "cgroup").replace(&bundle.id, "ID");
    facts.extend(cgroups.lines().filter(|line| !line.contains(":misc:")).map(str::to_owned));
    for file in ["cpu/ID/cpu.shares", "ID/cpu.weight"] {
        facts.extend(fs::read_to_string(Path::new("/sys/fs/cgroup").join(file.replace("ID", &bundle.id))));
    }

    for kind in ["cgroup", "ipc", "mnt", "net", "pid", "user", "uts"] {
        let link = |process: &str| fs::read_link(format!("/proc/{process}/ns/{kind}")).unwrap();
        facts.push(format!("shares {kind}: {}", link(&pid.to_string()) == link("self")));
    }
    let mut inside = Command::new("nsenter");
    inside
        .args(["--net", "--ipc", "--uts", "--target", &pid.to_string(), "cat"])
        .current_dir("/proc/sys/kernel");
    facts.push(output(inside.args([
        "hostname",
        "domainname",
        "msgmax",
        "../net/ipv4/ip_unprivileged_port_start",
    ])));
    facts
}

#[test]
fn the_process_is_at_least_as_confined_as_under_runc() {
    if !(prerequisites::root() && prerequisites::program("runc")) {
        return;
    }
    for (uid, make) in [(65535, Bundle::with_network as fn() -> Bundle), (0, Bundle::new)] {
        let [own, reference] = [make(), make()].map(|mut bundle| {
            bundle.spec["process"]["user"]["uid"] = json!(uid);
            bundle
        });
        let _inheritable = nix::unistd::dup(fs::File::open("/dev/null").unwrap()).unwrap();
        let pid = own.start();
        assert_eq!(describe(pid, &own), describe(reference.start_with_runc(), &reference));

        // runc passes on the signals that its caller has blocked, so it is no reference for those.
        for set in ["SigBlk", "CapInh", "CapPrm", "CapEff", "CapBnd", "CapAmb"] {
            assert_eq!(status(pid, set), "0000000000000000", "{set}");
        }
        let count = |name| fs::read_dir(format!("/proc/{pid}/{name}")).unwrap().count();
        assert_eq!(["fd", "root", "cwd", "root/.."].map(count), [0, 1, 1, 1]);
        assert_eq!(fs::read(format!("/proc/{pid}/exe")).ok(), pause_program::program());
        assert_eq!(proc_file(pid, "environ"), "");
        let mounts = proc_file(pid, "mountinfo");
        assert!(mounts.lines().count() == 1 && mounts.contains("/rootfs / ro,nosuid,nodev"), "{mounts}");
    }
}

#[test]
fn the_bundle_alone_suffices_to_clean_up() {
    if !prerequisites::root() {
        return;
    }
    let bundle = Bundle::new();
    assert!(!clean_up(bundle.path()).unwrap());
    let pid = Pid::from_raw(bundle.start());
    let record = bundle.path().join("pause-cgroup");
    let whole = format!("/{}\n", bundle.id);
    assert_eq!(fs::read_to_string(&record).unwrap(), whole);

    fs::write(&record, whole.trim_end()).unwrap();
    assert!(clean_up(bundle.path()).unwrap());
    assert!(bundle.cgroup().exists(), "a truncated record was followed");

    fs::write(&record, whole).unwrap();
    for _ in 0..2 {
        assert!(clean_up(bundle.path()).unwrap());
        assert!(!bundle.cgroup().exists());
    }
    assert_eq!(waitpid(pid, None), Ok(WaitStatus::Signaled(pid, Signal::SIGKILL, false)));
}

#[test]
fn a_failed_start_names_its_step_and_leaves_nothing() {
    if !prerequisites::root() {
        return;
    }
    let mut bad_value = Bundle::new();
    bad_value.spec["linux"]["sysctl"]["kernel.msgmax"] = json!("many");
    let bad_mode = Bundle::new();
    fs::set_permissions(bad_mode.path().join("rootfs/pause"), fs::Permissions::from_mode(0o644)).unwrap();

    for (bundle, expected) in
        [(bad_value, "kernel/msgmax: Invalid argument"), (bad_mode, "program: Permission denied")]
    {
        let outcome = bundle.create();
        std::assert_matches!(&outcome, Outcome::Failed(error) if error.to_string().contains(expected));
        assert!(!bundle.cgroup().exists());
        assert!(!clean_up(bundle.path()).unwrap());
    }
}

#[test]
fn the_filter_kills_any_other_program() {
    let filter = filter::instructions();
    let mut command = Command::new("/bin/true");
    // SAFETY: the closure only makes system calls.
    unsafe {
        command.pre_exec(move || {
            nix::sys::resource::setrlimit(nix::sys::resource::Resource::RLIMIT_CORE, 0, 0)?;
            Ok(process::install_filter(&filter)?)
        });
    }
    assert_eq!(command.status().unwrap().signal(), Some(libc::SIGSYS));
}

#[test]
fn whatever_is_unusual_is_left_to_the_runtime() {
    let bundle = Bundle::new();
    assert_eq!(bundle.plan(&bundle.spec).err(), None);

    let cases = [
        ("", "hooks", json!({}), "hooks"),
        ("/process", "selinuxLabel", json!("a"), "selinuxLabel"),
        ("/process", "apparmorProfile", json!("a"), "apparmorProfile"),
        ("/process", "terminal", json!(true), "terminal"),
        ("/process", "args", json!(["/bin/sh"]), "command"),
        ("/process/user", "uid", json!(u32::MAX), "user"),
        ("/process/rlimits/0", "type", json!("RLIMIT_NEW"), "limit"),
        ("/root", "readonly", json!(false), "root"),
        ("/mounts/0", "destination", json!("/pause"), "mount"),
        ("/annotations", "io.kubernetes.cri.container-type", json!("container"), "container type"),
        ("/annotations", "isopod.io/shared-process-namespace", json!("true"), "annotation"),
        ("/linux", "mountLabel", json!("a"), "mountLabel"),
        ("/linux", "uidMappings", json!([]), "uidMappings"),
        ("/linux", "cgroupsPath", json!("/shared"), "cgroup path"),
        ("/linux", "cgroupsPath", json!(format!("/../{}", bundle.id)), "cgroup path"),
        ("/linux", "cgroupsPath", json!(format!("a.slice:b:{}", bundle.id)), "cgroup path"),
        ("/linux/resources", "memory", json!({"limit": 1}), "memory"),
        ("/linux/namespaces/0", "type", json!("user"), "user namespace"),
        ("/linux/namespaces/0", "path", json!("/a"), "pid namespace"),
        ("/linux/namespaces/0", "type", json!("cgroup"), "host namespace"),
        ("/linux/namespaces/1", "type", json!("cgroup"), "sysctl kernel.msgmax"),
        ("/linux/namespaces/2", "type", json!("cgroup"), "hostname"),
        ("/linux/sysctl", "net.ipv4.ip_forward", json!("1"), "sysctl"),
        ("/linux/sysctl", "kernel.hostname", json!("a"), "sysctl"),
        ("/linux/sysctl", "vm.swappiness", json!("1"), "sysctl"),
        ("/linux/sysctl", "fs.mqueue.a/b", json!("1"), "sysctl"),
        ("/linux/seccomp", "defaultAction", json!("SCMP_ACT_ERRNO"), "seccomp"),
        ("/linux/seccomp/syscalls/0", "names", json!(["execve"]), "seccomp"),
    ];
    for (object, key, value, expected) in cases {
        let mut spec = bundle.spec.clone();
        spec.pointer_mut(object).unwrap()[key] = value;
        let reason = bundle.plan(&spec).err().unwrap_or_default();
        assert!(reason.contains(expected), "{object}/{key}: {reason:?}");
    }

    let mut spec = bundle.spec.clone();
    spec["linux"]["namespaces"][1] = json!({"type": "network", "path": "/proc/self/ns/net"});
    spec["linux"]["sysctl"] = json!({"net.ipv4.ip_forward": "1"});
    assert_eq!(bundle.plan(&spec).err().unwrap(), "unsupported sysctl net.ipv4.ip_forward");

    fs::write(bundle.path().join("rootfs/pause"), vec![0; pause_program::program().unwrap().len()]).unwrap();
    assert!(bundle.plan(&bundle.spec).err().unwrap().contains("pause program"));
}
