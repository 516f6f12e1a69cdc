//! Collects the state in which a command has left the applications, and prints the command's last lines.

use std::collections::BTreeSet;

use anyhow::{Result, bail};
use serde_json::Value;
use terminal::{Undecided, command, note, print_line};

use super::comparison::{Baseline, Promise};
use super::demands::Demands;
use super::release::is_new_login;
use super::resources::ReadyResource;
use super::watch::Sample;
use crate::advice;
use crate::browser::Standing;
use crate::model::Application;
use crate::object_ref::ObjectRef;
use crate::verdict::{Fault, Observation, Port, Reply, State, Verdict};
use crate::workload::Workload;

/// The comparison of the applications' health at one moment after a command with their health before it, for all
/// namespaces that the check covers.
#[derive(Default)]
pub(super) struct Report {
    pub sample: Sample,
    /// Whether the namespaces have any application, or any unready custom resource, to wait for.
    pub has_applications: bool,
    /// Whether a workload that the command has created or changed, or a custom resource that it has recreated, has a
    /// fault (such as unready pods) that does not fail the command. The check then waits a while for it.
    pub has_unready_start: bool,
    /// Whether a workload that the command has created or changed seems to be still starting: none of its ports is
    /// open, and an HTTP port is expected to open.
    pub has_closed_page: bool,
    /// Whether a workload that the command has not changed has a fault (such as unready pods) that does not fail the
    /// command. The check then waits briefly, in case the command has repaired its cause.
    pub has_earlier_fault: bool,
    /// Whether the causes of the faults in `sample` have been printed already.
    pub has_printed_causes: bool,
    /// The workloads to which the command has given other images. Empty unless it promises [`Promise::Answers`].
    pub release: BTreeSet<ObjectRef>,
    /// The observations that have a workload of `release`, by their namespace.
    pub observations: Vec<(String, Observation)>,
    /// The reasons why the outcome is undecided, each as a sentence.
    pub doubts: Vec<String>,
    /// A sentence for the user, if the wait has run out of time.
    pub timeout_note: Option<String>,
    entries: Vec<Entry>,
    /// For each custom resource that the command has recreated and that is not ready again, the reason.
    unready_resources: Vec<Fault>,
}

/// One namespace before and after a command, with the health that the command promises and the conditions that it adds
/// to the check.
struct Namespace<'a> {
    promise: Promise,
    before: &'a Baseline,
    now: &'a Observation,
    demands: &'a Demands,
    /// The custom resources that must become ready again and that the command has recreated, each with its live object.
    returned: &'a [(&'a ReadyResource, Value)],
    /// Whether the command has touched no workload in the namespace: none has a new spec or new pods.
    is_unchanged: bool,
}

impl Namespace<'_> {
    /// Returns the health that a workload must have, and whether the command demands that even if it has not changed
    /// the workload. It does if it has made the workload's storage available, which raises the promise to
    /// [`Promise::Recovers`], or has recreated the custom resource that owns the workload.
    fn demand_on(&self, application: &Application, workload: &Workload) -> (Promise, bool) {
        if self.demands.has_released(application, workload, &self.now.objects) {
            return (Promise::Recovers, true);
        }
        (self.promise, self.returned.iter().any(|(resource, _)| resource.owns(workload)))
    }
}

/// One application in the report after a command: the user has named it, the command has changed it, or it has a fault
/// (a symptom, such as unready pods).
struct Entry {
    application: Application,
    verdict: Verdict,
    is_touched: bool,
    /// Whether the application has faults, and each object with a fault also had one before the command.
    failed_before: bool,
    /// Whether one of the application's faults is in a workload that worked before the command.
    worked_before: bool,
}

impl Report {
    /// Compares one namespace with its state `before` the command, and adds the result. `returned` has the custom
    /// resources that must become ready again and that the command has recreated, each with its live object.
    pub fn add(
        &mut self,
        promise: Promise,
        before: &Baseline,
        now: &Observation,
        demands: &Demands,
        returned: &[(&ReadyResource, Value)],
    ) {
        let mut workloads = now.verdicts().flat_map(|(application, _)| &application.workloads);
        let is_unchanged = !workloads.any(|workload| before.is_touched(workload));
        let namespace = Namespace { promise, before, now, demands, returned, is_unchanged };
        if promise == Promise::Answers {
            self.release.extend(before.images.changed(now));
        }

        for (application, verdict) in now.verdicts() {
            self.has_applications = true;
            self.add_application(&namespace, application, verdict);
        }

        for fault in returned.iter().filter_map(|(resource, live)| resource.fault(live, now)) {
            self.has_applications = true;
            self.unready_resources.push(fault.clone());
            match promise {
                Promise::Recovers | Promise::Answers => self.sample.faults.push(fault),
                Promise::NoWorse | Promise::Warns => self.has_unready_start = true,
            }
        }
    }

