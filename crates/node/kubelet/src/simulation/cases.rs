//! Scripted tests of the kubelet, for situations that the simulation's random seeds reach rarely or never. The
//! simulation's rules must hold in each.

use std::time::Duration;

use base64::Engine;
use serde_json::{Value, json};

use super::calls::Fault;
use super::rules::status;
use super::runtime::{Program, Run};
use super::{Simulation, container, exec, with};

const POD: &str = "alpha";
/// A program that runs until it is told to stop, and then exits after 1.5 seconds.
const SERVER: Program = Program { works: None, failures: 0, is_missing: false, stops: Some(1500) };
/// A program that exits successfully after 20 seconds.
const TASK: Program = Program { works: Some(20_000), ..SERVER };

/// A pod spec with one container, `main`, that runs [`SERVER`]. `main_fields` are added to that container, and
/// `pod_fields` to the spec.
fn spec(main_fields: Value, pod_fields: Value) -> Value {
    with(json!({"containers": [with(container("main", SERVER), main_fields)]}), pod_fields)
}

/// A patch for a pod that applies `change` to its container `main`.
fn patch_main(change: Value) -> Value {
    json!({"spec": {"containers": [with(json!({"name": "main"}), change)]}})
}

/// A container's fields for the memory limit `limit`.
fn memory(limit: &str) -> Value {
    json!({"resources": {"requests": {"memory": "1Mi"}, "limits": {"memory": limit}}})
}

/// A simulation in which the pod [`POD`] was just created with `spec`. No time has passed.
fn created(spec: Value) -> Simulation {
    let simulation = Simulation::new(0);
    simulation.world().create(POD, spec);
    simulation
}

/// A simulation in which the kubelet has had three seconds to start the pod [`POD`] with `spec`.
fn running(spec: Value) -> Simulation {
    let mut simulation = created(spec);
    simulation.run(3000);
    simulation
}

impl Simulation {
    /// Injects `fault` into the next `times` calls of the CRI method `method`.
    fn fault(&self, method: &'static str, fault: Fault, times: usize) {
        self.world().next_faults.extend(vec![(method, fault); times]);
    }

    fn status(&self, container: &str) -> Value {
        status(self.world().pod(POD), container).clone()
    }

    fn phase(&self) -> Value {
        self.world().pod(POD)["status"]["phase"].clone()
    }

    /// How many lines of the simulation's history contain the text `event`.
    fn count(&self, event: &str) -> usize {
        self.world().history.iter().filter(|(.., text)| text.contains(event)).count()
    }

    /// Writes the manifest of a static pod called `name`, replacing the only file in the test's directory `manifests`.
    fn write_manifest(&self, name: &str) {
        let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "uid": "fixed"},
            "spec": spec(json!({}), json!({}))});
        std::fs::write(self.directory.path().join("manifests/pod.json"), pod.to_string()).unwrap();
    }

    /// Makes the newest run of a container exit.
    fn crash(&self, container: &str, code: i32) {
        let n = self.world().runtime.select(|run| run.name == container).pop().unwrap();
        self.world().exit(n, code);
    }

    /// Lets the simulation settle, deletes all pods, and lets it settle again. Panics with the history if a rule is
    /// broken.
    #[track_caller]
    fn end(mut self) {
        if let Err(story) = self.finish() {
            panic!("{story}");
        }
    }
}

#[test]
fn containers_of_a_dead_sandbox_get_their_hook_and_grace_period() {
    let mut sim = running(spec(json!({"lifecycle": {"preStop": exec("preStop", 500, 0)}}), json!({})));
    sim.world().break_sandbox(POD);
    sim.fault("StopPodSandbox", Fault::Fails, 2);
    sim.run(10_000);
    assert_eq!(sim.status("main")["lastState"]["terminated"]["exitCode"], 0);
    sim.end();
}

#[test]
fn a_stop_that_fails_does_not_cost_the_grace_period() {
    let mut sim = running(spec(json!({}), json!({})));
    sim.fault("StopContainer", Fault::Fails, 2);
    sim.world().delete(POD, None);
    sim.run(10_000);
    assert_eq!(sim.phase(), "Succeeded");
    sim.end();
}

#[test]
fn a_deleted_pods_sandbox_is_stopped_once_unless_its_removal_fails() {
    for failures in [0, 1] {
        let mut sim = running(spec(json!({}), json!({})));
        let sandbox = sim.world().runtime.sandboxes[0].id.clone();
        sim.fault("RemovePodSandbox", Fault::Fails, failures);
        sim.world().delete(POD, None);
        sim.run(60_000);
        assert_eq!(sim.count(&format!("{sandbox} is removed")), 1);
        assert_eq!(sim.count(&format!("{sandbox} is stopped")), 1 + failures);
        sim.end();
    }
}

#[test]
fn a_pod_that_is_deleted_at_any_moment_of_its_start_leaves_nothing() {
    for moment in (0..900).step_by(50) {
        let mut sim = created(spec(json!({}), json!({})));
        sim.run(moment);
        sim.world().delete(POD, None);
        sim.end();
    }
}

