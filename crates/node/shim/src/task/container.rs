//! A container's life: creation, start, signals, exit and deletion.
//!
//! Its events have a fixed order: create, start, OOM and the exits of executed processes, its own exit, delete.

use std::cell::{Cell, OnceCell};
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use super::execs::Execs;
use super::process::{Process, Status};
use crate::bundle::{self, Spec};
use crate::cgroup::{Cgroup, OomWatch};
use crate::children::{self, Child, Exit};
use crate::deadline::Deadline;
use crate::error::{Code, Context, Result};
use crate::events::{Events, Topic};
use crate::executor::{self, Guard, Lock};
use crate::exits::Exits;
use crate::messages::{
    Any, CheckpointRequest, ContainerRef, CreateRequest, DeleteResponse, ExecRequest, Mount, TaskCreate,
    TaskDelete, TaskIo, TaskStart,
};
use crate::pause::{self, Outcome};
use crate::runtime::{Checkpoint, Runtime};
use crate::{log, options, rootfs};

/// How long an exit waits for its output to be read. A detached container has no reader.
const READ_TIMEOUT: Duration = Duration::from_secs(5);

pub struct Container {
    pub runtime: Rc<Runtime>,
    pub init: Rc<Process>,
    pub execs: Execs,
    events: Rc<Events>,
    exits: Exits,
    oom_killed: Cell<bool>,
    /// Set for a sandbox whose process the shim started itself. The OCI runtime does not know it.
    is_own_pause: Cell<bool>,
    checkpoint: Option<Checkpoint>,
    cgroup: OnceCell<Cgroup>,
    has_hooks: bool,
    has_mounts: bool,
    has_own_pid_namespace: bool,
    is_sandbox: bool,
    /// Orders changes of state. Queries, signals and executed processes do not take it.
    changing: Lock,
    deleted: Cell<Option<DeleteResponse>>,
}

impl Container {
    /// Leaves nothing behind if it fails.
    pub async fn create(
        namespace: &str,
        events: Rc<Events>,
        exits: Exits,
        request: CreateRequest,
        deadline: &Deadline,
    ) -> Result<Rc<Self>> {
        let CreateRequest { id, bundle, rootfs, terminal, stdin, stdout, stderr, checkpoint, .. } = request;
        let io = TaskIo { stdin, stdout, stderr, terminal };
        let options = options::Options::unpack(request.options.as_ref())?;
        let runtime = Rc::new(Runtime::new(namespace, &id, Path::new(&bundle), options));
        let spec = Spec::read(&runtime.bundle)?;
        bundle::write_options(&runtime.bundle, &runtime.options)?;

        let container = Rc::new(Self {
            init: Process::new(&id, io.clone()),
            execs: Execs::new(runtime.clone(), events.clone()),
            runtime,
            events,
            exits,
            oom_killed: Cell::new(false),
            is_own_pause: Cell::new(false),
            checkpoint: (!checkpoint.is_empty())
                .then(|| Checkpoint { image: checkpoint.clone(), parent: request.parent_checkpoint }),
            cgroup: OnceCell::new(),
            has_hooks: spec.has_hooks(),
            has_mounts: !rootfs.is_empty(),
            has_own_pid_namespace: spec.has_own_pid_namespace(),
            is_sandbox: spec.is_sandbox(),
            changing: Lock::default(),
            deleted: Cell::new(None),
        });
        if let Err(error) = container.set_up(&rootfs, deadline).await {
            log::tolerate(&id, container.destroy().await);
            log::tolerate(&id, container.unmount().await);
            container.init.streams.close().await;
            return Err(error);
        }

        let pid = container.init.pid();
        let event = TaskCreate { container_id: id, bundle, rootfs, io: Some(io), checkpoint, pid };
        container.events.publish(Topic::Create, &event);
        Ok(container)
    }