    /// Whether the command has given the application other images.
    pub fn has_release_of(&self, application: &Application) -> bool {
        application.workloads.iter().any(|workload| self.release.contains(&workload.object))
    }

    fn add_application(&mut self, namespace: &Namespace<'_>, application: &Application, verdict: &Verdict) {
        let before = namespace.before;
        let mut verdict = verdict.clone();
        if self.has_release_of(application) {
            verdict.faults.retain(|fault| !is_new_login(fault, &before.ports));
            if let (State::FailsWith(status), []) = (verdict.state, &verdict.faults[..]) {
                verdict.state = State::Answers(status);
            }
        }

        let is_named = namespace.demands.named.contains(&application.object());

        let mut is_touched = is_named;
        let mut must_listen = is_named && namespace.promise == Promise::Recovers;
        for workload in &application.workloads {
            let (promise, is_demanded) = namespace.demand_on(application, workload);
            if !is_demanded && !before.is_touched(workload) {
                continue;
            }

            is_touched = true;
            must_listen |= promise == Promise::Recovers;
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
            let (promise, is_demanded) = workload
                .map_or((namespace.promise, false), |workload| namespace.demand_on(application, workload));
            let touched = workload.filter(|workload| before.is_touched(workload));

            let is_required = is_named || is_demanded;
            let was_only_retried =
                namespace.demands.only_restarted.contains(&fault.object) && before.had_fault(&fault.object);
            if before.breaks(promise, fault, workload, is_required) && (is_required || !was_only_retried) {
                self.sample.faults.push(fault.clone());
                // The crash loop of an untouched workload may end at its next start, if the command has repaired its
                // database.
                if let Some(workload) =
                    workload.filter(|_| touched.is_some() || is_demanded || namespace.is_unchanged)
                {
                    self.sample.follow(workload, true);
                }
            } else if workload.is_some() && fault.state != State::Failed {
                self.has_unready_start |= touched.is_some();
                self.has_earlier_fault |= touched.is_none();
            }
        }

        let mut failing = verdict.faults.iter().map(|fault| &fault.object);
        let entry = Entry {
            application: application.clone(),
            verdict: verdict.clone(),
            is_touched,
            failed_before: !verdict.faults.is_empty()
                && failing.clone().all(|object| before.had_fault(object)),
            worked_before: failing.any(|object| before.has_worked(object)),
        };

        // UDP ports are not examined, so an application that publishes one may well be serving.
        let has_only_tcp = application.addresses.iter().all(|address| address.protocol == "TCP");
        if let Some(port) =
            entry.closed_port().filter(|port| must_listen && has_only_tcp && verdict.fault_of(port).is_none())
        {
            let fault = Fault::new(State::NoAnswer, &port.workload, port.describe_closed());
            self.sample.faults.push(Fault { port: Some(port.clone()), ..fault });
        }

        if is_touched || !verdict.faults.is_empty() {
            self.entries.push(entry);
        }
    }

    /// The applications that the user has named or the command has changed, and whose pages answer HTTP requests.
    pub fn answering(&self) -> impl Iterator<Item = &Application> {
        let is_answering =
            |entry: &&Entry| entry.is_touched && matches!(entry.verdict.state, State::Answers(_));
        self.entries.iter().filter(is_answering).map(|entry| &entry.application)
    }

    /// Prints a warning for each application with a workload that worked before the command and is failing now. Returns
    /// true if there is no such application.
    pub fn warn(mut self) -> bool {
        self.entries.retain(|entry| entry.worked_before);
        self.entries.iter().for_each(|entry| note!("warning: {}", entry.describe()));
        self.entries.is_empty()
    }

