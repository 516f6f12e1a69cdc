//! What must not end a static pod.

use serde_json::json;

use super::runtime::Program;
use super::{Simulation, container};

/// A kubelet whose `staticPodPath` is a single file.
fn with_manifest(policy: &str) -> Simulation {
    let mut sim = Simulation::new(0);
    let server = Program { works: None, failures: 0, is_missing: false, stops: Some(100) };
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "static", "uid": "fixed"},
        "spec": {"restartPolicy": policy, "containers": [container("main", server)]}});
    let path = sim.directory.path().join("pod.json");
    std::fs::write(&path, pod.to_string()).unwrap();
    sim.config.manifest_path = Some(path);
    sim.run(60_000);
    assert_eq!(running(&sim), [0]);
    sim
}

fn running(sim: &Simulation) -> Vec<usize> {
    sim.world().runtime.select(|run| run.is_running())
}

#[test]
fn the_pod_of_a_single_file_runs_on_while_the_file_is_invalid() {
    let mut sim = with_manifest("Always");
    let path = sim.config.manifest_path.clone().unwrap();
    for text in ["{", ""] {
        std::fs::write(&path, text).unwrap();
        sim.run(60_000);
        assert_eq!(running(&sim), [0], "{text:?}");
    }
    std::fs::remove_file(&path).unwrap();
    sim.run(60_000);
    assert!(running(&sim).is_empty());
}

#[test]
fn a_task_outlives_the_failure_of_its_mirror_and_then_ends_for_good() {
    for policy in ["OnFailure", "Never"] {
        let mut sim = with_manifest(policy);
        sim.world().change("static-node", json!({"status": {"phase": "Failed"}}));
        sim.run(10_000);
        assert_eq!(running(&sim), [0], "{policy}");
        sim.world().exit(0, 0);
        sim.run(10_000);
        sim.kill(1000);
        sim.run(10_000);
        assert_eq!(sim.world().pod("static-node")["status"]["phase"], "Succeeded");
        assert!(running(&sim).is_empty());
    }
}
