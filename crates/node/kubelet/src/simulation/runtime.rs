//! What containerd does with sandboxes, containers and images, and the programs that run in the containers.

use std::collections::BTreeSet;
use std::path::Path;

use cri::POD_UID_LABEL;
use cri::api::ContainerState::{Created, Exited, Running, Unknown};
use cri::api::{self, *};
use futures::channel::mpsc;
use prost::Message;
use serde::{Deserialize, Serialize};
use tonic::Status;

use super::NODE;
use super::calls::{Answer, Call};
use super::world::World;

/// What a container does. Times are in milliseconds.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
pub struct Program {
    /// It exits with 0 after this long; without it, it is a server.
    pub works: Option<u64>,
    /// Its first runs fail after a second, or with `is_missing` do not start.
    pub failures: u32,
    pub is_missing: bool,
    /// It exits with 0 this long after the stop signal; without it, it ignores the signal.
    pub stops: Option<u64>,
}

#[derive(Default)]
pub struct Sandbox {
    pub id: String,
    pub pod: String,
    pub config: PodSandboxConfig,
    pub created_at: i64,
    pub is_ready: bool,
    /// Empty once the network is torn down.
    pub ip: String,
    pub is_removed: bool,
}

/// One run of a container. It stays in the list after its removal, for the rules.
#[derive(Default)]
pub struct Run {
    pub pod: String,
    pub name: String,
    pub sandbox: String,
    pub config: ContainerConfig,
    pub status: ContainerStatus,
    /// Its readiness probe fails.
    pub is_unready: bool,
    /// When and how it will exit.
    exit: Option<(u64, i32)>,
    /// Its status shows the exit only from then on, a little after the event.
    exit_shown_at: u64,
    /// The runtime has lost track of it.
    pub is_unknown: bool,
    /// The kubelet did not hear that it was started.
    pub is_unclaimed: bool,
    pub is_removed: bool,
    /// When the kubelet first tried to run its preStop hook or to stop it.
    pub stop_began_at: Option<u64>,
    pub had_pre_stop: bool,
    pub was_signalled: bool,
    /// A probe, its postStart hook or its sandbox has failed, or may seem to have.
    pub is_suspect: bool,
    /// It vanished before the API knew enough about it.
    pub is_forgotten: bool,
}

impl Run {
    pub fn is_running(&self) -> bool {
        self.status.state() == Running
    }

    pub fn has_succeeded(&self) -> bool {
        self.status.state() == Exited && self.status.exit_code == 0 && !self.was_signalled
    }

    pub fn program(&self) -> Program {
        serde_json::from_str(&self.config.command[0]).unwrap()
    }

    pub fn attempt(&self) -> u32 {
        self.config.metadata.as_ref().unwrap().attempt
    }

    pub fn memory_limit(&self) -> i64 {
        self.config.linux.as_ref().unwrap().resources.as_ref().unwrap().memory_limit_in_bytes
    }

    fn shown(&self, now: u64) -> ContainerStatus {
        let mut status = self.status.clone();
        if self.is_unknown || now < self.exit_shown_at {
            status.set_state(if self.is_unknown { Unknown } else { Running });
            (status.finished_at, status.exit_code) = (0, 0);
        }
        status
    }
}

#[derive(Default)]
pub struct Runtime {
    pub sandboxes: Vec<Sandbox>,
    pub runs: Vec<Run>,
    pub images: BTreeSet<String>,
    pub registry_is_down: bool,
    /// What a private registry wants.
    pub registry_password: Option<String>,
    pub network_is_down: bool,
    /// It has strict supplemental groups and recursively read-only mounts.
    pub is_recent: bool,
    pub calls: Vec<Call>,
    pub events: Option<mpsc::UnboundedSender<Vec<u8>>>,
    pub down_until: u64,
}

impl Runtime {
    pub fn due_times(&self) -> impl Iterator<Item = u64> {
        self.calls.iter().map(|call| call.due).chain(self.runs.iter().filter_map(|run| Some(run.exit?.0)))
    }

    pub fn owner(&self, id: &str) -> Option<String> {
        let of_sandbox = || self.sandboxes.iter().find(|s| s.id == id).map(|s| s.pod.clone());
        self.runs.iter().find(|run| run.status.id == id).map(|run| run.pod.clone()).or_else(of_sandbox)
    }

