//! A pod's sandboxes and containers as observed in the runtime.

use std::sync::Arc;

use cri::api::{ContainerState, Signal};
use erased::Sort;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Container, Pod, ResourceRequirements};

use super::spec;

/// A container instance in the runtime: one run of a container in the spec.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Instance {
    pub id: String,
    pub name: String,
    pub sandbox: String,
    pub restarts: u32,
    pub state: ContainerState,
    pub created_at: i64,
    pub started_at: i64,
    pub finished_at: i64,
    pub exit_code: i32,
    pub image: String,
    pub image_id: String,
    pub reason: String,
    pub message: String,
    pub hash: String,
    pub log_path: String,
    pub user: Option<(i64, i64, Vec<i64>)>,
    pub stop_signal: Signal,
    /// The paths in the container that are read-only together with the mounts below them.
    pub recursively_read_only: Vec<String>,
    pub message_path: String,
    pub message_policy: String,
    /// The kubelet stopped it before its work was done, so its exit code is no sign of success.
    pub interrupted: bool,
    /// The instance runs, and its postStart hook has yet to succeed.
    pub awaits_post_start: bool,
    /// The restart of all containers that it was started after. See `plan::last_reset`.
    pub reset: Option<i64>,
    /// The container's and the pod's resources when the container was created. `None` if its annotations lack them.
    pub first_resources: Option<(ResourceRequirements, ResourceRequirements)>,
}

impl Instance {
    pub fn running(&self) -> bool {
        self.state == ContainerState::Running
    }

    /// Also true if the runtime has lost track of it.
    pub fn may_run(&self) -> bool {
        matches!(self.state, ContainerState::Running | ContainerState::Unknown)
    }

    /// Whether the container's spec has changed in a way that replaces this instance.
    pub fn is_outdated(&self, container: &Container) -> bool {
        !self.hash.is_empty() && self.hash != spec::container_hash(container)
    }

    pub fn exited(&self) -> bool {
        self.state == ContainerState::Exited
    }

    /// Whether the container was started, even if it exited at once or the start failed.
    pub fn was_started(&self) -> bool {
        self.state != ContainerState::Created
    }

    /// A script may exit with 0 although the kernel has killed one of its processes.
    pub fn ran_out_of_memory(&self) -> bool {
        self.reason == "OOMKilled"
    }

    /// Whether this run of an init container has done its work.
    pub fn has_initialized(&self) -> bool {
        self.exited() && self.exit_code == 0 && !self.interrupted && !self.ran_out_of_memory()
    }

    /// Whether the container runs again after this instance has exited.
    pub fn is_restarted(&self, pod: &Pod, container: &Container) -> bool {
        spec::restarts(pod, container, self.exit_code)
            || self.ran_out_of_memory()
                && spec::restart_policy(pod, container) != "Never"
                && spec::init_containers(pod).iter().any(|init| init.name == container.name)
            || self.interrupted
                && (spec::restart_policy(pod, container) != "Never" || self.is_outdated(container))
                && !spec::has_finished(pod, container)
    }

    /// The restart count of the next instance.
    pub fn next_restarts(&self) -> u32 {
        self.restarts + u32::from(self.was_started())
    }

