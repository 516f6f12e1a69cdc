//! Tests of `state`: pod lifecycle events and the resulting actions.

use std::collections::HashMap;
use std::sync::Arc;

use cri::api::ContainerState::{self, Exited, Running};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{Pod, PodStatus};
use serde_json::{Value, json};

use super::operations::{SandboxError, StartError};
use super::plan;
use super::state::{Action, Event, Failure, ObjectId, Operation, Stage, State, View, Volumes, step};
use crate::model::observed::{Instance, Observed, Sandbox};
use crate::model::spec::Kind;
use crate::model::verdict::Verdict;

/// A pod, its runtime state, and a fake clock.
struct World {
    pod: Pod,
    observed: Observed,
    gone: bool,
    shutting_down: bool,
    objects_changed: bool,
    verdict: Option<(Verdict, Option<i64>)>,
    state: State,
    now: Timestamp,
}

fn pod(spec: Value) -> Pod {
    let mut pod = json!({"metadata": {"name": "p", "namespace": "n", "uid": "u", "generation": 1},
        "spec": {"containers": [{"name": "a"}], "terminationGracePeriodSeconds": 7}});
    pod["spec"].as_object_mut().unwrap().extend(spec.as_object().unwrap().clone());
    apimachinery::object::typed(&pod).unwrap()
}

fn instance(name: &str, state: ContainerState) -> Arc<Instance> {
    let id = format!("{name}-id");
    Arc::new(Instance { id, name: name.into(), sandbox: "s".into(), state, ..Instance::default() })
}

fn sandbox() -> Vec<Sandbox> {
    vec![Sandbox { id: "s".into(), ready: true, ..Sandbox::default() }]
}

impl World {
    fn new(spec: Value) -> World {
        World::taking_over(pod(spec), Observed::default())
    }

    /// One container that runs.
    fn running(spec: Value) -> World {
        let observed = Observed { sandboxes: sandbox(), instances: vec![instance("a", Running)] };
        World::taking_over(pod(spec), observed)
    }

    fn taking_over(pod: Pod, observed: Observed) -> World {
        let state = State::new(&pod, &pod.status.clone().unwrap_or_default(), &observed);
        World {
            pod,
            observed,
            gone: false,
            shutting_down: false,
            objects_changed: false,
            verdict: None,
            state,
            now: Timestamp::from_second(1_000_000).unwrap(),
        }
    }

    fn observe(&mut self) -> Vec<Action> {
        let status = self.pod.status.clone().unwrap_or_default();
        let view = View {
            pod: &self.pod,
            status: &status,
            observed: &self.observed,
            gone: self.gone,
            verdict: self.verdict.as_ref(),
            shutting_down: self.shutting_down,
            started: &|_, _| true,
            unhealthy: &HashMap::new(),
            volumes: Some(Volumes { mounted: 1, refresh_at: None }),
            objects_changed: std::mem::take(&mut self.objects_changed),
            has_arrival: false,
        };
        step(&mut self.state, Event::Observed(view), self.now)
    }

    fn compute(&mut self, patch: Option<Value>) -> Vec<Action> {
        let event = Event::Computed { pod: &self.pod, gone: self.gone, object: Some(object()), patch };
        step(&mut self.state, event, self.now)
    }

    fn ended(&mut self, operation: Operation, result: Result<(), Failure>) -> Vec<Action> {
        step(&mut self.state, Event::Ended { operation, result }, self.now)
    }

    fn wait(&mut self, milliseconds: i64) {
        self.now += SignedDuration::from_millis(milliseconds);
    }

    fn delete(&mut self, grace: i64) {
        self.pod.metadata.deletion_timestamp =
            apimachinery::object::typed(&json!("2024-01-01T00:00:00Z")).unwrap();
        self.pod.metadata.deletion_grace_period_seconds = Some(grace);
    }
}

fn object() -> ObjectId {
    ObjectId { namespace: "n".into(), name: "p".into(), uid: "u".into(), revision: 5 }
}

fn create(attempt: u32) -> Operation {
    Operation::Planned(plan::Action::CreateSandbox { attempt })
}

fn start(name: &str) -> Operation {
    Operation::Planned(plan::Action::Start { kind: Kind::Main, name: name.into(), restarts: 0 })
}

fn failed(text: &str) -> Result<(), Failure> {
    Err(Failure::Other(text.into()))
}