    pub fn run(&self, id: &str) -> Result<usize, Status> {
        let found = self.runs.iter().position(|run| run.status.id == id && !run.is_removed);
        found.ok_or_else(|| Status::not_found("no such container"))
    }

    fn sandbox(&self, id: &str) -> Result<usize, Status> {
        let found = self.sandboxes.iter().position(|sandbox| sandbox.id == id && !sandbox.is_removed);
        found.ok_or_else(|| Status::not_found("no such sandbox"))
    }

    /// The indexes of the runs that match.
    pub fn select(&self, matches: impl Fn(&Run) -> bool) -> Vec<usize> {
        (0..self.runs.len()).filter(|n| !self.runs[*n].is_removed && matches(&self.runs[*n])).collect()
    }

    fn announce_exit(&self, id: &str) {
        let value = TaskExit { container_id: id.into(), id: id.into(), ..Default::default() }.encode_to_vec();
        let event = Some(Any { value, ..Default::default() });
        let envelope = Envelope { topic: "/tasks/exit".into(), event, ..Default::default() };
        let _ = self.events.as_ref().map(|events| events.unbounded_send(envelope.encode_to_vec()));
    }
}

fn ok(message: impl Message) -> Answer {
    Ok(message.encode_to_vec())
}

fn image(name: &str) -> Image {
    Image { id: name.to_owned(), size: 1, ..Image::default() }
}

impl World {
    fn nanos(&self) -> i64 {
        self.clock().as_nanosecond() as i64
    }

    pub(super) fn advance_processes(&mut self) {
        for n in self.runtime.select(|run| run.exit.is_some_and(|(at, _)| at <= self.now)) {
            self.exit(n, self.runtime.runs[n].exit.unwrap().1);
        }
    }

    pub fn exit(&mut self, n: usize, code: i32) {
        let (finished_at, pod) = (self.nanos(), self.runtime.runs[n].pod.clone());
        let shown_at = self.now + self.roll(&pod, 10);
        let run = &mut self.runtime.runs[n];
        run.status.set_state(Exited);
        (run.status.finished_at, run.status.exit_code, run.exit) = (finished_at, code, None);
        run.exit_shown_at = shown_at;
        let id = run.status.id.clone();
        self.note(&pod, format!("{id} exits with {code}"));
        if !self.runtime.runs[n].is_unknown {
            self.runtime.announce_exit(&id);
        }
        while let Some(call) = self.runtime.calls.iter().position(|call| call.waits_for.as_ref() == Some(&id))
        {
            let call = self.runtime.calls.remove(call);
            if call.method == "StopContainer" {
                self.reap(n);
                call.answer(ok(Empty {}));
            } else {
                call.answer(Err(Status::unknown("the container has exited")));
            }
        }
    }

    /// Kills a container if it still runs, and makes its status final.
    fn reap(&mut self, n: usize) {
        if self.runtime.runs[n].is_running() {
            self.check_kill(n);
            self.runtime.runs[n].was_signalled = true;
            self.exit(n, 137);
        }
        (self.runtime.runs[n].exit_shown_at, self.runtime.runs[n].is_unknown) = (0, false);
    }

    /// The pause process of a pod dies.
    pub fn break_sandbox(&mut self, pod: &str) {
        if let Some(sandbox) = self.runtime.sandboxes.iter_mut().find(|s| s.pod == pod && s.is_ready) {
            sandbox.is_ready = false;
            let id = sandbox.id.clone();
            self.runtime.announce_exit(&id);
            self.note(pod, format!("{id} dies"));
            for n in self.runtime.select(|run| run.pod == pod && run.is_running()) {
                self.runtime.runs[n].is_suspect = true;
            }
        }
    }

    pub fn lose_power(&mut self) {
        self.note(NODE, "the power is cut");
        self.restart_runtime(0);
        self.runtime.sandboxes.iter_mut().for_each(|sandbox| sandbox.is_ready = false);
        for n in self.runtime.select(Run::is_running) {
            self.exit(n, 255);
        }
    }

    pub fn forget_containers(&mut self) {
        self.note(NODE, "the runtime forgets all containers");
        for n in self.runtime.select(|_| true) {
            self.runtime.runs[n].is_forgotten = !self.is_reported(n);
            self.runtime.runs[n].is_removed = true;
        }
        self.runtime.sandboxes.iter_mut().for_each(|sandbox| sandbox.is_removed = true);
    }

