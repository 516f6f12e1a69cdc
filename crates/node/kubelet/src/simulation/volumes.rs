//! When a pod's volumes are refreshed.

use base64::Engine as _;
use serde_json::{Value, json};

use super::calls::Fault;
use super::runtime::Program;
use super::{Simulation, container, exec, with};

const POD: &str = "alpha";

/// A pod whose container has these fields and a `subPath` of the secret, and ignores the stop signal.
fn created(of_main: Value) -> Simulation {
    let sim = Simulation::new(0);
    set_secret(&sim, "first");

    let mounts = json!({"volumeMounts": [{"name": "v", "mountPath": "/file", "subPath": "file"}]});
    let main = with(with(container("main", Program::default()), mounts), of_main);
    let volumes = json!([{"name": "v", "secret": {"secretName": "settings"}}]);
    sim.world().create(POD, json!({"containers": [main], "volumes": volumes}));
    sim
}

fn set_secret(sim: &Simulation, text: &str) {
    sim.world().set_secret(Some(json!({"apiVersion": "v1", "kind": "Secret",
        "metadata": {"name": "settings", "namespace": "default", "uid": "settings"},
        "data": {"file": base64::engine::general_purpose::STANDARD.encode(text)}})));
}

fn in_volume(sim: &Simulation) -> String {
    let pod = crate::volumes::pod_dir(&sim.config.root_dir, POD);
    std::fs::read_to_string(pod.join("volumes/kubernetes.io~secret/v/file")).unwrap()
}

#[test]
fn a_secret_that_changes_at_any_moment_of_a_start_reaches_the_volume_and_spares_the_container() {
    for moment in (0..1000).step_by(70) {
        let mut sim = created(json!({}));
        sim.run(moment);
        set_secret(&sim, "second");
        sim.run(3000);
        assert_eq!(in_volume(&sim), "second", "{moment}");
        sim.finish().unwrap();
    }
}

#[test]
fn a_container_that_an_earlier_kubelet_created_starts_although_its_secret_has_changed() {
    let mut sim = created(json!({}));
    sim.world().next_faults.push(("StartContainer", Fault::Fails));
    sim.run(3000);
    sim.kill(1000);
    set_secret(&sim, "second");

    sim.run(3000);
    assert_eq!(sim.world().runtime.select(|run| run.is_running()), [0]);
    sim.finish().unwrap();
}

#[test]
fn a_volume_is_refreshed_during_a_pull_and_during_a_post_start_hook() {
    let mut sim = created(json!({"lifecycle": {"postStart": exec("postStart", 60_000, 0)}}));
    sim.world().next_faults.push(("PullImage", Fault::IsLate(20_000)));
    for (text, running) in [("second", 0), ("third", 1)] {
        sim.run(15_000);
        set_secret(&sim, text);
        sim.run(1000);
        assert_eq!(in_volume(&sim), text);
        assert_eq!(sim.world().runtime.select(|run| run.is_running()).len(), running);
    }
    sim.finish().unwrap();
}

#[test]
fn a_volume_is_refreshed_until_the_containers_of_a_deleted_pod_have_ended() {
    for restarts_kubelet in [false, true] {
        let mut sim = created(json!({}));
        sim.run(3000);
        sim.world().delete(POD, None);
        sim.run(3000);
        if restarts_kubelet {
            sim.kill(1000);
        }

        set_secret(&sim, "second");
        sim.run(3000);
        assert_eq!(in_volume(&sim), "second", "{restarts_kubelet}");
        sim.finish().unwrap();
    }
}

#[test]
fn a_refresh_that_hangs_does_not_keep_a_deleted_pod() {
    let mut sim = Simulation::new(0);
    sim.world().api.hangs_for = Some("TokenRequest");
    let token = json!({"name": "token", "projected": {"sources": [{"serviceAccountToken": {"path": "t"}}]}});
    sim.world()
        .create(POD, json!({"containers": [container("main", Program::default())], "volumes": [token]}));
    sim.run(3000);

    // The volume is first used, and so set up, while the pod terminates.
    let mounts = json!({"volumeMounts": [{"name": "token", "mountPath": "/token"}]});
    let debug = with(container("debug", Program::default()), mounts);
    sim.world().change(POD, json!({"spec": {"ephemeralContainers": [debug]}}));
    sim.world().delete(POD, Some(5));
    sim.run(15_000);
    assert!(sim.world().api.records[POD].is_gone);
}
