//! Why a container fails, and the faults that its node sees while it is ready.
//!
//! Each rule ends the chain with a cause that the objects, the node or the log itself confirm, or else finds nothing.
//! A log only explains a failure that was observed: it changes no verdict, and without a failure it is not read.

mod addresses;
mod api_access;
mod command;
mod dependencies;
mod environment;
mod files;
mod mounts;
mod output;
mod permissions;
mod resources;
mod updates;

use pod_report::{File, Query, Report};
use serde_json::Value;

use self::output::Output;
use super::{listening, pod, silence};
use crate::answer::{Object, Step, Verdict};
use crate::chain::{Chain, broken};
use crate::facts::{Flow, Optional, Stop};
use crate::inputs::{self, Inputs};
use crate::json::{Json, Read};
use crate::reports;
use crate::words::{count, list};

type Rule = fn(&Subject<'_>) -> Flow;

/// What explains a failure. The first finding counts.
const CAUSES: &[Rule] = &[
    mounts::dead_storage,
    resources::killed_processes,
    mounts::logged_device,
    resources::no_space,
    resources::port_in_use,
    command::not_a_program,
    command::not_executable,
    command::not_found,
    api_access::no_token,
    api_access::forbidden,
    permissions::read_only,
    permissions::denied,
    files::wrong_type,
    files::missing,
    environment::service_link,
    environment::unexpanded,
    environment::unset,
    resources::shared_lock,
    dependencies::own_resolver,
    dependencies::unreachable,
];

/// What is wrong whatever the program does, but need not be why it fails. These rules use no log.
const FAULTS: &[Rule] = &[
    mounts::dead_storage,
    resources::killed_processes,
    mounts::refused_device,
    mounts::full,
    mounts::not_kept,
    files::wrong_sub_path,
    environment::wrong_order,
    updates::deleted_input,
    resources::closed_host_port,
    mounts::slow,
    mounts::replaced,
    resources::recent_crash,
];

/// One container, and all that is known about it.
struct Subject<'a> {
    chain: &'a Chain<'a>,
    pod: &'a Value,
    spec: &'a Value,
    status: &'a Value,
    /// The object in which it is edited.
    source: Object,
    inputs: Inputs<'a>,
    output: Output,
    /// What its node sees of it.
    report: Report,
    /// How it fails, such as `crash`; empty if it does not.
    symptom: &'static str,
    /// The status with which it has answered a request, if that is the symptom.
    http_status: Option<u16>,
}

impl<'a> Subject<'a> {
    fn new(
        chain: &'a Chain<'a>,
        pod: &'a Value,
        spec: &'a Value,
        symptom: &'static str,
        output: Output,
    ) -> Flow<Subject<'a>> {
        let inputs = Inputs::of(chain.facts, pod, spec)?;
        let status = pod::status_of(pod, spec);
        let was_created = !status.has("state.waiting") || status.has("lastState.terminated");
        let report = match chain.reads_logs() && was_created && pod.text("status.phase") != "Succeeded" {
            true => reports::of(chain.facts, pod, spec.text("name"), Query::Container)?,
            false => Report::default(),
        };

