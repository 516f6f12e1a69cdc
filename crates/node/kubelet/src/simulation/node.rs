//! The node while its runtime or the API is in trouble, or it is taken down.

use serde_json::json;

use super::calls::{self, Fault};
use super::runtime::Program;
use super::{Simulation, container, world};

fn is_ready(sim: &Simulation) -> bool {
    let conditions = sim.world().api.node["status"]["conditions"].clone();
    conditions.as_array().unwrap().iter().any(|c| c["type"] == "Ready" && c["status"] == "True")
}

#[test]
fn a_ready_node_soon_notices_that_its_network_is_down() {
    let mut sim = Simulation::new(0);
    for is_down in [false, true, false] {
        sim.world().runtime.network_is_down = is_down;
        sim.run(15_000);
        assert_eq!(is_ready(&sim), !is_down);
    }
}

#[test]
fn a_node_is_not_ready_once_its_runtime_has_listed_no_pods_for_minutes() {
    let mut sim = Simulation::new(0);
    sim.run(3000);
    sim.world().next_faults.extend(vec![("ListPodSandbox", Fault::Fails); 1000]);
    sim.run(130_000);
    assert!(is_ready(&sim));
    sim.run(120_000);
    assert!(!is_ready(&sim));
    sim.world().end_faults();
    sim.run(65_000);
    assert!(is_ready(&sim));
}

#[test]
fn the_own_containerd_is_started_again_while_the_node_cannot_register() {
    let mut sim = Simulation::new(0);
    sim.config.container_runtime_endpoint = None;
    // A start makes the root directory, and fails at this one before it runs a program.
    sim.config.containerd.cni_bin_dir = "/dev/null/bin".into();
    sim.world().api.down_until = 1_000_000;
    sim.run(3000);
    assert!(!sim.config.containerd.root.exists());
    sim.world().restart_runtime(100_000);
    sim.run(15_000);
    assert!(sim.config.containerd.root.exists());
}

#[test]
fn the_disk_of_the_images_is_asked_for_again_and_else_taken_for_the_kubelets() {
    let sim = Simulation::new(0);
    sim.world().next_faults.extend([("ImageFsInfo", Fault::Fails); 2]);
    let cri = calls::connect(sim.world.clone());
    let both = futures::future::join(world::pass(&sim.world, 60_000), crate::image_dir(&cri, &sim.config));
    let ((), directory) = sim.process.block_on(both);
    assert_eq!((&directory, sim.world().next_faults.len()), (&sim.config.root_dir, 0));
}

#[test]
fn a_node_stays_ready_through_a_short_restart_of_its_runtime() {
    let mut sim = Simulation::new(0);
    for (down_for, stays_ready) in [(20_000, true), (20_000, true), (40_000, false)] {
        sim.run(5000);
        sim.world().restart_runtime(down_for);
        sim.run(down_for - 1000);
        assert_eq!(is_ready(&sim), stays_ready, "{down_for}");
    }
}

#[test]
fn a_restarted_kubelet_keeps_its_node_alive_while_admission_fails() {
    for method in ["PATCH", "POST"] {
        let mut sim = Simulation::new(0);
        sim.run(3000);
        sim.kill(1);
        sim.world().api.fails_for_nodes = method;
        sim.world().api.lease_writes = 0;
        sim.config.max_pods = 1;
        sim.run(3000);
        assert!(sim.world().api.lease_writes > 0, "{method}");
        assert_eq!(sim.world().api.node["status"]["capacity"]["pods"], "1", "{method}");
    }
}

#[test]
fn a_job_that_an_interrupted_down_has_stopped_runs_again() {
    let mut sim = Simulation::new(0);
    let program = Program { works: Some(600_000), failures: 0, is_missing: false, stops: Some(100) };
    sim.world()
        .create("job", json!({"restartPolicy": "OnFailure", "containers": [container("main", program)]}));
    sim.run(3000);
    sim.kill(1);
    sim.process.block_on(async {
        let drain = crate::runtime::drain::drain_through(calls::connect(sim.world.clone()), |_| true, drop);
        tokio::join!(drain, world::pass(&sim.world, 5000)).0.unwrap();
    });
    sim.run(30_000);
    let status = sim.world().api.records["job"].pod["status"].clone();
    assert_eq!(
        (&status["phase"], &status["containerStatuses"][0]["restartCount"]),
        (&json!("Running"), &json!(1))
    );
}

