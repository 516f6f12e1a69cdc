//! Tests of `status::generate`, which decides every pod's phase and conditions.

use std::collections::BTreeMap;
use std::sync::Arc;

use cri::api::ContainerState::{self, Created, Exited, Running, Unknown};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Pod, PodStatus};
use serde_json::{Value, json};

use super::status::{Inputs, generate};
use crate::model::observed::{Instance, Observed, Sandbox};
use crate::model::verdict::Verdict;

const NOW: i64 = 1_000_000;

struct Case {
    pod: Value,
    old: Value,
    instances: Vec<Arc<Instance>>,
    sandbox: bool,
    waiting: BTreeMap<String, (String, String)>,
    ready: bool,
    started: bool,
    terminating: bool,
    shutting_down: bool,
    holds_resources: bool,
    verdict: Option<Verdict>,
}

impl Default for Case {
    fn default() -> Case {
        Case {
            pod: json!({"containers": [{"name": "a"}]}),
            old: json!({}),
            instances: vec![],
            sandbox: true,
            waiting: BTreeMap::new(),
            ready: true,
            started: true,
            terminating: false,
            shutting_down: false,
            holds_resources: false,
            verdict: None,
        }
    }
}

fn instance(name: &str, state: ContainerState, exit_code: i32) -> Arc<Instance> {
    let id = format!("{name}-id");
    Arc::new(Instance { id, name: name.into(), sandbox: "s".into(), state, exit_code, ..Instance::default() })
}

impl Case {
    fn status(&self) -> PodStatus {
        let pod: Pod = apimachinery::object::typed(&json!({
            "metadata": {"name": "p", "namespace": "n", "uid": "u", "generation": 3}, "spec": self.pod,
        }))
        .unwrap();
        let old: PodStatus = apimachinery::object::typed(&self.old).unwrap();
        let sandbox =
            Sandbox { id: "s".into(), ready: true, ips: vec!["10.0.0.5".into()], ..Sandbox::default() };
        let observed = Observed {
            sandboxes: if self.sandbox { vec![sandbox] } else { vec![] },
            instances: self.instances.clone(),
        };
        generate(&Inputs {
            pod: &pod,
            old: &old,
            observed: &observed,
            now: Timestamp::from_second(NOW).unwrap(),
            waiting: &self.waiting,
            ready: &|_, _| self.ready,
            started: &|_, _| self.started,
            host_ips: &["192.0.2.1".to_owned()],
            resources: &|_, _| None,
            devices: &|_| vec![],
            holds_resources: self.holds_resources,
            resize: None,
            resize_pending: None,
            runtime: "containerd",
            terminating: self.terminating,
            shutting_down: self.shutting_down,
            verdict: self.verdict.as_ref(),
        })
    }
}

fn condition(status: &PodStatus, kind: &str) -> String {
    let found = status.conditions.iter().flatten().find(|c| c.type_ == kind).expect(kind);
    let parts = [Some(&found.status), found.reason.as_ref(), found.message.as_ref()];
    parts.into_iter().flatten().map(String::as_str).collect::<Vec<_>>().join("/")
}

fn spec(restart: &str, init: Value, main: Value) -> Value {
    json!({"restartPolicy": restart, "initContainers": init, "containers": main})
}

