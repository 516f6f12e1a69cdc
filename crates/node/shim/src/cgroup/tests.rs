use std::fs::{self, File};
use std::io::Write;
use std::os::fd::AsFd;
use std::process::{Child, Command, Stdio};

use nix::poll::{PollFd, PollFlags, poll};
use prost::encoding::{WireType, decode_key, decode_varint};
use tempfile::TempDir;

use super::oom::{KillsV1, KillsV2, drain_changes, watch_changes};
use super::systemd::Scope;
use super::*;

fn tree(files: &[(&str, &str)]) -> TempDir {
    let root = tempfile::tempdir().unwrap();
    for (name, text) in files {
        let path = root.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }
    root
}

/// The first value at a path of field numbers, such as `2.7.1`.
fn field(mut message: &[u8], path: &str) -> Option<String> {
    let (first, rest) = path.split_once('.').unwrap_or((path, ""));
    while !message.is_empty() {
        let (number, wire_type) = decode_key(&mut message).unwrap();
        let is_chosen = number.to_string() == first;
        let value = match wire_type {
            WireType::Varint => decode_varint(&mut message).unwrap().to_string(),
            WireType::SixtyFourBit => prost::bytes::Buf::get_f64_le(&mut message).to_string(),
            _ => {
                let length = decode_varint(&mut message).unwrap() as usize;
                let inner = message.split_off(..length).unwrap();
                if is_chosen && !rest.is_empty() {
                    return field(inner, rest);
                }
                String::from_utf8_lossy(inner).into_owned()
            }
        };
        if is_chosen {
            return Some(value);
        }
    }
    None
}

/// `expected` has words of the form `PATH=VALUE`, where `-` is an absent field.
fn assert_fields(message: &[u8], expected: &str) {
    for (path, value) in expected.split_whitespace().map(|word| word.split_once('=').unwrap()) {
        assert_eq!(field(message, path).as_deref().unwrap_or("-"), value, "field {path}");
    }
}

#[test]
fn hybrid_hierarchies_are_found_by_name() {
    let root =
        tree(&[("cpu,cpuacct/cgroup.procs", ""), ("systemd/cgroup.procs", ""), ("unified/cgroup.procs", "")]);
    let memberships = "4:rdma:/\n3:cpu,cpuacct:/pod/a:b\n1:name=systemd:/x\n0::/y\n";
    let mut cgroup = Cgroup::locate(root.path(), memberships, None).unwrap();

    let paths: Vec<PathBuf> = cgroup.directories.iter().map(|directory| directory.path.clone()).collect();
    assert_eq!(paths, ["cpu,cpuacct/pod/a:b", "systemd/x", "unified/y"].map(|path| root.path().join(path)));
    assert!(!cgroup.is_unified());
    assert!(Cgroup::locate(root.path(), memberships, Some("/a/../../b")).is_err());

    let table = format!("9 8 0:3 /pod {}/cpu,cpuacct rw - cgroup", root.path().display());
    cgroup.strip_mount_roots(&mounts::MountTable(table.into()));
    assert_eq!(cgroup.controller("cpuacct").unwrap(), root.path().join("cpu,cpuacct/a:b"));
}

#[test]
fn version_2_statistics_have_containerds_field_numbers() {
    let pressure =
        "some avg10=1.50 avg60=0.25 avg300=0.75 total=9\nfull avg10=0.00 avg60=0.00 avg300=0.00 total=8\n";
    let root = tree(&[
        ("cgroup.controllers", ""),
        ("cgroup.procs", ""),
        ("c/pids.current", "3\n"),
        ("c/pids.max", "max\n"),
        ("c/cpu.stat", "usage_usec 30\nuser_usec 20\nsystem_usec 10\nthrottled_usec 6\nburst_usec 7\n"),
        ("c/cpu.pressure", pressure),
        ("c/memory.pressure", pressure),
        ("c/memory.stat", "anon_thp 10\nanon 1\ninactive_file 13\npgmajfault 19\nthp_collapse_alloc 31\n"),
        ("c/memory.current", "32\n"),
        ("c/memory.swap.max", "35\n"),
        ("c/memory.peak", "36\n"),
        ("c/memory.events", "low 0\nhigh 0\nmax 3\noom 4\noom_kill 5\n"),
        ("c/io.stat", "8:16 rbytes=3 wbytes=4 rios=5 wios=6 dbytes=0 dios=0\n"),
        ("c/rdma.max", "mlx0 hca_handle=2 hca_object=max\n"),
        ("c/hugetlb.1GB.rsvd.current", "9\n"),
        ("c/hugetlb.2MB.current", "1\n"),
        ("c/hugetlb.2MB.events", "max 4\n"),
    ]);
    let cgroup = Cgroup::locate(root.path(), "1:net_cls:/\n0::/c\n", None).unwrap();

    let (type_url, metrics) = cgroup.stats().unwrap();
    assert_eq!(type_url, "io.containerd.cgroups.v2.Metrics");
    assert_fields(
        &metrics,
        "1.1=3 1.2=18446744073709551615 2.1=30 2.2=20 2.3=10 2.6=6 2.9=7 2.7.1.1=1.5 2.7.1.3=0.75 2.7.2.4=8
         4.1=1 4.10=10 4.13=13 4.19=19 4.31=31 4.32=32 4.35=35 4.36=36 4.38.1.4=9 5.2.1=mlx0 5.2.3=4294967295
         6.1.1=8 6.1.2=16 6.1.3=3 6.1.6=6 6.2=- 7.1=1 7.3=2MB 7.4=4 8.4=4 8.5=5",
    );

    fs::remove_dir_all(root.path().join("c")).unwrap();
    assert_fields(&cgroup.stats().unwrap().1, "4.32=- 8=-");
}

