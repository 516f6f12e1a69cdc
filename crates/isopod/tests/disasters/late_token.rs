//! After a restore the worker needs a new token, and the server is down just when the agent starts with it.

use std::path::Path;
use std::time::Duration;

use crate::cluster::{Cluster, WORKER};
use crate::sandbox::Sandbox;
use crate::waiting::{until, until_true};

pub fn run(sandbox: &Sandbox, program: &Path) -> bool {
    let mut cluster = Cluster::new(sandbox, "late-token", program, false, Duration::from_millis(200));
    cluster.attempt("late-token", scenario).inspect_err(|report| println!("{report}")).is_ok()
}

fn scenario(cluster: &mut Cluster) {
    let await_worker =
        |cluster: &Cluster| until("the worker's Node", || cluster.api.get(0, "/api/v1/nodes/worker"));
    cluster.run(0, "up --cluster-init");
    cluster.members.push(0);
    cluster.run(0, "snapshot save early");
    let mut snapshots = std::fs::read_dir(cluster.machines[0].data("snapshots")).unwrap();
    let snapshot = snapshots.next().expect("a snapshot").unwrap().path();

    // The worker gets certificates of a CA that the snapshot lacks.
    cluster.run(0, "certificates rotate --ca");
    cluster.join_worker();
    await_worker(cluster);
    cluster.kill_agent();
    cluster.run(0, "down");

    // A restore keeps the newer CA unless the server has lost it.
    std::fs::remove_dir_all(cluster.machines[0].data("pki")).unwrap();
    cluster.run(0, &format!("snapshot restore --force {}", snapshot.display()));
    cluster.run(0, "up");

    cluster.give_worker_a_token();
    cluster.run(0, "down");
    cluster.start_agent();
    until_true("a start without a server", || {
        cluster.machines[WORKER].log().contains("the saved cluster state")
    });
    cluster.run(0, "up");
    await_worker(cluster);
}
