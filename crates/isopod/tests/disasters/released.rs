//! Whole data directories as Isopod 0.1.0 left them when it was killed. They are never written anew: a new layout gets
//! a new archive. Their keys protect nothing.
//!
//! Each cluster got the secret `before-snapshot`, then a snapshot on its first server, then the secret `after-snapshot`.
//! `earliest-data` is of the first build of 0.1.0, which had store format 2 but no such snapshots.

use std::path::Path;
use std::time::Duration;

use crate::cluster::Cluster;
use crate::sandbox::Sandbox;
use crate::waiting::until;
use crate::writer::{self, SECRETS};

/// The archive, the machines that it is of, and the format of their stores.
const ARCHIVES: [(&str, &[usize], &str); 3] = [
    ("earliest-data", &[3], "2"),
    ("single-server-data", &[3], "2"),
    ("three-servers-data", &[0, 1, 2], "3"),
];

/// Whether all open.
pub fn run(sandbox: &Sandbox, program: &Path) -> bool {
    ARCHIVES.into_iter().all(|(name, servers, format)| {
        let mut cluster = Cluster::new(sandbox, name, program, false, Duration::from_millis(200));
        let outcome = cluster.attempt(name, |cluster| open(cluster, name, servers, format));
        outcome.inspect_err(|report| println!("{name}: {report}")).is_ok()
    })
}

fn open(cluster: &mut Cluster, name: &str, servers: &[usize], format: &str) {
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
    assert!(read(&version).starts_with(format));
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

    assert_eq!(read(&ca), old_ca, "the cluster has another CA");
    let Some(snapshot) = snapshot else { return };

    for at in servers {
        cluster.run(*at, "down");
    }
    cluster.run(first, &format!("snapshot restore --force {}", snapshot.display()));
    cluster.run(first, "up");
    assert_eq!(lost(cluster, first), "after-snapshot");
    cluster.writer.await_write();
    cluster.writer.assert_revisions_rose();
    assert_eq!(read(&ca), old_ca, "the cluster has another CA");
}

/// Which of the two secrets a server lacks.
fn lost(cluster: &Cluster, at: usize) -> String {
    let secrets = ["before-snapshot", "after-snapshot"].map(String::from);
    let list = until("the list of secrets", || cluster.api.get(at, SECRETS));
    writer::lost(&secrets, &list).into_iter().cloned().collect::<Vec<String>>().join(" ")
}
