//! The state of one process: a container's first, or one that was executed in it.

use std::cell::{Cell, OnceCell};
use std::rc::Rc;

use crate::children::{Child, Exit};
use crate::deadline::Deadline;
use crate::error::{Code, Result};
use crate::events::{Events, Topic};
use crate::executor::{self, Lock};
use crate::messages::{DeleteResponse, TaskExit, TaskIo};
use crate::runtime::Runtime;
use crate::stdio::{Ends, Streams};

/// With the numbers of the task API.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Status {
    Created = 1,
    Running = 2,
    Stopped = 3,
    Paused = 4,
    Pausing = 5,
}

impl Status {
    /// Refuses `action` in any but the `allowed` states.
    pub fn require(self, allowed: &[Self], action: &str) -> Result<()> {
        if allowed.contains(&self) {
            return Ok(());
        }
        Err(Code::FailedPrecondition
            .error(format!("cannot {action} in a {self:?} state").to_ascii_lowercase()))
    }
}

pub struct Process {
    pub id: String,
    pub streams: Rc<Streams>,
    pub child: OnceCell<Rc<Child>>,
    /// Held until the start has failed or its event is published. The exit is not announced meanwhile.
    pub starting: Lock,
    status: Cell<Status>,
    /// The exit as containerd may see it, which is later than the child's.
    exit: Cell<Option<Exit>>,
}

impl Process {
    pub fn new(id: &str, io: TaskIo) -> Rc<Self> {
        Rc::new(Self {
            id: id.into(),
            streams: Streams::new(id, io),
            child: OnceCell::new(),
            starting: Lock::default(),
            status: Cell::new(Status::Created),
            exit: Cell::new(None),
        })
    }

    /// Opens the streams, has `start` make the process with them, and begins to copy.
    pub async fn launch(
        &self,
        runtime: &Runtime,
        deadline: &Deadline,
        start: impl AsyncFnOnce(Ends) -> Result<Rc<Child>>,
    ) -> Result<Rc<Child>> {
        let open = Box::pin(self.streams.open(&runtime.namespace, &runtime.bundle, &runtime.options));
        let (ends, pending) = deadline.limit("opening the standard streams failed", open).await??;

        let child = start(ends).await?;
        self.streams.connect(pending).await.inspect_err(|_| drop(child.signal(libc::SIGKILL)))?;
        Ok(self.child.get_or_init(|| child).clone())
    }

    /// 0 before the process exists.
    pub fn pid(&self) -> u32 {
        self.child.get().map_or(0, |child| child.pid as u32)
    }

    pub fn is_reaped(&self) -> bool {
        self.child.get().is_some_and(|child| child.has_exited())
    }

    pub fn status(&self) -> Status {
        if self.exit.get().is_some() { Status::Stopped } else { self.status.get() }
    }

    /// Has no effect on a stopped process.
    pub fn set_status(&self, status: Status) {
        self.status.set(status);
    }

    pub fn exit(&self) -> Option<Exit> {
        self.exit.get()
    }

    /// Stops the process for containerd. The first exit counts.
    pub fn set_exit(&self, exit: Exit) {
        self.exit.update(|first| first.or(Some(exit)));
        self.streams.hang_up();
    }

    pub fn announce_exit(&self, container_id: &str, exit: Exit, events: &Events) {
        self.set_exit(exit);
        let event = TaskExit {
            container_id: container_id.into(),
            id: self.id.clone(),
            pid: self.pid(),
            exit_status: exit.status,
            exited_at: Some(exit.at),
        };
        events.publish(Topic::Exit, &event);
    }

    pub async fn wait(&self) -> Exit {
        executor::until_some(|| self.exit.get()).await
    }

    /// Waits for a start that is under way.
    pub async fn settled(&self) {
        executor::until(|| !self.starting.is_held()).await;
    }

    /// Releases the waiters and streams of a process that has been killed, has ended or never began.
    pub async fn release(&self) -> DeleteResponse {
        if self.child.get().is_none() {
            self.set_exit(Exit::unknown());
        }
        let exit = self.wait().await;

        self.streams.close().await;
        DeleteResponse { pid: self.pid(), exit_status: exit.status, exited_at: Some(exit.at) }
    }
}