#[test]
fn a_sandbox_that_appears_after_its_pod_is_gone_is_removed() {
    let mut sim = created(spec(json!({}), json!({})));
    sim.fault("RunPodSandbox", Fault::IsLate(300_000), 1);
    sim.run(1000);
    sim.world().delete(POD, Some(0));
    sim.end();
}

#[test]
fn a_container_without_sandbox_and_pod_is_removed() {
    let mut sim = running(spec(json!({}), json!({})));
    sim.reboot(0);
    sim.world().runtime.sandboxes[0].is_removed = true;
    sim.world().delete(POD, Some(0));
    sim.end();
}

#[test]
fn an_exit_whose_event_is_lost_is_noticed() {
    let mut sim = running(spec(json!({}), json!({})));
    let events = sim.world().runtime.events.take();
    sim.crash("main", 1);
    sim.world().runtime.events = events;
    sim.run(400_000);
    assert_eq!(sim.status("main")["restartCount"], 1);
    assert!(!sim.config.heartbeat.is_stuck());
    sim.end();
}

#[test]
fn a_sandbox_without_an_address_is_replaced() {
    let mut sim = running(spec(json!({}), json!({})));
    sim.kill(1);
    sim.world().runtime.sandboxes[0].ip.clear();
    sim.run(5000);
    assert_eq!(sim.world().pod(POD)["status"]["podIP"], "10.0.0.3");
    sim.end();
}

#[test]
fn a_container_in_an_unknown_state_is_stopped_before_it_runs_again() {
    let sim = running(spec(json!({}), json!({})));
    sim.world().restart_runtime(1);
    sim.world().runtime.runs[0].is_unknown = true;
    sim.end();
}

#[test]
fn a_runtime_that_refuses_is_not_asked_without_pause() {
    let mut sim = running(spec(json!({}), json!({})));
    sim.fault("StopContainer", Fault::Fails, 1000);
    sim.world().change(POD, patch_main(json!({"image": "app:2"})));
    sim.run(10_000);
    assert!(sim.count("StopContainer") <= 11);
    sim.end();
}

#[test]
fn a_new_image_restarts_a_container_whatever_the_policy() {
    let mut sim = running(spec(json!({}), json!({"restartPolicy": "Never"})));
    sim.world().change(POD, patch_main(json!({"image": "app:2"})));
    sim.run(5000);
    assert_eq!((sim.phase(), &sim.status("main")["image"]), (json!("Running"), &json!("app:2")));
    sim.end();
}

#[test]
fn a_new_image_does_not_interrupt_an_init_container() {
    let mut sim = running(spec(json!({}), json!({"initContainers": [container("init", TASK)]})));
    sim.world().change(POD, json!({"spec": {"initContainers": [{"name": "init", "image": "app:2"}]}}));
    sim.run(5000);
    assert_eq!(sim.count("told to stop"), 0);
    sim.end();
}

#[test]
fn an_init_container_runs_again_after_a_reboot_only_if_the_pod_restarts() {
    for (policy, runs) in [("OnFailure", 2), ("Never", 1)] {
        let init = [container("init", Program { works: Some(500), ..TASK }), container("slow", TASK)];
        let mut sim = running(spec(json!({}), json!({"restartPolicy": policy, "initContainers": init})));
        sim.crash("slow", 0);
        sim.reboot(0);
        sim.run(5000);
        assert_eq!(sim.world().runs_of(POD, "init").count(), runs, "{policy}");
        sim.end();
    }
}

#[test]
fn what_the_runtime_forgot_is_taken_from_the_status() {
    for (policy, phase, runs) in [("Always", "Running", 2), ("Never", "Failed", 1)] {
        let mut sim = running(spec(json!({}), json!({"restartPolicy": policy})));
        sim.take_down();
        sim.run(5000);
        assert_eq!((sim.phase(), sim.count("starts") - 2), (json!(phase), runs));
        sim.end();
    }
}

#[test]
fn a_restart_of_all_containers_ends_although_the_clock_went_back() {
    let rule = json!({"action": "RestartAllContainers", "exitCodes": {"operator": "In", "values": [42]}});
    let mut sim = running(spec(json!({"restartPolicy": "Always", "restartPolicyRules": [rule]}), json!({})));
    sim.crash("main", 42);
    sim.run(3000);
    sim.reboot(-3600);
    sim.run(5000);
    assert_eq!(sim.status("main")["restartCount"], 2);
    sim.end();
}

#[test]
fn no_retry_waits_for_a_clock_that_went_back() {
    let mut sim = created(spec(json!({}), json!({})));
    sim.world().runtime.registry_is_down = true;
    sim.run(5000);
    sim.world().step_clock(-86_400);
    sim.end();
}

