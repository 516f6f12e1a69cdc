//! Sends events to containerd in order, and keeps them while it is away.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::io::{self, ErrorKind};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

use prost::Message;

use crate::executor::{self, Backoff};
use crate::messages::{Any, Envelope, ForwardRequest, Request, Response, Timestamp};
use crate::{log, socket, ttrpc};

/// The environment variable with containerd's socket for events.
pub const ADDRESS_VARIABLE: &str = "TTRPC_ADDRESS";
const MAX_QUEUED: usize = 2048;
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Topic {
    Create,
    Start,
    ExecAdded,
    ExecStarted,
    Paused,
    Resumed,
    Oom,
    Exit,
    Delete,
}

impl Topic {
    fn name_and_type(self) -> (&'static str, &'static str) {
        match self {
            Self::Create => ("/tasks/create", "containerd.events.TaskCreate"),
            Self::Start => ("/tasks/start", "containerd.events.TaskStart"),
            Self::ExecAdded => ("/tasks/exec-added", "containerd.events.TaskExecAdded"),
            Self::ExecStarted => ("/tasks/exec-started", "containerd.events.TaskExecStarted"),
            Self::Paused => ("/tasks/paused", "containerd.events.TaskPaused"),
            Self::Resumed => ("/tasks/resumed", "containerd.events.TaskResumed"),
            Self::Oom => ("/tasks/oom", "containerd.events.TaskOOM"),
            Self::Exit => ("/tasks/exit", "containerd.events.TaskExit"),
            Self::Delete => ("/tasks/delete", "containerd.events.TaskDelete"),
        }
    }
}

pub struct Events {
    /// The ID of the pod's first container, for the log.
    id: String,
    namespace: String,
    /// The first event stays here until containerd has answered.
    queue: RefCell<VecDeque<(Topic, Vec<u8>)>>,
}

impl Events {
    pub fn start(id: &str, namespace: &str, socket: PathBuf) -> Rc<Self> {
        let events = Rc::new(Self { id: id.into(), namespace: namespace.into(), queue: RefCell::default() });
        executor::spawn(events.clone().forward(socket));
        events
    }

    pub fn publish(&self, topic: Topic, event: &impl Message) {
        let (name, type_url) = topic.name_and_type();
        let envelope = Envelope {
            timestamp: Some(Timestamp::now()),
            namespace: self.namespace.clone(),
            topic: name.into(),
            event: Some(Any::pack(type_url, event)),
        };

        let mut queue = self.queue.borrow_mut();
        if queue.len() == MAX_QUEUED {
            // The first may be on its way, and exits matter most.
            let dropped = (1..MAX_QUEUED).find(|index| queue[*index].0 != Topic::Exit).unwrap_or(1);
            log::warn(&self.id, format_args!("dropped the event {:?}: the queue is full", queue[dropped].0));
            queue.remove(dropped);
        }
        queue.push_back((topic, ForwardRequest { envelope: Some(envelope) }.encode_to_vec()));
    }

    /// Waits briefly until containerd has all events.
    pub async fn flush(&self) {
        executor::timeout(FLUSH_TIMEOUT, executor::until(|| self.queue.borrow().is_empty())).await;
    }

    async fn forward(self: Rc<Self>, socket: PathBuf) {
        loop {
            executor::until(|| !self.queue.borrow().is_empty()).await;

            let mut backoff = Backoff::default();
            while let Err(error) = self.send_queued(&socket).await {
                log::debug(&self.id, format_args!("failed to send an event, will retry: {error}"));
                backoff.wait().await;
            }
        }
    }

    /// Connects anew each time, since an open connection costs containerd memory for each pod.
    async fn send_queued(&self, socket: &Path) -> io::Result<()> {
        let connection = socket::connect(socket)?;

        for stream in (1..u32::MAX).step_by(2) {
            let Some((topic, payload)) = self.queue.borrow().front().cloned() else { break };
            let response = executor::timeout(REQUEST_TIMEOUT, call(&connection, stream, payload)).await;
            let status = response.ok_or(ErrorKind::TimedOut)??.status.unwrap_or_default();
            if status.code != 0 {
                log::warn(
                    &self.id,
                    format_args!("containerd refused the event {topic:?}: {}", status.message),
                );
            }
            self.queue.borrow_mut().pop_front();
        }
        Ok(())
    }
}

async fn call(connection: &OwnedFd, stream: u32, payload: Vec<u8>) -> io::Result<Response> {
    let service = "containerd.services.events.ttrpc.v1.Events".into();
    let request = Request { service, method: "Forward".into(), payload, timeout_nanos: 0 };
    ttrpc::send(connection, stream, ttrpc::REQUEST, &request).await?;

    let body = ttrpc::receive(connection).await?.body.ok_or(ErrorKind::InvalidData)?;
    Ok(Response::decode(body.as_slice())?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_are_repeated_in_order_until_containerd_answers() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("events");
        let events = Events::start("c", "n", path.clone());
        events.publish(Topic::Oom, &());
        events.publish(Topic::Exit, &());

        executor::block_on(async {
            executor::sleep(Duration::from_millis(5)).await;
            let listener = socket::listen(&path).unwrap();
            ttrpc::receive(socket::accept(&listener).await.unwrap()).await.unwrap();

            let connection = socket::accept(&listener).await.unwrap();
            for topic in ["/tasks/oom", "/tasks/exit"] {
                let frame = ttrpc::receive(&connection).await.unwrap();
                assert!(String::from_utf8_lossy(&frame.body.unwrap()).contains(topic));
                ttrpc::send(&connection, frame.stream, ttrpc::RESPONSE, &()).await.unwrap();
            }
            assert!(ttrpc::receive(&connection).await.is_err());
        });
    }

    #[test]
    fn a_full_queue_keeps_exits() {
        let events = Events::start("c", "n", PathBuf::new());
        for topic in [Topic::Start, Topic::Exit].into_iter().chain([Topic::Oom; MAX_QUEUED - 1]) {
            events.publish(topic, &());
        }

        let queue = events.queue.borrow();
        assert_eq!((queue.len(), queue[1].0), (MAX_QUEUED, Topic::Exit));
    }
}
