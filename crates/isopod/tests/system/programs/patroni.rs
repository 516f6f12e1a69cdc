//! Patroni runs two PostgreSQL servers. It elects the primary with conditional writes to Endpoints, and points the
//! Service at it by itself.

use std::collections::BTreeSet;

use super::{PATIENTLY, Program, images, install, tools};
use crate::cluster::{Cluster, Namespace};
use crate::machine::try_output;

pub fn fails_over_with_every_row(cluster: &Cluster) {
    let Some((lab, namespace)) = install(cluster, &images::PATRONI, include_str!("patroni.yaml")) else {
        return;
    };
    cluster.apply(include_str!("patroni-client.yaml"));
    let patroni = Patroni { cluster };

    let tables =
        "create table if not exists rows (n int); create table if not exists words (word text unique)";
    PATIENTLY.block_until("the primary", || patroni.query(&namespace, tables));
    println!("{}", namespace.exec("patroni-0", "patroni --version && postgres --version"));

    patroni.no_acknowledged_row_is_lost_with_the_primary(&namespace);
    // If a backup saved the pods one after another, this order would leave the standby ahead of its primary.
    if leader(&namespace) != "patroni-0" {
        patroni.no_acknowledged_row_is_lost_with_the_primary(&namespace);
    }

    tools::work_with(&patroni, &lab, &namespace);
    PATIENTLY.block_until("the restored standby", || {
        let states = patroni.query(&namespace, "select state, sync_state from pg_stat_replication")?;
        if states.trim() == "streaming|sync" { Ok(()) } else { Err(states) }
    });
}

struct Patroni<'a> {
    cluster: &'a Cluster,
}

impl Patroni<'_> {
    /// Asks the namespace's Service from a pod outside of it.
    fn query(&self, namespace: &Namespace<'_>, sql: &str) -> Result<String, String> {
        let url = format!("postgresql://postgres:secret@patroni.{}?connect_timeout=5", namespace.name);
        try_output(&mut self.cluster.kubectl_command(&["exec", "client", "--", "psql", &url, "-Atc", sql]))
    }

    fn no_acknowledged_row_is_lost_with_the_primary(&self, namespace: &Namespace<'_>) {
        let standby = await_standby(namespace);
        let primary = leader(namespace);

        self.query(namespace, "delete from rows").unwrap();
        let mut attempts = 0;
        let mut acknowledged = BTreeSet::new();
        let mut insert = || {
            attempts += 1;
            self.query(namespace, &format!("insert into rows values ({attempts})"))?;
            acknowledged.insert(attempts);
            Ok::<_, String>(())
        };

        for _ in 0..5 {
            insert().unwrap();
        }

        // Without the cordon, the primary's successor could return before the standby takes over.
        self.cluster.kubectl("cordon node-1");
        namespace.kubectl(&format!("delete pod {primary} --wait=false"));
        PATIENTLY.block_until("a row on the new primary", || {
            let leader = leader(namespace);
            insert()?;
            if leader == standby { Ok(()) } else { Err(format!("the leader is {leader:?}")) }
        });

        let rows = self.query(namespace, "select n from rows").unwrap();
        let stored: BTreeSet<u32> = rows.lines().map(|row| row.parse().unwrap()).collect();
        assert!(stored.is_superset(&acknowledged), "{stored:?} lacks some of {acknowledged:?}");

        self.cluster.kubectl("uncordon node-1");
        assert_eq!(await_standby(namespace), primary);
    }
}

impl Program for Patroni<'_> {
    fn write(&self, namespace: &Namespace<'_>, word: &str) -> Result<(), String> {
        self.query(namespace, &format!("insert into words values ('{word}') on conflict do nothing"))
            .map(drop)
    }

    fn read(&self, namespace: &Namespace<'_>) -> Result<Vec<String>, String> {
        Ok(self.query(namespace, "select word from words")?.lines().map(str::to_owned).collect())
    }
}

fn leader(namespace: &Namespace<'_>) -> String {
    namespace.field("endpoints/patroni", "{.metadata.annotations.leader}")
}

/// Waits until a standby gets every commit before it is acknowledged, and returns its pod's name.
fn await_standby(namespace: &Namespace<'_>) -> String {
    PATIENTLY.block_until("a synchronous standby", || {
        let field = "-o=jsonpath={.metadata.annotations.sync_standby}";
        let standby = try_output(&mut namespace.kubectl_command(&["get", "endpoints/patroni-sync", field]))?;
        let is_standby = !standby.is_empty() && standby != leader(namespace);
        if is_standby { Ok(standby) } else { Err(format!("the standby is {standby:?}")) }
    })
}