#[test]
fn a_sidecar_that_cannot_start_again_does_not_hold_up_a_finished_pod() {
    let sidecar = with(container("side", SERVER), json!({"restartPolicy": "Always"}));
    let mut sim = running(spec(json!({}), json!({"restartPolicy": "Never", "initContainers": [sidecar]})));
    sim.fault("PullImage", Fault::IsLate(3_600_000), 1);
    sim.world().change(POD, json!({"spec": {"initContainers": [{"name": "side", "image": "app:2"}]}}));
    sim.run(5000);
    sim.crash("main", 0);
    sim.run(5000);
    assert!(sim.world().runtime.sandboxes[0].ip.is_empty());
    assert_eq!(sim.phase(), "Succeeded");
    sim.end();
}

#[test]
fn a_job_that_is_done_before_its_post_start_hook_succeeds() {
    let quick = container("main", Program { works: Some(100), ..TASK });
    let hook = json!({"lifecycle": {"postStart": exec("postStart", 3000, 0)}});
    let sim = running(spec(with(quick, hook), json!({"restartPolicy": "OnFailure"})));
    assert_eq!(sim.phase(), "Succeeded");
    sim.end();
}

#[test]
fn a_privileged_debug_container_starts_in_an_ordinary_pod() {
    let sim = running(spec(json!({}), json!({})));
    let debug = with(container("debug", SERVER), json!({"securityContext": {"privileged": true}}));
    sim.fault("StartContainer", Fault::Fails, 1);
    sim.world().change(POD, json!({"spec": {"ephemeralContainers": [debug]}}));
    sim.end();
}

#[test]
fn a_sleep_hook_ends_with_its_container() {
    let hook = json!({"lifecycle": {"preStop": {"sleep": {"seconds": 500}}}});
    let mut sim = running(spec(hook, json!({"terminationGracePeriodSeconds": 600})));
    sim.world().delete(POD, None);
    sim.run(1000);
    sim.world().delete(POD, Some(1));
    sim.run(5000);
    assert!(sim.world().api.records[POD].is_gone);
    sim.end();
}

#[test]
fn a_resize_reaches_a_container_at_any_moment_of_its_start() {
    for moment in (600..900).step_by(40) {
        let mut sim = created(spec(memory("10Mi"), json!({})));
        sim.run(moment);
        sim.world().change(POD, patch_main(memory("20Mi")));
        sim.end();
    }
}

#[test]
fn a_resize_that_is_taken_back_is_undone_even_if_it_seemed_to_fail() {
    for restarts in [false, true] {
        let mut sim = running(spec(memory("10Mi"), json!({})));
        sim.fault("UpdateContainerResources", Fault::LosesAnswer, 1);
        sim.world().change(POD, patch_main(memory("20Mi")));
        sim.run(1000);
        if restarts {
            sim.kill(1);
        }
        sim.world().change(POD, patch_main(memory("10Mi")));
        sim.end();
    }
}

#[test]
fn a_resize_that_fails_is_reported_and_tried_again() {
    let mut sim = running(spec(memory("20Mi"), json!({})));
    sim.fault("UpdateContainerResources", Fault::Fails, 1);
    sim.world().change(POD, patch_main(memory("10Mi")));
    sim.run(2000);
    let conditions = sim.world().pod(POD)["status"]["conditions"].to_string();
    assert!(conditions.contains("injected failure"), "{conditions}");
    sim.end();
}

#[test]
fn a_rejected_pod_has_no_containers_that_wait() {
    let mut sim = running(spec(json!({}), json!({"nodeSelector": {"disk": "none"}})));
    sim.kill(1);
    sim.run(3000);
    assert_eq!((sim.phase(), sim.status("main")), (json!("Failed"), Value::Null));
    sim.end();
}

#[test]
fn a_pod_that_ends_before_it_ran_has_no_containers_that_wait() {
    let mut sim = created(spec(json!({}), json!({"activeDeadlineSeconds": 5})));
    sim.world().runtime.registry_is_down = true;
    sim.run(8000);
    assert_eq!(sim.status("main")["state"]["terminated"]["reason"], "ContainerStatusUnknown");
    sim.end();
}

#[test]
fn a_kubelet_that_may_not_create_its_node_reports_to_the_existing_one() {
    let mut sim = Simulation::new(0);
    sim.run(1000);
    sim.kill(1);
    sim.world().api.forbids_registration = true;
    sim.config.max_pods = 1;
    sim.run(3000);
    assert_eq!(sim.world().api.node["status"]["capacity"]["pods"], "1");
}

#[test]
fn a_node_without_a_cloud_provider_loses_the_address_that_it_gave_to_one() {
    let mut sim = Simulation::new(0);
    for (is_external, want) in [(true, json!("192.0.2.1")), (false, Value::Null)] {
        sim.config.external_cloud_provider = is_external;
        sim.run(3000);
        let annotations = sim.world().api.node["metadata"]["annotations"].clone();
        assert_eq!(annotations["alpha.kubernetes.io/provided-node-ip"], want);
        sim.kill(1);
    }
}