    /// Prints a line for each application that the command has changed or that is failing. Fails if `sample` has
    /// faults, which are those that break the command's promise. The error then gives the next steps: the advice on
    /// completing the change (`remedies`) and, if a failing application did not fail before, on undoing it
    /// (`undo_commands`). Fails with [`Undecided`] if there are `doubts`. Otherwise returns whether all changed applications work.
    pub fn print(mut self, remedies: Vec<String>, undo_commands: Vec<String>) -> Result<bool> {
        if !self.doubts.is_empty() {
            return Err(undecided(self.doubts, undo_commands));
        }

        let mut failed = Vec::new();
        for entry in &mut self.entries {
            let lasting = self.sample.faults.iter().find(|fault| entry.application.contains(&fault.object));
            if let Some(fault) = lasting {
                // The verdict lacks a closed port that never worked, and a container that was ready at the last look.
                if !entry.verdict.faults.contains(fault) {
                    entry.verdict.faults.push(fault.clone());
                    entry.verdict.state = entry.verdict.state.min(fault.state);
                }
                failed.push(&*entry);
            } else if let Some(port) = entry.closed_port().filter(|_| entry.verdict.faults.is_empty()) {
                note!(
                    "warning: {}, but {}. {}",
                    entry.describe(),
                    port.describe_closed(),
                    entry.next_step(false)
                );
            } else if entry.verdict.faults.is_empty() {
                print_line!("{}", entry.describe());
            } else {
                note!("warning: {}. {}", entry.describe(), entry.next_step(false));
            }
        }

        let (failed_resources, tolerated): (Vec<&Fault>, Vec<&Fault>) =
            self.unready_resources.iter().partition(|fault| self.sample.faults.contains(fault));
        for Fault { object, text, .. } in tolerated {
            note!("warning: {text}. {}", advise_why(&object.namespace, &object.to_string(), false));
        }

        if !self.sample.faults.is_empty() {
            let mut lines: Vec<String> = failed.iter().map(|entry| entry.describe()).collect();
            lines.extend(failed_resources.iter().map(|fault| fault.text.clone()));
            lines.extend(self.timeout_note);
            lines.extend(remedies);
            lines.extend(
                undo_commands.into_iter().filter(|_| failed.iter().any(|entry| !entry.failed_before)),
            );
            lines.extend(failed.iter().map(|entry| entry.next_step(self.has_printed_causes)));

            // An operator's application has the name of its resource.
            let mut names: Vec<&str> = failed.iter().map(|entry| entry.application.name.as_str()).collect();
            for Fault { object, .. } in failed_resources {
                if !names.contains(&object.name.as_str()) {
                    names.push(&object.name);
                    lines.push(advise_why(&object.namespace, &object.to_string(), self.has_printed_causes));
                }
            }

            let verb = if names.len() == 1 { "does" } else { "do" };
            bail!("the command has run, but {} {verb} not answer\n{}", names.join(" and "), lines.join("\n"));
        }

        let is_down = |entry: &Entry| !entry.verdict.faults.is_empty() || entry.closed_port().is_some();
        self.entries.retain(|entry| entry.is_touched && is_down(entry));
        let all_answer = self.entries.is_empty() && self.unready_resources.is_empty();
        if !all_answer {
            remedies.iter().for_each(|remedy| note!("{remedy}"));
        }
        Ok(all_answer)
    }
}

impl Entry {
    /// Returns the application's line in the report, such as `blog: Answers`, or
    /// `blog: Not ready (deployment/web has 0 of 1 pods ready)`.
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

    /// Returns the first of the application's published ports, if all of them are closed. The application's health
    /// verdict counts that as a fault only if the ports worked before, but the application may well be down.
    fn closed_port(&self) -> Option<&Port> {
        let mut published = self.verdict.ports.iter().filter(|port| port.is_published);
        published.clone().next().filter(|_| published.all(|port| port.reply == Reply::Closed))
    }

    fn next_step(&self, has_printed_causes: bool) -> String {
        match &self.verdict.unfinished {
            Some(work) => match work.undo_command() {
                Some(command) => format!("{}\nTo undo it instead, run: {command}", work.advice()),
                None => work.advice(),
            },
            None => advise_why(&self.application.namespace, &self.application.name, has_printed_causes),
        }
    }
}

/// Returns the error of a command that keeps a release although it has these `doubts` about it.
pub(super) fn undecided(doubts: Vec<String>, undo_commands: Vec<String>) -> anyhow::Error {
    let lines = [doubts, undo_commands].concat().join("\n");
    Undecided(format!("the new release is kept, but the outcome is undecided. Please check it\n{lines}"))
        .into()
}

/// Returns a sentence that advises the `isopod why` command for an application or an object. `subject` is its name. If
/// `has_printed_causes`, the sentence offers to check it again, instead of to find the cause.
fn advise_why(namespace: &str, subject: &str, has_printed_causes: bool) -> String {
    let purpose = if has_printed_causes { "To check it again" } else { "To find the cause" };
    format!("{purpose}, run: {}", advice::isopod(command!("why -n", namespace, subject)))
}

/// Returns a remark for the report's line about an application without faults, if this port's page could not be seen as
/// a visitor sees it: it could not be requested, rejects an ordinary request, or is not reached at its URL although the
/// pod listens. `None` otherwise.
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
