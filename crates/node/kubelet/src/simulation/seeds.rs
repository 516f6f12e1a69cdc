//! Pods, changes and faults drawn from a seed.

use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::Mutex;
use serde_json::{Value, json};

use super::runtime::{Program, Run};
use super::{Simulation, container, exec, with};

/// Without `ISOPOD_SEEDS`.
const SEEDS: &str = "1-40";

impl Simulation {
    fn pick<T: Clone>(&self, choices: &[T]) -> T {
        choices[self.world().roll("seed", choices.len() as u64) as usize].clone()
    }

    fn one_in(&self, count: u64) -> bool {
        self.world().roll("seed", count) == 0
    }

    fn draw_container(&self, name: &str, works: bool, is_init: bool) -> Value {
        let program = Program {
            works: works.then(|| self.pick(&[0, 300, 4000])),
            failures: self.pick(&[0, 0, 0, 0, 1, 2]),
            is_missing: self.one_in(4),
            stops: self.pick(&[Some(0), Some(1500), None]),
        };
        let mounts =
            json!([{"name": "memory", "mountPath": "/memory"}, {"name": "labels", "mountPath": "/labels"}]);
        let mut container = container(name, program);
        container["resources"] = json!({"requests": {"memory": "1Mi"}, "limits": {"memory": "10Mi"}});
        if self.one_in(3) {
            container["volumeMounts"] = mounts;
        }
        if is_init {
            return container;
        }
        for purpose in ["startup", "liveness", "readiness"] {
            if self.one_in(5) {
                let failures = if purpose == "readiness" { 0 } else { self.pick(&[0, 1]) };
                let timing =
                    json!({"periodSeconds": self.pick(&[3, 10]), "failureThreshold": self.pick(&[1, 2])});
                container[format!("{purpose}Probe")] = with(exec(purpose, 10, failures), timing);
            }
        }
        if container["livenessProbe"].is_object() && self.one_in(3) {
            container["livenessProbe"]["terminationGracePeriodSeconds"] = json!(2);
        }
        if self.one_in(5) {
            container["lifecycle"]["postStart"] =
                exec("postStart", self.pick(&[10, 3000]), self.pick(&[0, 0, 1]));
        }
        if self.one_in(3) {
            let sleep = json!({"sleep": {"seconds": 2}});
            let hooks = [exec("preStop", 500, 0), exec("preStop", 500, 9), exec("preStop", 60_000, 0), sleep];
            container["lifecycle"]["preStop"] = self.pick(&hooks);
        }
        container
    }

    fn draw_pod(&self) -> Value {
        let policy = self.pick(&["Always", "OnFailure", "Never"]);
        let mut init = Vec::new();
        for name in &["first", "second"][..self.pick(&[0, 0, 1, 1, 2])] {
            init.push(match self.one_in(2) {
                true => with(self.draw_container(name, false, false), json!({"restartPolicy": "Always"})),
                false => self.draw_container(name, true, true),
            });
        }
        let mut main = Vec::new();
        for name in &["main", "other"][..self.pick(&[1, 1, 2])] {
            let own = self.one_in(5).then(|| self.pick(&["Always", "OnFailure", "Never"]));
            let mut container =
                self.draw_container(name, own.unwrap_or(policy) != "Always" && self.one_in(2), false);
            if let Some(own) = own {
                let action = self.pick(&["Restart", "RestartAllContainers"]);
                let rule = json!({"action": action, "exitCodes": {"operator": "In", "values": [42]}});
                container = with(container, json!({"restartPolicy": own, "restartPolicyRules": [rule]}));
            } else if policy != "Never" && self.one_in(4) {
                container["resizePolicy"] =
                    json!([{"resourceName": "memory", "restartPolicy": "RestartContainer"}]);
            }
            main.push(container);
        }
        let tag = json!({"path": "tag", "fieldRef": {"fieldPath": "metadata.labels['tag']"}});
        json!({"restartPolicy": policy, "initContainers": init, "containers": main,
            "terminationGracePeriodSeconds": self.pick(&[3, 10]),
            "volumes": [{"name": "memory", "emptyDir": {"medium": "Memory"}}, {"name": "labels", "downwardAPI": {"items": [tag]}}]})
    }

    fn draw_change(&self, step: u64) -> Value {
        let of_main = |change| json!({"spec": {"containers": [with(json!({"name": "main"}), change)]}});
        let debug =
            container("debug", Program { works: self.pick(&[None, Some(500)]), ..Program::default() });
        let resize =
            of_main(json!({"resources": {"limits": {"memory": self.pick(&["5Mi", "10Mi", "20Mi"])}}}));
        self.pick(&[
            json!({"metadata": {"labels": {"tag": step.to_string()}}}),
            of_main(json!({"image": format!("app:{}", step + 2)})),
            resize.clone(),
            resize,
            json!({"spec": {"ephemeralContainers": [debug]}}),
        ])
    }