#[test]
fn resources_that_the_node_no_longer_has_are_not_allocatable() {
    let mut sim = Simulation::new(0);
    let names = ["x.test/dongle", "x.test/removed", "hugepages-7Mi"];
    let allocatable = |sim: &Simulation| {
        json!(names.map(|name| sim.world().api.node["status"]["allocatable"][name].clone()))
    };
    sim.run(1000);
    sim.kill(1);
    for (field, name) in [("capacity", names[0]), ("allocatable", names[1]), ("allocatable", names[2])] {
        sim.world().api.node["status"][field][name] = json!("4");
    }
    sim.run(3000);
    assert_eq!(allocatable(&sim), json!(["4", null, null]));
    // Another machine takes the name.
    sim.kill(1);
    std::fs::remove_dir_all(sim.config.root_dir.join("device-plugins")).unwrap();
    sim.run(3000);
    assert_eq!(allocatable(&sim), json!(["0", null, null]));
}

#[test]
fn a_pod_is_not_rejected_for_a_label_that_the_cache_lacks() {
    let mut sim = Simulation::new(0);
    sim.run(1000);
    sim.world().api.node_watch_hangs = true;
    sim.world().api.node["metadata"]["labels"]["disk"] = json!("fast");
    sim.world().create(POD, spec(json!({}), json!({"nodeSelector": {"disk": "fast"}})));
    sim.run(3000);
    assert_eq!(sim.phase(), "Running");
    sim.end();
}

#[test]
fn a_new_pod_does_not_take_the_port_of_one_that_ran_before_the_kubelet_started() {
    let port = || spec(json!({"ports": [{"containerPort": 80, "hostPort": 80}]}), json!({}));
    let mut sim = running(port());
    sim.kill(1);
    sim.world().create("beta", port());
    sim.run(3000);
    assert_eq!(sim.world().pod("beta")["status"]["reason"], "NodePorts");
    sim.end();
}

#[test]
fn a_container_that_listens_late_is_ready_before_the_next_period() {
    let mut sim = created(spec(json!({"readinessProbe": exec("readiness", 1, 0)}), json!({})));
    while sim.world().runtime.runs.is_empty() {
        sim.run(10);
    }
    sim.world().runtime.runs[0].is_unready = true;
    sim.run(500);
    assert_eq!(sim.status("main")["ready"], false);
    sim.world().runtime.runs[0].is_unready = false;
    sim.run(1000);
    assert_eq!(sim.status("main")["ready"], true);
    sim.end();
}

#[test]
fn a_termination_message_is_the_end_of_its_file() {
    let mut sim = running(spec(json!({}), json!({"restartPolicy": "Never"})));
    let file = sim.world().runtime.runs[0].config.mounts.last().unwrap().host_path.clone();
    std::fs::write(file, "x".repeat(5000) + "the cause").unwrap();
    sim.crash("main", 1);
    sim.run(1000);
    let message = sim.status("main")["state"]["terminated"]["message"].as_str().unwrap().to_owned();
    assert_eq!((message.len(), message.ends_with("the cause")), (4096, true));
    sim.end();
}

#[test]
fn logs_are_rotated_reopened_and_removed_with_their_container() {
    let mut sim = created(spec(json!({}), json!({})));
    sim.config.container_log_max_size = 10;
    sim.run(3000);
    let log = std::path::PathBuf::from(&sim.world().runtime.runs[0].status.log_path);
    let of_first_run = || {
        let files = mounts::entries(log.parent().unwrap()).unwrap();
        files.iter().filter(|file| file.file_name().unwrap().to_string_lossy().starts_with("0.")).count()
    };
    std::fs::write(&log, "more than ten bytes").unwrap();
    sim.run(10_000);
    assert_eq!((of_first_run(), log.metadata().unwrap().len()), (3, 0));
    std::fs::remove_file(&log).unwrap();
    sim.run(10_000);
    assert!(log.exists(), "as after a kubelet that was killed while it rotated");
    for _ in 0..2 {
        sim.crash("main", 1);
        sim.run(15_000);
    }
    assert_eq!(of_first_run(), 0);
    sim.end();
}

#[test]
fn an_image_ages_from_its_last_use_and_not_from_its_first() {
    let mut sim = created(spec(json!({}), json!({})));
    sim.config.image_maximum_gc_age = Some(Duration::from_secs(700));
    sim.run(1_000_000);
    sim.world().delete(POD, None);
    sim.run(300_000);
    assert_eq!(sim.world().runtime.images.len(), 1);
    sim.run(600_000);
    assert!(sim.world().runtime.images.is_empty());
}

#[test]
fn a_static_pod_follows_its_manifest_also_with_a_uid_of_its_own_and_in_a_new_directory() {
    let mut sim = Simulation::new(0);
    let directory = sim.directory.path().join("manifests");
    sim.config.manifest_path = Some(directory.clone());
    for image in ["app:1", "app:2", "app:3"] {
        mounts::remove_tree(&directory.with_extension("old")).unwrap();
        let _ = std::fs::rename(&directory, directory.with_extension("old"));
        let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "static", "uid": "fixed"},
            "spec": spec(json!({"image": image}), json!({}))});
        std::fs::create_dir(&directory).unwrap();
        std::fs::write(directory.join("pod.json"), pod.to_string()).unwrap();
        sim.run(60_000);
        let world = sim.world();
        let mirror = world.pod("static-node");
        assert_eq!([&status(mirror, "main")["image"], &mirror["spec"]["containers"][0]["image"]], [image; 2]);
        assert_eq!(world.violations, [""; 0]);
    }
}

