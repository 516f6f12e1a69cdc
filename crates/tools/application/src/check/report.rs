//! What a command has done to the applications, and its last lines.

use std::collections::BTreeSet;

use anyhow::{Result, bail};
use terminal::{command, note, print_line};

use super::comparison::{Baseline, Promise};
use super::watch::Sample;
use crate::advice;
use crate::browser::Standing;
use crate::model::Application;
use crate::object_ref::ObjectRef;
use crate::verdict::{Observation, Port, Reply, State, Verdict};

/// One observation of the covered namespaces, compared with their baselines.
#[derive(Default)]
pub(super) struct Report {
    pub sample: Sample,
    pub has_applications: bool,
    /// Whether a workload that the command has touched has a fault that the promise allows.
    pub has_unready_start: bool,
    /// Whether such a workload has yet to open the port of its page.
    pub has_closed_page: bool,
    /// Whether another workload still has a fault.
    pub has_earlier_fault: bool,
    entries: Vec<Entry>,
}

/// An application that the command has touched, or that has a fault.
struct Entry {
    application: Application,
    verdict: Verdict,
    is_touched: bool,
    /// Whether each of its faults was there before the command.
    failed_before: bool,
    /// Whether one of its faults is in a workload that worked before the command.
    worked_before: bool,
}

impl Report {
    /// Adds one namespace. `named` has the applications that the user has asked for.
    pub fn add(
        &mut self,
        promise: Promise,
        before: &Baseline,
        now: &Observation,
        named: &BTreeSet<ObjectRef>,
    ) {
        for (application, verdict) in now.verdicts() {
            self.has_applications = true;
            let is_named = named.contains(&application.object());

            let mut is_touched = is_named;
            for workload in application.workloads.iter().filter(|workload| before.is_touched(workload)) {
                is_touched = true;
                self.has_closed_page |= before.is_starting(workload, &verdict.ports);
                self.sample.has_refusing_address |=
                    verdict.ports.iter().any(|port| port.workload == workload.object && port.is_refused());
                if !before.may_be_foreign(workload)
                    && verdict.faults.iter().all(|fault| fault.object != workload.object)
                {
                    self.sample.follow(workload, false);
                }
            }

            for fault in &verdict.faults {
                let workload = application.workloads.iter().find(|workload| workload.object == fault.object);
                let touched = workload.filter(|workload| before.is_touched(workload));
                if before.breaks(promise, fault, workload, is_named) {
                    self.sample.faults.push(fault.clone());
                    touched.inspect(|workload| self.sample.follow(workload, true));
                } else if workload.is_some() && fault.state != State::Failed {
                    self.has_unready_start |= touched.is_some();
                    self.has_earlier_fault |= touched.is_none();
                }
            }

            let mut failing = verdict.faults.iter().map(|fault| &fault.object);
            if is_touched || !verdict.faults.is_empty() {
                self.entries.push(Entry {
                    application: application.clone(),
                    verdict: verdict.clone(),
                    is_touched,
                    failed_before: !verdict.faults.is_empty()
                        && failing.clone().all(|object| before.had_fault(object)),
                    worked_before: failing.any(|object| before.has_worked(object)),
                });
            }
        }
    }

    /// Warns of each application that has stopped answering. Returns whether there is none.
    pub fn warn(mut self) -> bool {
        self.entries.retain(|entry| entry.worked_before);
        self.entries.iter().for_each(|entry| note!("warning: {}", entry.describe()));
        self.entries.is_empty()
    }

