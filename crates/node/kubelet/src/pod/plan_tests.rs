//! Tests of `plan`.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use cri::api::ContainerState::{self, Created, Exited, Running};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::Pod;
use serde_json::{Value, json};

use super::plan::{Action, Backoff, Knowledge, Plan, Unhealthy, plan};
use crate::config::{CRASH_LOOP_FIRST, CRASH_LOOP_MAX};
use crate::model::observed::{Instance, Observed, Sandbox};
use crate::model::spec::Kind;

const NOW: i64 = 1_000_000;

fn pod(restart: &str, init: Value, main: Value) -> Pod {
    apimachinery::object::typed(&json!({
        "metadata": {"name": "p", "namespace": "n", "uid": "u"},
        "spec": {"restartPolicy": restart, "initContainers": init, "containers": main},
    }))
    .unwrap()
}

fn instance(name: &str, state: ContainerState, exit_code: i32) -> Arc<Instance> {
    Arc::new(Instance {
        id: format!("{name}-id"),
        name: name.into(),
        sandbox: "s".into(),
        state,
        exit_code,
        finished_at: (NOW - 1) * 1_000_000_000,
        ..Instance::default()
    })
}

fn observed(instances: &[Arc<Instance>]) -> Observed {
    Observed {
        sandboxes: vec![Sandbox { id: "s".into(), ready: true, ..Sandbox::default() }],
        instances: instances.to_vec(),
    }
}

struct Case {
    pod: Pod,
    observed: Observed,
    crash_loops: HashMap<String, Backoff>,
    unhealthy: HashMap<String, Unhealthy>,
}

fn run(case: &Case) -> Plan {
    plan(
        &case.pod,
        &case.observed,
        &Knowledge {
            now: Timestamp::from_second(NOW).unwrap(),
            busy: &HashSet::new(),
            sandbox_busy: false,
            not_before: &HashMap::new(),
            crash_loops: &case.crash_loops,
            crash_loop_first: CRASH_LOOP_FIRST,
            crash_loop_max: CRASH_LOOP_MAX,
            started: &|_, _| true,
            unhealthy: &case.unhealthy,
        },
    )
}

fn actions(pod: Pod, observed: Observed) -> Vec<Action> {
    run(&Case { pod, observed, crash_loops: HashMap::new(), unhealthy: HashMap::new() }).actions
}

fn start(kind: Kind, name: &str, restarts: u32) -> Action {
    Action::Start { kind, name: name.into(), restarts }
}

#[test]
fn actions_follow_from_spec_and_runtime_state() {
    let one = || json!([{"name": "a"}]);
    let two = || json!([{"name": "a"}, {"name": "b"}]);
    let init = || json!([{"name": "i"}, {"name": "s", "restartPolicy": "Always"}]);
    let none = || json!([]);
    let cases: Vec<(&str, Pod, Observed, Vec<Action>)> = vec![
        (
            "a new pod",
            pod("Always", none(), one()),
            Observed::default(),
            vec![Action::CreateSandbox { attempt: 0 }],
        ),
        (
            "a sandbox",
            pod("Always", none(), two()),
            observed(&[]),
            vec![start(Kind::Main, "a", 0), start(Kind::Main, "b", 0)],
        ),
        (
            "starts were interrupted",
            pod("Never", none(), two()),
            observed(&[instance("a", Created, 0), instance("b", Running, 0)]),
            vec![start(Kind::Main, "a", 0)],
        ),
        (
            "the start of an init container was interrupted",
            pod("Always", init(), one()),
            observed(&[instance("i", Created, 0)]),
            vec![start(Kind::Init, "i", 0)],
        ),
        (
            "first init container",
            pod("Always", init(), one()),
            observed(&[]),
            vec![start(Kind::Init, "i", 0)],
        ),
        ("init container runs", pod("Always", init(), one()), observed(&[instance("i", Running, 0)]), vec![]),
        (
            "init container is done",
            pod("Always", init(), one()),
            observed(&[instance("i", Exited, 0)]),
            vec![start(Kind::Init, "s", 0)],
        ),
        (
            "sidecar runs",
            pod("Always", init(), one()),
            observed(&[instance("s", Running, 0), instance("i", Exited, 0)]),
            vec![start(Kind::Main, "a", 0)],
        ),
        (
            "init container failed for good",
            pod("Never", init(), one()),
            observed(&[instance("i", Exited, 1)]),
            vec![Action::Finish],
        ),
        (
            "init container failed",
            pod("Always", init(), one()),
            observed(&[instance("i", Exited, 1)]),
            vec![start(Kind::Init, "i", 1)],
        ),
        ("all runs", pod("Always", none(), one()), observed(&[instance("a", Running, 0)]), vec![]),
        (
            "restart always",
            pod("Always", none(), one()),
            observed(&[instance("a", Exited, 0)]),
            vec![start(Kind::Main, "a", 1)],
        ),
        (
            "succeeded on failure",
            pod("OnFailure", none(), one()),
            observed(&[instance("a", Exited, 0)]),
            vec![Action::Finish],
        ),
        (
            "one of two succeeded",
            pod("OnFailure", none(), two()),
            observed(&[instance("a", Exited, 0), instance("b", Running, 0)]),
            vec![],
        ),
        (
            "failed never",
            pod("Never", none(), one()),
            observed(&[instance("a", Exited, 1)]),
            vec![Action::Finish],
        ),
    ];
    for (what, pod, observed, want) in cases {
        assert_eq!(actions(pod, observed), want, "{what}");
    }
}

