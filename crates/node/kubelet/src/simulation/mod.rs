//! A whole kubelet on one thread with paused time, between a fake API server (`api`) and a fake containerd (`runtime`,
//! reached through `calls`). `rules` says what must never happen and where all must end. `seeds` draws pods and
//! faults; `cases` are written by hand.
//!
//! The kubelet is killed, the machine reboots with a wrong clock, or calls to the runtime hang. These invariants
//! hold:
//!
//! - No container runs twice at once, runs again after its final run, or starts before its init containers.
//! - No container is stopped without a reason, or without its preStop hook and grace period.
//! - No container starts with a `subPath` whose file is deleted.
//! - The API server accepts every status update.
//! - A pod is reported as finished only when nothing in it still runs.
//! - After the faults stop, every pod runs its latest spec or has finished, and its status is correct.
//! - A deleted pod leaves no container, sandbox, mount, cgroup or file behind.

mod api;
mod bystanders;
mod calls;
mod cases;
mod node;
mod resources;
mod rules;
mod runtime;
mod seeds;
mod static_pods;
mod volumes;
mod waits;
mod world;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use self::world::{Shared, World};
use crate::resources::cgroup::Cgroups;
use crate::volumes::mounter::Mounter;
use crate::volumes::sync_tests::FakeMounts;
use crate::{Config, Handles};

const NODE: &str = "node";
/// Longer than a hanging call and the longest back-off after it.
const SETTLES_WITHIN_MS: u64 = 1_200_000;

struct Simulation {
    config: Config,
    mounts: Arc<FakeMounts>,
    world: Shared,
    /// Has all tasks of the kubelet, so that dropping it is a kill.
    process: tokio::runtime::Runtime,
    is_running: bool,
    /// The one controller of the machine's cgroups.
    controller: &'static str,
    directory: tempfile::TempDir,
}

fn process() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap()
}

impl Simulation {
    /// The kubelet starts when time first passes.
    fn new(seed: u64) -> Simulation {
        let directory = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap();
        let config = Config {
            node_ips: vec![[192, 0, 2, 1].into()],
            pod_logs_dir: directory.path().join("logs/pods"),
            container_runtime_endpoint: Some("simulated".into()),
            resolv_conf: "/dev/null".into(),
            serve: false,
            healthz: None,
            node_lease_duration_seconds: 4000,
            // These would look at the machine that runs the test.
            eviction_hard: Default::default(),
            image_gc_high_percent: 101,
            shutdown_grace_period: Duration::ZERO,
            ..Config::new(NODE, directory.path(), directory.path())
        };
        // Sparse, or every seed would fill the kubelet's reserve.
        std::fs::create_dir_all(&config.root_dir).unwrap();
        std::fs::File::create(config.root_dir.join("disk-reserve")).unwrap().set_len(16 << 20).unwrap();
        let (process, world) = (process(), Arc::new(Mutex::new(World::new(seed))));
        let mounts = world.lock().mounts.clone();
        Simulation { config, mounts, world, process, is_running: false, controller: "pids", directory }
    }

