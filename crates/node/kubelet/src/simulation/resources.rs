//! Cases about pods' cgroups, CPUs and claims.

use serde_json::{Value, json};

use super::calls::Fault;
use super::runtime::Program;
use super::{Simulation, container, with};
use crate::resources::alignment::machine::Machine;
use crate::resources::dra::checkpoint::{self, Claim, Nothing};

const POD: &str = "alpha";
const SERVER: Program = Program { works: None, failures: 0, is_missing: false, stops: Some(1500) };

fn limited(name: &str, program: Program, memory: &str) -> Value {
    let resources = json!({"requests": {"memory": "1M"}, "limits": {"memory": memory}});
    with(container(name, program), json!({"resources": resources}))
}

fn with_memory_cgroup(spec: Value) -> Simulation {
    let mut sim = Simulation::new(0);
    sim.controller = "memory";
    sim.world().create(POD, spec);
    sim.run(3000);
    sim
}

fn pod_file(sim: &Simulation, name: &str) -> std::path::PathBuf {
    sim.cgroups().join(format!("kubepods/burstable/pod{POD}/{name}"))
}

fn pod_limit(sim: &Simulation) -> String {
    std::fs::read_to_string(pod_file(sim, "memory.limit_in_bytes")).unwrap()
}

fn resize_main(sim: &mut Simulation, memory: &str) {
    sim.world().change(POD, json!({"spec": {"containers": [limited("main", SERVER, memory)]}}));
    sim.run(30_000);
}

fn with_two_containers() -> Simulation {
    with_memory_cgroup(
        json!({"containers": [limited("main", SERVER, "50M"), limited("other", SERVER, "10M")]}),
    )
}

fn crash_other(sim: &mut Simulation) {
    let run = sim.world().runtime.select(|run| run.name == "other").pop().unwrap();
    sim.world().exit(run, 1);
    sim.run(3000);
}

#[test]
fn a_restart_does_not_lower_the_pods_memory_limit_below_its_usage() {
    let mut sim = with_two_containers();
    std::fs::write(pod_file(&sim, "memory.usage_in_bytes"), "40000000").unwrap();
    resize_main(&mut sim, "10M");
    crash_other(&mut sim);
    assert_eq!(pod_limit(&sim), "60000000");
    std::fs::write(pod_file(&sim, "memory.usage_in_bytes"), "5000000").unwrap();
    sim.run(10_000);
    assert_eq!(pod_limit(&sim), "20000000");
}

#[test]
fn a_pod_reports_its_old_limit_until_all_its_containers_are_resized() {
    let mut sim = with_two_containers();
    let reported = |sim: &Simulation| {
        let status = sim.world().api.records[POD].pod["status"].clone();
        (status["resources"].clone(), status["conditions"].to_string().contains("PodResizeInProgress"))
    };
    let (old, _) = reported(&sim);
    sim.world().next_faults.extend([("UpdateContainerResources", Fault::IsLate(15_000))]);
    let containers = [limited("main", SERVER, "80M"), limited("other", SERVER, "20M")];
    sim.world().change(POD, json!({"spec": {"containers": containers}}));
    sim.run(5000);
    assert_eq!(reported(&sim), (old.clone(), true));
    sim.run(30_000);
    let (new, is_in_progress) = reported(&sim);
    assert!(new != old && !is_in_progress, "{new}");
}

#[test]
fn a_slow_restart_does_not_undo_the_resize_of_another_container() {
    let mut sim = with_two_containers();
    sim.world().next_faults.extend([("CreateContainer", Fault::IsLate(15_000))]);
    crash_other(&mut sim);
    resize_main(&mut sim, "80M");
    assert_eq!(pod_limit(&sim), "90000000");
}

