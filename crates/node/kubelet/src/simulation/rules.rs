//! What a kubelet must never do, checked as it happens, and the state that it must reach once faults end. They read the
//! pods' JSON themselves, so that they share no mistake with the kubelet.

use cri::api::{ContainerState, ExecSyncRequest};
use serde_json::Value;

use super::calls::Call;
use super::runtime::Run;
use super::world::World;

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

pub fn containers(pod: &Value) -> impl Iterator<Item = &Value> {
    ["initContainers", "containers", "ephemeralContainers"]
        .into_iter()
        .flat_map(|list| items(&pod["spec"][list]))
}

fn statuses(pod: &Value) -> impl Iterator<Item = &Value> {
    let lists = ["initContainerStatuses", "containerStatuses", "ephemeralContainerStatuses"];
    lists.into_iter().flat_map(|list| items(&pod["status"][list]))
}

pub fn status<'a>(pod: &'a Value, name: &str) -> &'a Value {
    statuses(pod).find(|status| status["name"] == name).unwrap_or(&Value::Null)
}

fn spec<'a>(pod: &'a Value, name: &str) -> &'a Value {
    containers(pod).find(|container| container["name"] == name).unwrap()
}

fn is_in(pod: &Value, list: &str, name: &str) -> bool {
    items(&pod["spec"][list]).any(|container| container["name"] == name)
}

fn policy<'a>(pod: &'a Value, name: &str) -> &'a str {
    let of_pod = if is_in(pod, "ephemeralContainers", name) {
        Some("Never")
    } else {
        pod["spec"]["restartPolicy"].as_str()
    };
    spec(pod, name)["restartPolicy"].as_str().or(of_pod).unwrap()
}

fn is_sidecar(pod: &Value, name: &str) -> bool {
    is_in(pod, "initContainers", name) && spec(pod, name)["restartPolicy"] == "Always"
}

pub fn is_terminal(pod: &Value) -> bool {
    matches!(pod["status"]["phase"].as_str(), Some("Succeeded" | "Failed"))
}

fn is_ended_from_outside(pod: &Value) -> bool {
    !pod["metadata"]["deletionTimestamp"].is_null() || !pod["spec"]["activeDeadlineSeconds"].is_null()
}

fn name_of(container: &Value) -> &str {
    container["name"].as_str().unwrap()
}

impl World {
    /// `None` for a static pod.
    fn pod_of(&self, run: &Run) -> Option<&Value> {
        self.api.records.get(&run.pod).map(|record| &record.pod)
    }