    /// The runtime aborts a start when its caller disconnects, as a killed kubelet does, and reports a failure. A
    /// containerd that was killed during a start keeps an empty task or removes its pipes, and fails the next start. The
    /// container never ran, so starting it again is not a restart.
    pub fn forget_interrupted_start(&mut self) {
        let interrupted = [
            "context canceled",
            "start failed: : signal: killed",
            ": already exists",
            "-stdout: No such file",
        ];
        let was_interrupted = interrupted.iter().any(|text| self.message.contains(text));
        // containerd first creates a task and then starts it. A shim may finish the second step after containerd has
        // stopped waiting for it.
        let may_have_run = self.started_at > 0 || self.message.contains("failed to start containerd task");

        if self.exited() && was_interrupted && !may_have_run {
            (self.state, self.exit_code, self.finished_at) = (ContainerState::Created, 0, 0);
            (self.reason, self.message) = (String::new(), String::new());
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Sandbox {
    pub id: String,
    pub ready: bool,
    pub attempt: u32,
    pub created_at: i64,
    pub ips: Vec<String>,
}

/// A pod's sandboxes and container instances, newest first.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Observed {
    pub sandboxes: Vec<Sandbox>,
    pub instances: Vec<Arc<Instance>>,
}

impl Observed {
    /// By count before time: the clock may have gone back, as on a machine without a battery.
    pub fn sort(&mut self) {
        self.sandboxes.order_by_key(|s| std::cmp::Reverse((s.attempt, s.created_at)));
        self.instances.order_by_key(|i| std::cmp::Reverse((i.restarts, i.created_at)));
    }

    pub fn newest(&self, name: &str) -> Option<&Arc<Instance>> {
        self.instances.iter().find(|i| i.name == name)
    }

    /// The second newest instance.
    pub fn previous(&self, name: &str) -> Option<&Arc<Instance>> {
        self.instances.iter().filter(|i| i.name == name).nth(1)
    }

    pub fn by_id(&self, id: &str) -> Option<&Arc<Instance>> {
        self.instances.iter().find(|i| i.id == id)
    }

    /// The sandbox in which containers can be started.
    pub fn current(&self) -> Option<&Sandbox> {
        self.sandboxes.first().filter(|s| s.ready)
    }

    pub fn running(&self) -> impl Iterator<Item = &Arc<Instance>> {
        self.instances.iter().filter(|i| i.running())
    }

    pub fn ips(&self) -> &[String] {
        self.current().map_or(&[], |s| &s.ips)
    }
}

pub fn timestamp(nanos: i64) -> Timestamp {
    Timestamp::from_nanosecond(i128::from(nanos)).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_interrupted_start_counts_as_a_run_only_if_the_command_may_have_begun() {
        for (message, started_at, state) in [
            (
                "failed to create containerd task: failed to create shim task: context canceled: unknown",
                0,
                ContainerState::Created,
            ),
            (
                "failed to create containerd task: failed to start shim: start failed: : signal: killed: unknown",
                0,
                ContainerState::Created,
            ),
            ("failed to create containerd task: task c0fd: already exists", 0, ContainerState::Created),
            ("failed to open /io/31/c0fd-stdout: No such file or directory", 0, ContainerState::Created),
            ("exec: \"nothing\": executable file not found in $PATH: unknown", 0, ContainerState::Exited),
            ("context canceled", 1, ContainerState::Exited),
            ("failed to start containerd task \"c0fd\": context canceled", 0, ContainerState::Exited),
        ] {
            let mut instance = Instance {
                state: ContainerState::Exited,
                exit_code: 128,
                reason: "StartError".into(),
                message: message.into(),
                started_at,
                restarts: 2,
                ..Instance::default()
            };
            instance.forget_interrupted_start();
            assert_eq!(instance.state, state, "{message}");
            assert_eq!(instance.next_restarts(), if state == ContainerState::Created { 2 } else { 3 });
        }
    }

    #[test]
    fn the_latest_attempt_is_the_newest_even_if_the_clock_went_back() {
        let runs = [(0, 2000), (1, 1000)];
        let sandbox = |(attempt, created_at)| Sandbox {
            attempt,
            created_at,
            ready: attempt == 1,
            ..Sandbox::default()
        };
        let instance =
            |(restarts, created_at)| Arc::new(Instance { restarts, created_at, ..Instance::default() });
        let mut observed =
            Observed { sandboxes: runs.map(sandbox).into(), instances: runs.map(instance).into() };
        observed.sort();
        assert_eq!(
            (observed.current().map(|s| s.attempt), observed.newest("").map(|i| i.restarts)),
            (Some(1), Some(1))
        );
    }
}