#[test]
fn a_container_waits_for_the_post_start_hook_of_an_earlier_one_that_can_start() {
    for (image, early_runs) in [("proxy:1", 0), ("not a name", 1)] {
        let hook = json!({"lifecycle": {"postStart": exec("postStart", 10_000, 0)}});
        let proxy = with(with(container("proxy", SERVER), hook), json!({"image": image}));
        let mut sim = running(json!({"containers": [proxy, container("main", SERVER)]}));
        assert_eq!(sim.world().runs_of(POD, "main").count(), early_runs);
        sim.run(15_000);
        assert_eq!(sim.status("main")["ready"], true);
    }
}

/// Changes the password at the registry and in the secret `login`.
fn set_password(sim: &Simulation, password: &str) {
    let logins = json!({"docker.io": {"username": "u", "password": password}}).to_string();
    sim.world().runtime.registry_password = Some(password.into());
    sim.world().set_secret(Some(json!({"apiVersion": "v1", "kind": "Secret",
        "metadata": {"name": "login", "namespace": "default", "uid": "login"},
        "data": {".dockercfg": base64::engine::general_purpose::STANDARD.encode(logins)}})));
}

#[test]
fn a_pull_while_the_api_is_down_has_the_latest_state_of_the_secret() {
    let runs = ["none", "restart", "rotation", "deletion"].map(|change| {
        let secrets = json!({"imagePullSecrets": [{"name": "login"}]});
        let mut sim = created(spec(json!({"imagePullPolicy": "Always"}), secrets));
        set_password(&sim, "old");
        sim.run(3000);
        match change {
            "restart" => sim.kill(1000),
            "rotation" => set_password(&sim, "new"),
            "deletion" => sim.world().set_secret(None),
            _ => {}
        }
        sim.run(3000);
        sim.world().api.down_until = 60_000;
        sim.crash("main", 1);
        sim.run(5000);
        sim.world().runs_of(POD, "main").count()
    });
    assert_eq!(runs, [2, 2, 2, 1]);
}

#[test]
fn a_private_image_serves_a_restart_while_the_api_is_down_but_not_without_its_secret() {
    for (outage, runs) in [(60_000, 2), (0, 1)] {
        let mut sim = created(spec(json!({}), json!({"imagePullSecrets": [{"name": "login"}]})));
        set_password(&sim, "p");
        sim.run(3000);
        sim.world().set_secret(None);
        sim.world().runtime.registry_password = None;
        sim.world().api.down_until = outage;
        sim.world().runtime.registry_is_down = true;
        sim.crash("main", 1);
        sim.run(5000);
        assert_eq!(sim.world().runs_of(POD, "main").count(), runs);
        sim.end();
    }
}

#[test]
fn a_slow_runtime_does_not_fail_a_liveness_probe() {
    let probe = with(exec("liveness", 10, 0), json!({"failureThreshold": 1}));
    let mut sim = running(spec(json!({"livenessProbe": probe}), json!({})));
    sim.fault("ExecSync", Fault::IsLate(20_000), 1);
    sim.run(40_000);
    assert_eq!((sim.count("IsLate"), sim.count("told to stop")), (1, 0));
    sim.end();
}

#[test]
fn the_containers_of_a_pod_that_is_gone_are_removed_although_a_volume_stays_mounted() {
    let mounts = json!({"volumeMounts": [{"name": "v", "mountPath": "/v"}]});
    let mut sim =
        running(spec(mounts, json!({"volumes": [{"name": "v", "emptyDir": {"medium": "Memory"}}]})));
    *sim.mounts.is_busy.lock() = true;
    sim.world().delete(POD, Some(0));
    sim.run(10_000);
    assert!(!sim.mounts.mounted.lock().is_empty());
    assert!(sim.world().runtime.sandboxes[0].is_removed);
    sim.end();
}

#[test]
fn a_disk_that_is_busy_when_the_last_pod_ends_is_released_later() {
    let mut sim = running(spec(json!({}), json!({})));
    // The cleanup at the kubelet's start would release it too.
    sim.run(10_000);
    let disk = sim.config.root_dir.join("plugins/kubernetes.io/local-volume/mounts/pv");
    std::fs::create_dir_all(&disk).unwrap();
    sim.mounts.mounted.lock().push((disk.canonicalize().unwrap(), "ext4".into()));
    *sim.mounts.is_busy.lock() = true;
    sim.world().delete(POD, Some(0));
    sim.run(10_000);
    assert!(!sim.mounts.mounted.lock().is_empty());
    *sim.mounts.is_busy.lock() = false;
    sim.run(70_000);
    assert!(sim.mounts.mounted.lock().is_empty());
    sim.end();
}

