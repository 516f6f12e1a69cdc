//! Compares the applications of a namespace with how they were before a command. Pure.

use std::collections::{BTreeMap, BTreeSet};

use super::release::{Footprint, Images};
use crate::object_ref::{ObjectRef, annotation, label};
use crate::verdict::{Fault, IGNORE, Observation, Port, Reply, State, WorkingPorts, ignores};
use crate::workload::{Readiness, Workload};

/// The health that a command promises for the applications afterwards. It decides which faults (observed symptoms, such
/// as an unready workload or a page with an error) fail the command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Promise {
    /// The promise of an undo or a restore: as [`Promise::Answers`], and an application that the command has changed
    /// must also listen on one of its published ports, if it has any and all are TCP, even if it did not before. People
    /// run these commands because a site is down.
    Recovers,
    /// Each workload that the command starts or replaces must answer (be ready, and serve its page if it has one), and
    /// so must each workload that answered before. CronJobs are exempt, as are workloads that are restored from a
    /// backup in which they were failing. If the command changes an image, the outcome may be undecided.
    Answers,
    /// Only the workloads that answered (were ready and had no fault) before the command must still answer. This suits
    /// a move, which repairs nothing, and an isolated copy, which may be unable to run.
    NoWorse,
    /// The health check never fails the command, and an application that stops working only gets a warning. This suits
    /// a command that stops a service on request.
    Warns,
}

/// The workloads, faults and ports of a namespace before a command, with which its later state is compared.
#[derive(Clone, Default)]
pub(super) struct Baseline {
    pub ports: WorkingPorts,
    pub images: Images,
    /// Empty unless the command promises [`Promise::Answers`].
    pub footprint: Footprint,
    /// The names of the API resource types that could not be listed before the command.
    pub unread: BTreeSet<String>,
    workloads: BTreeMap<ObjectRef, Workload>,
    /// The objects that had a fault (a symptom, such as unready pods) before the command, and the restored workloads
    /// that were failing when they were backed up.
    failing: BTreeSet<ObjectRef>,
    /// The ports that were not seen to be open before the command, by [`Port::key`].
    unopened_ports: BTreeSet<String>,
}

impl Baseline {
    pub fn new(observation: &Observation) -> Baseline {
        let workloads = observation.verdicts().flat_map(|(application, _)| &application.workloads);
        let faults = observation.verdicts().flat_map(|(_, verdict)| &verdict.faults);

        Baseline {
            ports: observation.ports().collect(),
            images: Images::new(observation),
            footprint: Footprint::default(),
            unread: observation.listing.unread.iter().map(|unread| unread.resource.clone()).collect(),
            workloads: workloads.map(|workload| (workload.object.clone(), workload.clone())).collect(),
            failing: faults.map(|fault| fault.object.clone()).collect(),
            unopened_ports: observation.ports().filter(|port| !port.is_open()).map(Port::key).collect(),
        }
    }

    /// Records that the workload `saved`, which is being restored, was failing when it was backed up, so that it need
    /// not work now. Does nothing if the workload existed before this command.
    pub fn recall_failure(&mut self, saved: &ObjectRef) {
        if !self.workloads.contains_key(saved) {
            self.failing.insert(saved.clone());
        }
    }

    pub fn had_fault(&self, object: &ObjectRef) -> bool {
        self.failing.contains(object)
    }

    /// Whether the object is a workload that was ready and had no fault before the command.
    pub fn has_worked(&self, object: &ObjectRef) -> bool {
        !self.had_fault(object)
            && self.workloads.get(object).is_some_and(|own| own.readiness == Readiness::Ready)
    }

    /// Whether the command has touched the workload: it is new, or has another spec or new pods. New pods of a CronJob
    /// do not count, because it gets them by itself.
    pub fn is_touched(&self, workload: &Workload) -> bool {
        self.workloads.get(&workload.object).is_none_or(|earlier| {
            let has_new_pods = workload.restarts.keys().any(|pod| !earlier.restarts.contains_key(pod));
            earlier.metadata.generation != workload.metadata.generation
                || earlier.metadata.uid != workload.metadata.uid
                || has_new_pods && workload.object.kind != "CronJob"
        })
    }

    /// Whether `fault`, a symptom observed after the command, breaks the command's `promise` of health, and so fails
    /// the command if it lasts. `workload` is the workload that has the fault, if any. `is_named` says whether the
    /// command explicitly demands that it works, as when the user has named its application.
    pub fn breaks(
        &self,
        promise: Promise,
        fault: &Fault,
        workload: Option<&Workload>,
        is_named: bool,
    ) -> bool {
        // Unfinished work and a deployer's state are faults of the application as a whole.
        if promise == Promise::Warns || fault.object.kind == "Application" {
            return false;
        }

        // A route that is restored with its whole application may have led nowhere all along.
        let had_fault = self.had_fault(&fault.object);
        let Some(workload) = workload else {
            return !had_fault && self.workloads.keys().any(|own| self.has_worked(own));
        };

        let ignored = annotation(&workload.metadata, IGNORE).unwrap_or_default();
        if fault.state == State::NotReady && ignores(ignored, "readiness-probe") {
            return false;
        }

        // A CronJob's run fails if a command stops its database, and only the next run can show a repair.
        if workload.object.kind == "CronJob" {
            return false;
        }

        let is_touched = self.is_touched(workload);
        let is_beside_the_point = match &fault.port {
            // Some programs that only other pods use have never had a front page.
            Some(port) => had_fault && !port.is_published,
            // A Job that has failed long ago stays failed, or is restored without pods.
            None if fault.state == State::Failed && (!is_touched || workload.pods.is_empty()) => true,
            None => !is_named && self.may_be_foreign(workload),
        };
        if promise == Promise::NoWorse || is_beside_the_point {
            return self.has_worked(&fault.object);
        }
        !had_fault || is_named || is_touched && self.workloads.contains_key(&fault.object)
    }

    /// Whether the workload may have been created by another program than this command. That holds for a new Job or
    /// bare pod outside of Compose projects, because other programs create these at any time.
    pub fn may_be_foreign(&self, workload: &Workload) -> bool {
        matches!(workload.object.kind.as_str(), "Job" | "Pod")
            && label(&workload.metadata, pod_options::GROUP_LABEL).is_none()
            && !self.workloads.contains_key(&workload.object)
    }

    /// Whether the workload seems to be still starting: none of its ports is open, and one is an HTTP port that was not
    /// already closed before the command. The workload may never open that port.
    pub fn is_starting(&self, workload: &Workload, ports: &[Port]) -> bool {
        let mut own = ports.iter().filter(|port| port.workload == workload.object);
        let is_awaited = |port: &Port| {
            port.url.is_some() && port.reply == Reply::Closed && !self.unopened_ports.contains(&port.key())
        };
        own.clone().any(is_awaited) && !own.any(Port::is_open)
    }
}