#[test]
fn a_lost_sandbox_is_handled_by_restart_policy() {
    let mut lost = observed(&[instance("a", Exited, 0)]);
    lost.sandboxes[0].ready = false;
    let main = || json!([{"name": "a"}]);
    assert_eq!(
        actions(pod("Always", json!([]), main()), lost.clone()),
        [Action::CreateSandbox { attempt: 1 }]
    );
    assert_eq!(actions(pod("Never", json!([]), main()), lost), [Action::Finish]);
}

#[test]
fn crash_loops_back_off() {
    let ended = Timestamp::from_second(NOW - 1).unwrap();
    let before = ended - SignedDuration::from_secs(30);
    let with = |backoff: Option<Backoff>| {
        run(&Case {
            pod: pod("Always", json!([]), json!([{"name": "a"}])),
            observed: observed(&[instance("a", Exited, 1)]),
            crash_loops: backoff.map(|b| ("a".to_owned(), b)).into_iter().collect(),
            unhealthy: HashMap::new(),
        })
    };
    // The first exit causes an immediate restart and starts the back-off.
    let first = with(None);
    assert_eq!(first.actions, [start(Kind::Main, "a", 1)]);
    assert_eq!(first.crash_loops, [("a".to_owned(), Backoff { delay: CRASH_LOOP_FIRST, at: ended })]);
    // The second restart is delayed.
    let second = with(Some(Backoff { delay: CRASH_LOOP_FIRST, at: before }));
    assert!(second.actions.is_empty());
    assert_eq!(second.waiting["a"].0, "CrashLoopBackOff");
    assert_eq!(second.wake_at, Some(ended + CRASH_LOOP_FIRST));
    // A long run resets the back-off.
    let long_ago = ended - SignedDuration::from_mins(11);
    assert_eq!(
        with(Some(Backoff { delay: CRASH_LOOP_FIRST, at: long_ago })).actions,
        [start(Kind::Main, "a", 1)]
    );
}

#[test]
fn a_new_image_starts_at_once_and_with_the_first_delay() {
    let ended = Timestamp::from_second(NOW - 1).unwrap();
    let of_old_image = Instance { hash: "earlier".into(), ..Instance::clone(&instance("a", Exited, 1)) };
    let longest = Backoff { delay: CRASH_LOOP_MAX, at: ended - SignedDuration::from_mins(5) };

    let plan = run(&Case {
        pod: pod("Always", json!([]), json!([{"name": "a", "image": "fixed"}])),
        observed: observed(&[Arc::new(of_old_image)]),
        crash_loops: HashMap::from([("a".to_owned(), longest)]),
        unhealthy: HashMap::new(),
    });

    assert_eq!(plan.actions, [start(Kind::Main, "a", 1)]);
    assert_eq!(plan.crash_loops, [("a".to_owned(), Backoff { delay: CRASH_LOOP_FIRST, at: ended })]);
}