#[test]
fn only_a_pod_in_the_hosts_network_gets_a_sandbox_before_the_network_is_ready() {
    for (host, sandboxes) in [(false, 0), (true, 1)] {
        let mut sim = created(spec(json!({}), json!({"hostNetwork": host})));
        sim.world().runtime.network_is_down = true;
        sim.run(3000);
        assert_eq!(sim.world().runtime.sandboxes.len(), sandboxes);
        sim.world().runtime.network_is_down = false;
        sim.end();
    }
}

#[test]
fn a_static_pod_with_a_uid_of_its_own_can_be_renamed() {
    let mut sim = Simulation::new(0);
    sim.config.manifest_path = Some(sim.directory.path().join("manifests"));
    sim.run(3000);
    for name in ["one", "two"] {
        sim.write_manifest(name);
        sim.run(60_000);
        assert_eq!(sim.world().pod(&format!("{name}-node"))["status"]["phase"], "Running");
    }
    assert_eq!(sim.world().violations, [""; 0]);
}

#[test]
fn a_static_pod_preempts_on_a_full_node() {
    let mut sim = created(spec(json!({}), json!({})));
    (sim.config.max_pods, sim.config.manifest_path) = (1, Some(sim.directory.path().join("manifests")));
    sim.run(3000);
    sim.write_manifest("static");
    sim.run(60_000);
    assert_eq!(sim.world().pod(POD)["status"]["reason"], "Preempting");
    assert_eq!(sim.world().pod("static-node")["status"]["phase"], "Running");
}

#[test]
fn a_critical_pod_preempts_lower_priorities_for_room_but_not_for_a_port() {
    const CRITICAL: i32 = 2_000_000_000;
    let port = json!({"ports": [{"containerPort": 80, "hostPort": 80}]});
    for (priority, main_fields, phase) in
        [(CRITICAL, json!({}), "Failed"), (CRITICAL + 1000, json!({}), "Running"), (0, port, "Running")]
    {
        let mut sim = created(spec(main_fields.clone(), json!({"priority": priority})));
        sim.config.max_pods = 1;
        sim.run(3000);
        sim.world().create("beta", spec(main_fields, json!({"priority": CRITICAL + 1000})));
        sim.run(10_000);
        assert_eq!(sim.phase(), phase, "{priority}");
    }
}

#[test]
fn a_container_with_variables_from_objects_restarts_while_the_api_is_down() {
    for kubelet_restarts in [false, true] {
        let from =
            json!([{"secretRef": {"name": "s"}}, {"configMapRef": {"name": "none", "optional": true}}]);
        let mut sim = created(spec(json!({"envFrom": from}), json!({})));
        sim.world().api.secret = json!({"apiVersion": "v1", "kind": "Secret", "data": {"A": "eA=="},
            "metadata": {"name": "s", "namespace": "default", "uid": "s", "resourceVersion": "1"}});
        sim.run(3000);
        if kubelet_restarts {
            sim.kill(1);
            sim.run(3000);
        }
        sim.world().api.down_until = 60_000;
        sim.crash("main", 1);
        sim.run(20_000);
        let has_it = |run: &&Run| run.config.envs.iter().any(|v| v.key == "A" && v.value == b"x");
        assert_eq!(sim.world().runs_of(POD, "main").filter(has_it).count(), 2);
        sim.end();
    }
}

#[test]
fn a_static_pod_outlives_the_failure_of_its_mirror() {
    let mut sim = Simulation::new(0);
    sim.config.manifest_path = Some(sim.directory.path().join("manifests"));
    sim.run(3000);
    sim.write_manifest("static");
    sim.run(60_000);
    sim.world().change("static-node", json!({"status": {"phase": "Failed"}}));
    sim.run(10_000);
    assert_eq!(sim.count("told to stop"), 0);
    assert_eq!(sim.world().pod("static-node")["status"]["phase"], "Running");
}

#[test]
fn an_imported_image_is_found_by_its_id() {
    let id = format!("sha256:{}", "ab".repeat(32));
    let mut sim = created(spec(json!({"image": id, "imagePullPolicy": "Never"}), json!({})));
    sim.world().runtime.images.insert(id);
    sim.run(3000);
    assert_eq!(sim.phase(), "Running");
}

#[test]
fn a_sandbox_gets_its_overhead_apart_from_its_resources() {
    let sim = running(spec(memory("10Mi"), json!({"overhead": {"memory": "3Mi"}})));
    let linux = sim.world().runtime.sandboxes[0].config.linux.clone().unwrap();
    let limits = [linux.resources, linux.overhead].map(|r| r.map(|r| r.memory_limit_in_bytes >> 20));
    assert_eq!(limits, [Some(10), Some(3)]);
}

#[test]
fn a_restart_of_all_containers_ends_although_one_was_still_starting() {
    let rule = json!({"action": "RestartAllContainers", "exitCodes": {"operator": "NotIn", "values": [0]}});
    let ruled = json!({"restartPolicy": "Never", "restartPolicyRules": [rule]});
    let both = ["a", "b"].map(|name| with(container(name, Program { stops: None, ..SERVER }), ruled.clone()));
    let mut sim = created(json!({"containers": both}));
    sim.fault("CreateContainer", Fault::IsLate(1), 1);
    sim.fault("CreateContainer", Fault::IsLate(10_000), 100);
    sim.run(5000);
    sim.world().exit(0, 42);
    sim.run(120_000);
    assert_eq!(["a", "b"].map(|name| sim.status(name)["restartCount"].clone()), [1, 1]);
    sim.end();
}

