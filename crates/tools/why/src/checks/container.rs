//! The containers of a pod, from the kubelet's statuses and events.

use jiff::{SignedDuration, Timestamp};
use serde_json::Value;

use super::{causes, image, pod, probes, progress};
use crate::answer::{Log, Object, Step, Verdict};
use crate::chain::{Chain, PATIENCE, broken, doubt, stopped, unknown, waiting};
use crate::facts::{Flow, Optional, event_time};
use crate::inputs;
use crate::json::{Json, Read};
use crate::words::{between, count, says, span};

/// A run this long ends a crash loop: the kubelet resets its back-off.
const STABLE: SignedDuration = SignedDuration::from_mins(10);
/// A successful run this long has done some work, unlike that of a program which went into the background.
const SHIFT: SignedDuration = SignedDuration::from_secs(15);
/// The runtime's words for failures that no setting of a pod brings about.
const RUNTIME_FAULTS: &[&str] = &[
    "failed to start shim",
    "ttrpc: closed",
    "failed to reserve container name",
    "failed to unpack image",
    "failed to mount rootfs",
    "parent snapshot",
    "deadline exceeded",
    "input/output error",
    "no space left on device",
];

struct Container<'a> {
    pod: &'a Value,
    spec: &'a Value,
    status: &'a Value,
    /// It must complete before the next one starts.
    is_init: bool,
}

/// Returns if all have completed or are ready.
pub fn check_all(chain: &mut Chain<'_>, pod: &Value) -> Flow {
    let lists = [("initContainers", "initContainerStatuses"), ("containers", "containerStatuses")];
    let containers: Vec<Container<'_>> = lists
        .into_iter()
        .flat_map(|(specs, statuses)| {
            pod["spec"].list(specs).iter().filter_map(move |spec| {
                let status =
                    pod["status"].list(statuses).iter().find(|status| status["name"] == spec["name"])?;
                let is_init = specs == "initContainers" && spec["restartPolicy"] != "Always";
                Some(Container { pod, spec, status, is_init })
            })
        })
        .collect();
    // A container that only waits may be waiting for one that is broken.
    chain.worst(containers.iter().map(|c| c.status), |chain, status| {
        containers.iter().filter(|c| std::ptr::eq(c.status, status)).try_for_each(|c| c.check(chain))
    })
}

/// How long a run that has ended took.
fn run_time(end: &Value) -> Option<SignedDuration> {
    Some(end.time("finishedAt")?.duration_since(end.time("startedAt")?))
}

/// Until a container has outlasted its `last`, short run, it is not known to do better.
pub fn is_unproven(last: &Value, running: SignedDuration) -> bool {
    run_time(last).is_some_and(|lasted| lasted < STABLE && running < lasted)
}

/// Whether the pod has got a new sandbox since the run that ended with `last`, as after a reboot. That run's end says
/// nothing about the container's program, which was probably told to stop.
pub fn ended_in_earlier_sandbox(pod: &Value, last: &Value) -> bool {
    let created =
        pod.condition("PodReadyToStartContainers", "True").and_then(|c| c.time("lastTransitionTime"));
    last.time("finishedAt").is_some_and(|finished| created > Some(finished))
}

/// Whether the run that ended with `last` has failed soon after its start. A reboot ends a run with an error too, but
/// usually a long run, or for a reason that is unknown to the node.
pub fn is_early_crash(last: &Value) -> bool {
    last.int("exitCode") != 0
        && !matches!(last.text("reason"), "Unknown" | "ContainerStatusUnknown")
        && run_time(last).is_none_or(|lasted| lasted < STABLE)
}

