//! Containers that wait for their postStart hook, or for something that the node or the cluster lacks.

use std::sync::Arc;

use base64::Engine as _;
use image_sources::{ImageSource, Provided};
use serde_json::{Value, json};

use super::rules::status;
use super::runtime::Program;
use super::{Simulation, container, exec, with};

const POD: &str = "alpha";
const IMAGE: &str = "docker.io/library/app:1";

fn created(spec: Value) -> Simulation {
    let sim = Simulation::new(0);
    sim.world().create(POD, spec);
    sim
}

/// A container whose hook takes 20 seconds.
fn with_hook(name: &str) -> Value {
    with(
        container(name, Program::default()),
        json!({"lifecycle": {"postStart": exec("postStart", 20_000, 0)}}),
    )
}

fn pod_status(sim: &Simulation) -> Value {
    sim.world().pod(POD)["status"].clone()
}

fn main_status(sim: &Simulation) -> Value {
    status(sim.world().pod(POD), "main").clone()
}

/// A pod whose pulls have failed for so long that the next pull is minutes away.
fn in_back_off(mut sim: Simulation) -> Simulation {
    sim.run(325_000);
    assert_eq!(main_status(&sim)["state"]["waiting"]["reason"], "ImagePullBackOff");
    sim
}

fn without_registry() -> Simulation {
    let sim = created(json!({"containers": [container("main", Program::default())]}));
    sim.world().runtime.registry_is_down = true;
    sim
}

fn set_secret(sim: &Simulation, key: &str, text: &str) {
    sim.world().set_secret(Some(json!({"apiVersion": "v1", "kind": "Secret",
        "metadata": {"name": "settings", "namespace": "default", "uid": "settings"},
        "data": {key: base64::engine::general_purpose::STANDARD.encode(text)}})));
}

#[test]
fn a_pod_is_pending_with_its_address_until_its_hook_has_ended() {
    let mut sim = created(json!({"containers": [with_hook("main")]}));
    sim.run(15_000);
    assert_eq!(pod_status(&sim)["phase"], "Pending");
    assert!(pod_status(&sim)["podIP"].is_string());
    assert_eq!(main_status(&sim)["state"]["waiting"]["message"], pod_report::POST_START_RUNS);

    sim.run(10_000);
    assert_eq!(pod_status(&sim)["phase"], "Running");
    assert_eq!(main_status(&sim)["ready"], true);
    sim.finish().unwrap();
}

#[test]
fn the_next_kubelet_repeats_an_unfinished_hook_and_later_containers_still_wait() {
    let main = container("main", Program::default());
    let sidecar = with(with_hook("proxy"), json!({"restartPolicy": "Always"}));
    for spec in [
        json!({"containers": [with_hook("proxy"), main]}),
        json!({"initContainers": [sidecar], "containers": [main]}),
    ] {
        let mut sim = created(spec);
        sim.run(10_000);
        sim.kill(1000);
        sim.run(15_000);
        assert_eq!(sim.world().runs_of(POD, "main").count(), 0);

        sim.run(10_000);
        assert_eq!(main_status(&sim)["ready"], true);
        assert_eq!(sim.world().runs_of(POD, "proxy").count(), 1);
        sim.finish().unwrap();
    }
}

/// A container that an earlier release has started has no marker either.
#[test]
fn the_next_kubelet_runs_no_hook_for_a_container_without_a_marker() {
    let mut sim = created(json!({"containers": [with_hook("main")]}));
    sim.run(25_000);
    sim.kill(1000);
    sim.run(5000);
    assert_eq!(main_status(&sim)["ready"], true);
    assert!(!sim.world().runtime.calls.iter().any(|call| call.method == "ExecSync"));
}

#[test]
fn a_container_that_must_run_once_and_is_lost_during_its_hook_does_not_run_again() {
    let mut sim = created(json!({"restartPolicy": "Never", "containers": [with_hook("main")]}));
    sim.run(10_000);
    sim.take_down();
    sim.run(10_000);
    assert_eq!(pod_status(&sim)["phase"], "Failed");
    assert_eq!(sim.world().runs_of(POD, "main").count(), 1);
}

#[test]
fn an_image_that_another_program_imports_is_found_during_the_back_off() {
    let mut sim = in_back_off(without_registry());
    sim.world().runtime.images.insert(IMAGE.into());
    sim.run(12_000);
    assert_eq!(pod_status(&sim)["phase"], "Running");
}

/// A source that only announces loads.
#[derive(Default)]
struct Loads(tokio::sync::Notify);

#[async_trait::async_trait]
impl ImageSource for Loads {
    async fn provide(&self, _: &str, _: bool) -> Provided {
        Provided::Unknown
    }

    fn keeps(&self, _: &str) -> bool {
        false
    }

    async fn next_load(&self) {
        self.0.notified().await;
    }

    async fn serve(self: Arc<Self>, _: http::Request<hyper::body::Incoming>) -> http::Response<bytes::Bytes> {
        http::Response::default()
    }
}

#[test]
fn a_loaded_image_starts_its_pod_at_once() {
    // One of these moments is far from the next periodic look.
    for moment in [0, 5000] {
        let (mut sim, loads) = (without_registry(), Arc::new(Loads::default()));
        sim.config.image_source = Some(loads.clone());
        let mut sim = in_back_off(sim);
        sim.run(moment);

        sim.world().runtime.images.insert(IMAGE.into());
        loads.0.notify_one();
        sim.run(1500);
        assert_eq!(pod_status(&sim)["phase"], "Running", "{moment}");
    }
}

#[test]
fn a_new_pull_secret_ends_the_back_off() {
    let sim = created(json!({"containers": [container("main", Program::default())],
        "imagePullSecrets": [{"name": "settings"}]}));
    sim.world().runtime.registry_password = Some("right".into());
    let mut sim = in_back_off(sim);

    let logins = json!({"auths": {"docker.io": {"username": "a", "password": "right"}}});
    set_secret(&sim, ".dockerconfigjson", &logins.to_string());
    sim.run(1500);
    assert_eq!(pod_status(&sim)["phase"], "Running");
}

#[test]
fn a_container_starts_as_soon_as_the_secret_of_its_variables_exists() {
    let variables = json!({"envFrom": [{"secretRef": {"name": "settings"}}]});
    let mut sim = created(json!({"containers": [with(container("main", Program::default()), variables)]}));
    sim.run(3000);
    assert_eq!(main_status(&sim)["state"]["waiting"]["reason"], "CreateContainerConfigError");

    set_secret(&sim, "A", "1");
    sim.run(1500);
    assert_eq!(pod_status(&sim)["phase"], "Running");
}

#[test]
fn a_sandbox_is_created_as_soon_as_the_node_has_its_network() {
    let mut sim = created(json!({"containers": [container("main", Program::default())]}));
    sim.world().runtime.network_is_down = true;
    // The pod's next attempt is almost 30 seconds away.
    sim.run(65_000);
    let conditions = pod_status(&sim)["conditions"].clone();
    let sandbox = conditions.as_array().unwrap().iter().find(|c| c["type"] == "PodReadyToStartContainers");
    assert_eq!(sandbox.unwrap()["reason"], "PodSandboxNotReady");

    sim.world().runtime.network_is_down = false;
    sim.run(15_000);
    assert_eq!(pod_status(&sim)["phase"], "Running");
}