        let source = pod::source(chain.facts, pod)?;
        Ok(Subject { chain, pod, spec, status, report, source, inputs, output, symptom, http_status: None })
    }

    fn name(&self) -> &str {
        self.spec.text("name")
    }

    fn is_failing(&self) -> bool {
        !self.symptom.is_empty()
    }

    /// What the node sees at a path from the log.
    fn file(&self, path: &str) -> Flow<Option<File>> {
        match self.report.mounts {
            Some(_) => {
                Ok(reports::of(self.chain.facts, self.pod, self.name(), Query::File(path.to_owned()))?.file)
            }
            None => Ok(None),
        }
    }

    /// A flaw in the pod's own spec.
    fn flaw(&self, cause: &'static str, text: impl AsRef<str>) -> Step {
        broken(cause, self.source.clone(), text)
    }

    /// The first finding of these rules that is not silenced.
    fn first_finding(&self, rules: &[Rule]) -> Flow<Option<Step>> {
        for rule in rules {
            match rule(self).optional() {
                Ok(_) => {}
                Err(Stop::End(step)) if silence::by(self.chain.facts, self.pod, &step)?.is_some() => {}
                Err(Stop::End(step)) => return Ok(Some(*step)),
                Err(stop) => return Err(stop),
            }
        }
        Ok(None)
    }

    /// Adds the log's last lines to the symptom, and puts a confirmed cause in its place. The verdict stays.
    fn explain(&self, mut symptom: Step) -> Flow<Step> {
        symptom.evidence = symptom.evidence.iter().map(|line| self.inputs.redact(line)).collect();
        let log = self.output.quotation().into_iter().map(|line| self.inputs.redact(&line));

        let Some(mut cause) = self.first_finding(CAUSES)? else {
            let fault = self.first_finding(FAULTS)?.map(|fault| fault.text);
            let seen = [fault, resources::throttling(self), environment::trailing_newline(self)];
            let notes =
                seen.into_iter().flatten().chain(updates::pending(self)?).map(|text| format!("Note: {text}"));
            return Ok(symptom.with(log).with(notes).with(reports::gaps(self.pod, &self.report)));
        };

        cause.verdict = symptom.verdict;
        cause.cause = cause.cause.filter(|_| symptom.verdict > Verdict::Waiting);
        // A cause in another container comes with that container's log.
        if !cause.quotes_log() {
            cause = cause.with(log);
        }
        Ok(cause.with([symptom.text]).with(symptom.evidence))
    }
}

/// Explains a container that has failed, or does not get ready. `message` is the runtime's or the probe's.
pub fn of_failure(chain: &Chain<'_>, pod: &Value, spec: &Value, symptom: Step, message: &str) -> Flow<Step> {
    let cause = symptom.cause.unwrap_or("waiting");
    let has_exited = matches!(cause, "crash" | "exits");
    let output = Output::read(chain, pod, spec, has_exited)?.with_message(message);
    Subject::new(chain, pod, spec, cause, output)?.explain(symptom)
}

/// Explains the wrong answer, or the silence, of a ready pod: adds its log's last lines, and any confirmed cause.
pub fn of_answer(chain: &Chain<'_>, pod: &Value, mut symptom: Step, http_status: Option<u16>) -> Flow<Step> {
    let cause = symptom.cause;
    for spec in pod.list("spec.containers") {
        if symptom.cause == cause {
            let output = Output::read(chain, pod, spec, false)?;
            let subject = Subject::new(chain, pod, spec, cause.unwrap_or("waiting"), output)?;
            symptom = Subject { http_status, ..subject }.explain(symptom)?;
        }
    }
    Ok(symptom)
}

/// Looks for faults that the node or the objects show, though Kubernetes has nothing against the pod.
pub fn of_running(chain: &mut Chain<'_>, pod: &Value) -> Flow {
    let mut seen = vec![];
    let mut notes = vec![];
    for spec in inputs::containers(pod).filter(|spec| pod::status_of(pod, spec).has("state.running")) {
        let subject = Subject::new(chain, pod, spec, "", Output::default())?;
        subject.first_finding(FAULTS)?.map_or(Ok(()), Step::end)?;
        notes.extend(updates::pending(&subject)?);
        seen.push(subject.report);
    }

    notes.iter().for_each(|note| chain.note(note));
    if let Some(gaps) = seen.iter().find_map(|report| reports::gaps(pod, report)) {
        chain.skip(pod.id(), gaps);
    } else if !chain.is_brief {
        summarize(chain, pod, &seen)?;
    }
    Ok(())
}

/// Says what the lack of findings rests on, and what it leaves open.
fn summarize(chain: &mut Chain<'_>, pod: &Value, reports: &[Report]) -> Flow {
    let mut seen = vec![];
    if let Some(sockets) = listening::sockets(chain.facts, pod)? {
        seen.push(format!("listening TCP sockets: {}", list(sockets.tcp)));
    }
    if reports.iter().all(|report| report.oom_kills == Some(0)) {
        seen.push("no OOM kill".to_owned());
    }
    let mounts = reports.iter().flat_map(|report| report.mounts.iter().flatten());
    let answering = mounts.filter(|mount| mount.volume.is_some() && mount.file.is_some());
    seen.push(count(answering.count(), "working volume mount"));

    chain.ok(pod.id(), format!("Seen in {}: {}", pod.id(), seen.join("; ")));
    chain.skip(pod.id(), "Whether the program does its work right cannot be seen from outside. Ask about the URL or the connection (--from, --to) that fails");
    Ok(())
}