impl Container<'_> {
    fn name(&self) -> &str {
        self.spec.text("name")
    }

    fn title(&self) -> String {
        format!("{} {}", if self.is_init { "Init container" } else { "Container" }, self.name())
    }

    /// Whether a run ended as that of a worker does which exits on purpose, to be started afresh.
    fn is_shift(&self, end: &Value) -> bool {
        end["reason"] == "Completed"
            && !self.spec.has("ports")
            && run_time(end).is_some_and(|lasted| lasted >= SHIFT)
    }

    fn check(&self, chain: &mut Chain<'_>) -> Flow {
        let (facts, state, last) =
            (chain.facts, self.status.at("state"), self.status.at("lastState.terminated"));
        let source = || pod::source(facts, self.pod);
        if state.has("terminated") {
            let restarts = self.pod["spec"]["restartPolicy"] == "Always" && !self.is_init;
            return match state.int("terminated.exitCode") {
                0 if !restarts => Ok(()),
                _ => self.ended(chain, source()?, state.at("terminated"), false),
            };
        }
        if state.has("running") {
            let running = facts.since(state, "running.startedAt");
            let lasted = run_time(last);
            // Programs often crash twice while their database starts, so a ready container gets more credit.
            let (restarts_min, margin) =
                if self.status.flag("ready") { (3, PATIENCE / 2) } else { (2, PATIENCE) };
            let is_looping = self.status.int("restartCount") >= restarts_min
                && last["reason"] != "Unknown"
                && !ended_in_earlier_sandbox(self.pod, last)
                && !self.is_shift(last)
                && !pod::is_interactive(self.pod)
                && lasted.is_some_and(|lasted| lasted < STABLE && running < lasted + margin);
            return match self.status.flag("ready") {
                _ if is_looping => self.ended(chain, source()?, last, true),
                true => self.is_alive(chain),
                false => self.is_alive(chain).and_then(|()| self.unready(chain, source()?, running)),
            };
        }
        let (message, image, title) = (state.text("waiting.message"), self.spec.text("image"), self.title());
        let source = source()?;
        let step = match state.text("waiting.reason") {
            "ErrImagePull" | "ImagePullBackOff" => {
                return image::not_pulled(facts, self.pod, source, image, message);
            }
            "InvalidImageName" => {
                broken("image-name", source, format!("{image:?} is not the name of an image."))
                    .fix("Names are in lower case, without a scheme, spaces or unexpanded variables.")
            }
            "ErrImageNeverPull" => {
                let text = format!("Image {image} is not on the node, and its imagePullPolicy is Never.");
                broken("image-absent", source, text)
                    .with(image::near_images(facts, self.pod, image)?)
                    .fix("Put it there with isopod images import, or allow pulling.")
            }
            "CrashLoopBackOff" | "RunContainerError" if !last.is_null() => {
                return self.ended(chain, source, last, true);
            }
            "CreateContainerConfigError"
                if message.contains("runAsNonRoot") || message.contains("non-root policy") =>
            {
                let text = match message.contains("runAsUser") {
                    true => format!("{title} has runAsNonRoot, but its runAsUser is 0."),
                    false => format!(
                        "{title} has runAsNonRoot, but its image does not name a user ID other than root's."
                    ),
                };
                broken("runs-as-root", source, text).with([message]).fix("Set securityContext.runAsUser.")
            }
            "PostStartHookError" => self.hook_fails(chain, source, message)?,
            "ContainerCreating" if message == pod_report::POST_START_RUNS => {
                let started = facts.event(self.pod, &["Started"])?.and_then(event_time);
                let since = started.or(self.pod.time("status.startTime")).unwrap_or(facts.now);
                self.hook_hangs(source, facts.now.duration_since(since))
            }
            "ContainerCreating" | "PodInitializing" | "" => {
                // A container also has this state for a moment between two runs.
                self.killed_by_probe(chain, |_| last.time("startedAt"))?;
                self.not_created(chain, source)?
            }
            reason => {
                pod::missing_reference(facts, self.pod, message)?;
                self.not_started(chain, source, if message.is_empty() { reason } else { message })?
            }
        };
        step.end()
    }

    fn not_created(&self, chain: &Chain<'_>, source: Object) -> Flow<Step> {
        let facts = chain.facts;
        let pull =
            facts.event(self.pod, &["Pulling", "Pulled"])?.filter(|event| event["reason"] == "Pulling");
        // After a restart or a restore, the pod is older than this wait.
        let beginnings = [
            self.pod.time("status.startTime"),
            self.status.time("lastState.terminated.finishedAt"),
            self.pod.condition("Ready", "False").and_then(|ready| ready.time("lastTransitionTime")),
            pull.and_then(event_time),
        ];
        let waited = facts.now.duration_since(beginnings.into_iter().flatten().max().unwrap_or(facts.now));

        let what = if pull.is_some() { "for an image" } else { "to be created" };
        let step = waiting(source, format!("{} has waited {} {what}.", self.title(), span(waited)));
        progress::explain(chain, self.pod, step.with(pull.map(|event| event.text("message"))).lasting(waited))
    }

    fn not_started(&self, chain: &Chain<'_>, source: Object, message: &str) -> Flow<Step> {
        let title = self.title();
        if message.contains("the file system of ") && message.contains(" did not answer") {
            let step = broken(
                "volume-hangs",
                source,
                format!("{title} cannot start: the file system of a volume does not answer."),
            );
            return progress::explain(chain, self.pod, step.fix("Check its disk or server."));
        }
        if let Some(fault) =
            RUNTIME_FAULTS.iter().find(|fault| says(message, &[**fault]) && !message.contains("OOM"))
        {
            let node = progress::node_of(self.pod);
            let text = format!("The runtime of {node} cannot start container {}: {fault}.", self.name());
            return Ok(broken("node-fault", node, text).fix(progress::SEE_THE_NODE));
        }

        let is_missing =
            message.contains("executable file not found") || message.contains("no such file or directory");
        let limit = self.spec.text("resources.limits.memory");
        // The runtime quotes the program with its variables expanded, and those may be secret.
        let unexpanded = inputs::command(self.spec).first().copied().filter(|word| word.contains("$("));
        let step = match between(message, "exec: \"", "\"").map(|program| unexpanded.unwrap_or(program)) {
            Some(program) if is_missing => broken(
                "command-not-found",
                source,
                format!("{title} cannot start: it has no program {program:?}."),
            )
            .fix("Correct the command, or use an image that has the program."),
            Some(program) if message.contains("permission denied") || message.contains("is a directory") => {
                broken(
                    "start-failed",
                    source,
                    format!("{title} cannot start: {program:?} is not an executable file."),
                )
            }
            _ if !limit.is_empty() && message.contains("OOM") => broken(
                "out-of-memory",
                source,
                format!("{title} cannot start within its memory limit of {limit}."),
            )
            .fix("Raise resources.limits.memory."),
            _ => broken("start-failed", source, format!("{title} cannot start."))
                .with([message.rsplit("container init: ").next().unwrap_or(message)]),
        };
        causes::of_failure(chain, self.pod, self.spec, step, message)
    }

    fn hook_fails(&self, chain: &Chain<'_>, source: Object, message: &str) -> Flow<Step> {
        let step = broken(
            "hook-failed",
            source,
            format!("{} is stopped because its postStart hook fails.", self.title()),
        )
        .with([self.spec.texts("lifecycle.postStart.exec.command").join(" ").as_str(), message])
        .fix("Correct the hook. It runs at once, without waiting for the program to be ready.");
        causes::of_failure(chain, self.pod, self.spec, step, message)
    }

    /// A container that a probe has condemned runs on, even as ready, until its grace period is over.
    fn is_alive(&self, chain: &Chain<'_>) -> Flow {
        let last = self.status.at("lastState.terminated");
        let started = self.status.time("state.running.startedAt");
        let running = chain.facts.since(self.status, "state.running.startedAt");
        if chain.is_brief && running > STABLE {
            return Ok(());
        }

        self.killed_by_probe(
            chain,
            |_| if is_unproven(last, running) { last.time("startedAt") } else { started },
        )
    }

    /// Ends the chain if a probe has stopped the container since the time that `start` gives for that probe.
    fn killed_by_probe(&self, chain: &Chain<'_>, start: impl Fn(&Value) -> Option<Timestamp>) -> Flow {
        for (kind, field) in [("Liveness", "livenessProbe"), ("Startup", "startupProbe")] {
            let name = kind.to_lowercase();
            if self.spec.has(field)
                && self
                    .event(chain, start(&self.spec[field]), &format!("failed {name} probe"))
                    .optional()?
                    .flatten()
                    .is_some()
            {
                let failure = self.event(chain, None, &format!("{kind} probe failed")).optional()?.flatten();
                let text = format!(
                    "{} is restarted because it fails its {name} probe{}",
                    self.title(),
                    self.restarts()
                );
                return probes::failure(
                    chain,
                    (self.pod, self.spec),
                    pod::source(chain.facts, self.pod)?,
                    kind,
                    &text,
                    failure,
                )?
                .end();
            }
        }
        Ok(())
    }

    /// ` (3 restarts)`, or nothing.
    fn restarts(&self) -> String {
        match self.status.int("restartCount") {
            0 => String::new(),
            restarts => format!(" ({})", count(restarts, "restart")),
        }
    }

    /// The container's newest event since `start` whose message has this text.
    fn event<'f>(&self, chain: &Chain<'f>, start: Option<Timestamp>, text: &str) -> Flow<Option<&'f Value>> {
        let place = format!("{{{}}}", self.name());
        let mut events = chain.facts.events(self.pod)?.iter();
        Ok(events.find(|event| {
            event.text("involvedObject.fieldPath").ends_with(&place)
                && event.text("message").contains(text)
                && event_time(event) >= start
        }))
    }

    fn ended(&self, chain: &mut Chain<'_>, source: Object, end: &Value, previous: bool) -> Flow {
        let (title, code) = (self.title(), end.int("exitCode"));
        let times = self.restarts();
        match end.text("reason") {
            "OOMKilled" => {
                let (text, fix) = match self.spec.text("resources.limits.memory") {
                    "" => ("when memory ran out".to_owned(), "Request the memory that it needs."),
                    limit => (
                        format!("for lack of memory; its limit is {limit}"),
                        "Raise resources.limits.memory.",
                    ),
                };
                let step =
                    broken("out-of-memory", source, format!("{title} was killed {text}{times}.")).fix(fix);
                return causes::of_failure(chain, self.pod, self.spec, step, "")?.end();
            }
            "Unknown" | "ContainerStatusUnknown" => {
                let text = format!(
                    "{title} did not fail by itself: its node restarted or lost track of it, and has not started it again."
                );
                let step = broken("interrupted", source, text).fix(progress::SEE_THE_NODE);
                let step = progress::explain(chain, self.pod, step)?;
                let is_final = pod::has_ended(self.pod) || !end.has("finishedAt");
                return if is_final {
                    step.end()
                } else {
                    step.after(chain.facts.since(end, "finishedAt")).end()
                };
            }
            "StartError" | "ContainerCannotRun" => {
                return self.not_started(chain, source, end.text("message"))?.end();
            }
            _ => {}
        }
        // Events that repeat are written less and less often, so the one of the last run may be missing.
        let is_signalled = matches!(code, 0 | 2 | 137 | 143);
        let start = end.time("startedAt").filter(|_| !is_signalled);
        let lasted = run_time(end).unwrap_or_default().as_secs();
        self.killed_by_probe(chain, |probe| {
            if lasted < probes::allowance(probe) { end.time("startedAt") } else { start }
        })?;
        // A hook also fails if the program has crashed under it.
        if is_signalled && self.event(chain, start, "PostStartHook failed").optional()?.flatten().is_some() {
            return self.hook_fails(chain, source, "")?.end();
        }

        if self.is_shift(end) {
            let text = format!(
                "{title} ended without an error after {}, and waits for its next start{times}.",
                span(run_time(end).unwrap_or_default())
            );
            return stopped("exits", source, text)
                .with(["The pause grows to 5 minutes while its runs are shorter than 10."])
                .fix("A loop in its command avoids the pause. Work that ends belongs in a Job.")
                .end();
        }

        let log = Log { pod: self.pod.name().into(), container: Some(self.name().into()), previous };
        let step = if code == 0 {
            broken("exits", source, format!("{title} ends without an error and is started again{times}."))
                .fix("Keep its program in the foreground. Work that ends belongs in a Job.")
        } else {
            broken("crash", source, format!("{title} exits with code {code}{times}."))
                .with(meaning(code))
                .with(end.text("message").lines().take(4))
                .see_log(self.pod.namespace(), log)
        };
        causes::of_failure(chain, self.pod, self.spec, step, end.text("message"))?.end()
    }

    fn hook_hangs(&self, source: Object, running: SignedDuration) -> Step {
        let text = format!(
            "The postStart hook of container {} has not returned for {}, and the pod waits for it.",
            self.name(),
            span(running)
        );
        doubt("hook-hangs", source, text).after(running)
    }

    fn unready(&self, chain: &mut Chain<'_>, source: Object, running: SignedDuration) -> Flow {
        let title = self.title();
        if self.is_init {
            let text = format!("{title} has been running for {}, and the others wait for it.", span(running));
            let step = waiting(source, text).lasting(running);
            return causes::of_failure(chain, self.pod, self.spec, step, "")?.after(running).end();
        }
        if self.spec.has("lifecycle.postStart")
            && !self.spec.has("startupProbe")
            && !self.status.flag("started")
        {
            return self.hook_hangs(source, running).end();
        }

        let is_starting = self.spec.has("startupProbe") && !self.status.flag("started");
        let (probe, field) =
            if is_starting { ("Startup", "startupProbe") } else { ("Readiness", "readinessProbe") };
        probes::has_port(self.spec, field, &source)?;
        let delay = SignedDuration::from_secs(self.spec[field].int("initialDelaySeconds"));
        let text = match self.spec.has(field) {
            true => format!("{title} has not passed its {} probe yet.", probe.to_lowercase()),
            false => format!("{title} runs, and has not been reported ready yet."),
        };
        if running < delay {
            return waiting(source, text)
                .with([format!(
                    "The probe begins only after its initialDelaySeconds of {}.",
                    delay.as_secs()
                )])
                .end();
        }

        // Events that repeat are written less and less often, so a later start may have none of its own.
        let starts_again = is_starting && self.status.int("restartCount") > 0;
        let start = self.status.time("state.running.startedAt").filter(|_| !starts_again);
        match self.event(chain, start, &format!("{probe} probe ")).optional()? {
            Some(Some(failure)) if is_starting => {
                let step = probes::failure(
                    chain,
                    (self.pod, self.spec),
                    source,
                    probe,
                    text.trim_end_matches('.'),
                    Some(failure),
                )?;
                // A startup probe is meant to fail for a while.
                Step { verdict: Verdict::Waiting, cause: None, ..step }.lasting(running).end()
            }
            Some(None) if is_starting || running < delay + STABLE => {
                let step = waiting(source, text).with(
                    self.spec[field]
                        .maybe_int("periodSeconds")
                        .map(|period| format!("Its periodSeconds is {period}.")),
                );
                causes::of_failure(chain, self.pod, self.spec, step, "")?.after(running).end()
            }
            None if is_starting || !self.spec.has(field) => waiting(source, text).end(),
            None if running < delay + PATIENCE => {
                unknown(source, text).with(["You may not read its events."]).end()
            }
            failure => {
                let text = format!("{title} fails its readiness probe");
                probes::failure(chain, (self.pod, self.spec), source, probe, &text, failure.flatten())?
                    .after(running - delay)
                    .end()
            }
        }
    }
}

/// What shells and the kernel mean by an exit code.
fn meaning(code: i64) -> Option<String> {
    let meaning = match code {
        126 => "a command that cannot be executed",
        127 => "a command that is not found",
        132 => "an instruction that the processor lacks (SIGILL)",
        137 => "SIGKILL",
        139 => "a segmentation fault",
        143 => "SIGTERM",
        _ => return None,
    };
    Some(format!("That code usually stands for {meaning}."))
}