    async fn set_up(self: &Rc<Self>, mounts: &[Mount], deadline: &Deadline) -> Result<()> {
        let runtime = &self.runtime;
        if self.has_mounts {
            let mount = if self.is_sandbox { rootfs::mount_volatile } else { rootfs::mount };
            children::offload(|| mount(&runtime.bundle, mounts)).await?;
        }
        if self.checkpoint.is_some() {
            // The runtime restores and starts in one step.
            return Ok(());
        }

        let create = async |ends| match self.create_pause()? {
            Some(child) => Ok(child),
            None => runtime.create(ends, deadline).await,
        };
        self.supervise(self.init.launch(runtime, deadline, create).await?);
        Ok(())
    }

    /// `None` if the container is one for the OCI runtime.
    fn create_pause(&self) -> Result<Option<Rc<Child>>> {
        let Runtime { bundle, options, .. } = &*self.runtime;
        if !self.is_sandbox
            || !self.init.streams.is_null()
            || !self.runtime.is_native()
            || options.no_pivot_root
        {
            return Ok(None);
        }

        match pause::create(bundle, self.id(), options.systemd_cgroup)
            .context("failed to start the pause process")?
        {
            Outcome::Started(pid) => {
                self.is_own_pause.set(true);
                if self.has_mounts {
                    log::tolerate(self.id(), rootfs::detach(bundle));
                }
                bundle::write(&bundle.join(bundle::INIT_PID), pid.to_string().as_bytes())?;
                return Ok(Some(Child::watch(pid)));
            }
            Outcome::LeftToRuntime(why) => {
                log::debug(self.id(), format_args!("using the OCI runtime: {why}"))
            }
            Outcome::Failed(error) => {
                log::warn(
                    self.id(),
                    format_args!("failed to start the pause process, using the OCI runtime: {error}"),
                );
            }
        }
        Ok(None)
    }

    pub fn id(&self) -> &str {
        &self.runtime.id
    }

    pub fn process(&self, exec_id: &str) -> Result<Rc<Process>> {
        if exec_id.is_empty() { Ok(self.init.clone()) } else { self.execs.get(exec_id) }
    }

    fn publish(&self, topic: Topic) {
        self.events.publish(topic, &ContainerRef { id: self.id().into() });
    }

    /// Watches the first process until its exit is announced.
    fn supervise(self: &Rc<Self>, child: Rc<Child>) {
        // The usage and the OOM kills of a cgroup that the shim is in too are not the container's.
        let watched = (!Cgroup::is_shared_with(child.pid)).then(|| self.watch_cgroup(child.pid));
        let watch = watched.and_then(|watch| log::tolerate(self.id(), watch));
        let container = self.clone();
        executor::spawn(async move {
            if let Some(watch) = watch {
                log::tolerate(container.id(), container.report_oom_kills(watch, &child).await);
            }
            let exit = child.wait().await;

            container.init.settled().await;
            container.record_exit(exit);
            Box::pin(container.end_other_processes()).await;
            // Some releases of containerd, such as 1.6.20, stop reading when they learn of the exit.
            container.init.streams.flush(READ_TIMEOUT).await;
            container.init.announce_exit(container.id(), exit, &container.events);
        });
    }

    /// An abandoned container is left out: the kubelet stops it, so its exit code is no result of its work.
    fn record_exit(&self, exit: Exit) {
        if !self.is_sandbox && self.init.status() != Status::Created && !self.is_abandoned() {
            log::tolerate(self.id(), self.exits.record(self.id(), exit, self.oom_killed.get()));
        }
    }

    fn watch_cgroup(&self, pid: i32) -> Result<OomWatch> {
        let cgroup = Cgroup::of_process(pid).context("failed to find the container's cgroup")?;
        let cgroup = self.cgroup.get_or_init(|| cgroup);
        log::tolerate(self.id(), cgroup.enable_controllers().context("failed to enable cgroup controllers"));
        cgroup.watch_oom().context("failed to watch for OOM kills")
    }

    async fn report_oom_kills(&self, mut watch: OomWatch, child: &Child) -> Result<()> {
        loop {
            executor::unless(child.wait(), executor::readable(&watch)).await;
            let is_last_check = child.has_exited();

            if watch.killed().context("failed to check for OOM kills")? {
                self.oom_killed.set(true);
                self.init.settled().await;
                self.publish(Topic::Oom);
                // The answer to `Wait` takes another connection, and must not overtake the reason for the exit.
                self.events.flush().await;
            }
            if is_last_check {
                return Ok(());
            }
        }
    }

