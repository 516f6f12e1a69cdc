//! Compares the applications of a namespace with how they were before a command. Pure.

use std::collections::{BTreeMap, BTreeSet};

use crate::object_ref::{ObjectRef, annotation, label};
use crate::verdict::{Fault, IGNORE, Observation, Port, Reply, State, WorkingPorts, ignores};
use crate::workload::{Readiness, Workload};

/// What a command promises.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Promise {
    /// As [`Promise::Answers`], for an undo or a restore. People run these because a site is down, so an application
    /// must also listen on one of its published ports, even if it did not before.
    Recovers,
    /// What it starts or replaces answers, and so does everything that answered before.
    Answers,
    /// Only what answered before still does. A move repairs nothing, and an isolated copy may be unable to run.
    NoWorse,
    /// Nothing, as for a command that stops a service on request. Whatever fails as a result gets a warning.
    Warns,
}

/// A namespace before a command.
#[derive(Default)]
pub(super) struct Baseline {
    pub ports: WorkingPorts,
    /// The resources that the user could not read.
    pub unread: BTreeSet<String>,
    workloads: BTreeMap<ObjectRef, Workload>,
    /// The objects that had a fault.
    failing: BTreeSet<ObjectRef>,
    /// The ports that were not seen to be open, by their keys.
    idle_ports: BTreeSet<String>,
}

impl Baseline {
    pub fn new(observation: &Observation) -> Baseline {
        let workloads = observation.verdicts().flat_map(|(application, _)| &application.workloads);
        let faults = observation.verdicts().flat_map(|(_, verdict)| &verdict.faults);

        Baseline {
            ports: observation.ports().collect(),
            unread: observation.listing.unread.iter().map(|unread| unread.resource.clone()).collect(),
            workloads: workloads.map(|workload| (workload.object.clone(), workload.clone())).collect(),
            failing: faults.map(|fault| fault.object.clone()).collect(),
            idle_ports: observation.ports().filter(|port| !port.is_open()).map(Port::key).collect(),
        }
    }

    /// Records a workload that was failing when a backup saved it, unless it exists now.
    pub fn recall_failure(&mut self, saved: &ObjectRef) {
        if !self.workloads.contains_key(saved) {
            self.failing.insert(saved.clone());
        }
    }

    pub fn had_fault(&self, object: &ObjectRef) -> bool {
        self.failing.contains(object)
    }

    /// Whether the object is a workload that ran without a fault.
    pub fn has_worked(&self, object: &ObjectRef) -> bool {
        !self.had_fault(object)
            && self.workloads.get(object).is_some_and(|own| own.readiness == Readiness::Ready)
    }

    /// Whether the workload is new, or has another spec or new pods. A CronJob gets new pods by itself.
    pub fn is_touched(&self, workload: &Workload) -> bool {
        self.workloads.get(&workload.object).is_none_or(|earlier| {
            let has_new_pods = workload.restarts.keys().any(|pod| !earlier.restarts.contains_key(pod));
            earlier.metadata.generation != workload.metadata.generation
                || earlier.metadata.uid != workload.metadata.uid
                || has_new_pods && workload.object.kind != "CronJob"
        })
    }

    /// Whether a fault fails the command if it lasts. `workload` is the one that has it, and `is_named` says whether
    /// the user has asked for its application.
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

        // A route that returns with its whole application may have led nowhere all along.
        let had_fault = self.had_fault(&fault.object);
        let Some(workload) = workload else {
            return !had_fault && self.workloads.keys().any(|own| self.has_worked(own));
        };

        let ignored = annotation(&workload.metadata, IGNORE).unwrap_or_default();
        if fault.state == State::NotReady && ignores(ignored, "readiness-probe") {
            return false;
        }

        // A run fails if a command stops its database, and only the next run can show a repair.
        if workload.object.kind == "CronJob" {
            return false;
        }

        let is_touched = self.is_touched(workload);
        let is_beside_the_point = match &fault.port {
            // Some programs that only other pods use have never had a front page.
            Some(port) => had_fault && !port.is_published,
            // A Job that has failed long ago stays so, or returns without pods.
            None if fault.state == State::Failed && (!is_touched || workload.pods.is_empty()) => true,
            None => !is_named && self.may_be_foreign(workload),
        };
        if promise == Promise::NoWorse || is_beside_the_point {
            return self.has_worked(&fault.object);
        }
        !had_fault || is_named || is_touched && self.workloads.contains_key(&fault.object)
    }

    /// Whether it is a new Job or bare pod. Other programs create those at any time.
    pub fn may_be_foreign(&self, workload: &Workload) -> bool {
        matches!(workload.object.kind.as_str(), "Job" | "Pod")
            && label(&workload.metadata, pod_options::GROUP_LABEL).is_none()
            && !self.workloads.contains_key(&workload.object)
    }

    /// Whether a new workload has a page, but has yet to open any of its ports. It may never do so.
    pub fn is_starting(&self, workload: &Workload, ports: &[Port]) -> bool {
        let mut own = ports.iter().filter(|port| port.workload == workload.object);
        let is_awaited = |port: &Port| {
            port.url.is_some() && port.reply == Reply::Closed && !self.idle_ports.contains(&port.key())
        };
        own.clone().any(is_awaited) && !own.any(Port::is_open)
    }
}
