//! Compares the applications of a namespace with how they were before a command. Pure.

use std::collections::{BTreeMap, BTreeSet};

use crate::object_ref::ObjectRef;
use crate::verdict::{Fault, Observation, Port, Reply, State, WorkingPorts};
use crate::workload::{Readiness, Workload};

/// What a command promises.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Promise {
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
        let is_touched = workload.is_some_and(|workload| self.is_touched(workload));
        let had_fault = self.had_fault(&fault.object);

        match (promise, fault.state) {
            (Promise::Warns, _) | (_, State::Unfinished | State::DeployerFailed) => false,
            // A Job that has failed long ago returns as it was, without pods.
            (_, State::Failed) if !is_touched || workload.is_some_and(|job| job.pods.is_empty()) => {
                self.has_worked(&fault.object)
            }
            (Promise::NoWorse, _) if workload.is_some() => self.has_worked(&fault.object),
            (Promise::NoWorse, _) => !had_fault && self.workloads.keys().any(|own| self.has_worked(own)),
            (Promise::Answers, _) => {
                let existed = self.workloads.contains_key(&fault.object);
                !had_fault || is_named || is_touched && existed
            }
        }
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