    /// Prints a line for each application. Fails with the next steps if the sample has faults, and otherwise returns
    /// whether all touched applications answer.
    pub fn print(mut self, remedies: Vec<String>, ways_back: Vec<String>) -> Result<bool> {
        let mut failed = Vec::new();
        for entry in &mut self.entries {
            let lasting = self.sample.faults.iter().find(|fault| entry.application.contains(&fault.object));
            if let Some(fault) = lasting {
                // A container that keeps restarting may be ready at the last look.
                if entry.verdict.faults.is_empty() {
                    entry.verdict.state = fault.state;
                    entry.verdict.faults.push(fault.clone());
                }
                failed.push(&*entry);
            } else if let Some(closed) = entry.closed_port().filter(|_| entry.verdict.faults.is_empty()) {
                note!("warning: {}, but {closed}. {}", entry.describe(), entry.next_step());
            } else if entry.verdict.faults.is_empty() {
                print_line!("{}", entry.describe());
            } else {
                note!("warning: {}. {}", entry.describe(), entry.next_step());
            }
        }

        if !self.sample.faults.is_empty() {
            let mut lines: Vec<String> = failed.iter().map(|entry| entry.describe()).collect();
            lines.extend(remedies);
            lines.extend(ways_back.into_iter().filter(|_| failed.iter().any(|entry| !entry.failed_before)));
            lines.extend(failed.iter().map(|entry| entry.next_step()));

            let names: Vec<&str> = failed.iter().map(|entry| entry.application.name.as_str()).collect();
            let verb = if names.len() == 1 { "does" } else { "do" };
            bail!("the command has run, but {} {verb} not answer\n{}", names.join(" and "), lines.join("\n"));
        }

        let is_down = |entry: &Entry| !entry.verdict.faults.is_empty() || entry.closed_port().is_some();
        self.entries.retain(|entry| entry.is_touched && is_down(entry));
        if !self.entries.is_empty() {
            remedies.iter().for_each(|remedy| note!("{remedy}"));
        }
        Ok(self.entries.is_empty())
    }
}

impl Entry {
    /// Such as `blog: Answers`, or `blog: Not ready (deployment/web has 0 of 1 pods ready)`.
    fn describe(&self) -> String {
        let title = format!("{}: {}", self.application.name, self.verdict.state);
        if self.verdict.faults.is_empty() {
            return match self.verdict.ports.iter().find_map(caveat) {
                Some(caveat) => format!("{title} ({caveat})"),
                None => title,
            };
        }

        let mut faults: Vec<&str> = self.verdict.faults.iter().map(|fault| fault.text.as_str()).collect();
        faults.dedup();
        let past = if self.failed_before { ". It failed before this command too" } else { "" };
        format!("{title} ({}){past}", faults.join("; "))
    }

    /// An application whose published ports are all closed has no fault unless they worked before, but may well be down.
    fn closed_port(&self) -> Option<String> {
        let mut published = self.verdict.ports.iter().filter(|port| port.is_published);
        let first = published.clone().next()?;
        published.all(|port| port.reply == Reply::Closed).then(|| first.describe_closed())
    }

    fn next_step(&self) -> String {
        let Application { namespace, name, .. } = &self.application;
        match &self.verdict.unfinished {
            Some(work) => match work.way_back() {
                Some(command) => format!("{}\nTo take it back instead, run: {command}", work.advice()),
                None => work.advice(),
            },
            None => {
                format!("To find the cause, run: {}", advice::isopod(command!("why -n", namespace, name)))
            }
        }
    }
}

/// Why a page that has no fault was not seen as a visitor sees it.
fn caveat(port: &Port) -> Option<String> {
    let url = port.url.as_ref()?;
    if port.reply == Reply::Unknown {
        return Some(format!("{url} could not be requested"));
    }

    if port.is_published && port.standing() == Some(Standing::Rejected) {
        return Some(format!("{url} rejects an ordinary request, perhaps for its host name"));
    }

    // Silence proves nothing about a port that may not speak HTTP.
    let is_silent = port.status().is_some() && port.reply_of_address == Reply::Silent;
    (port.is_refused() || is_silent)
        .then(|| format!("its pod listens, but this machine gets no answer from {url}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::verdict::WorkingPorts;
    use crate::verdict::tests::Site;

    #[test]
    fn an_answer_that_only_the_pod_has_given_is_reported_as_such() {
        let only_the_pod = Some("its pod listens, but this machine gets no answer from http://blog.test/");

        for (of_pod, of_address, expected) in [
            (Reply::Status(200), Reply::Status(200), None),
            (Reply::Status(200), Reply::Unknown, None),
            (Reply::Status(200), Reply::Closed, only_the_pod),
            (Reply::Status(200), Reply::Silent, only_the_pod),
            (Reply::Open, Reply::Closed, only_the_pod),
            (Reply::Open, Reply::Silent, None),
        ] {
            let site = Site::replying(of_pod).with(|site| site.reply_of_address = of_address);

            let found = site.observe(&WorkingPorts::default()).ports().find_map(caveat);
            assert_eq!(found.as_deref(), expected, "{of_pod:?} {of_address:?}");
        }
    }
}
