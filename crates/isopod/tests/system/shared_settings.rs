//! Settings that belong to the cluster.

use crate::cluster::{Cluster, until};
use crate::recovery::Machines;

pub fn reach_a_new_server_but_no_restored_copy(cluster: &Cluster) {
    let m = Machines::new(cluster, "settings");
    let shows = |name: &str, text: &str| {
        until(text, || m.run(name, "isopod status --verbose || true").contains(text).then_some(()))
    };

    m.run(
        "a",
        "echo secret >password && isopod up --cluster-init --failover upstream --disable ingress \
         --backup-repository $PWD/repository --backup-password-file password --backup-schedule-cron none",
    );
    m.join("b", "");
    shows("b", "backup: for all servers, as set on a");
    m.run("b", "isopod backup create && test -e ../a/repository/config");
    assert!(!m.run("b", "kubectl get secrets,configmaps -A -o yaml").contains("c2VjcmV0"));

    m.run("b", "isopod snapshot save && cp data/snapshots/on-demand* ../d/snapshot.tar.gz");
    m.run("d", "isopod snapshot restore snapshot.tar.gz && isopod up");
    m.assert_refused("d", "isopod backup create", "no repository is set");
    shows("d", "its backups are paused");
    m.assert_refused("d", "isopod status --check >&2", "isopod up --restart --backup-repository=none");
    m.run("d", "isopod up --restart --backup-repository=none && ! isopod status | grep paused");

    m.run("b", "isopod down && isopod up --backup-repository none");
    shows("a", "backup: off for all servers");
    let start = m.run("a", "isopod down && isopod up");
    assert!(start.contains("backup-repository on this server has no effect"), "{start}");
    m.assert_refused("a", "isopod backup create", "no repository is set");
}