#[test]
fn a_new_container_has_a_whole_period_for_each_failure_that_its_probe_allows() {
    for (purpose, failures) in [("startup", 3), ("liveness", 3), ("liveness", 1)] {
        let probe = with(exec(purpose, 10, 1), json!({"failureThreshold": failures, "periodSeconds": 10}));
        let mut sim = created(spec(json!({format!("{purpose}Probe"): probe}), json!({})));
        sim.run(failures * 10_000);
        assert_eq!(sim.count("told to stop"), 0, "{purpose} {failures}");
        sim.run(3000);
        assert_eq!(sim.count("told to stop"), 1, "{purpose} {failures}");
        sim.end();
    }
}

#[test]
fn a_downward_api_volume_follows_a_resize() {
    let field = json!({"containerName": "main", "resource": "limits.memory", "divisor": "1Mi"});
    let volume =
        json!({"name": "v", "downwardAPI": {"items": [{"path": "limit", "resourceFieldRef": field}]}});
    let mounts = json!({"volumeMounts": [{"name": "v", "mountPath": "/v"}]});
    let mut sim = running(spec(with(memory("10Mi"), mounts), json!({"volumes": [volume]})));
    sim.world().change(POD, patch_main(memory("20Mi")));
    sim.run(120_000);
    let directory = sim.world().runtime.runs[0].config.mounts[0].host_path.clone();
    assert_eq!(std::fs::read_to_string(directory + "/limit").unwrap(), "20");
    sim.end();
}

#[test]
fn a_shortened_grace_period_leaves_two_seconds() {
    let mut sim = running(json!({"containers": [container("main", Program { stops: None, ..SERVER })]}));
    for grace in [30, 1] {
        sim.world().delete(POD, Some(grace));
        sim.run(1000);
    }
    assert_eq!(sim.count("told to stop within 2 s"), 1);
    sim.end();
}

#[test]
fn a_probe_that_cannot_be_run_kills_nothing_whatever_the_error_says() {
    let mut sim = running(spec(json!({"livenessProbe": {"exec": {"command": ["timeout"]}}}), json!({})));
    sim.run(60_000);
    assert_eq!(sim.count("told to stop"), 0);
    sim.end();
}

#[test]
fn a_mount_that_is_recursively_read_only_if_possible_is_reported_as_it_is() {
    for (is_recent, mode) in [(false, "Disabled"), (true, "Enabled")] {
        let mount =
            json!({"name": "v", "mountPath": "v", "readOnly": true, "recursiveReadOnly": "IfPossible"});
        let volumes = json!({"volumes": [{"name": "v", "emptyDir": {}}]});
        let mut sim = created(spec(json!({"volumeMounts": [mount]}), volumes));
        sim.world().runtime.is_recent = is_recent;
        sim.run(3000);
        assert_eq!(sim.status("main")["volumeMounts"][0]["recursiveReadOnly"], mode);
        sim.end();
    }
}

#[test]
fn a_sandbox_waits_until_the_resolver_file_can_be_read() {
    let mut sim = created(spec(json!({}), json!({})));
    sim.config.resolv_conf = sim.directory.path().join("resolv.conf");
    sim.run(3000);
    assert!(sim.world().runtime.sandboxes.is_empty());
    std::fs::write(&sim.config.resolv_conf, "").unwrap();
    sim.end();
}

#[test]
fn a_node_without_a_resolver_file_passes_on_nothing_of_its_own() {
    let mut sim = created(spec(json!({}), json!({"dnsPolicy": "Default"})));
    sim.config.resolv_conf = "".into();
    sim.run(3000);
    let dns = sim.world().runtime.sandboxes[0].config.dns_config.clone().unwrap();
    assert_eq!([dns.servers, dns.searches], [["127.0.0.1"], ["."]]);
}

#[test]
fn a_pod_with_a_runtime_class_gets_a_new_sandbox_while_the_api_is_down() {
    let mut sim = created(spec(json!({}), json!({"runtimeClassName": "vm"})));
    sim.world().api.runtime_class = json!({"apiVersion": "node.k8s.io/v1", "kind": "RuntimeClass",
        "metadata": {"name": "vm", "uid": "vm", "resourceVersion": "1"}, "handler": "vm"});
    sim.run(3000);
    sim.kill(1);
    sim.run(3000);
    sim.world().api.down_until = 60_000;
    sim.world().break_sandbox(POD);
    sim.run(20_000);
    assert_eq!(sim.world().runs_of(POD, "main").count(), 2);
    sim.end();
}