#[test]
fn quick_restarts_double_their_delay_and_a_run_of_ten_seconds_resets_them() {
    let ended = Timestamp::from_second(NOW - 1).unwrap();
    let member = json!({"labels": {pod_options::MEMBER_LABEL: "a"}});
    let annotated = json!({"annotations": {pod_options::ANNOTATION: r#"{"quickRestarts":true}"#}});

    // The delays are in milliseconds. No next delay means that the container still waits.
    for (metadata, seconds_run, delay, next_delay) in [
        (&member, 1, 100, Some(200)),
        (&annotated, 1, 100, Some(200)),
        (&member, 9, 51_200, None),
        (&member, 10, 51_200, Some(100)),
        (&json!({}), 10, 40_000, None),
    ] {
        let mut pod = pod("Always", json!([]), json!([{"name": "a"}]));
        pod.metadata = apimachinery::object::typed(metadata).unwrap();
        let mut last = instance("a", Exited, 0);
        Arc::get_mut(&mut last).unwrap().started_at = (NOW - 1 - seconds_run) * 1_000_000_000;
        let known =
            Backoff { delay: SignedDuration::from_millis(delay), at: ended - SignedDuration::from_mins(2) };

        let crash_loops = HashMap::from([("a".to_owned(), known)]);
        let plan = run(&Case { pod, observed: observed(&[last]), crash_loops, unhealthy: HashMap::new() });
        let next = plan.crash_loops.first().map(|(_, backoff)| backoff.delay);
        assert_eq!(next, next_delay.map(SignedDuration::from_millis), "{metadata} {seconds_run}");
        assert_eq!(plan.actions.is_empty(), next_delay.is_none(), "{metadata} {seconds_run}");
    }
}

#[test]
fn unhealthy_containers_are_killed() {
    let plan = run(&Case {
        pod: pod("Always", json!([]), json!([{"name": "a"}])),
        observed: observed(&[instance("a", Running, 0)]),
        crash_loops: HashMap::new(),
        unhealthy: HashMap::from([("a-id".into(), Unhealthy { message: "m".into(), grace: Some(3) })]),
    });
    assert_eq!(
        plan.actions,
        [Action::Kill { id: "a-id".into(), name: "a".into(), message: "m".into(), grace: Some(3) }]
    );
}

#[test]
fn a_restart_rule_restarts_all_containers() {
    let rule = json!([{"action": "RestartAllContainers", "exitCodes": {"operator": "In", "values": [42]}}]);
    let source = json!({"name": "a", "restartPolicy": "Never", "restartPolicyRules": rule});
    let pod = pod("Never", json!([{"name": "i"}]), json!([source, {"name": "b"}]));
    let run = |name: &str, created: i64, state: ContainerState, exit_code: i32| {
        let finished_at = if state == Exited { created + 5 } else { 0 };
        let id = format!("{name}{created}");
        Arc::new(Instance {
            id,
            created_at: created,
            finished_at,
            ..(*instance(name, state, exit_code)).clone()
        })
    };
    let done = run("i", 1, Exited, 0);
    let kill = Action::Kill {
        id: "b11".into(),
        name: "b".into(),
        message: "Container b restarts with all others of the pod".into(),
        grace: Some(0),
    };
    let (ended, stopped) = (run("a", 10, Exited, 42), run("b", 11, Exited, 137));
    for (what, instances, want) in [
        (
            "the others are stopped first",
            vec![ended.clone(), run("b", 11, Running, 0), done.clone()],
            vec![kill],
        ),
        (
            "then init containers run",
            vec![ended.clone(), stopped.clone(), done.clone()],
            vec![start(Kind::Init, "i", 1)],
        ),
        (
            "then the rest",
            vec![run("i", 30, Exited, 0), ended.clone(), stopped.clone(), done.clone()],
            vec![start(Kind::Main, "a", 1), start(Kind::Main, "b", 1)],
        ),
        (
            "and that is it",
            vec![
                run("b", 41, Running, 0),
                run("a", 40, Running, 0),
                run("i", 30, Exited, 0),
                ended,
                stopped,
                done,
            ],
            vec![],
        ),
        (
            "another exit code ends the pod",
            vec![run("a", 10, Exited, 1), run("b", 11, Exited, 0), run("i", 1, Exited, 0)],
            vec![Action::Finish],
        ),
    ] {
        assert_eq!(actions(pod.clone(), observed(&instances)), want, "{what}");
    }
}

#[test]
fn a_container_that_was_interrupted_has_not_succeeded() {
    let stopped = Arc::new(Instance { interrupted: true, ..Instance::clone(&instance("a", Exited, 0)) });
    for (policy, want) in [("OnFailure", start(Kind::Main, "a", 1)), ("Never", Action::Finish)] {
        let pod = pod(policy, json!([]), json!([{"name": "a"}]));
        assert_eq!(actions(pod, observed(std::slice::from_ref(&stopped))), [want], "{policy}");
    }
}

#[test]
fn a_finished_container_that_the_runtime_forgot_does_not_run_again() {
    let mut pod = pod("OnFailure", json!([]), json!([{"name": "a"}, {"name": "b"}]));
    let ended = |name, code| json!({"name": name, "state": {"terminated": {"exitCode": code}}});
    pod.status =
        apimachinery::object::typed(&json!({"containerStatuses": [ended("a", 0), ended("b", 1)]})).unwrap();
    assert_eq!(actions(pod, observed(&[])), [start(Kind::Main, "b", 1)]);
}

#[test]
fn an_ephemeral_container_that_has_ended_is_not_run_again() {
    let pod = json!({"metadata": {"name": "p", "namespace": "n", "uid": "u"},
        "spec": {"containers": [{"name": "a"}], "ephemeralContainers": [{"name": "old"}, {"name": "new"}]},
        "status": {"ephemeralContainerStatuses": [{"name": "old", "state": {"terminated": {"exitCode": 0}}}]}});
    let planned = actions(apimachinery::object::typed(&pod).unwrap(), observed(&[instance("a", Running, 0)]));
    assert_eq!(planned, [start(Kind::Ephemeral, "new", 0)]);
}

#[test]
fn an_init_container_that_was_removed_does_not_run_again_beside_a_later_one() {
    for (state, want) in [(Running, vec![]), (Exited, vec![start(Kind::Main, "a", 0)])] {
        let pod = pod("Never", json!([{"name": "i"}, {"name": "j"}]), json!([{"name": "a"}]));
        assert_eq!(actions(pod, observed(&[instance("j", state, 0)])), want);
    }
}

#[test]
fn a_sidecar_that_has_started_once_holds_up_nobody() {
    let again = || start(Kind::Init, "s", 1);
    for (state, code, want) in [
        (Running, 0, vec![again()]),
        (Exited, 0, vec![again(), start(Kind::Main, "a", 0)]),
        (Exited, 1, vec![Action::Finish]),
    ] {
        let init = json!([{"name": "s", "restartPolicy": "Always"}, {"name": "i"}]);
        let seen = observed(&[instance("i", state, code), instance("s", Exited, 1)]);
        assert_eq!(actions(pod("Never", init, json!([{"name": "a"}])), seen), want);
    }
}

#[test]
fn an_init_container_that_ran_out_of_memory_has_failed_whatever_its_exit_code() {
    let killed = |name| {
        Arc::new(Instance { reason: "OOMKilled".into(), ..Instance::clone(&instance(name, Exited, 0)) })
    };
    let pod = |policy| pod(policy, json!([{"name": "i"}]), json!([{"name": "a"}]));
    let again = start(Kind::Init, "i", 1);
    for (policy, want) in [("Always", again.clone()), ("OnFailure", again), ("Never", Action::Finish)] {
        assert_eq!(actions(pod(policy), observed(&[killed("i")])), [want], "{policy}");
    }
    assert_eq!(actions(pod("OnFailure"), observed(&[killed("a")])), [Action::Finish], "a main container");
}
