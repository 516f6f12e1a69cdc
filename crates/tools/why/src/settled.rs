//! Which objects an overview must check, and which may wait for their turn. Pure.
//!
//! An object is *settled* if a few of its fields show that it has reached its goal, as a Deployment with all replicas
//! ready has. The checks would find nothing in such objects, unless they ask the nodes. A rule here may call a sound
//! object unsettled, but never the reverse: the tests run every broken cluster without any settled object.

use std::collections::{HashSet, VecDeque};

use application::items::{Endpoint, Summary};
use erased::Sort;
use jiff::Timestamp;

use crate::answer::{AbsentNodes, Object};
use crate::facts::Bounds;
use crate::kinds::{JOB, POD, REPLICA_SET, SERVICE, SERVICE_NAME_LABEL, WORKLOADS};
use crate::table::{Row, Table};
use crate::turns::Turns;

/// Whether an object of this kind is settled by its own fields.
pub fn is_settled(kind: &str, object: &Summary<'_>, absent: &AbsentNodes, now: Timestamp) -> bool {
    let Summary { metadata, spec, status, .. } = object;
    let has_all_replicas = || {
        status.observed_generation >= metadata.generation
            && [status.replicas, status.ready_replicas, status.available_replicas] == [spec.replicas; 3]
    };
    let is_serving = |endpoint: &Endpoint<'_>| {
        endpoint.conditions.ready != Some(false) && !absent.contains_key(&*endpoint.node_name)
    };

    match kind {
        _ if object.is_deleting() => false,
        "Pod" => {
            object.is_settled_pod(now)
                && (&*status.phase == "Succeeded" || !absent.contains_key(&*spec.node_name))
        }
        "ReplicaSet" => has_all_replicas(),
        "Deployment" | "StatefulSet" => has_all_replicas() && status.updated_replicas == spec.replicas,
        "Job" => object.has_condition("Complete", "True"),
        "Service" => {
            matches!(&*spec.service_type, "ClusterIP" | "NodePort")
                && spec.external_ips.is_none()
                && !spec.publish_not_ready_addresses
        }
        "EndpointSlice" => {
            object.endpoints.as_ref().is_some_and(|all| !all.is_empty() && all.iter().all(is_serving))
        }
        "Node" => {
            object.has_condition("Ready", "True")
                && object.conditions().all(|(name, status)| name == "Ready" || status == "False")
                && !spec.unschedulable
                && !absent.contains_key(&*metadata.name)
        }
        "PersistentVolumeClaim" | "PersistentVolume" => &*status.phase == "Bound",
        _ => false,
    }
}

/// An object to check: the position of its table among those of the overview, and its position in that table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Subject {
    pub table: usize,
    pub row: usize,
}

/// What one overview checks.
#[derive(Default)]
pub struct Choice {
    /// In the order of the tables and their rows.
    pub subjects: VecDeque<Subject>,
    /// The settled objects whose turn it is not.
    pub skipped: Vec<Object>,
}

/// Chooses all objects of `namespace` that are unsettled or depend on an unsettled one, and a bounded number of
/// the others. `slices` are the EndpointSlices, if they could be read.
pub fn choose(
    tables: &[&Table],
    slices: Option<&Table>,
    namespace: &str,
    turns: &mut Turns,
    bounds: Bounds,
) -> Choice {
    let troubled = controllers_of_unsettled(tables, namespace);
    let mut subjects = Vec::new();
    let mut settled = Vec::new();

    for (index, table) in tables.iter().enumerate() {
        let is_short = table.left_out == 0 && table.rows().len() <= bounds.thinning_start;
        let may_have_workload = [POD, REPLICA_SET, JOB].iter().any(|kind| kind.name == table.kind());
        for position in table.positions(namespace) {
            let (row, subject) = (&table.rows()[position], Subject { table: index, row: position });
            let is_settled = row.is_settled
                && !troubled.contains(&(&*row.namespace, table.kind(), &*row.name))
                && (table.kind() != SERVICE.name || slices.is_some_and(|slices| has_endpoints(row, slices)));
            let has_workload = may_have_workload
                && row.controller.as_ref().is_some_and(|controller| {
                    WORKLOADS.iter().any(|workload| workload.name == &*controller.kind)
                });

            match (is_settled, has_workload) {
                (false, _) => subjects.push(subject),
                (true, false) => settled.push((table.id(position), subject)),
                (true, true) if is_short => subjects.push(subject),
                // The check of its workload finds its faults too, but does not name it as affected.
                (true, true) => {}
            }
        }
    }

    let (due, skipped) = turns.take(settled, bounds.settled_max);
    subjects.extend(due);
    subjects.order_by(Subject::cmp);
    Choice { subjects: subjects.into(), skipped }
}

/// The namespace, kind and name of each workload that has an unsettled pod, ReplicaSet or Job.
fn controllers_of_unsettled<'a>(
    tables: &[&'a Table],
    namespace: &str,
) -> HashSet<(&'a str, &'a str, &'a str)> {
    let mut troubled = HashSet::new();
    for kind in [POD, REPLICA_SET, JOB] {
        let Some(table) = tables.iter().find(|table| table.kind() == kind.name) else { continue };
        for row in &table.rows()[table.positions(namespace)] {
            if let Some(controller) = &row.controller
                && (!row.is_settled || troubled.contains(&(&*row.namespace, kind.name, &*row.name)))
            {
                troubled.insert((&*row.namespace, &*controller.kind, &*controller.name));
            }
        }
    }
    troubled
}

/// Whether all ports of a Service have endpoints, and all of those are ready.
fn has_endpoints(service: &Row, slices: &Table) -> bool {
    let own = slices.labelled(&service.namespace, [(SERVICE_NAME_LABEL, &*service.name)].into_iter());
    let mut own = own.iter().map(|position| &slices.rows()[*position]).peekable();
    own.peek().is_some() && own.all(|slice| slice.is_settled && slice.port_count == service.port_count)
}
