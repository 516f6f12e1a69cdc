//! A node on a machine with 460 MiB of memory, imitated by a `/proc/meminfo` that follows the pods' cgroup.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use nix::mount::{MsFlags, mount};

use crate::cluster::{BUSYBOX, Cluster, until};

/// What the machine has available without pods, in KiB.
const ROOM: u64 = 260 << 10;

pub fn a_hungry_pod_is_killed_and_a_larger_application_is_not(cluster: &Cluster) {
    let path = cluster.directory.join("meminfo");
    let meminfo = File::create(&path).unwrap();
    let update = || {
        let available = ROOM.saturating_sub(used_by_pods(cluster));
        meminfo
            .write_all_at(format!("MemTotal: 471040 kB\nMemAvailable: {available:9} kB\n").as_bytes(), 0)
            .unwrap();
    };
    update();
    mount(Some(&path), "/proc/meminfo", None::<&str>, MsFlags::MS_BIND, None::<&str>).unwrap();

    std::thread::scope(|scope| {
        let (_running, ended) = mpsc::channel::<()>();
        scope.spawn(move || {
            while ended.recv_timeout(Duration::from_millis(50)) == Err(RecvTimeoutError::Timeout) {
                update();
            }
        });
        run_pods(cluster);
    });
}

fn run_pods(cluster: &Cluster) {
    cluster.start(&["busybox.tar"]);
    assert_eq!(cluster.kubectl("get node node-1 -o jsonpath={.status.allocatable.memory}"), "360Mi");

    let namespace = cluster.namespace("small");
    let run = |name: &str, mebibytes: u32| {
        namespace.apply(&format!(
            "{{apiVersion: v1, kind: Pod, metadata: {{name: {name}}}, spec: {{restartPolicy: Never, containers: [{{name: c, \
             image: '{BUSYBOX}', command: [awk, 'BEGIN {{s = 1; for (i = 0; i < 20; i++) s = s s; \
             for (i = 0; i < {mebibytes}; i++) a[i] = s i; system(\"sleep 900\")}}']}}]}}}}"
        ))
    };
    run("application", 120);
    until("the application's growth", || (used_by_pods(cluster) > 120 << 10).then_some(()));

    run("hungry", 400);
    namespace.wait("jsonpath={.status.containerStatuses[0].state.terminated.reason}=OOMKilled", "pod/hungry");
    assert_eq!(namespace.field("pod/application", "{.status.phase}"), "Running");
    assert!(used_by_pods(cluster) > 120 << 10);
}

/// The pods' anonymous memory, in KiB.
fn used_by_pods(cluster: &Cluster) -> u64 {
    let stat =
        cluster.cgroups().iter().find_map(|root| fs::read_to_string(root.join("kubepods/memory.stat")).ok());
    let stat = stat.unwrap_or_default();
    let bytes = stat.lines().find_map(|line| line.strip_prefix("total_rss ").or(line.strip_prefix("anon ")));
    bytes.map_or(0, |bytes| bytes.parse::<u64>().unwrap() >> 10)
}