#[test]
fn phases_follow_from_containers_and_restart_policy() {
    let one = || json!([{"name": "a"}]);
    let two = || json!([{"name": "a"}, {"name": "b"}]);
    let init = || json!([{"name": "i"}]);
    let sidecar = || json!([{"name": "s", "restartPolicy": "Always"}]);
    let none = || json!([]);
    let ran = |name: &str, code: i32| instance(name, Exited, code);
    let runs = |name: &str| instance(name, Running, 0);
    // Restart policy, init containers, main containers, runtime instances; whether the pod is terminating.
    type Row = (&'static str, &'static str, Value, Value, Vec<Arc<Instance>>, bool, &'static str);
    let rows: Vec<Row> = vec![
        ("nothing yet", "Always", none(), one(), vec![], false, "Pending"),
        ("created", "Always", none(), one(), vec![instance("a", Created, 0)], false, "Pending"),
        ("runs", "Always", none(), one(), vec![runs("a")], false, "Running"),
        ("one of two", "Always", none(), two(), vec![runs("a")], false, "Pending"),
        ("ended, starts again", "Always", none(), one(), vec![ran("a", 0)], false, "Running"),
        ("failed, starts again", "OnFailure", none(), one(), vec![ran("a", 1)], false, "Running"),
        ("succeeded", "OnFailure", none(), one(), vec![ran("a", 0)], false, "Succeeded"),
        ("succeeded", "Never", none(), one(), vec![ran("a", 0)], false, "Succeeded"),
        ("failed", "Never", none(), one(), vec![ran("a", 1)], false, "Failed"),
        ("one runs, one failed", "Never", none(), two(), vec![runs("a"), ran("b", 1)], false, "Running"),
        (
            "one succeeded, one failed",
            "Never",
            none(),
            two(),
            vec![ran("a", 0), ran("b", 1)],
            false,
            "Failed",
        ),
        ("deleted before it ran", "Always", none(), one(), vec![], true, "Failed"),
        ("deleted, ended well", "Always", none(), one(), vec![ran("a", 0)], true, "Succeeded"),
        ("deleted, killed", "Always", none(), one(), vec![ran("a", 137)], true, "Failed"),
        ("deleted, still runs", "Always", none(), one(), vec![runs("a")], true, "Running"),
        ("initializes", "Always", init(), one(), vec![runs("i")], false, "Pending"),
        ("initialization failed", "Never", init(), one(), vec![ran("i", 1)], false, "Failed"),
        ("initialization starts again", "Always", init(), one(), vec![ran("i", 1)], false, "Pending"),
        ("initialized", "Always", init(), one(), vec![ran("i", 0), runs("a")], false, "Running"),
        ("sidecar and main run", "Never", sidecar(), one(), vec![runs("s"), runs("a")], false, "Running"),
        ("lost by the runtime", "Never", none(), one(), vec![instance("a", Unknown, 0)], false, "Failed"),
    ];
    for (name, restart, init, main, instances, terminating, want) in rows {
        let case = Case { pod: spec(restart, init, main), instances, terminating, ..Case::default() };
        assert_eq!(case.status().phase.as_deref(), Some(want), "{name} ({restart})");
    }
}

#[test]
fn conditions_name_containers_that_are_not_ready() {
    let status = Case::default().status();
    assert_eq!(condition(&status, "PodReadyToStartContainers"), "True");
    assert_eq!(condition(&status, "Initialized"), "True");
    let unready = "False/ContainersNotReady/containers with unready status: [a]";
    assert_eq!(condition(&status, "Ready"), unready);
    assert_eq!(condition(&status, "ContainersReady"), unready);

    let pod = spec("Always", json!([{"name": "i"}, {"name": "j"}]), json!([{"name": "a"}]));
    let status = Case { pod, instances: vec![instance("i", Running, 0)], ..Case::default() }.status();
    let incomplete = "False/ContainersNotInitialized/containers with incomplete status: [i j]";
    assert_eq!(condition(&status, "Initialized"), incomplete);

    let running = || vec![instance("a", Running, 0)];
    let status = Case { instances: running(), ..Case::default() }.status();
    assert_eq!(condition(&status, "Ready"), "True");
    let status = Case { instances: running(), ready: false, ..Case::default() }.status();
    assert_eq!(condition(&status, "Ready"), unready);
    let status = Case { instances: running(), started: false, ..Case::default() }.status();
    assert_eq!(condition(&status, "Ready"), unready, "a container that has not started up is not ready");

    let pod = json!({"restartPolicy": "Never", "containers": [{"name": "a"}]});
    let status = Case { pod, instances: vec![instance("a", Exited, 0)], ..Case::default() }.status();
    assert_eq!(condition(&status, "Initialized"), "True/PodCompleted");
    assert_eq!(condition(&status, "Ready"), "False/PodCompleted");
}

#[test]
fn readiness_gates_hold_a_pod_back() {
    let pod = json!({"containers": [{"name": "a"}], "readinessGates": [{"conditionType": "g"}]});
    let gate = |status: &str| json!({"conditions": [{"type": "g", "status": status}]});
    let cases = [
        (
            json!({}),
            "False/ReadinessGatesNotReady/corresponding condition of pod readiness gate \"g\" does not exist.",
        ),
        (
            gate("False"),
            "False/ReadinessGatesNotReady/the status of pod readiness gate \"g\" is not \"True\", but False",
        ),
        (gate("True"), "True"),
    ];
    for (old, want) in cases {
        let instances = vec![instance("a", Running, 0)];
        let status = Case { pod: pod.clone(), old: old.clone(), instances, ..Case::default() }.status();
        assert_eq!(condition(&status, "Ready"), want);
        assert_eq!(condition(&status, "ContainersReady"), "True");
        let kept = status.conditions.iter().flatten().any(|c| c.type_ == "g");
        assert_eq!(kept, old != json!({}), "conditions of others stay");
    }
}

#[test]
fn a_verdict_is_reported_once_no_container_runs() {
    let verdict = Verdict { reason: "Evicted".into(), message: "The node was low".into(), disruption: true };
    let case = |instances, holds_resources| Case {
        old: json!({"phase": "Running", "containerStatuses": []}),
        instances,
        holds_resources,
        terminating: true,
        verdict: Some(verdict.clone()),
        ..Case::default()
    };
    for (instances, holds_resources, phase, reason) in [
        (vec![instance("a", Running, 0)], false, "Running", None),
        (vec![instance("a", Exited, 137)], true, "Running", None),
        (vec![instance("a", Exited, 137)], false, "Failed", Some("Evicted")),
    ] {
        let status = case(instances, holds_resources).status();
        assert_eq!((status.phase.as_deref(), status.reason.as_deref()), (Some(phase), reason));
        assert_eq!(condition(&status, "DisruptionTarget"), "True/TerminationByKubelet/The node was low");
    }
    let refused =
        Case { sandbox: false, verdict: Some(verdict), terminating: true, ..Case::default() }.status();
    assert_eq!((refused.phase.as_deref(), refused.container_statuses), (Some("Failed"), None));
}

#[test]
fn a_phase_that_is_final_stays() {
    for phase in ["Failed", "Succeeded"] {
        let old = json!({"phase": phase, "reason": "r", "message": "m"});
        let status = Case { old, instances: vec![instance("a", Running, 0)], ..Case::default() }.status();
        assert_eq!(status.phase.as_deref(), Some(phase));
        assert_eq!((status.reason.as_deref(), status.message.as_deref()), (Some("r"), Some("m")));
    }
}

#[test]
fn containers_that_wait_show_why_and_how_they_ended_before() {
    let of = |case: Case| serde_json::to_value(&case.status().container_statuses.unwrap()[0]).unwrap();
    let status = of(Case::default());
    assert_eq!(status["state"], json!({"waiting": {"reason": "ContainerCreating"}}));
    let pod = spec("Always", json!([{"name": "i"}]), json!([{"name": "a"}]));
    let status = of(Case { pod, ..Case::default() });
    assert_eq!(status["state"], json!({"waiting": {"reason": "PodInitializing"}}));

    let back_off = ("CrashLoopBackOff".to_owned(), "back-off 10s".to_owned());
    let waiting = BTreeMap::from([("a".to_owned(), back_off)]);
    let status = of(Case { instances: vec![instance("a", Exited, 3)], waiting, ..Case::default() });
    assert_eq!(
        status["state"],
        json!({"waiting": {"reason": "CrashLoopBackOff", "message": "back-off 10s"}})
    );
    assert_eq!(status["lastState"]["terminated"]["exitCode"], 3);
    assert_eq!(status["lastState"]["terminated"]["containerID"], "containerd://a-id");

    let old = json!({"containerStatuses": [{"name": "a", "image": "", "imageID": "", "ready": true, "restartCount": 1,
        "state": {"running": {}}}]});
    let status = of(Case { old, ..Case::default() });
    assert_eq!(status["lastState"]["terminated"]["reason"], "ContainerStatusUnknown", "the runtime lost it");
    assert_eq!(status["restartCount"], 2);
}

#[test]
fn addresses_come_from_the_sandbox_or_the_host() {
    let ip = |case: Case| case.status().pod_ip;
    assert_eq!(ip(Case::default()).as_deref(), Some("10.0.0.5"));
    let pod = json!({"hostNetwork": true, "containers": [{"name": "a"}]});
    assert_eq!(ip(Case { pod, ..Case::default() }).as_deref(), Some("192.0.2.1"));
    let old = || json!({"podIP": "10.0.0.4", "podIPs": [{"ip": "10.0.0.4"}]});
    assert_eq!(ip(Case { sandbox: false, old: old(), ..Case::default() }), None, "it will get another");
    let ended = Case { sandbox: false, terminating: true, old: old(), ..Case::default() };
    assert_eq!(ip(ended).as_deref(), Some("10.0.0.4"), "an ended pod keeps its address");
}

#[test]
fn a_pod_whose_container_was_interrupted_is_not_complete() {
    for (interrupted, phase) in [(false, "Succeeded"), (true, "Running")] {
        let case = Case {
            pod: json!({"restartPolicy": "OnFailure", "containers": [{"name": "a"}]}),
            instances: vec![Arc::new(Instance { interrupted, ..Instance::clone(&instance("a", Exited, 0)) })],
            ..Case::default()
        };
        let state = case.status().container_statuses.unwrap().remove(0).state.unwrap();
        assert_eq!(state.waiting.is_some(), interrupted);
        assert_eq!(case.status().phase.as_deref(), Some(phase));
    }
}

#[test]
fn containers_share_the_room_for_termination_messages() {
    let containers: Vec<Value> = (0..5).map(|n| json!({"name": n.to_string()})).collect();
    let exited = Instance { message: "é".repeat(2048), ..Instance::clone(&instance("0", Exited, 1)) };
    let case =
        Case { pod: json!({"containers": containers}), instances: vec![Arc::new(exited)], ..Case::default() };
    let state = case.status().container_statuses.unwrap().remove(0).state.unwrap();
    assert_eq!(state.terminated.unwrap().message.unwrap().len(), 2456);
}

#[test]
fn a_container_that_is_not_restarted_is_terminated_even_if_its_start_failed() {
    let case = Case {
        pod: spec("Never", json!([]), json!([{"name": "a"}, {"name": "b"}])),
        instances: vec![instance("a", Exited, 128), instance("b", Running, 0)],
        waiting: BTreeMap::from([("a".to_owned(), ("RunContainerError".to_owned(), String::new()))]),
        ..Case::default()
    };
    assert!(case.status().container_statuses.unwrap().remove(0).state.unwrap().terminated.is_some());
}

#[test]
fn a_shutdown_is_a_disruption_of_the_pods_that_it_ends_for_good() {
    let stopped = Arc::new(Instance { interrupted: true, ..Instance::clone(&instance("a", Exited, 143)) });
    for (policy, phase, run, shutting_down, want) in [
        ("Never", "Running", instance("a", Running, 0), true, true),
        ("Never", "Running", stopped.clone(), true, true),
        ("Never", "Running", stopped.clone(), false, false),
        ("Never", "Running", instance("a", Exited, 1), true, false),
        ("Never", "Failed", stopped.clone(), true, false),
        ("OnFailure", "Running", stopped, true, false),
    ] {
        let (pod, old) = (spec(policy, json!([]), json!([{"name": "a"}])), json!({"phase": phase}));
        let status = Case { pod, old, instances: vec![run], shutting_down, ..Case::default() }.status();
        let is_disrupted = status.conditions.iter().flatten().any(|c| c.type_ == "DisruptionTarget");
        assert_eq!(is_disrupted, want, "{policy} {phase} {shutting_down}");
    }
}

#[test]
fn an_init_container_that_ran_out_of_memory_does_not_initialize_its_pod() {
    let killed =
        Arc::new(Instance { reason: "OOMKilled".into(), ..Instance::clone(&instance("i", Exited, 0)) });
    let pod = |policy| spec(policy, json!([{"name": "i"}]), json!([{"name": "a"}]));
    for (policy, terminating, phase) in [("OnFailure", false, "Pending"), ("Never", true, "Failed")] {
        let status =
            Case { pod: pod(policy), instances: vec![killed.clone()], terminating, ..Case::default() }
                .status();
        assert!(condition(&status, "Initialized").starts_with("False"), "{policy}");
        assert_eq!(status.phase.as_deref(), Some(phase));
        let state = status.init_container_statuses.unwrap().remove(0).state.unwrap();
        assert_eq!(state.terminated.is_some(), terminating, "the API would take an exit code of 0 as final");
    }
    // A pod that is taken over may run its main container although the init container was killed.
    let instances = vec![killed, instance("a", Running, 0)];
    let status = Case { pod: pod("Never"), instances, ..Case::default() }.status();
    assert_eq!(status.phase.as_deref(), Some("Running"));
}
