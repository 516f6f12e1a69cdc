//! Whole data directories as earlier releases left them when they were killed. They are never written anew: a new
//! layout gets a new archive. Their keys protect nothing.
//!
//! Each cluster got the secret `before-snapshot`, then a snapshot on its first server, then the secret `after-snapshot`.
//! The archives without a version in their name are of 0.1.0. `earliest-data` is of its first build, which had store
//! format 2 but no such snapshots. The others lack containerd's directory and the backups' repository.

use std::path::Path;
use std::time::Duration;

use crate::cluster::Cluster;
use crate::sandbox::Sandbox;
use crate::waiting::until;
use crate::writer::{self, SECRETS};

struct Archive {
    name: &'static str,
    /// The machines that it is of.
    servers: &'static [usize],
    store_format: &'static str,
    /// Whether the server was a node with the applications of [`WORK`].
    has_work: bool,
}

const ARCHIVES: [Archive; 5] = [
    Archive { name: "earliest-data", servers: &[3], store_format: "2", has_work: false },
    Archive { name: "single-server-data", servers: &[3], store_format: "2", has_work: false },
    Archive { name: "three-servers-data", servers: &[0, 1, 2], store_format: "3", has_work: false },
    Archive { name: "data-of-0.6.0", servers: &[3], store_format: "2", has_work: true },
    Archive { name: "data-of-0.7.0", servers: &[3], store_format: "2", has_work: true },
];

/// What was last done to the application `blog` in a namespace, as its list of changes must show it.
struct Work {
    namespace: &'static str,
    state: &'static str,
    details: &'static str,
}

/// The commands of the unfinished ones were killed before the snapshot.
const WORK: [Work; 4] = [
    Work { namespace: "restored", state: "done", details: "restore of restored/data" },
    Work { namespace: "restoring", state: "unfinished", details: "restore of restoring/data" },
    Work { namespace: "updated", state: "done", details: "update" },
    Work { namespace: "updating", state: "unfinished", details: "update" },
];

/// Whether all open.
pub fn run(sandbox: &Sandbox, program: &Path) -> bool {
    ARCHIVES.iter().all(|archive| {
        let name = archive.name.replace('.', "-");
        let mut cluster = Cluster::new(sandbox, &name, program, archive.has_work, Duration::from_millis(200));
        let outcome = cluster.attempt(&name, |cluster| open(cluster, archive));
        outcome.inspect_err(|report| println!("{name}: {report}")).is_ok()
    })
}

fn open(cluster: &mut Cluster, &Archive { name, servers, store_format, has_work }: &Archive) {
    let archive = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("tests/released/{name}.tar.gz"));
    let archive = flate2::read::GzDecoder::new(std::fs::File::open(archive).expect("open the archive"));
    tar::Archive::new(archive).unpack(&cluster.directory).expect("unpack the archive");
    for at in servers {
        cluster.machines[*at]
            .sh(&format!("cp -aT '{}/data' /var/lib/isopod", cluster.machines[*at].home.display()));
    }

    let first = servers[0];
    let [version, ca, snapshots] =
        ["etcd/VERSION", "pki/ca.key", "snapshots"].map(|f| cluster.machines[first].data(f));
    let read = |path: &Path| std::fs::read_to_string(path).expect("read a file of the archive");
    assert!(read(&version).starts_with(store_format));
    let old_ca = read(&ca);
    let snapshot = (name != "earliest-data")
        .then(|| std::fs::read_dir(snapshots).unwrap().next().expect("a snapshot").unwrap().path());

    let commands: Vec<_> = servers.iter().map(|at| cluster.start(*at, "up")).collect();
    for command in commands {
        cluster.finish(command).unwrap_or_else(|why| panic!("{why}"));
    }
    if servers.len() > 1 {
        cluster.members = servers.to_vec();
        cluster.assert_whole();
    }
    cluster.writer.await_write();
    for at in servers {
        assert_eq!(lost(cluster, *at), "");
    }
    if has_work {
        assert_work_is_listed(cluster, first);
    }

    assert_eq!(read(&ca), old_ca, "the cluster has another CA");
    let Some(snapshot) = snapshot else { return };

    for at in servers {
        cluster.run(*at, "down");
    }
    cluster.run(first, &format!("snapshot restore --force {}", snapshot.display()));
    cluster.run(first, "up");
    assert_eq!(lost(cluster, first), "after-snapshot");
    if has_work {
        assert_work_is_listed(cluster, first);
    }
    cluster.writer.await_write();
    cluster.writer.assert_revisions_rose();
    assert_eq!(read(&ca), old_ca, "the cluster has another CA");
}

fn assert_work_is_listed(cluster: &Cluster, at: usize) {
    for Work { namespace, state, details } in WORK {
        let list = cluster.run(at, &format!("history -n {namespace} blog --list"));
        let listed: Vec<&str> = list.lines().filter(|line| line.contains(&format!("  {details}"))).collect();

        let [change] = listed[..] else { panic!("{namespace} has not exactly one {details}:\n{list}") };
        assert_eq!(change.split_whitespace().nth(2), Some(state), "{list}");
    }
}

/// Which of the two secrets a server lacks.
fn lost(cluster: &Cluster, at: usize) -> String {
    let secrets = ["before-snapshot", "after-snapshot"].map(String::from);
    let list = until("the list of secrets", || cluster.api.get(at, SECRETS));
    writer::lost(&secrets, &list).into_iter().cloned().collect::<Vec<String>>().join(" ")
}