    async fn end_other_processes(&self) {
        if !self.has_own_pid_namespace && !self.is_own_pause.get() {
            match self.runtime.kill(libc::SIGKILL, true, &Deadline::for_cleanup()).await {
                Err(error) if error.code != Code::NotFound => {
                    log::warn(
                        self.id(),
                        format_args!("failed to kill the container's remaining processes: {error}"),
                    );
                }
                _ => {}
            }
        }
        self.thaw_killed().await;
        self.execs.end_all().await;
    }

    /// Frozen processes cannot die. Some runtimes have thawed them already, and refuse.
    async fn thaw_killed(&self) {
        if self.init.status() == Status::Paused
            && let Err(error) = self.runtime.run("resume", &Deadline::for_cleanup()).await
        {
            log::debug(self.id(), error);
        }
    }

    pub async fn start(self: &Rc<Self>, deadline: &Deadline) -> Result<u32> {
        let _changing = self.changing.acquire().await;
        self.init.status().require(&[Status::Created], "start")?;
        let _starting = self.init.starting.acquire().await;

        if let Some(checkpoint) = &self.checkpoint {
            let restore = async |ends| self.runtime.restore(checkpoint, ends, deadline).await;
            self.supervise(self.init.launch(&self.runtime, deadline, restore).await?);
        } else if !self.is_own_pause.get() {
            let first = self.init.child.get().ok_or_else(children::already_finished)?;
            self.runtime.start(first, self.has_hooks, deadline).await?;
        }

        let pid = self.init.pid();
        self.init.set_status(Status::Running);
        self.events.publish(Topic::Start, &TaskStart { container_id: self.id().into(), pid });
        Ok(pid)
    }

    /// Checks that the OCI runtime can perform `action` now.
    fn require(&self, allowed: &[Status], action: &str) -> Result<()> {
        if self.is_own_pause.get() {
            return Err(
                Code::Unimplemented.error(format!("cannot {action}: the container is a pod's sandbox"))
            );
        }
        let status = if self.init.is_reaped() { Status::Stopped } else { self.init.status() };
        status.require(allowed, action)
    }