#[test]
fn critical_pods_that_arrive_together_each_get_room() {
    let mut sim = created(spec(json!({}), json!({})));
    sim.config.max_pods = 2;
    sim.world().create("beta", spec(json!({}), json!({})));
    sim.run(3000);
    let names = ["gamma", "delta"];
    for name in names {
        sim.world().create(name, spec(json!({}), json!({"priority": 2_000_000_000})));
    }
    sim.run(20_000);
    assert_eq!(names.map(|name| sim.world().pod(name)["status"]["phase"].clone()), ["Running"; 2]);
}

#[test]
fn a_critical_pod_that_the_node_cannot_run_preempts_nobody() {
    let sysctls = json!({"sysctls": [{"name": "net.core.somaxconn", "value": "9"}]});
    for context in [sysctls, json!({"supplementalGroupsPolicy": "Strict"})] {
        let mut sim = created(spec(json!({}), json!({})));
        sim.config.max_pods = 1;
        sim.run(3000);
        let critical = json!({"priority": 2_000_000_000, "securityContext": context});
        sim.world().create("beta", spec(json!({}), critical));
        sim.run(10_000);
        assert_eq!(sim.phase(), "Running");
        assert_eq!(sim.world().pod("beta")["status"]["phase"], "Failed");
    }
}

#[test]
fn a_pod_with_strict_groups_waits_until_the_runtime_says_that_it_has_them() {
    for (is_recent, phase) in [(true, "Running"), (false, "Pending")] {
        let mut sim = Simulation::new(0);
        sim.world().runtime.is_recent = is_recent;
        sim.run(3000);
        sim.fault("Status", Fault::Fails, 4);
        let strict = json!({"securityContext": {"supplementalGroupsPolicy": "Strict"}});
        sim.world().create(POD, spec(json!({}), strict));
        sim.run(20_000);
        assert_eq!(sim.phase(), phase);
    }
}

#[test]
fn a_pod_that_ran_before_gets_no_sandbox_from_a_runtime_without_its_strict_groups() {
    let strict = json!({"securityContext": {"supplementalGroupsPolicy": "Strict"}});
    let mut sim = created(spec(json!({}), strict));
    sim.world().runtime.is_recent = true;
    sim.run(3000);
    sim.reboot(0);
    sim.world().runtime.is_recent = false;
    sim.run(10_000);
    assert_eq!(sim.world().runtime.sandboxes.len(), 1);
}

#[test]
fn a_container_that_outlives_its_stop_keeps_its_volumes_and_its_pod() {
    let mounts = json!({"volumeMounts": [{"name": "v", "mountPath": "/v"}]});
    let mut sim =
        running(spec(mounts, json!({"volumes": [{"name": "v", "emptyDir": {"medium": "Memory"}}]})));
    sim.world().runtime.sandboxes[0].is_removed = true;
    sim.fault("StopContainer", Fault::Fails, 1000);
    sim.world().delete(POD, Some(2));
    sim.run(20_000);
    assert!(!sim.mounts.mounted.lock().is_empty());
    assert!(!sim.world().api.records[POD].is_gone);
    sim.world().end_faults();
    sim.run(20_000);
    assert!(sim.world().api.records[POD].is_gone);
}

#[test]
fn a_static_pod_is_replaced_while_the_api_hangs() {
    let mut sim = Simulation::new(0);
    sim.config.manifest_path = Some(sim.directory.path().join("manifests"));
    sim.run(3000);
    for (before, name) in ["one", "two", "three"].into_iter().enumerate() {
        sim.write_manifest(name);
        sim.run(60_000);
        assert_eq!(sim.world().runtime.runs.len(), before + 1);
        sim.world().api.hangs = true;
    }
}

#[test]
fn the_debug_log_names_the_pod_explains_a_restart_and_is_silent_once_the_pod_is_healthy() {
    // With a single subscriber, tracing lets the thread that first reaches a log call disable it for all threads.
    let _second = tracing::Dispatch::new(tracing_subscriber::registry());
    let file = tempfile::NamedTempFile::new().unwrap();
    let subscriber = tracing_subscriber::fmt().with_ansi(false).with_max_level(tracing::Level::DEBUG);
    let _logging = tracing::subscriber::set_default(subscriber.with_writer(file.reopen().unwrap()).finish());
    let pod_log = || {
        let log = std::fs::read_to_string(file.path()).unwrap();
        let lines = log.lines().filter(|line| line.contains("pod_worker{pod=default/alpha}"));
        lines.collect::<Vec<_>>().join("\n")
    };

    let mut sim = running(spec(json!({"livenessProbe": exec("liveness", 10, 1)}), json!({})));
    sim.run(120_000);
    let log = pod_log();
    for decision in [
        "admitted the pod",
        r#"the probe failed container="main" probe="Liveness""#,
        r#"stopping the container container="main" reason="Container main failed liveness probe"#,
        r#"starting the container container="main" kind=Main restarts=1"#,
        r#"the pod's phase changed from="Pending" to="Running""#,
    ] {
        assert!(log.contains(decision), "{decision:?} is not in:\n{log}");
    }

    sim.run(120_000);
    assert_eq!(pod_log(), log);
    sim.end();
}
