//! One pod, container or object that fails or hangs does not hold up the others.

use serde_json::{Value, json};

use super::calls::Fault;
use super::runtime::Program;
use super::{Simulation, container};

const HANGS: Fault = Fault::IsLate(200_000);

fn servers(names: &[&str]) -> Value {
    let server = Program { stops: Some(100), ..Program::default() };
    json!({"containers": names.iter().map(|name| container(name, server)).collect::<Vec<_>>()})
}

fn running(sim: &Simulation) -> usize {
    sim.world().runtime.select(|run| run.is_running()).len()
}

#[test]
fn logs_are_rotated_while_another_container_or_the_removal_of_images_hangs() {
    for method in ["ReopenContainerLog", "ListContainers"] {
        let mut sim = Simulation::new(0);
        sim.config.container_log_max_size = 10;
        sim.world().create("alpha", servers(&["a", "b"]));
        // Images are first collected after five minutes.
        sim.run(295_000);
        sim.world().next_faults.extend(vec![(method, HANGS); if method == "ListContainers" { 5 } else { 1 }]);
        sim.run(10_000);

        let logs: Vec<String> =
            sim.world().runtime.runs.iter().map(|run| run.status.log_path.clone()).collect();
        logs.iter().for_each(|log| std::fs::write(log, "more than ten bytes").unwrap());
        sim.run(15_000);
        assert!(logs.iter().any(|log| std::fs::read(log).is_ok_and(|text| text.is_empty())), "{method}");
    }
}

#[test]
fn a_mirror_whose_admission_hangs_does_not_keep_other_static_pods_from_theirs() {
    let mut sim = Simulation::new(0);
    let manifests = sim.directory.path().join("manifests");
    std::fs::create_dir(&manifests).unwrap();
    for name in ["first", "second"] {
        let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "uid": name},
            "spec": servers(&["main"])});
        std::fs::write(manifests.join(name), pod.to_string()).unwrap();
    }
    sim.config.manifest_path = Some(manifests);

    sim.world().api.hangs_for = Some("first-node");
    sim.run(60_000);
    assert_eq!(sim.world().api.records.keys().collect::<Vec<_>>(), ["second-node"]);
}

#[test]
fn an_orphan_whose_stop_hangs_does_not_keep_the_others_running() {
    let mut sim = Simulation::new(0);
    let pods = ["alpha", "beta", "gamma"];
    pods.iter().for_each(|name| sim.world().create(name, servers(&["main"])));
    sim.run(3000);
    sim.kill(1);
    pods.iter().for_each(|name| sim.world().delete(name, Some(0)));

    sim.world().next_faults.push(("StopContainer", HANGS));
    sim.run(15_000);
    assert_eq!(running(&sim), 1);
    sim.finish().unwrap();
}

#[test]
fn the_removal_of_a_pod_goes_on_after_a_container_that_cannot_be_removed() {
    let mut sim = Simulation::new(0);
    sim.world().create("alpha", servers(&["a", "b"]));
    sim.run(3000);

    sim.world().next_faults.push(("RemoveContainer", Fault::Fails));
    sim.world().delete("alpha", Some(0));
    for _ in 0..100 {
        if sim.world().next_faults.is_empty() {
            break;
        }
        sim.run(100);
    }
    sim.run(100);
    assert_eq!(sim.world().runtime.select(|_| true), [0; 0]);
    sim.finish().unwrap();
}

#[test]
fn a_busy_disk_is_released_later_although_the_manifests_of_a_url_were_never_read() {
    let mut sim = Simulation::new(0);
    sim.config.manifest_url = Some("not a URL".into());
    sim.world().create("alpha", servers(&["main"]));
    sim.run(10_000);
    let disk = sim.config.root_dir.join("plugins/kubernetes.io/local-volume/mounts/pv");
    std::fs::create_dir_all(&disk).unwrap();
    sim.mounts.mounted.lock().push((disk.canonicalize().unwrap(), "ext4".into()));

    *sim.mounts.is_busy.lock() = true;
    sim.world().delete("alpha", Some(0));
    sim.run(10_000);
    *sim.mounts.is_busy.lock() = false;
    sim.run(70_000);
    assert!(sim.mounts.mounted.lock().is_empty());
}
