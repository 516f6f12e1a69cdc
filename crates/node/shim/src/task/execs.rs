//! The processes that are executed in a running container.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use serde_json::value::RawValue;

use super::process::{Process, Status};
use crate::bundle::TempPath;
use crate::children::Exit;
use crate::deadline::Deadline;
use crate::error::{Code, Context, Result};
use crate::events::{Events, Topic};
use crate::messages::{DeleteResponse, ExecRequest, ProcessRef, TaskExecStarted, TaskIo};
use crate::runtime::Runtime;
use crate::{executor, log};

/// How long a container's exit waits for those of its executed processes.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);

struct Exec {
    process: Rc<Process>,
    spec: TempPath,
}

pub struct Execs {
    runtime: Rc<Runtime>,
    events: Rc<Events>,
    all: RefCell<Vec<Rc<Exec>>>,
}

impl Execs {
    pub fn new(runtime: Rc<Runtime>, events: Rc<Events>) -> Self {
        Self { runtime, events, all: RefCell::default() }
    }

    fn find(&self, id: &str) -> Result<Rc<Exec>> {
        let found = self.all.borrow().iter().find(|exec| exec.process.id == id).cloned();
        found.ok_or_else(|| Code::NotFound.error(format!("the process {id} does not exist")))
    }

    pub fn get(&self, id: &str) -> Result<Rc<Process>> {
        Ok(self.find(id)?.process.clone())
    }

    pub fn id_of(&self, pid: u32) -> Option<String> {
        let all = self.all.borrow();
        let exec = all.iter().find(|exec| exec.process.pid() == pid && !exec.process.is_reaped())?;
        Some(exec.process.id.clone())
    }

    pub fn add(&self, request: ExecRequest) -> Result<()> {
        let ExecRequest { id, exec_id, terminal, stdin, stdout, stderr, spec } = request;
        // In events, the container's ID stands for its first process.
        if exec_id.is_empty() || exec_id == id || self.find(&exec_id).is_ok() {
            return Err(Code::AlreadyExists.error(format!("the process ID {exec_id:?} is taken")));
        }

        let spec = with_terminal(&spec.unwrap_or_default().value, terminal)
            .context("invalid process specification")?;
        let spec = TempPath::with_content(&self.runtime.bundle, "process", &spec)?;
        let process = Process::new(&exec_id, TaskIo { stdin, stdout, stderr, terminal });
        self.all.borrow_mut().push(Rc::new(Exec { process, spec }));
        self.events.publish(Topic::ExecAdded, &ProcessRef { id, exec_id });
        Ok(())
    }

    pub async fn start(&self, id: &str, deadline: &Deadline) -> Result<u32> {
        let exec = self.find(id)?;
        let process = exec.process.clone();
        let _starting = exec.process.starting.acquire().await;
        process.status().require(&[Status::Created], "start")?;

        let run = async |ends| self.runtime.exec(&exec.spec.0, ends, deadline).await;
        let child = process
            .launch(&self.runtime, deadline, run)
            .await
            .inspect_err(|_| process.set_exit(Exit::unknown()))?;

        let pid = process.pid();
        let event = TaskExecStarted { container_id: self.runtime.id.clone(), exec_id: id.into(), pid };
        process.set_status(Status::Running);
        self.events.publish(Topic::ExecStarted, &event);

        let events = self.events.clone();
        executor::spawn(
            async move { process.announce_exit(&event.container_id, child.wait().await, &events) },
        );
        Ok(pid)
    }

    pub async fn kill(&self, id: &str, signal: i32) -> Result<()> {
        let process = self.get(id)?;
        process.settled().await;
        process
            .child
            .get()
            .ok_or_else(|| Code::FailedPrecondition.error("the process has not started"))?
            .signal(signal)
    }

    pub async fn delete(&self, id: &str) -> Result<DeleteResponse> {
        let process = self.get(id)?;
        process.settled().await;
        if !process.is_reaped() {
            process.status().require(&[Status::Created, Status::Stopped], "delete")?;
        }

        let response = process.release().await;
        self.all.borrow_mut().retain(|exec| !Rc::ptr_eq(&exec.process, &process));
        Ok(response)
    }

    /// Kills the processes of a container that has exited, and waits until their exits are announced.
    pub async fn end_all(&self) {
        let all = self.all.borrow().clone();
        let ended = async {
            for exec in all {
                exec.process.settled().await;
                if let Some(child) = exec.process.child.get() {
                    let _ = child.signal(libc::SIGKILL);
                    exec.process.wait().await;
                }
            }
        };

        if executor::timeout(EXIT_TIMEOUT, ended).await.is_none() {
            log::warn(&self.runtime.id, "an executed process outlives its container");
        }
    }

    /// Releases the processes that containerd did not delete before their container.
    pub fn release_all(&self) {
        for exec in self.all.borrow().iter() {
            let process = exec.process.clone();
            executor::spawn(async move {
                process.release().await;
            });
        }
    }
}

/// The request decides on the terminal. Every other field reaches the runtime as it came.
fn with_terminal(spec: &[u8], terminal: bool) -> serde_json::Result<Vec<u8>> {
    let mut fields: BTreeMap<String, &RawValue> = serde_json::from_slice(spec)?;
    fields.insert("terminal".into(), if terminal { RawValue::TRUE } else { RawValue::FALSE });
    serde_json::to_vec(&fields)
}
