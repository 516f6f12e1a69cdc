//! Checks progress: while a quorum can talk, every read and write ends within a bound that follows from the delay.
//!
//! The clients here are service accounts, because an administrator's requests bypass flow control.

use std::time::Duration;

use serde_json::json;

use crate::api::Api;
use crate::cluster::Cluster;
use crate::waiting::until;
use crate::workloads;

const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/default/leases";
const BINDINGS: &str = "/apis/rbac.authorization.k8s.io/v1/namespaces/default/rolebindings";
const NAME: &str = "progress";
/// What a request may take without any delay, since test machines are busy. It is less than a Lease's usual deadline.
const ON_A_BUSY_MACHINE: Duration = Duration::from_secs(6);
/// A request may need a new connection, a way through the leader, and a few frames again.
const ROUND_TRIPS: u32 = 20;
const ROUNDS: u32 = 8;

pub struct Progress {
    api: Api,
}

/// A client that acts as the service account `name`, which may do anything in the namespace `default`.
pub fn account(cluster: &Cluster, name: &str, timeout: Duration) -> Api {
    let binding = json!({"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "RoleBinding",
        "metadata": {"name": name},
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "cluster-admin"},
        "subjects": [{"kind": "ServiceAccount", "namespace": "default", "name": name}]});
    workloads::create(cluster, BINDINGS, &binding);

    let servers = &cluster.machines[..crate::cluster::WORKER];
    Api::new(servers, timeout).acting_as(&format!("system:serviceaccount:default:{name}"))
}

impl Progress {
    /// Waits until each server serves the client. `round_trip` is the longest between two servers.
    pub fn begin(cluster: &Cluster, round_trip: Duration) -> Progress {
        let api = account(cluster, NAME, ON_A_BUSY_MACHINE + round_trip * ROUND_TRIPS);
        let lease =
            json!({"apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": {"name": NAME}});
        workloads::create(cluster, LEASES, &lease);

        for at in &cluster.members {
            until("the client's rights", || api.get(*at, LEASES));
        }
        Progress { api }
    }

    /// Renews a Lease through each server, and reads it through the next one. No request is repeated.
    pub fn assert_served(&self, cluster: &Cluster) {
        let path = format!("{LEASES}/{NAME}");
        let readers = cluster.members.iter().cycle().skip(1);
        let pairs: Vec<_> = cluster.members.iter().zip(readers).collect();

        for round in 0..ROUNDS {
            for (writer, reader) in &pairs {
                let holder = format!("{round}-{writer}");
                let renewal = json!({"spec": {"holderIdentity": holder}});
                let written = self.api.call(**writer, "PATCH", &path, Some(&renewal));
                written.unwrap_or_else(|why| panic!("a write made no progress: {why}"));

                let lease = self.api.get(**reader, &path);
                let lease = lease.unwrap_or_else(|why| panic!("a read made no progress: {why}"));
                assert_eq!(lease["spec"]["holderIdentity"], holder, "a read has missed a write");
            }
        }
    }
}