    fn world(&self) -> MutexGuard<'_, World> {
        self.world.try_lock().expect("the world is borrowed twice in one statement")
    }

    fn cgroups(&self) -> PathBuf {
        self.directory.path().join(self.controller)
    }

    /// Lets time pass, with a kubelet.
    fn run(&mut self, milliseconds: u64) {
        if !std::mem::replace(&mut self.is_running, true) {
            self.world().note(NODE, "the kubelet starts");
            let _context = self.process.enter();
            let handles = Handles {
                cri: Some(calls::connect(self.world.clone())),
                cgroups: Some(Cgroups::simulated(self.cgroups())),
                mounter: Mounter(self.mounts.clone()),
            };
            let (client, world) = (api::connect(self.world.clone()), self.world.clone());
            let kubelet =
                Box::pin(crate::run_with(handles, self.config.clone(), client, CancellationToken::new()));
            self.process.spawn(async move {
                let outcome = kubelet.await;
                world.lock().violate(NODE, format!("the kubelet has ended: {outcome:?}"));
            });
        }
        self.process.block_on(world::pass(&self.world, milliseconds));
    }

    /// Kills the kubelet, and lets time pass without one.
    fn kill(&mut self, milliseconds: u64) {
        self.world().note(NODE, "the kubelet is killed");
        self.world().runtime.calls.iter_mut().for_each(|call| call.may_be_dropped = true);
        (self.process, self.is_running) = (process(), false);
        self.process.block_on(world::pass(&self.world, milliseconds));
    }

    /// Cuts the power. The machine comes back with a clock that is wrong by this many more seconds.
    fn reboot(&mut self, clock_error: i64) {
        self.world().lose_power();
        self.world().step_clock(clock_error);
        self.mounts.mounted.lock().clear();
        mounts::remove_tree(&self.cgroups()).unwrap();
        self.kill(1000);
    }

    /// As `isopod down`: the runtime forgets all containers.
    fn take_down(&mut self) {
        self.reboot(0);
        self.world().forget_containers();
    }

    /// Ends all faults, and runs until every pod is as it should be. Returns what went wrong up to then.
    fn settle(&mut self) -> Result<(), String> {
        self.world().end_faults();
        *self.mounts.is_busy.lock() = false;
        let (mut waited, mut pause) = (0, 500);
        loop {
            self.run(pause);
            (waited, pause) = (waited + pause, (pause * 2).min(20_000));
            let world = self.world();
            let unsettled = world.unsettled().or_else(|| self.leftover(&world));
            match (world.violations.first(), unsettled) {
                (None, None) => return Ok(()),
                (None, Some(_)) if waited < SETTLES_WITHIN_MS => {}
                (Some(violation), _) => return Err(violation.clone()),
                (None, Some(what)) => return Err(format!("for ever: {what}")),
            }
        }
    }

    /// A file, mount or cgroup of a pod that no longer needs it.
    fn leftover(&self, world: &World) -> Option<String> {
        let root = &self.config.root_dir;
        let below = |directories: &[PathBuf]| -> Vec<PathBuf> {
            directories.iter().flat_map(|directory| mounts::entries(directory).unwrap()).collect()
        };
        let groups = ["", "burstable", "besteffort"].map(|class| self.cgroups().join("kubepods").join(class));
        let mut while_active = [below(&groups), below(&[root.join("pods")])].concat();
        while_active.extend(self.mounts.mounted.lock().iter().map(|(point, _)| point.clone()));
        let links = self.directory.path().join("logs/containers");
        let while_present = below(&[self.config.pod_logs_dir.clone(), links, root.join("pod_logs")]);
        world.api.records.iter().find_map(|(name, record)| {
            let has_ended = record.is_gone || rules::is_terminal(&record.pod);
            let paths = while_active
                .iter()
                .filter(|_| has_ended)
                .chain(while_present.iter().filter(|_| record.is_gone));
            let mut paths =
                paths.map(|path| path.strip_prefix(self.directory.path()).unwrap().to_string_lossy());
            paths.find(|path| path.contains(name)).map(|path| format!("{name} has left {path}"))
        })
    }

    /// Settles, deletes all pods and settles again. A failure comes with the history that led to it.
    fn finish(&mut self) -> Result<(), String> {
        let outcome = self.settle().and_then(|()| {
            let names: Vec<String> = self.world().api.records.keys().cloned().collect();
            names.iter().for_each(|name| self.world().delete(name, None));
            self.settle()
        });
        outcome.map_err(|what| format!("{}\n{what}", self.world().story(&what)))
    }
}

impl Drop for Simulation {
    fn drop(&mut self) {
        crate::host::clock::SIMULATED.set(None);
    }
}

/// A container for the fake runtime, which reads what it does from its command: see [`runtime::Program`].
fn container(name: &str, program: runtime::Program) -> Value {
    json!({"name": name, "image": "app:1", "command": [serde_json::to_string(&program).unwrap()]})
}

/// A hook or probe that takes this long, and fails in the container's first `failures` runs.
fn exec(purpose: &str, milliseconds: u64, failures: u32) -> Value {
    json!({"exec": {"command": [purpose, milliseconds.to_string(), failures.to_string()]}})
}

/// `object` with the members of `more`.
fn with(mut object: Value, more: Value) -> Value {
    object.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
    object
}