    async fn begin_change(&self, allowed: &[Status], action: &str) -> Result<Guard<'_>> {
        let changing = self.changing.acquire().await;
        self.require(allowed, action)?;
        Ok(changing)
    }

    pub fn add_exec(&self, request: ExecRequest) -> Result<()> {
        self.require(&[Status::Created, Status::Running], "exec")?;
        self.execs.add(request)
    }

    pub async fn start_exec(&self, exec_id: &str, deadline: &Deadline) -> Result<u32> {
        self.require(&[Status::Created, Status::Running], "exec")?;
        self.execs.start(exec_id, deadline).await
    }

    pub async fn kill(&self, signal: i32, all: bool, deadline: &Deadline) -> Result<()> {
        let Some(child) = self.init.child.get() else {
            return Err(Code::NotFound.error("the container has not been restored"));
        };

        // A system call does the same as the runtime in these cases, without starting a program.
        let first_is_enough =
            !all || (self.has_own_pid_namespace && (signal == libc::SIGKILL || child.has_exited()));
        let may_be_frozen = matches!(self.init.status(), Status::Paused | Status::Pausing);
        if self.is_own_pause.get() || (first_is_enough && !may_be_frozen && self.runtime.is_native()) {
            return if all && child.has_exited() { Ok(()) } else { child.signal(signal) };
        }

        self.runtime.kill(signal, all, deadline).await?;
        if signal == libc::SIGKILL {
            self.thaw_killed().await;
        }
        Ok(())
    }

    pub async fn freeze(&self, deadline: &Deadline) -> Result<()> {
        let _changing = self.begin_change(&[Status::Running], "pause").await?;
        self.init.set_status(Status::Pausing);
        self.runtime.run("pause", deadline).await.inspect_err(|_| self.init.set_status(Status::Running))?;

        self.init.set_status(Status::Paused);
        self.publish(Topic::Paused);
        Ok(())
    }

    pub async fn thaw(&self, deadline: &Deadline) -> Result<()> {
        let _changing = self.begin_change(&[Status::Paused], "resume").await?;
        self.runtime.run("resume", deadline).await?;

        self.init.set_status(Status::Running);
        self.publish(Topic::Resumed);
        Ok(())
    }

    pub async fn update(&self, resources: &[u8], deadline: &Deadline) -> Result<()> {
        let _changing =
            self.begin_change(&[Status::Created, Status::Running, Status::Paused], "update").await?;
        self.runtime.update(resources, deadline).await
    }

    pub async fn checkpoint(&self, request: &CheckpointRequest, deadline: &Deadline) -> Result<()> {
        let options = options::unpack(request.options.as_ref(), "containerd.runc.v1.CheckpointOptions")?;
        let _changing = self.begin_change(&[Status::Running, Status::Paused], "checkpoint").await?;
        self.runtime.checkpoint(&request.path, &options, deadline).await
    }

    pub fn stats(&self) -> Result<Any> {
        let cgroup = self.cgroup.get().ok_or_else(|| Code::NotFound.error("the container has no cgroup"))?;
        let (type_url, value) = cgroup.stats().context("failed to read the cgroup's statistics")?;
        Ok(Any { type_url: type_url.into(), value })
    }

    /// Like a zombie, the first process is listed until it is deleted. When containerd 2 starts, it discards
    /// tasks without processes, and their exit codes with them.
    pub async fn pids(&self, deadline: &Deadline) -> Result<Vec<u32>> {
        if !self.is_own_pause.get() && !self.init.is_reaped() {
            match self.runtime.pids(deadline).await {
                Ok(pids) if !pids.is_empty() => return Ok(pids),
                Err(error) if !self.init.is_reaped() => return Err(error),
                _ => {}
            }
        }
        Ok(vec![self.init.pid()])
    }

    /// Whether it has ended with an exit code that a user waits for.
    pub fn has_result(&self) -> bool {
        !self.is_sandbox && self.init.status() == Status::Stopped
    }

    /// Can be repeated.
    pub async fn delete(&self) -> Result<DeleteResponse> {
        let _changing = self.changing.acquire().await;
        if let Some(response) = self.deleted.get() {
            return Ok(response);
        }
        if self.init.is_reaped() {
            self.init.wait().await;
        }
        self.init.status().require(&[Status::Created, Status::Stopped], "delete")?;

        self.destroy().await?;
        let response = self.init.release().await;
        self.execs.release_all();
        self.unmount().await?;

        self.deleted.set(Some(response));
        log::tolerate(self.id(), bundle::write(&self.runtime.bundle.join(bundle::DELETED), b""));
        let DeleteResponse { pid, exit_status, exited_at } = response;
        self.events.publish(
            Topic::Delete,
            &TaskDelete { container_id: self.id().into(), pid, exit_status, exited_at },
        );
        Ok(response)
    }

    /// Removes the processes and cgroups.
    async fn destroy(&self) -> Result<()> {
        let was_pause =
            pause::clean_up(&self.runtime.bundle).context("failed to remove the pause process")?;
        if was_pause || self.is_own_pause.get() {
            return Ok(());
        }

        let deleted = self.runtime.delete().await;
        // containerd shows a container as running until it is deleted, which an uninstalled runtime would never do.
        // No process is left in this case, and the cgroup goes with the pod's.
        if self.init.is_reaped() && self.has_own_pid_namespace && self.runtime.is_native() {
            log::tolerate(self.id(), deleted);
            return Ok(());
        }
        deleted
    }

    async fn unmount(&self) -> Result<()> {
        if self.has_mounts {
            children::offload(|| rootfs::unmount(&self.runtime.bundle)).await
        } else {
            Ok(())
        }
    }

    /// Whether containerd has given up on the server and removed the container without it.
    pub fn is_abandoned(&self) -> bool {
        self.init.is_reaped() && matches!(self.runtime.bundle.try_exists(), Ok(false))
    }
}