#[test]
fn version_1_statistics_have_containerds_field_numbers() {
    let root = tree(&[
        ("cpu/cgroup.procs", ""),
        ("cpu/pids.current", "3\n"),
        ("cpu/pids.max", "max\n"),
        ("cpu/cpuacct.usage", "99\n"),
        ("cpu/cpuacct.stat", "user 2\nsystem 1\n"),
        ("cpu/cpuacct.usage_percpu", "65 66 \n"),
        ("cpu/cpu.stat", "nr_periods 1\nnr_throttled 2\nthrottled_time 3\n"),
        ("cpu/memory.stat", "rss 2\nhierarchical_memsw_limit 17\ntotal_rss 19\ntotal_inactive_file 30\n"),
        ("cpu/memory.usage_in_bytes", "33\n"),
        ("cpu/memory.memsw.limit_in_bytes", "34\n"),
        ("cpu/memory.kmem.tcp.failcnt", "36\n"),
        ("cpu/memory.oom_control", "oom_kill_disable 0\nunder_oom 0\noom_kill 2\n"),
        ("cpu/blkio.io_serviced_recursive", "Total 0\n"),
        ("cpu/blkio.throttle.io_serviced", "8:16 Read 5\nTotal 5\n"),
        ("cpu/hugetlb.2MB.usage_in_bytes", "1\n"),
    ]);
    let cgroup = Cgroup::locate(root.path(), "1:cpu,cpuacct,memory,pids,blkio,hugetlb:/\n", None).unwrap();

    let (type_url, metrics) = cgroup.stats().unwrap();
    assert_eq!(type_url, "io.containerd.cgroups.v1.Metrics");
    assert_fields(
        &metrics,
        "1.1=1 1.4=2MB 2.1=3 2.2=- 3.1.1=99 3.1.2=10000000 3.1.3=20000000 3.1.4=AB 3.2.3=3 4.2=2 4.17=17 4.19=19
         4.30=30 4.33.2=33 4.34.1=34 4.36.4=36 5.1=- 5.2.1=Read 5.2.3=8 5.2.4=16 5.2.5=5 6=- 9.3=2",
    );
}

#[test]
fn missing_controllers_are_enabled_above_the_cgroup_only() {
    let root = tree(&[
        ("cgroup.procs", ""),
        ("cgroup.controllers", "cpuset cpu\n"),
        ("cgroup.subtree_control", "cpuset\n"),
        ("pod/cgroup.controllers", "cpuset cpu\n"),
        ("pod/cgroup.subtree_control", ""),
        ("pod/c/cgroup.controllers", "cpuset cpu\n"),
        ("pod/c/cgroup.subtree_control", ""),
        ("pod/c/cpu.weight", ""),
    ]);
    Cgroup::locate(root.path(), "0::/pod/c\n", None).unwrap().restrict().unwrap();

    let written = ["", "pod", "pod/c"]
        .map(|path| files::text(&root.path().join(path), "cgroup.subtree_control").unwrap());
    assert_eq!(written, ["cpuset\n+cpu\n", "+cpuset\n+cpu\n", ""]);
    assert_eq!(files::number(root.path(), "pod/c/cpu.weight").unwrap(), 1);
}

#[test]
fn a_kill_is_attributed_to_its_scope_after_systemd_removed_it() {
    let root = tree(&[
        ("memory.events", "oom_kill 4\n"),
        ("a.scope/container/memory.events", "oom_kill 0\n"),
        ("b.scope/memory.events", "oom_kill 0\n"),
    ]);
    let set = |file, kills| fs::write(root.path().join(file), format!("oom_kill {kills}\n")).unwrap();
    let remove = |scope| fs::remove_dir_all(root.path().join(scope)).unwrap();
    let mut watches =
        ["a.scope/container", "b.scope"].map(|path| KillsV2::new(&root.path().join(path)).unwrap());
    let mut check = || watches.each_mut().map(|watch| watch.has_new().unwrap());

    set("memory.events", 5);
    remove("a.scope");
    assert_eq!(check(), [true, false]);

    set("b.scope/memory.events", 1);
    set("memory.events", 6);
    assert_eq!(check(), [false, true]);
    assert_eq!(check(), [false, false]);

    remove("b.scope");
    assert_eq!(check(), [false, false]);
}