#[test]
fn pods_get_the_addresses_that_a_cloud_provider_gave_the_node() {
    let mut sim = Simulation::new(0);
    sim.config.external_cloud_provider = true;
    sim.run(3000);
    sim.kill(1);
    sim.world().api.node["status"]["addresses"] = json!([
        {"type": "ExternalIP", "address": "203.0.113.1"},
        {"type": "ExternalIP", "address": "2001:db8::1"},
        {"type": "InternalIP", "address": "198.51.100.1"},
    ]);
    let program = Program { works: None, failures: 0, is_missing: false, stops: None };
    sim.world().create("pod", json!({"hostNetwork": true, "containers": [container("main", program)]}));
    sim.run(3000);
    let status = sim.world().api.records["pod"].pod["status"].clone();
    assert_eq!(status["hostIPs"], json!([{"ip": "198.51.100.1"}, {"ip": "2001:db8::1"}]));
    assert_eq!(status["podIPs"], status["hostIPs"]);
}

#[test]
fn a_kubelet_that_starts_on_a_full_disk_releases_its_reserve() {
    if !prerequisites::root() {
        return;
    }
    let (mut sim, mounter) = (Simulation::new(0), crate::volumes::mounter::Mounter::default());
    let root = sim.config.root_dir.clone();
    mounter
        .mount(Some("tmpfs".as_ref()), &root, Some("tmpfs"), nix::mount::MsFlags::empty(), Some("size=1m"))
        .unwrap();
    let filled = std::fs::write(root.join("disk-reserve"), vec![0; 1 << 20]);
    // The start ends here, before eviction could touch the file.
    let blocked = std::fs::write(root.join("pods"), "");
    sim.run(1);
    let is_kept = root.join("disk-reserve").exists();
    mounter.detach(&root, false).unwrap();
    assert!(filled.and(blocked).is_ok() && !is_kept);
}

#[test]
fn a_call_of_the_runtime_is_given_up_after_the_configured_time() {
    for (seconds, is_retried) in [(120, false), (5, true)] {
        let mut sim = Simulation::new(0);
        sim.config.runtime_request_timeout = std::time::Duration::from_secs(seconds);
        sim.world().next_faults.push(("ImageStatus", Fault::IsLate(200_000)));
        sim.world().create("pod", json!({"containers": [container("main", Program::default())]}));
        sim.run(60_000);
        assert_eq!(sim.world().pod("pod")["status"]["phase"] == "Running", is_retried, "{seconds}");
    }
}

#[test]
fn a_node_is_reported_as_not_ready_while_it_waits_for_its_containerd_to_start() {
    let mut sim = Simulation::new(0);
    sim.config.container_runtime_endpoint = None;
    // No real containerd is started: that fails at this directory.
    sim.config.containerd.cni_bin_dir = "/dev/null/bin".into();
    sim.run(5000);
    sim.world().restart_runtime(100_000);
    sim.run(28_000);
    assert!(is_ready(&sim));
    let mut starting = crate::runtime::containerd::tests::start_silent(&sim.config.containerd);
    sim.run(9500);
    starting.wait().unwrap();
    assert!(!is_ready(&sim));
}

#[test]
fn a_refused_label_keeps_back_neither_the_status_nor_another_label() {
    for is_registered in [false, true] {
        let mut sim = Simulation::new(0);
        if is_registered {
            sim.run(3000);
            sim.kill(1);
            sim.world().api.node["status"]["conditions"] = json!([{"type": "Ready", "status": "Unknown"}]);
        }

        sim.world().api.forbidden_label = "b";
        sim.config.labels = ["a", "b", "c"].map(|key| (key.to_owned(), "1".to_owned())).into();
        let has_labels = |sim: &Simulation| {
            ["a", "b", "c"].map(|key| sim.world().api.node["metadata"]["labels"][key] == "1")
        };
        sim.run(3000);
        assert!(is_ready(&sim), "{is_registered}");
        assert_eq!(has_labels(&sim), [true, false, true]);

        sim.world().api.forbidden_label = "";
        sim.run(30_000);
        assert_eq!(has_labels(&sim), [true; 3]);
    }
}

#[test]
fn the_status_does_not_wait_for_a_list_of_images_that_hangs() {
    let mut sim = Simulation::new(0);
    sim.world().next_faults.extend([("ListImages", Fault::IsLate(200_000)); 10]);
    sim.run(10_000);
    assert!(is_ready(&sim));
}

#[test]
fn the_nodes_events_have_its_uid_from_the_start() {
    let mut sim = Simulation::new(0);
    sim.run(3000);
    let api = &sim.world().api;
    assert_eq!(api.node_events[0]["reason"], "Starting");
    for event in &api.node_events {
        assert_eq!(event["involvedObject"]["uid"], api.node["metadata"]["uid"], "{event}");
    }
}
