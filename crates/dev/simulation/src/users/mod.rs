//! What users do. A seed keeps to one or two subjects, so that its few actions meet each other.

mod custom_resources;
mod ledgers;
mod manifests;
mod nodes;
mod pods;
mod services;
mod workloads;

use std::sync::Arc;

use serde_json::json;
use tokio::time::sleep;

use crate::chance::{self, one_of};
use crate::network::Link;
use crate::object::Object;
use crate::{kubelet, operator, trace};
use ledgers::Ledgers;
use manifests::{NAMESPACE, OTHER_NAMESPACE, path};
use nodes::Nodes;
use workloads::Workload;

const ACTIONS: usize = 24;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Subject {
    Workload(Workload),
    CustomResources,
    Ledgers,
    Services,
}

/// Consecutive seeds take these in turn as their first subject.
const SUBJECTS: [Subject; 10] = [
    Subject::Workload(Workload::Deployment),
    Subject::Workload(Workload::Job),
    Subject::Workload(Workload::StatefulSet),
    Subject::CustomResources,
    Subject::Workload(Workload::DaemonSet),
    Subject::Workload(Workload::Deployment),
    Subject::Workload(Workload::Job),
    Subject::Workload(Workload::CronJob),
    Subject::Ledgers,
    Subject::Services,
];

pub struct Users {
    admin: Link,
    subjects: [Subject; 2],
    nodes: Nodes,
    ledgers: Ledgers,
}

fn find(admin: &Link, kind: &str, name: &str) -> Option<Arc<Object>> {
    admin.world.state.lock().named(kind, name).cloned()
}

/// Deletes an object with any propagation policy.
async fn delete(admin: &Link, path: &str) {
    let policy = one_of(["Background", "Foreground", "Orphan"]);
    admin.delete(path, json!({"propagationPolicy": policy})).await;
}

impl Users {
    pub fn new(admin: Link, seed: u64) -> Users {
        let first = SUBJECTS[(seed % SUBJECTS.len() as u64) as usize];
        let subjects = [first, one_of([first, one_of(SUBJECTS)])];
        trace::line("simulation", format_args!("{subjects:?}"));

        if subjects.contains(&Subject::Ledgers) {
            tokio::spawn(operator::run(admin.named("operator")));
        }
        Users { nodes: Nodes::new(admin.clone()), ledgers: Ledgers::default(), admin, subjects }
    }

    pub async fn act(&mut self) {
        // Users who only edit let rollouts finish; the others interrupt them.
        let disruptive = one_of([0.1, 0.4, 0.7]);
        for _ in 0..ACTIONS {
            self.make_namespaces().await;
            match one_of(self.subjects) {
                _ if rand::random_bool(0.01) => {
                    self.admin
                        .delete(&path("Namespace", one_of([NAMESPACE, OTHER_NAMESPACE])), json!({}))
                        .await;
                }
                Subject::Ledgers => self.ledgers.act(&self.admin).await,
                Subject::Services => services::act(&self.admin).await,
                Subject::CustomResources => custom_resources::act(&self.admin).await,
                Subject::Workload(workload) if !workload.exists(&self.admin) => {
                    workload.create(&self.admin).await
                }
                Subject::Workload(workload) if !rand::random_bool(disruptive) => {
                    workload.act(&self.admin).await
                }
                Subject::Workload(_) if rand::random_bool(0.35) => self.nodes.act(),
                Subject::Workload(workload) => pods::act(&self.admin, &self.nodes, workload).await,
            }
            sleep(chance::within_millis([20, 1_000, 8_000, 60_000])).await;
        }
        self.nodes.finish().await;
    }

    async fn make_namespaces(&self) {
        for name in [NAMESPACE, OTHER_NAMESPACE] {
            if find(&self.admin, "Namespace", name).is_none() {
                self.admin.post(&path("Namespace", ""), json!({"metadata": {"name": name}})).await;
            }
        }
    }

    /// Removes the obstacles that are the users' to remove, and touches nothing else: a write could wake a controller
    /// that has lost track.
    pub async fn mend(&mut self) {
        kubelet::mend_broken_image(&self.admin);
        self.nodes.mend().await;
        pods::mend(&self.admin).await;
        workloads::mend(&self.admin).await;
        custom_resources::mend(&self.admin).await;
    }
}