    pub(super) fn execute(&mut self, mut call: Call) {
        let answer = match call.method.as_str() {
            "StopContainer" => self.stop_container(&mut call),
            "ExecSync" => self.exec(&mut call),
            _ => self.perform(&call).map(Some),
        };
        match answer.transpose() {
            Some(answer) => call.answer(answer),
            None => self.runtime.calls.push(call),
        }
    }

    /// `None` while it waits for the container.
    fn stop_container(&mut self, call: &mut Call) -> Result<Option<Vec<u8>>, Status> {
        let (n, grace) =
            (self.runtime.run(&call.id())?, call.decode::<StopContainerRequest>().timeout as u64);
        if call.waits_for.is_some() || grace == 0 || !self.runtime.runs[n].is_running() {
            self.reap(n);
            return ok(Empty {}).map(Some);
        }
        self.note(&call.pod, format!("{} is told to stop within {grace} s", call.id()));
        self.check_signal(n);
        let run = &mut self.runtime.runs[n];
        run.exit = run.exit.into_iter().chain(run.program().stops.map(|takes| (self.now + takes, 0))).min();
        run.was_signalled = true;
        (call.waits_for, call.due) = (Some(call.id()), self.now + grace * 1000);
        Ok(None)
    }

    /// `None` while the command runs.
    fn exec(&mut self, call: &mut Call) -> Result<Option<Vec<u8>>, Status> {
        let (n, command) = (self.runtime.run(&call.id())?, call.decode::<ExecSyncRequest>().cmd);
        let run = &mut self.runtime.runs[n];
        if !run.is_running() || run.is_unknown {
            return Err(Status::unknown("the container is not running"));
        }
        if let [program] = &command[..] {
            return Err(Status::unknown(format!("the image has no program {program:?}")));
        }
        if call.waits_for.is_none() {
            (call.waits_for, call.due) = (Some(call.id()), self.now + command[1].parse::<u64>().unwrap());
            return Ok(None);
        }
        let fails =
            run.attempt() < command[2].parse().unwrap() || command[0] == "readiness" && run.is_unready;
        run.is_suspect |= fails && command[0] != "readiness";
        ok(ExecSyncResponse { exit_code: fails.into(), ..Default::default() }).map(Some)
    }

    fn run_sandbox(&mut self, call: &Call) -> Answer {
        let config = call.decode::<RunPodSandboxRequest>().config.unwrap();
        let sandboxes = &self.runtime.sandboxes;
        if sandboxes.iter().any(|s| !s.is_removed && s.config.metadata == config.metadata) {
            return Err(Status::unknown("the name is reserved"));
        }
        let count = sandboxes.iter().filter(|sandbox| sandbox.pod == call.pod).count();
        let id = format!("{}-sandbox-{count}", call.pod);
        self.note(&call.pod, format!("{id} runs"));
        self.check_sandbox(&call.pod);
        self.runtime.sandboxes.push(Sandbox {
            id: id.clone(),
            pod: call.pod.clone(),
            config,
            created_at: self.nanos(),
            is_ready: true,
            ip: format!("10.0.0.{}", count % 200 + 2),
            is_removed: false,
        });
        ok(RunPodSandboxResponse { pod_sandbox_id: id })
    }

    fn stop_sandbox(&mut self, id: &str, remove: bool) -> Answer {
        let n = self.runtime.sandbox(id)?;
        for run in self.runtime.select(|run| run.sandbox == id) {
            self.reap(run);
            self.runtime.runs[run].is_removed = remove;
        }
        let pod = self.runtime.sandboxes[n].pod.clone();
        self.note(&pod, format!("{id} is {}", if remove { "removed" } else { "stopped" }));
        if std::mem::take(&mut self.runtime.sandboxes[n].is_ready) {
            self.runtime.announce_exit(id);
        }
        (self.runtime.sandboxes[n].ip, self.runtime.sandboxes[n].is_removed) = (String::new(), remove);
        ok(Empty {})
    }