    fn draw_step(&mut self, pod: &str, step: u64) {
        if !self.world().api.records.contains_key(pod) {
            let spec = self.draw_pod();
            return self.world().create(pod, spec);
        }
        let outage = self.pick(&[1, 700, 15_000]);
        let running = self.world().runtime.select(|run: &Run| run.pod == pod && run.is_running());
        let run = (!running.is_empty()).then(|| self.pick(&running));
        let kind = self.world().roll("seed", 25);
        let now = self.world().now;
        match (kind, run) {
            (0..3, _) => self.kill(outage),
            (3..5, _) => self.reboot(self.pick(&[0, -3600, -30_000_000, 30_000_000])),
            (5, _) => self.take_down(),
            (6, _) => self.world().restart_runtime(outage),
            (7, _) => self.world().break_sandbox(pod),
            (8, _) => self.world().api.down_until = now + outage,
            (9, _) => self.world().runtime.registry_is_down = true,
            (10, _) => *self.mounts.is_busy.lock() = true,
            (11, _) => self.world().step_clock(-3600),
            (12, _) => self.world().change(pod, json!({"spec": {"activeDeadlineSeconds": 1}})),
            (13..16, _) => {
                let grace = self.pick(&[None, None, Some(1), Some(0)]);
                self.world().delete(pod, grace);
            }
            (16..19, Some(run)) => {
                let code = self.pick(&[0, 1, 42, 42]);
                self.world().exit(run, code);
            }
            (19, Some(run)) => {
                self.world().restart_runtime(outage);
                self.world().runtime.runs[run].is_unknown = true;
                self.world().runtime.runs[run].is_suspect = true;
                self.world().note(pod, "the runtime loses track of a container");
            }
            _ => {
                let change = self.draw_change(step);
                let has_debug = self.world().pod(pod)["spec"]["ephemeralContainers"].is_array();
                if !has_debug || change["spec"]["ephemeralContainers"].is_null() {
                    self.world().change(pod, change);
                }
            }
        }
    }
}

fn simulate(seed: u64) -> (Simulation, Result<(), String>) {
    let mut simulation = Simulation::new(seed);
    let (fault_percent, pods) = (simulation.pick(&[0, 3, 10]), simulation.pick(&[1, 1, 2]));
    simulation.world().fault_percent = fault_percent;
    for step in 0..simulation.pick(&[3, 6, 10]) {
        simulation.draw_step(simulation.pick(&["alpha", "beta"][..pods]), step);
        let longest = simulation.pick(&[20, 1200, 1200, 6000, 15_000]);
        let pause = simulation.world().roll("seed", longest);
        simulation.run(pause);
    }
    let outcome = simulation.finish();
    (simulation, outcome)
}

#[test]
fn pods_come_through_changes_restarts_and_faults() {
    let seeds = testkit::seeds::chosen(SEEDS);
    let (next, failures) = (AtomicUsize::new(0), Mutex::new(Vec::new()));
    std::thread::scope(|scope| {
        for _ in 0..std::thread::available_parallelism().map_or(1, usize::from) {
            scope.spawn(|| {
                while let Some(seed) = seeds.get(next.fetch_add(1, Ordering::Relaxed)) {
                    if let (_, Err(story)) = simulate(*seed) {
                        failures.lock().push((*seed, story));
                    }
                }
            });
        }
    });
    let mut failures = failures.into_inner();
    failures.sort();
    let brief =
        |(seed, story): &(u64, String)| format!("ISOPOD_SEEDS={seed} {}\n", story.lines().last().unwrap());
    if let Some((seed, story)) = failures.first() {
        panic!("seed {seed}:\n{story}\n\n{}", failures.iter().map(brief).collect::<String>());
    }
}

#[test]
fn a_seed_has_one_history() {
    for seed in 1..=6 {
        let [first, second] = [(); 2].map(|()| {
            let mut history = std::mem::take(&mut simulate(seed).0.world().history);
            // Pods may take turns within a millisecond.
            history.sort_by_key(|(at, pod, _)| (*at, pod.clone()));
            history
        });
        assert_eq!(first.iter().zip(&second).find(|(a, b)| a != b), None, "seed {seed}");
        assert_eq!(first.len(), second.len());
    }
}
