//! Why a container's program fails, or runs without doing its work.
//!
//! Each rule looks for one kind of flaw in the objects, or in the node's report.
//! Many flaws are harmless to some programs, so a rule also says
//! how far the evidence goes: see [`Support`]. What the container writes makes a cause possible, and no more.

mod addresses;
mod api_access;
mod command;
mod dependencies;
mod detours;
mod environment;
mod files;
mod logins;
mod mounts;
mod names;
mod output;
mod permissions;
mod resources;
mod updates;

use erased::Sort;
use pod_report::{File, Query, Report};
use serde_json::Value;

use self::output::Output;
use super::{listening, pod, silence};
use crate::answer::{Object, Step, Verdict};
use crate::chain::{Chain, broken, doubt};
use crate::facts::{Flow, Optional};
use crate::inputs::{self, Inputs};
use crate::json::{Json, Read};
use crate::kinds::SECRET;
use crate::reports;
use crate::words::{count, has_word, line, list};

/// Findings that an answer shows beside its cause.
const OTHERS_MAX: usize = 3;
/// Begins the line of evidence about a flaw that is hardly ever meant.
pub const POSSIBLE_CAUSE: &str = "Possible cause";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Support {
    /// Often meant or harmless. It is mentioned, and changes no verdict.
    Possible,
    /// Hardly ever meant, but nothing shows that it does harm. A ready container becomes unknown.
    Likely,
    /// A fault whatever the program does, though perhaps not the one that makes it fail.
    Certain,
    /// The container's log complains of just what the flaw would bring about. It is never reported as a fact.
    Logged,
    /// The node or the objects show the fault, and that it bears on the container.
    Observed,
}

impl Support {
    fn logged_if(self, is_logged: bool) -> Support {
        match self {
            _ if !is_logged => self,
            Support::Certain | Support::Observed => Support::Observed,
            _ => Support::Logged,
        }
    }
}

type Findings = Vec<(Support, Step)>;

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
    /// The cause that its status gives, such as `crash`; empty if it gives none.
    symptom: &'static str,
    /// Its command lines, and the mounted scripts that they name.
    script: String,
    /// The status with which it has answered a request, if that is the symptom.
    http_status: Option<u16>,
}