#[test]
fn a_pod_gets_a_sandbox_and_then_its_containers() {
    let mut world = World::new(json!({}));
    assert_eq!(world.observe(), [Action::Begin(create(0))]);
    assert_eq!(world.observe(), [], "one operation at a time works on the sandbox");
    assert_eq!(world.ended(create(0), Ok(())), [Action::Observe]);
    world.observed.sandboxes = sandbox();
    assert_eq!(world.observe(), [Action::Begin(start("a"))]);
    assert!(world.state.is_starting("a"));
    assert_eq!(world.observe(), []);
    assert_eq!(world.ended(start("a"), Ok(())), [Action::Observe]);
    world.observed.instances = vec![instance("a", Running)];
    assert_eq!(world.observe(), []);
    assert!(!world.state.is_starting("a"));
}

#[test]
fn sandbox_creation_is_retried_with_backoff() {
    // The failure, and the expected retry delays in milliseconds.
    let cases = [
        (SandboxError::Volumes("v".into()), [50, 100, 200]),
        (SandboxError::NotAttached, [50, 100, 200]),
        (SandboxError::Other("o".into()), [500, 1000, 2000]),
    ];
    for (error, pauses) in cases {
        let mut world = World::new(json!({}));
        for pause in pauses {
            assert_eq!(world.observe(), [Action::Begin(create(0))], "{error}");
            world.ended(create(0), Err(Failure::Sandbox(error.clone())));
            let at = world.now + SignedDuration::from_millis(pause);
            assert_eq!(world.observe(), [Action::WakeAt(at)], "{error}");
            world.wait(pause);
        }
        world.ended(create(0), Err(Failure::Sandbox(error)));
        world.pod.metadata.generation = Some(2);
        assert_eq!(world.observe(), [Action::Begin(create(0))], "a changed pod is tried at once");
    }
}

#[test]
fn a_released_volume_ends_only_the_wait_for_volumes() {
    for (error, is_retried) in
        [(SandboxError::Volumes("v".into()), true), (SandboxError::Other("o".into()), false)]
    {
        let mut world = World::new(json!({}));
        world.observe();
        world.ended(create(0), Err(Failure::Sandbox(error)));

        world.objects_changed = true;
        assert_eq!(world.observe().contains(&Action::Begin(create(0))), is_retried);
    }
}

#[test]
fn a_container_that_does_not_start_waits_with_its_reason() {
    let mut world = World::running(json!({"containers": [{"name": "a"}, {"name": "b"}]}));
    assert_eq!(world.observe(), [Action::Begin(start("b"))]);
    let retry_at = world.now + SignedDuration::from_secs(10);
    let error = StartError { reason: "ErrImagePull", message: "no such image".into(), retry_at };
    world.ended(start("b"), Err(Failure::Start(error)));
    assert_eq!(world.state.waiting["b"], ("ErrImagePull".to_owned(), "no such image".to_owned()));
    assert_eq!(world.observe(), [Action::WakeAt(retry_at)]);
    world.wait(10_000);
    assert_eq!(world.observe(), [Action::Begin(start("b"))]);
    world.ended(start("b"), Ok(()));
    assert!(world.state.waiting.is_empty());
}

#[test]
fn a_deleted_pod_is_stopped_cleaned_deleted_and_removed() {
    let mut world = World::running(json!({}));
    world.observe();
    world.delete(3);
    let terminate = Operation::Terminate { grace: 3 };
    assert_eq!(world.observe(), [Action::Begin(terminate.clone())]);
    assert_eq!(world.observe(), []);
    world.observed = Observed::default();
    assert_eq!(world.ended(terminate, Ok(())), [Action::Observe, Action::ReleaseResources]);
    assert_eq!(world.state.stage, Stage::Stopped);
    assert_eq!(world.observe(), [Action::Begin(Operation::Clean)]);
    world.ended(Operation::Clean, Ok(()));

    let patch = json!({"phase": "Succeeded"});
    let write = Operation::WriteStatus { object: object(), patch: patch.clone() };
    assert_eq!(world.compute(Some(patch)), [Action::Begin(write.clone())], "not before the status is final");
    world.ended(write, Ok(()));
    assert_eq!(world.compute(None), [Action::Begin(Operation::DeleteObject)]);
    world.ended(Operation::DeleteObject, Ok(()));
    assert_eq!(world.compute(None), [], "finalizers may keep the object");
    world.gone = true;
    assert_eq!(world.compute(None), [Action::Begin(Operation::Remove)]);
    world.ended(Operation::Remove, Ok(()));
    assert_eq!(world.state.stage, Stage::Removed);
}