#[test]
fn a_full_parent_or_a_removal_is_no_kill_in_version_1() {
    let root = tree(&[
        ("memory.oom_control", "oom_kill 0\n"),
        ("memory.limit_in_bytes", "8192\n"),
        ("memory.max_usage_in_bytes", "4096\n"),
    ]);
    let mut kills = KillsV1::new(root.path());
    assert!(!kills.has_new(1).unwrap());

    fs::write(root.path().join("memory.max_usage_in_bytes"), "8192\n").unwrap();
    assert_eq!([0, 1].map(|notifications| kills.has_new(notifications).unwrap()), [false, true]);

    drop(root);
    assert_eq!([1, 2].map(|notifications| kills.has_new(notifications).unwrap()), [false, true]);
}

#[test]
fn scopes_are_named_and_requested_as_systemd_expects() {
    let scope = Scope::parse("kubepods-burstable-pod1_2.slice:cri-containerd:ab").unwrap();
    assert_eq!(
        scope.path(),
        "/kubepods.slice/kubepods-burstable.slice/kubepods-burstable-pod1_2.slice/cri-containerd-ab.scope"
    );
    let request = scope.start_request(7).unwrap();
    assert_eq!(request.get_sig(), "ssa(sv)a(sa(sv))");
    request.body.validate().unwrap();

    for odd in
        [":p:n", "-.slice:p:n", "a--b.slice:p:n", "a/b.slice:p:n", "a.slice:p:n'", "a.slice:p:n.slice", "/a"]
    {
        assert_eq!(Scope::parse(odd), None, "{odd}");
    }
}

/// A real cgroup with a shell in it that waits for commands.
struct Shell {
    cgroup: Cgroup,
    process: Child,
}

impl Shell {
    fn new() -> Shell {
        let process = Command::new("sh").stdin(Stdio::piped()).spawn().unwrap();
        let pid = process.id() as i32;
        let path = format!("/isopod-test-{pid}");
        let shell = Shell { cgroup: Cgroup::at(&path).unwrap(), process };

        assert!(join(&path, pid).is_err());
        shell.cgroup.create().unwrap();
        shell.cgroup.enable_controllers().unwrap();
        join(&path, pid).unwrap();
        assert_eq!(Cgroup::of_process(pid).unwrap(), shell.cgroup);
        shell
    }

    fn finish(&mut self, script: &str) {
        self.process.stdin.take().unwrap().write_all(script.as_bytes()).unwrap();
        self.process.wait().unwrap();
    }
}

impl Drop for Shell {
    fn drop(&mut self) {
        let _ = self.cgroup.destroy();
        let _ = self.process.wait();
    }
}

fn becomes_readable(descriptor: impl AsFd, milliseconds: u16) -> bool {
    poll(&mut [PollFd::new(descriptor.as_fd(), PollFlags::POLLIN)], milliseconds).unwrap() == 1
}

#[test]
fn a_kill_is_known_when_the_victim_has_exited() {
    if !prerequisites::root() {
        return;
    }
    let mut shell = Shell::new();
    let (directory, limit, swap) = match shell.cgroup.controller("memory") {
        Some(directory) => (directory, "memory.limit_in_bytes", "memory.swappiness"),
        None => (shell.cgroup.directories[0].path.as_path(), "memory.max", "memory.swap.max"),
    };
    files::write(directory, limit, "8M").unwrap();
    if directory.join(swap).exists() {
        files::write(directory, swap, "0").unwrap();
    }
    let mut watch = shell.cgroup.watch_oom().unwrap();
    assert!(!watch.killed().unwrap());
    assert!(!becomes_readable(&watch, 0));

    shell.finish("exec dd if=/dev/zero of=/dev/null bs=64M count=1");
    assert!(becomes_readable(&watch, 30_000));
    assert!(watch.killed().unwrap());
    assert!(!watch.killed().unwrap());
}

/// `cgroup.events` notifies as `memory.events` does, and hybrid machines have it too.
#[test]
fn a_changed_file_wakes_the_watch_and_a_removed_one_does_not_keep_it_awake() {
    if !prerequisites::root() {
        return;
    }
    let mut shell = Shell::new();
    let Some(unified) = shell.cgroup.directories.iter().find(|directory| directory.has("")) else {
        return prerequisites::kernel_lacks("a mounted cgroup hierarchy of version 2");
    };
    let watched = [File::open(unified.path.join("cgroup.events")).unwrap()];
    let epoll = watch_changes(&watched).unwrap();
    let falls_asleep = || (0..5).any(|_| drain_changes(&epoll).is_ok() && !becomes_readable(&epoll, 50));
    assert!(falls_asleep());

    shell.finish("exit");
    assert!(becomes_readable(&epoll, 30_000));
    shell.cgroup.destroy().unwrap();
    assert!(falls_asleep());
}
