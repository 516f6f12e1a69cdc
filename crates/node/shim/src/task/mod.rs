//! containerd's task service for the containers of one pod.

mod container;
mod execs;
mod process;

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use prost::Message;

use crate::deadline::Deadline;
use crate::error::{Code, Result};
use crate::events::Events;
use crate::exits::Exits;
use crate::messages::{
    Any, CheckpointRequest, ConnectResponse, ContainerRef, CreateRequest, DeleteResponse, ExecRequest,
    KillRequest, PidResponse, PidsResponse, ProcessDetails, ProcessInfo, ProcessRef, Request, ResizeRequest,
    StateResponse, StatsResponse, UpdateRequest, WaitResponse,
};
use crate::{executor, log};
use container::Container;
use process::Status;

/// How long a server without containers stays. A containerd that was killed at the wrong moment never ends it.
const EMPTY_TIMEOUT: Duration = Duration::from_secs(30);
/// How long `State` waits for a start that is under way. containerd allows two seconds.
const START_GRACE: Duration = Duration::from_secs(1);
/// How long `Wait` on a stopped container waits for its output to be read.
const LATE_READ_TIMEOUT: Duration = Duration::from_secs(3);

pub struct Service {
    namespace: String,
    events: Rc<Events>,
    exits: Exits,
    containers: RefCell<Vec<Rc<Container>>>,
    /// Deleted containers answer until containerd removes their bundles. It stores an exit code only after that, and
    /// asks again if it dies meanwhile. They do not keep the server running.
    deleted: RefCell<Vec<Rc<Container>>>,
    /// The IDs of the containers that are being created.
    creating: RefCell<Vec<String>>,
    shutting_down: Cell<bool>,
}

impl Service {
    pub fn new(namespace: &str, events: Rc<Events>, exits: Exits) -> Self {
        Self {
            namespace: namespace.into(),
            events,
            exits,
            containers: RefCell::default(),
            deleted: RefCell::default(),
            creating: RefCell::default(),
            shutting_down: Cell::new(false),
        }
    }

    /// Waits until the server has nothing left to do.
    pub async fn finished(&self) {
        while !self.shutting_down.get() {
            executor::until(|| self.is_empty()).await;

            let changed = executor::until(|| !self.is_empty() || self.shutting_down.get());
            if executor::timeout(EMPTY_TIMEOUT, changed).await.is_none() {
                self.shutting_down.set(true);
            }
        }
    }

    fn is_empty(&self) -> bool {
        self.containers.borrow().iter().all(|container| container.is_abandoned())
            && self.creating.borrow().is_empty()
    }

    fn find(&self, id: &str) -> Option<Rc<Container>> {
        self.containers.borrow().iter().find(|container| container.id() == id).cloned()
    }

    /// Waits for a creation that is under way: containerd would forget a container that is reported missing.
    async fn container(&self, id: &str) -> Result<Rc<Container>> {
        executor::until(|| !self.creating.borrow().iter().any(|other| other == id)).await;

        let mut deleted = self.deleted.borrow_mut();
        deleted.retain(|container| container.runtime.bundle.join(crate::bundle::DELETED).exists());
        let found = self.find(id).or_else(|| deleted.iter().rfind(|container| container.id() == id).cloned());
        found.ok_or_else(|| Code::NotFound.error(format!("the container {id} does not exist")))
    }

    /// Answers `Wait`. Unlike [`Self::call`], it may be dropped at any time.
    pub async fn wait(&self, payload: &[u8]) -> Result<Vec<u8>> {
        let ProcessRef { id, exec_id } = Message::decode(payload)?;
        let process = self.container(&id).await?.process(&exec_id)?;

        // A containerd that was away at the exit has only just begun to read, and may stop at this answer.
        if exec_id.is_empty() && process.status() == Status::Stopped {
            Box::pin(process.streams.flush(LATE_READ_TIMEOUT)).await;
        }

        let exit = process.wait().await;
        encode(WaitResponse { exit_status: exit.status, exited_at: Some(exit.at) })
    }