#[test]
fn operations_under_way_are_aborted_when_the_pod_ends() {
    let mut world = World::new(json!({}));
    world.observed.sandboxes = sandbox();
    world.observe();
    let patch = json!({"phase": "Pending"});
    let write = Action::Begin(Operation::WriteStatus { object: object(), patch: patch.clone() });
    assert_eq!(world.compute(Some(patch.clone())), std::slice::from_ref(&write));
    world.delete(3);
    let terminate = Action::Begin(Operation::Terminate { grace: 3 });
    assert_eq!(world.observe(), [Action::Abort, terminate]);
    assert_eq!(world.compute(Some(patch)), [write], "the aborted write may not have arrived");
}

#[test]
fn failed_termination_is_retried_after_a_second() {
    let mut world = World::running(json!({}));
    world.gone = true;
    let terminate = Operation::Terminate { grace: 7 };
    assert_eq!(world.observe(), [Action::Begin(terminate.clone())]);
    assert_eq!(world.ended(terminate.clone(), failed("runtime")), [Action::Observe]);
    assert_eq!(world.observe(), [Action::WakeAt(world.now + SignedDuration::from_secs(1))]);
    world.wait(1000);
    assert_eq!(world.observe(), [Action::Begin(terminate)]);
}

#[test]
fn a_shorter_grace_period_reaches_running_containers() {
    let mut world = World::running(json!({}));
    world.delete(30);
    assert_eq!(world.observe(), [Action::Begin(Operation::Terminate { grace: 30 })]);
    world.delete(2);
    let stop = Operation::StopWithin { id: "a-id".into(), grace: 2 };
    assert_eq!(world.observe(), [Action::Begin(stop)]);
    world.delete(9);
    assert_eq!(world.observe(), [], "it never gets longer");
}

#[test]
fn an_eviction_does_not_wait_for_the_grace_period_of_a_deletion() {
    let mut world = World::running(json!({}));
    world.delete(3600);
    world.observe();
    world.verdict =
        Some((Verdict { reason: "Evicted".into(), message: String::new(), disruption: true }, Some(1)));
    assert_eq!(world.observe(), [Action::Begin(Operation::StopWithin { id: "a-id".into(), grace: 1 })]);
}

#[test]
fn each_termination_cause_stops_the_pod() {
    let evicted = Verdict { reason: "Evicted".into(), message: "disk".into(), disruption: true };
    type Change = Box<dyn Fn(&mut World)>;
    let cases: Vec<(&str, Change, Option<i64>, Option<&str>)> = vec![
        ("nothing", Box::new(|_| {}), None, None),
        ("its manifest is gone", Box::new(|w| w.gone = true), Some(7), None),
        (
            "evicted",
            Box::new(move |w| w.verdict = Some((evicted.clone(), Some(1)))),
            Some(1),
            Some("Evicted"),
        ),
        (
            "its deadline",
            Box::new(|w| {
                w.pod = pod(json!({"activeDeadlineSeconds": 60}));
                let started = w.now - SignedDuration::from_secs(60);
                w.pod.status =
                    Some(apimachinery::object::typed(&json!({"startTime": started.to_string()})).unwrap());
            }),
            Some(7),
            Some("DeadlineExceeded"),
        ),
        ("a shutdown ends it elsewhere", Box::new(|w| w.shutting_down = true), None, None),
    ];
    for (name, change, grace, reason) in cases {
        let mut world = World::running(json!({}));
        change(&mut world);
        let want: Vec<Action> =
            grace.map(|grace| Action::Begin(Operation::Terminate { grace })).into_iter().collect();
        assert_eq!(world.observe(), want, "{name}");
        assert_eq!(world.state.verdict.as_ref().map(|v| v.reason.as_str()), reason, "{name}");
    }
}

#[test]
fn nothing_starts_while_the_machine_shuts_down() {
    let mut world = World::new(json!({}));
    world.shutting_down = true;
    assert_eq!(world.observe(), []);
}

#[test]
fn a_pod_whose_containers_have_run_finishes() {
    let mut world = World::running(json!({"restartPolicy": "Never"}));
    world.observed.instances = vec![instance("a", Exited)];
    assert_eq!(world.observe(), [Action::Begin(Operation::Terminate { grace: 7 })]);
}

#[test]
fn a_pod_that_ended_under_an_earlier_kubelet_is_only_cleaned_up() {
    let mut ended = pod(json!({}));
    ended.status = Some(PodStatus { phase: Some("Failed".into()), ..PodStatus::default() });
    let mut world = World::taking_over(ended.clone(), Observed::default());
    assert_eq!(world.observe(), [Action::Begin(Operation::Clean)]);
    let observed = Observed { sandboxes: sandbox(), instances: vec![instance("a", Running)] };
    let mut world = World::taking_over(ended, observed);
    assert_eq!(world.observe(), [Action::Begin(Operation::Terminate { grace: 7 })], "something still runs");
}