/// Of two findings with the same support, that of the earlier rule counts.
const RULES: [fn(&Subject<'_>, &mut Findings) -> Flow; 12] = [
    mounts::check,
    names::check,
    resources::check,
    command::check,
    updates::check,
    api_access::check,
    permissions::check,
    files::check,
    environment::check,
    logins::check,
    detours::check,
    dependencies::check,
];

impl<'a> Subject<'a> {
    fn new(
        chain: &'a Chain<'a>,
        pod: &'a Value,
        spec: &'a Value,
        symptom: &'static str,
        output: Output,
    ) -> Flow<Subject<'a>> {
        let inputs = Inputs::of(chain.facts, pod, spec)?;
        let mut script = inputs::command(spec).join(" ");
        if let Some(field) = command::failing_action(symptom) {
            script = format!("{script}\n{}", spec.at(field).texts("exec.command").join(" "));
        }
        for (path, file) in inputs.files() {
            let is_script = file.content.starts_with("#!") || path.ends_with(".sh");
            if is_script && file.origin.kind != SECRET.name && script.contains(&path) {
                script = format!("{script}\n{}", file.content);
            }
        }

        let status = pod::status_of(pod, spec);
        let was_created = !status.has("state.waiting") || status.has("lastState.terminated");
        let report = match chain.reads_logs() && was_created && pod.text("status.phase") != "Succeeded" {
            true => reports::of(chain.facts, pod, spec.text("name"), Query::Container)?,
            false => Report::default(),
        };

        let source = pod::source(chain.facts, pod)?;
        Ok(Subject {
            chain,
            pod,
            spec,
            status,
            report,
            source,
            inputs,
            output,
            symptom,
            script,
            http_status: None,
        })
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

    /// Whether a mount is an empty directory, if the node has seen it.
    fn is_empty(&self, mount: &inputs::Mount<'_>) -> Option<bool> {
        let seen = self.report.mounts.as_ref()?.iter().find(|seen| seen.path == mount.path())?;
        Some(seen.file.as_ref()?.is_empty)
    }

    /// The support of a flaw that the log complains of, and that may have been seen too.
    fn seen_if(&self, is_seen: bool) -> Support {
        let is_beside_the_point = self.symptom == "application-error" && !self.output.repeats;
        if is_seen && !is_beside_the_point { Support::Observed } else { Support::Logged }
    }

    /// The pod's other containers.
    fn neighbours(&self) -> impl Iterator<Item = &Value> {
        inputs::containers(self.pod).filter(|other| other["name"] != self.spec["name"])
    }

    /// A flaw in the pod's own spec.
    fn flaw(&self, cause: &'static str, text: impl AsRef<str>) -> Step {
        broken(cause, self.source.clone(), text)
    }

    /// What the rules find, the best supported first.
    fn findings(&self) -> Flow<Findings> {
        let mut all = vec![];
        for rule in RULES {
            rule(self, &mut all).optional()?;
        }
        // A single error of a program that answers may be about something else than the request.
        if self.symptom == "application-error" && !self.output.repeats {
            for (support, _) in all.iter_mut().filter(|(support, _)| *support == Support::Logged) {
                *support = Support::Possible;
            }
        }
        // A container that never started has no log: its complaints are the runtime's own findings.
        if matches!(self.symptom, "command-not-found" | "start-failed") {
            for (support, _) in all.iter_mut().filter(|(support, _)| *support == Support::Logged) {
                *support = Support::Observed;
            }
        }
        all.order_by_key(|(support, _)| std::cmp::Reverse(*support));

        let mut kept: Findings = vec![];
        for (support, step) in all {
            if kept.len() <= OTHERS_MAX
                && kept.iter().all(|(_, other)| other.text != step.text)
                && silence::by(self.chain.facts, self.pod, &step)?.is_none()
            {
                kept.push((support, step));
            }
        }
        Ok(kept)
    }

    /// Whether a ready container has complained once, and then started to serve all the same.
    fn has_gone_on(&self) -> Flow<bool> {
        if self.output.complaints.is_empty() || self.output.repeats {
            return Ok(false);
        }
        if self.spec.has("readinessProbe") || self.script.contains("|| true") {
            return Ok(true);
        }

        listening::has_open_port(self.chain.facts, self.pod)
    }

    /// Whether an error repeats that is the program's own. A server logs those of its clients, too.
    fn keeps_failing(&self) -> Flow<bool> {
        let output = &self.output;
        let sockets = if output.repeats { listening::sockets(self.chain.facts, self.pod)? } else { None };
        let Some(sockets) = sockets else { return Ok(output.keeps_failing) };

        let is_error =
            |line: &String| ["error", "fatal"].iter().any(|word| has_word(&line.to_lowercase(), word));
        let serves_nobody = sockets.tcp.is_empty() && sockets.udp.is_empty();
        Ok(output.keeps_failing && !logins::are_only_turned_away(output, &sockets)
            || serves_nobody && output.complaints.iter().any(is_error))
    }

    fn last_complaint(&self) -> Option<String> {
        let line = self.output.complaints.first()?;
        Some(format!("Container {} has logged: {}", self.name(), self.inputs.redact(line)))
    }

    fn quotation(&self) -> Vec<String> {
        self.output.quotation().iter().map(|line| self.inputs.redact(line)).collect()
    }

    /// Puts an observed cause in the symptom's place, or else adds the possible ones to it.
    fn explain(&self, mut symptom: Step) -> Flow<Step> {
        symptom.evidence = symptom.evidence.iter().map(|line| self.inputs.redact(line)).collect();
        let gaps = reports::gaps(self.pod, &self.report);
        let mut findings = self.findings()?.into_iter().peekable();

        let Some((support, cause)) = findings.next_if(|(support, _)| *support >= Support::Logged) else {
            let has_strong = findings.peek().is_some_and(|(support, _)| *support > Support::Possible);
            let label = if has_strong { POSSIBLE_CAUSE } else { "Worth checking" };
            let best = findings.filter(|(support, _)| *support > Support::Possible || !has_strong);
            let guesses = best
                .take(OTHERS_MAX)
                .map(|(_, step)| format!("{label}: {} {}", step.text, step.fix.unwrap_or_default()));
            return Ok(symptom.with(guesses).with(self.quotation()).with(gaps));
        };

        let others =
            findings.filter(|(support, other)| *support >= Support::Likely && other.cause != cause.cause);
        let others: Vec<String> = others.map(|(_, other)| format!("Also possible: {}", other.text)).collect();
        let step = match support {
            Support::Observed => cause.with([symptom.text]).with(symptom.evidence),
            _ => {
                let verdict = symptom.verdict.max(Verdict::Unknown);
                let (object, fix, dependent) = (cause.object, cause.fix, cause.dependent);
                let step = Step { verdict, cause: cause.cause, object, fix, dependent, ..symptom };
                step.with([format!("{POSSIBLE_CAUSE}, by its log: {}", cause.text)]).with(cause.evidence)
            }
        };
        Ok(step.with(self.quotation()).with(others).with(gaps))
    }
}

/// Explains a container that has failed, or does not get ready. `message` is the runtime's or the probe's.
pub fn of_failure(chain: &Chain<'_>, pod: &Value, spec: &Value, symptom: Step, message: &str) -> Flow<Step> {
    let cause = symptom.cause.unwrap_or("waiting");
    let has_exited = matches!(cause, "crash" | "exits");
    let output = Output::read(chain, pod, spec, has_exited)?.with_message(message);
    Subject::new(chain, pod, spec, cause, output)?.explain(symptom)
}

/// Explains the wrong answer, or the silence, of a ready pod.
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

/// Looks for signs that a pod does not do its work, though Kubernetes has nothing against it.
pub fn of_running(chain: &mut Chain<'_>, pod: &Value) -> Flow {
    if !chain.reads_logs() {
        return Ok(());
    }

    let mut notes = vec![];
    let mut suspicion = None;
    let mut seen = vec![];
    for spec in inputs::containers(pod) {
        let mut subject = Subject::new(chain, pod, spec, "", Output::read(chain, pod, spec, false)?)?;
        // An init container may have waited or complained, and then succeeded.
        let is_over = !subject.status.has("state.running") && !pod::has_ended(pod);
        if !is_over && subject.has_gone_on()? {
            notes.extend(subject.findings()?.into_iter().map(|(_, step)| step.text));
            notes.extend(subject.last_complaint());
            subject.output.complaints.clear();
        }

        for (support, step) in subject.findings()? {
            match support {
                Support::Observed if !is_over => return step.with(subject.quotation()).end(),
                Support::Logged if suspicion.is_none() && !is_over => {
                    let text = line(&format!("Possible fault, by its log: {}", step.text));
                    suspicion =
                        Some(Step { verdict: Verdict::Unknown, text, ..step }.with(subject.quotation()));
                }
                Support::Certain => return step.end(),
                Support::Likely if suspicion.is_none() && !is_over => {
                    suspicion = Some(Step { verdict: Verdict::Unknown, ..step }.with(subject.quotation()));
                }
                _ => notes.push(step.text),
            }
        }

        if !is_over && suspicion.is_none() && subject.keeps_failing()? {
            let text = format!("Container {} is running, but keeps logging an error.", subject.name());
            suspicion = Some(doubt("log-errors", subject.source.clone(), text).with(subject.quotation()));
        } else if !is_over && suspicion.is_none() {
            notes.extend(subject.last_complaint());
        }
        if !is_over {
            seen.push(subject.report);
        }
    }

    notes.into_iter().take(OTHERS_MAX + 1).for_each(|note| chain.note(note));
    if let Some(gaps) = seen.iter().find_map(|report| reports::gaps(pod, report)) {
        chain.skip(pod.id(), gaps);
    } else if suspicion.is_none() && !chain.is_brief && !pod::has_ended(pod) {
        summarize(chain, pod, &seen)?;
    }
    suspicion.map_or(Ok(()), Step::end)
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