    /// Answers every other method.
    pub async fn call(&self, request: &Request, deadline: &Deadline) -> Result<Vec<u8>> {
        let payload = request.payload.as_slice();
        let ContainerRef { id } = Message::decode(payload)?;
        let container = self.container(&id);
        let exec_id = || ProcessRef::decode(payload).map(|process| process.exec_id);
        log::debug(&id, format_args!("received {}", request.method));

        match request.method.as_str() {
            "Create" => encode(Box::pin(self.create(Message::decode(payload)?, deadline)).await?),
            "Start" => encode(Box::pin(start(container.await?, &exec_id()?, deadline)).await?),
            "Delete" => encode(self.delete(container.await?, &exec_id()?).await?),
            "State" => encode(state(container.await?, exec_id()?).await?),
            "Pids" => encode(pids(container.await?, deadline).await?),
            "Stats" => encode(StatsResponse { stats: Some(container.await?.stats()?) }),
            "Kill" => kill(container.await?, Message::decode(payload)?, deadline).await.and_then(encode),
            "Exec" => container.await?.add_exec(ExecRequest::decode(payload)?).and_then(encode),
            "Pause" => container.await?.freeze(deadline).await.and_then(encode),
            "Resume" => container.await?.thaw(deadline).await.and_then(encode),
            "Checkpoint" => {
                let request = CheckpointRequest::decode(payload)?;
                container.await?.checkpoint(&request, deadline).await.and_then(encode)
            }
            "Update" => {
                let resources = UpdateRequest::decode(payload)?.resources.unwrap_or_default();
                container.await?.update(&resources.value, deadline).await.and_then(encode)
            }
            "ResizePty" => {
                let ResizeRequest { exec_id, width, height, .. } = Message::decode(payload)?;
                container
                    .await?
                    .process(&exec_id)?
                    .streams
                    .resize(width as u16, height as u16)
                    .and_then(encode)
            }
            "CloseIO" => {
                container.await?.process(&exec_id()?)?.streams.close_input();
                encode(())
            }
            "Connect" => {
                let task_pid = self.find(&id).map_or(0, |container| container.init.pid());
                encode(ConnectResponse { shim_pid: std::process::id(), task_pid })
            }
            // containerd sends this after each container, not only after the last.
            "Shutdown" => {
                self.containers.borrow_mut().retain(|container| !container.is_abandoned());
                self.shutting_down.set(self.is_empty());
                encode(())
            }
            method => Err(Code::Unimplemented.error(format!("method {method}"))),
        }
    }

    async fn create(&self, request: CreateRequest, deadline: &Deadline) -> Result<PidResponse> {
        let id = request.id.clone();
        if self.shutting_down.get() {
            return Err(Code::FailedPrecondition.error("the shim is shutting down"));
        }
        if self.find(&id).is_some() || self.creating.borrow().contains(&id) {
            return Err(Code::AlreadyExists.error(format!("the container {id} exists")));
        }

        self.creating.borrow_mut().push(id.clone());
        let created =
            Container::create(&self.namespace, self.events.clone(), self.exits.clone(), request, deadline)
                .await;
        self.creating.borrow_mut().retain(|other| *other != id);

        let container = created?;
        let pid = container.init.pid();
        self.containers.borrow_mut().push(container);
        Ok(PidResponse { pid })
    }

    async fn delete(&self, container: Rc<Container>, exec_id: &str) -> Result<DeleteResponse> {
        if !exec_id.is_empty() {
            return container.execs.delete(exec_id).await;
        }

        let has_result = container.has_result();
        let result = container.delete().await;
        if result.is_ok() && has_result {
            self.deleted.borrow_mut().push(container.clone());
        }
        if result.is_ok() || container.is_abandoned() {
            self.containers.borrow_mut().retain(|other| !Rc::ptr_eq(other, &container));
        }
        result
    }
}

fn encode(response: impl Message) -> Result<Vec<u8>> {
    Ok(response.encode_to_vec())
}

async fn start(container: Rc<Container>, exec_id: &str, deadline: &Deadline) -> Result<PidResponse> {
    let pid = match exec_id {
        "" => container.start(deadline).await?,
        _ => container.start_exec(exec_id, deadline).await?,
    };
    Ok(PidResponse { pid })
}

async fn kill(container: Rc<Container>, request: KillRequest, deadline: &Deadline) -> Result<()> {
    match request.exec_id.as_str() {
        "" => container.kill(request.signal as i32, request.all, deadline).await,
        exec_id => container.execs.kill(exec_id, request.signal as i32).await,
    }
}

async fn state(container: Rc<Container>, exec_id: String) -> Result<StateResponse> {
    let process = container.process(&exec_id)?;
    // A restarted containerd deletes a container that is reported as created, though it may be running by then.
    executor::timeout(START_GRACE, process.settled()).await;

    let status = match (container.init.status(), process.status()) {
        (frozen @ (Status::Paused | Status::Pausing), Status::Running) => frozen,
        (_, own) => own,
    };
    let io = process.streams.paths.clone();
    Ok(StateResponse {
        id: process.id.clone(),
        bundle: container.runtime.bundle.display().to_string(),
        pid: process.pid(),
        status: status as i32,
        stdin: io.stdin,
        stdout: io.stdout,
        stderr: io.stderr,
        terminal: io.terminal,
        exit_status: process.exit().map_or(0, |exit| exit.status),
        exited_at: process.exit().map(|exit| exit.at),
        exec_id,
    })
}

async fn pids(container: Rc<Container>, deadline: &Deadline) -> Result<PidsResponse> {
    let details = |exec_id| Any::pack("containerd.runc.v1.ProcessDetails", &ProcessDetails { exec_id });
    let pids = container.pids(deadline).await?.into_iter();
    let processes =
        pids.map(|pid| ProcessInfo { pid, info: container.execs.id_of(pid).map(details) }).collect();
    Ok(PidsResponse { processes })
}