    fn create_container(&mut self, call: &Call) -> Answer {
        let request = call.decode::<CreateContainerRequest>();
        self.runtime.sandbox(&request.pod_sandbox_id)?;
        let (config, sandbox) = (request.config.unwrap(), request.sandbox_config.unwrap());
        if !self
            .runtime
            .select(|run| run.pod == call.pod && run.config.metadata == config.metadata)
            .is_empty()
        {
            return Err(Status::unknown("the name is reserved"));
        }
        if config.linux.as_ref().unwrap().security_context.as_ref().unwrap().privileged
            && !sandbox.linux.unwrap().security_context.unwrap().privileged
        {
            return Err(Status::unknown("no privileged container allowed in sandbox"));
        }
        let name = config.metadata.clone().unwrap().name;
        let count = self.runtime.runs.iter().filter(|run| run.pod == call.pod && run.name == name).count();
        let id = format!("{}-{name}-{count}", call.pod);
        let status = ContainerStatus {
            id: id.clone(),
            metadata: config.metadata.clone(),
            created_at: self.nanos(),
            image: config.image.clone(),
            image_ref: config.image.clone().unwrap().image,
            labels: config.labels.clone(),
            annotations: config.annotations.clone(),
            mounts: config.mounts.clone(),
            log_path: format!("{}/{}", sandbox.log_directory, config.log_path),
            ..ContainerStatus::default()
        };
        let (pod, sandbox) = (call.pod.clone(), request.pod_sandbox_id);
        self.note(&pod, format!("{id} is created"));
        self.runtime.runs.push(Run { pod, name, sandbox, config, status, ..Run::default() });
        ok(ContainerIdResponse { container_id: id })
    }

    fn start_container(&mut self, call: &Call) -> Answer {
        let n = self.runtime.run(&call.id())?;
        let (nanos, is_cancelled) = (self.nanos(), call.reply.is_canceled() && self.roll(&call.pod, 2) == 0);
        let run = &self.runtime.runs[n];
        if run.status.state() != Created {
            return Err(Status::unknown("the container is not in the created state"));
        }
        let (program, fails) = (run.program(), run.attempt() < run.program().failures);
        let has_sandbox = self.runtime.sandboxes[self.runtime.sandbox(&run.sandbox)?].is_ready;
        if is_cancelled || !has_sandbox || fails && program.is_missing {
            let message = if is_cancelled { "context canceled" } else { "failed to create the task" };
            let status = &mut self.runtime.runs[n].status;
            status.set_state(Exited);
            (status.exit_code, status.finished_at, status.message) = (128, nanos, message.into());
            self.note(&call.pod, format!("{} does not start: {message}", call.id()));
            return Err(Status::unknown(message));
        }
        self.note(&call.pod, format!("{} starts", call.id()));
        self.runtime.runs[n].is_unclaimed = call.reply.is_canceled();
        self.check_start(n);
        self.check_mounts(n);
        let run = &mut self.runtime.runs[n];
        run.status.set_state(Running);
        run.status.started_at = nanos;
        run.exit =
            if fails { Some((self.now + 1000, 1)) } else { program.works.map(|takes| (self.now + takes, 0)) };
        let _ = std::fs::write(&run.status.log_path, "");
        ok(Empty {})
    }

    /// The kernel refuses to bind a mount of a deleted file.
    fn check_mounts(&mut self, n: usize) {
        let (run, sources) = (&self.runtime.runs[n], self.mounts.sources.lock().clone());
        let mut bound = run.config.mounts.iter().filter_map(|mount| sources.get(Path::new(&mount.host_path)));
        if let Some(deleted) = bound.find(|source| !source.exists()) {
            self.violate(
                &run.pod.clone(),
                format!("a container starts with the deleted {}", deleted.display()),
            );
        }
    }