#[test]
fn volumes_are_synced_until_they_show_what_changed() {
    let mut world = World::running(json!({"volumes": [{"name": "v", "configMap": {"name": "c"}}]}));
    assert_eq!(world.observe(), []);
    world.objects_changed = true;
    assert_eq!(world.observe(), [Action::Begin(Operation::SyncVolumes)]);
    world.ended(Operation::SyncVolumes, failed(""));
    assert_eq!(world.observe(), [Action::WakeAt(world.now + SignedDuration::from_secs(5))]);
    let patch = json!({"phase": "Running"});
    assert_eq!(world.compute(Some(patch)).len(), 1, "the status does not wait for volumes");
    world.wait(5000);
    assert_eq!(world.observe(), [Action::Begin(Operation::SyncVolumes)]);
    world.ended(Operation::SyncVolumes, Ok(()));
    assert_eq!(world.observe(), []);
}

#[test]
fn changed_labels_reach_volumes_that_show_them() {
    let volumes = json!({"volumes": [{"name": "v", "downwardAPI": {"items": []}}]});
    let mut world = World::running(volumes);
    assert_eq!(world.observe(), [Action::Begin(Operation::SyncVolumes)]);
    world.ended(Operation::SyncVolumes, Ok(()));
    assert_eq!(world.observe(), []);
    world.pod.metadata.labels = Some([("a".to_owned(), "b".to_owned())].into());
    assert_eq!(world.observe(), [Action::Begin(Operation::SyncVolumes)]);
}

#[test]
fn a_status_is_written_once_for_each_revision() {
    let mut world = World::running(json!({}));
    let patch = json!({"phase": "Running"});
    let write = Operation::WriteStatus { object: object(), patch: patch.clone() };
    assert_eq!(world.compute(Some(patch.clone())), [Action::Begin(write.clone())]);
    world.ended(write.clone(), Ok(()));
    assert_eq!(world.compute(Some(patch.clone())), [], "the API keeps another value");
    let other = json!({"phase": "Pending"});
    let second = Operation::WriteStatus { object: object(), patch: other.clone() };
    assert_eq!(world.compute(Some(other.clone())), [Action::Begin(second.clone())]);
    world.ended(second.clone(), failed("refused"));
    assert_eq!(world.compute(Some(other.clone())), []);
    world.wait(1000);
    world.observe();
    assert_eq!(world.compute(Some(other)), [Action::Begin(second)]);
}

#[test]
fn changed_resources_reach_running_containers() {
    let with = |cpu: &str, policy: &str| {
        json!({"containers": [{"name": "a", "resources": {"requests": {"cpu": cpu}},
            "resizePolicy": [{"resourceName": "cpu", "restartPolicy": policy}]}]})
    };
    for (policy, restarts) in [("NotRequired", false), ("RestartContainer", true)] {
        let mut world = World::running(with("1", policy));
        assert_eq!(world.observe(), []);
        world.pod = pod(with("2", policy));
        let actions = world.observe();
        let [Action::Begin(operation)] = &actions[..] else { panic!("{actions:?}") };
        let kills = matches!(operation, Operation::Planned(plan::Action::Kill { .. }));
        assert_eq!(kills, restarts, "{policy}");
        assert_eq!(world.state.resize.as_ref().unwrap().0, "PodResizeInProgress");
        if !restarts {
            world.ended(operation.clone(), Ok(()));
            assert_eq!(world.observe(), []);
            assert_eq!(world.state.resize, None);
        }
    }
}

#[test]
fn changed_resources_of_the_whole_pod_reach_running_containers() {
    let with = |cpu: &str| json!({"resources": {"limits": {"cpu": cpu}}, "containers": [{"name": "a"}]});
    let mut world = World::running(with("1"));
    assert_eq!(world.observe(), []);
    world.pod = pod(with("2"));
    let actions = world.observe();
    let [Action::Begin(operation @ Operation::Resize { name, .. })] = &actions[..] else {
        panic!("{actions:?}")
    };
    assert_eq!(name, "a");
    world.ended(operation.clone(), Ok(()));
    assert_eq!(world.observe(), [], "applied once");
    let restarting = |cpu: &str| {
        json!({"resources": {"limits": {"cpu": cpu}}, "containers": [{"name": "a",
            "resizePolicy": [{"resourceName": "cpu", "restartPolicy": "RestartContainer"}]}]})
    };
    let mut world = World::running(restarting("1"));
    world.observe();
    world.pod = pod(restarting("2"));
    let actions = world.observe();
    assert!(
        matches!(&actions[..], [Action::Begin(Operation::Planned(plan::Action::Kill { .. }))]),
        "{actions:?}"
    );
}