#[test]
fn a_resize_before_a_containers_first_start_reaches_the_pods_cgroup() {
    let init = limited("init", Program { works: Some(15_000), ..SERVER }, "10M");
    let mut sim =
        with_memory_cgroup(json!({"initContainers": [init], "containers": [limited("main", SERVER, "50M")]}));
    resize_main(&mut sim, "80M");
    assert_eq!(pod_limit(&sim), "80000000");
}

fn with_slow_init_container() -> Simulation {
    let init = limited("init", Program { works: Some(45_000), ..SERVER }, "10M");
    with_memory_cgroup(json!({"initContainers": [init], "containers": [limited("main", SERVER, "50M")]}))
}

fn resize_main_beyond_the_node(sim: &mut Simulation) {
    let resources = json!({"requests": {"memory": "900T"}, "limits": {"memory": "900T"}});
    let main = with(container("main", SERVER), json!({"resources": resources}));
    sim.world().change(POD, json!({"spec": {"containers": [main]}}));
}

fn main_limit(sim: &Simulation) -> i64 {
    let world = sim.world();
    let run = world.runtime.runs.iter().rfind(|run| run.name == "main").unwrap();
    run.config.linux.clone().unwrap().resources.unwrap().memory_limit_in_bytes
}

#[test]
fn a_kubelet_restart_does_not_grant_a_resize_before_a_containers_first_start() {
    for is_seen in [true, false] {
        let mut sim = with_slow_init_container();
        resize_main_beyond_the_node(&mut sim);
        if is_seen {
            sim.run(3000);
        }
        sim.kill(1);
        sim.run(60_000);
        assert_eq!(main_limit(&sim), 50_000_000, "{is_seen}");
        assert!(sim.world().api.records[POD].pod["status"]["conditions"].to_string().contains("Infeasible"));
    }
}

#[test]
fn a_kubelet_restart_keeps_a_resize_that_was_accepted_before_a_containers_first_start() {
    let mut sim = with_slow_init_container();
    resize_main(&mut sim, "80M");
    sim.kill(1);
    sim.run(30_000);
    assert_eq!((main_limit(&sim), pod_limit(&sim).as_str()), (80_000_000, "80000000"));
}

#[test]
fn a_kubelet_restart_keeps_a_resize_that_was_accepted_during_a_back_off() {
    let mut sim = with_two_containers();
    for _ in 0..2 {
        let run = sim.world().runtime.select(|run| run.name == "main").pop().unwrap();
        sim.world().exit(run, 1);
        sim.run(3000);
    }
    sim.world().change(POD, json!({"spec": {"containers": [limited("main", SERVER, "80M")]}}));
    sim.run(2000);
    sim.kill(1);
    resize_main_beyond_the_node(&mut sim);
    sim.run(30_000);
    assert_eq!(main_limit(&sim), 80_000_000);
}

#[test]
fn the_cpuset_of_an_adopted_container_is_brought_up_to_date() {
    let mut sim = Simulation::new(0);
    sim.world().create(POD, json!({"containers": [container("main", SERVER)]}));
    sim.run(3000);
    sim.kill(1);
    sim.config.alignment.static_cpus = true;
    sim.config.alignment.reserved_cpus = Machine::detect().all();
    sim.run(15_000);
    let resources = sim.world().runtime.runs[0].config.linux.clone().unwrap().resources.unwrap();
    assert_ne!(resources.cpuset_cpus, "");
}

#[test]
fn claims_of_a_pod_that_was_marked_as_failed_while_the_node_was_down_are_unprepared() {
    let mut sim = Simulation::new(0);
    sim.world().create(POD, json!({"containers": [container("main", SERVER)]}));
    sim.run(3000);
    sim.reboot(0);
    let claim = Claim { pods: [(POD.to_owned(), Nothing {})].into(), ..Claim::default() };
    checkpoint::write(&sim.config.root_dir, vec![claim]).unwrap();
    sim.world().change(POD, json!({"status": {"phase": "Failed"}}));
    sim.run(120_000);
    assert_eq!(checkpoint::read(&sim.config.root_dir).unwrap(), []);
}