    fn perform(&mut self, call: &Call) -> Answer {
        let (id, now, runtime) = (call.id(), self.now, &mut self.runtime);
        let is_listed = |pod: &str| call.pod == NODE || pod == call.pod;
        let state = |s: &Sandbox| if s.is_ready { PodSandboxState::Ready } else { PodSandboxState::NotReady };
        let named = || call.decode::<RemoveImageRequest>().image.unwrap().image;
        match call.method.as_str() {
            "Version" => ok(VersionResponse { runtime_name: "fake".into(), ..Default::default() }),
            "Status" if runtime.network_is_down => {
                let conditions =
                    vec![RuntimeCondition { r#type: "NetworkReady".into(), ..Default::default() }];
                ok(StatusResponse { status: Some(RuntimeStatus { conditions }), ..Default::default() })
            }
            "Status" if runtime.is_recent => {
                let (mut status, mut handler) = (StatusResponse::default(), RuntimeHandler::default());
                status.features.get_or_insert_default().supplemental_groups_policy = true;
                handler.features.get_or_insert_default().recursive_read_only_mounts = true;
                status.runtime_handlers.push(handler);
                ok(status)
            }
            "Status" | "UpdateRuntimeConfig" | "ImageFsInfo" => ok(Empty {}),
            "RunPodSandbox" => self.run_sandbox(call),
            "StopPodSandbox" => self.stop_sandbox(&id, false),
            "RemovePodSandbox" => self.stop_sandbox(&id, true),
            "CreateContainer" => self.create_container(call),
            "StartContainer" => self.start_container(call),
            "RemoveContainer" if runtime.calls.iter().any(|other| other.reserves.as_ref() == Some(&id)) => {
                Err(Status::unknown("the container is starting"))
            }
            "RemoveContainer" => {
                if let Ok(n) = runtime.run(&id) {
                    self.reap(n);
                    self.runtime.runs[n].is_removed = true;
                    self.note(&call.pod, format!("{id} is removed"));
                }
                ok(Empty {})
            }
            "ListPodSandbox" => {
                let sandboxes = runtime.sandboxes.iter().filter(|s| !s.is_removed && is_listed(&s.pod));
                let items = sandboxes.map(|s| PodSandbox {
                    id: s.id.clone(),
                    metadata: s.config.metadata.clone(),
                    state: state(s).into(),
                    created_at: s.created_at,
                    labels: s.config.labels.clone(),
                    ..PodSandbox::default()
                });
                ok(ListPodSandboxResponse { items: items.collect() })
            }
            "PodSandboxStatus" => {
                let ip = runtime.sandboxes[runtime.sandbox(&id)?].ip.clone();
                let network = Some(PodSandboxNetworkStatus { ip, ..Default::default() });
                let status = Some(PodSandboxStatus { id, network, ..Default::default() });
                ok(PodSandboxStatusResponse { status, ..Default::default() })
            }
            "ListContainers" => {
                let runs = runtime.runs.iter().filter(|run| !run.is_removed && is_listed(&run.pod));
                let containers = runs.map(|run| api::Container {
                    id: run.status.id.clone(),
                    pod_sandbox_id: run.sandbox.clone(),
                    state: run.shown(now).state,
                    image_ref: run.status.image_ref.clone(),
                    labels: [(POD_UID_LABEL.to_owned(), run.pod.clone())].into(),
                    ..Default::default()
                });
                ok(ListContainersResponse { containers: containers.collect() })
            }
            "ContainerStatus" => {
                let status = Some(runtime.runs[runtime.run(&id)?].shown(now));
                ok(ContainerStatusResponse { status, ..Default::default() })
            }
            "UpdateContainerResources" => {
                let n = runtime.run(&id)?;
                let run = &mut runtime.runs[n];
                run.config.linux.as_mut().unwrap().resources =
                    call.decode::<UpdateContainerResourcesRequest>().linux;
                let limit = run.memory_limit();
                self.note(&call.pod, format!("{id} may use {limit} bytes"));
                ok(Empty {})
            }
            "ReopenContainerLog" => {
                let log = &runtime.runs[runtime.run(&id)?].status.log_path;
                std::fs::File::options().create(true).append(true).open(log)?;
                ok(Empty {})
            }
            "ImageStatus" => ok(ImageStatusResponse {
                image: runtime.images.get(&named()).map(|name| image(name)),
                ..Default::default()
            }),
            "ListImages" => {
                ok(ListImagesResponse { images: runtime.images.iter().map(|name| image(name)).collect() })
            }
            "PullImage" if runtime.registry_is_down => Err(Status::unknown("no route to the registry")),
            "PullImage" => {
                let password = call.decode::<PullImageRequest>().auth.map(|login| login.password);
                if runtime.registry_password.is_some() && password != runtime.registry_password {
                    return Err(Status::unknown("401"));
                }
                runtime.images.insert(named());
                ok(PullImageResponse { image_ref: named() })
            }
            "RemoveImage" => {
                runtime.images.remove(&named());
                ok(Empty {})
            }
            method => Err(Status::unimplemented(method)),
        }
    }
}