    pub fn runs_of<'a>(&'a self, pod: &'a str, name: &'a str) -> impl DoubleEndedIterator<Item = &'a Run> {
        self.runtime.runs.iter().filter(move |run| run.pod == pod && run.name == name)
    }

    /// Exit code 42 is what the pods' restart rules are for.
    fn had_restart_rule(&self, pod: &str) -> bool {
        let has_rule = |run: &Run| !spec(self.pod(pod), &run.name)["restartPolicyRules"].is_null();
        self.runtime.runs.iter().any(|run| run.pod == pod && run.status.exit_code == 42 && has_rule(run))
    }

    fn has_lost_sandbox(&self, pod: &str) -> bool {
        self.runtime.sandboxes.iter().any(|sandbox| sandbox.pod == pod && !sandbox.is_ready)
    }

    fn was_replaced(&self, run: &Run) -> bool {
        self.api.records[&run.pod].replaced.contains(&run.name)
    }

    /// Whether a container has had its last run.
    fn has_finished(&self, pod: &str, name: &str) -> bool {
        self.runs_of(pod, name).any(|run| match policy(self.pod(pod), name) {
            "Never" => run.status.state() == ContainerState::Exited || run.is_unknown,
            "OnFailure" => run.status.state() == ContainerState::Exited && run.status.exit_code == 0,
            _ => false,
        })
    }

    fn may_finish(&self, name: &str) -> bool {
        let pod = self.pod(name);
        let has_failed = |init: &Value| {
            policy(pod, name_of(init)) == "Never"
                && self
                    .runs_of(name, name_of(init))
                    .any(|run| run.status.exit_code != 0 || run.is_suspect || run.was_signalled)
        };
        is_ended_from_outside(pod)
            || items(&pod["spec"]["containers"]).all(|container| self.has_finished(name, name_of(container)))
            || items(&pod["spec"]["initContainers"]).any(has_failed)
            || pod["spec"]["restartPolicy"] == "Never" && self.has_lost_sandbox(name)
    }

    fn may_be_stopped(&self, run: &Run) -> bool {
        let sandbox = self.runtime.sandboxes.iter().find(|sandbox| sandbox.id == run.sandbox).unwrap();
        run.is_suspect
            || run.is_unknown
            || !sandbox.is_ready
            || sandbox.ip.is_empty()
            || self.was_replaced(run)
            || self.had_restart_rule(&run.pod)
            || self.may_finish(&run.pod)
    }

    /// Whether the API alone tells what a run means for the next one.
    pub fn is_reported(&self, n: usize) -> bool {
        let run = &self.runtime.runs[n];
        let Some(status) = self.pod_of(run).map(|pod| status(pod, &run.name)) else { return false };
        let is_known = status["containerID"].as_str().is_some_and(|id| id.ends_with(&run.status.id));
        let is_final = status["state"]["terminated"].is_object();
        is_known && (is_final || status["state"]["running"].is_object() && run.status.exit_code != 0)
    }

    /// Sees every call, also those that will fail.
    pub fn check_call(&mut self, call: &Call) {
        let purpose = match call.method.as_str() {
            "ExecSync" => call.decode::<ExecSyncRequest>().cmd.remove(0),
            "StopContainer" => "stop".to_owned(),
            _ => return,
        };
        let Ok(n) = self.runtime.run(&call.id()) else { return };
        let has_faults =
            self.fault_percent > 0 || !self.next_faults.is_empty() || self.now < self.runtime.down_until;
        if !matches!(purpose.as_str(), "stop" | "preStop") {
            self.runtime.runs[n].is_suspect |= purpose == "postStart" || purpose != "readiness" && has_faults;
            return;
        }
        let run = &self.runtime.runs[n];
        if run.is_running() && self.pod_of(run).is_some() && !self.may_be_stopped(run) {
            self.violate(&call.pod, format!("{} is stopped for no reason", call.id()));
        }
        let run = &mut self.runtime.runs[n];
        run.stop_began_at.get_or_insert(self.now);
        run.had_pre_stop |= purpose == "preStop";
    }

    /// The milliseconds that a container must be given. `None` where no hook and no grace period is promised.
    fn grace(&self, run: &Run) -> Option<u64> {
        let pod = self.pod_of(run)?;
        let periods = [
            &pod["spec"]["terminationGracePeriodSeconds"],
            &pod["metadata"]["deletionGracePeriodSeconds"],
            &spec(pod, &run.name)["livenessProbe"]["terminationGracePeriodSeconds"],
        ];
        let seconds = periods.into_iter().filter_map(Value::as_u64).min()?;
        (seconds > 0 && !run.is_unclaimed && !self.had_restart_rule(&run.pod)).then_some(seconds * 1000)
    }

    pub fn check_signal(&mut self, n: usize) {
        let run = &self.runtime.runs[n];
        let Some(pod) = self.pod_of(run).filter(|_| self.grace(run).is_some()) else { return };
        let has_hook = spec(pod, &run.name)["lifecycle"]["preStop"]["exec"].is_object();
        let is_hurried = pod["metadata"]["deletionGracePeriodSeconds"] == 1;
        if has_hook && !run.had_pre_stop && !is_hurried {
            self.violate(&run.pod.clone(), format!("{} is stopped without its preStop hook", run.status.id));
        }
    }

    pub fn check_kill(&mut self, n: usize) {
        let run = &self.runtime.runs[n];
        let (Some(pod), Some(grace)) = (self.pod_of(run), self.grace(run)) else { return };
        // A sidecar's period runs while it waits for the others. Sleep hooks are not seen from here.
        let mates = self
            .runtime
            .runs
            .iter()
            .filter(|other| other.sandbox == run.sandbox && is_sidecar(pod, &run.name));
        let began = mates.chain([run]).filter_map(|run| run.stop_began_at).min();
        let slept =
            containers(pod).filter_map(|c| c["lifecycle"]["preStop"]["sleep"]["seconds"].as_u64()).max();
        if run
            .stop_began_at
            .and(began)
            .is_none_or(|began| self.now + slept.unwrap_or(0) * 1000 < began + grace)
        {
            self.violate(&run.pod.clone(), format!("{} is killed without its grace period", run.status.id));
        }
    }

    pub fn check_sandbox(&mut self, pod: &str) {
        if let Some(old) =
            self.runtime.sandboxes.iter().find(|s| s.pod == pod && !s.is_removed && !s.ip.is_empty())
        {
            self.violate(pod, format!("a sandbox is created while {} has its network", old.id));
        }
    }

    pub fn check_start(&mut self, n: usize) {
        let run = &self.runtime.runs[n];
        if let Some(fault) = self.fault_of_start(run) {
            self.violate(&run.pod.clone(), format!("{} starts {fault}", run.status.id));
        }
    }

    fn fault_of_start(&self, run: &Run) -> Option<String> {
        let earlier = || self.runs_of(&run.pod, &run.name).filter(|other| other.status.started_at > 0);
        if let Some(twin) = earlier().find(|other| other.is_running()) {
            return Some(format!("while {} runs", twin.status.id));
        }
        let pod = self.pod_of(run)?;
        if is_terminal(pod) && !run.is_unclaimed {
            return Some("in a pod that has ended".into());
        }
        let is_init = is_in(pod, "initContainers", &run.name);
        let is_last = |last: &&Run| match policy(pod, &run.name) {
            _ if last.is_forgotten || self.had_restart_rule(&run.pod) || is_sidecar(pod, &run.name) => false,
            _ if is_init && last.sandbox != run.sandbox => pod["spec"]["restartPolicy"] == "Never",
            "Never" => !self.was_replaced(last),
            "Always" if !is_init => false,
            _ => {
                last.has_succeeded()
                    && last.stop_began_at.is_none()
                    && !last.is_suspect
                    && !self.was_replaced(last)
            }
        };
        if let Some(last) = earlier().next_back().filter(is_last) {
            return Some(format!("although {} was its last run", last.status.id));
        }
        let before = items(&pod["spec"]["initContainers"]).map(name_of).take_while(|name| *name != run.name);
        let mut before = before.filter(|_| !is_in(pod, "ephemeralContainers", &run.name));
        let is_done = |name: &str| {
            let mut runs = self.runs_of(&run.pod, name).filter(|init| init.sandbox == run.sandbox);
            runs.any(
                |init| if is_sidecar(pod, name) { init.status.started_at > 0 } else { init.has_succeeded() },
            )
        };
        before.find(|name| !is_done(name)).map(|name| format!("before its init container {name} is done"))
    }

    fn running_of(&self, pod: &str) -> Option<String> {
        let mut runs = self.runtime.runs.iter().filter(|run| run.pod == pod && !run.is_unclaimed);
        runs.find(|run| run.is_running()).map(|run| run.status.id.clone())
    }

    pub fn check_status(&mut self, name: &str, old: &Value, new: &Value) {
        let brief = |status: &Value| {
            let state = status["state"].as_object().and_then(|state| state.iter().next());
            let state =
                state.map(|(state, detail)| format!("{state} {}", detail["reason"].as_str().unwrap_or("")));
            format!("{} #{} {}", name_of(status), status["restartCount"], state.unwrap_or_default())
        };
        let all: Vec<String> = statuses(new).map(brief).collect();
        self.note(name, format!("is reported {}: {}", new["status"]["phase"], all.join(", ")));
        if is_terminal(old) && old["status"]["phase"] != new["status"]["phase"] {
            self.violate(name, "its final phase changes");
        }
        let is_rejected =
            new["status"]["message"].as_str().is_some_and(|text| text.starts_with("Pod was rejected"));
        if is_terminal(new) && !is_terminal(old) {
            if let Some(id) = self.running_of(name) {
                self.violate(name, format!("it is reported as ended while {id} runs"));
            } else if !self.may_finish(name) && (!is_rejected || old["status"]["phase"] == "Running") {
                self.violate(name, "it ends for no reason");
            }
        }
        for before in statuses(old) {
            if status(new, name_of(before))["restartCount"].as_u64() < before["restartCount"].as_u64() {
                self.violate(name, format!("the restart count of {} goes back", name_of(before)));
            }
        }
    }

    pub fn check_deletion(&mut self, name: &str) {
        if let Some(id) = self.running_of(name) {
            self.violate(name, format!("it is removed from the API while {id} runs"));
        }
    }

    /// What is not yet as it should be.
    pub fn unsettled(&self) -> Option<String> {
        if self.now < self.api.down_until.max(self.runtime.down_until) {
            return Some("an outage lasts".into());
        }
        if let Some(call) = self.runtime.calls.iter().find(|call| call.reserves.is_some()) {
            return Some(format!("{} is being started", call.pod));
        }
        let mut pods =
            self.api.records.iter().filter(|(name, record)| record.pod["metadata"]["uid"] == **name);
        pods.find_map(|(name, _)| Some(format!("{name}: {}", self.unsettled_pod(name)?)))
    }

    fn unsettled_pod(&self, name: &str) -> Option<String> {
        let (record, runs) = (&self.api.records[name], self.runtime.select(|run| run.pod == name));
        let (pod, mut runs) = (&record.pod, runs.into_iter().map(|n| &self.runtime.runs[n]));
        let mut sandboxes = self.runtime.sandboxes.iter().filter(|s| s.pod == name && !s.is_removed);
        if record.is_gone {
            let left = runs.next().map(|run| &run.status.id).or(sandboxes.next().map(|sandbox| &sandbox.id));
            return left.map(|id| format!("{id} is left in the runtime"));
        }
        // A deadline counts from the start time, which a clock that went back has yet to reach.
        let began = pod["status"]["startTime"].as_str().and_then(|time| time.parse::<jiff::Timestamp>().ok());
        let is_overdue = is_ended_from_outside(pod) && began.is_none_or(|began| began <= self.clock());
        if !pod["metadata"]["deletionTimestamp"].is_null() || is_overdue && !is_terminal(pod) {
            return Some("it does not end".into());
        }
        if is_terminal(pod) {
            let connected = sandboxes.find(|s| !s.ip.is_empty()).map(|s| s.id.clone());
            let left = runs.find(|run| run.is_running()).map(|run| run.status.id.clone()).or(connected);
            return left.map(|id| format!("{id} outlives it"));
        }
        if pod["status"]["observedGeneration"] != pod["metadata"]["generation"] {
            return Some("its status is of an earlier spec".into());
        }
        if !runs.any(|run| run.is_running() && is_in(pod, "containers", &run.name)) {
            return Some("it neither runs nor ends".into());
        }
        containers(pod).find_map(|c| Some(format!("{} {}", name_of(c), self.unsettled_container(name, c)?)))
    }

    fn unsettled_container(&self, name: &str, container: &Value) -> Option<&'static str> {
        let (pod, own) = (self.pod(name), name_of(container));
        let status = status(pod, own);
        if self.runs_of(name, own).filter(|run| !run.is_removed).count() > 3 {
            return Some("keeps old runs");
        }
        let Some(run) = self.runs_of(name, own).find(|run| run.is_running()) else {
            let is_done =
                is_in(pod, "initContainers", own) && !is_sidecar(pod, own) || self.has_finished(name, own);
            return (!is_done || !status["state"]["terminated"].is_object())
                .then_some("neither runs nor is done");
        };
        let limit = container["resources"]["limits"]["memory"].as_str();
        let bytes = limit.map_or(0, |limit| limit.trim_end_matches("Mi").parse::<i64>().unwrap() << 20);
        let labels = run.config.mounts.iter().find(|mount| mount.container_path == "/labels");
        let shown = labels.map(|mount| std::fs::read_to_string(format!("{}/tag", mount.host_path)).ok());
        let tag = pod["metadata"]["labels"]["tag"].as_str().unwrap_or_default();
        let faults = [
            (run.program().works.is_some() || run.attempt() < run.program().failures, "has yet to exit"),
            (run.is_unknown, "is in an unknown state"),
            (
                run.config.image.as_ref().unwrap().user_specified_image != container["image"],
                "has an old image",
            ),
            (run.memory_limit() != bytes, "has old resources"),
            (shown.is_some_and(|shown| shown.as_deref() != Some(tag)), "sees old labels"),
            (
                !status["containerID"].as_str().is_some_and(|id| id.ends_with(&run.status.id)),
                "is not reported",
            ),
            (status["resources"]["limits"]["memory"].as_str() != limit, "is reported with old resources"),
            (status["ready"] != !is_in(pod, "ephemeralContainers", own), "is not reported ready"),
        ];
        faults.into_iter().find(|(holds, _)| *holds).map(|(_, fault)| fault)
    }
}
