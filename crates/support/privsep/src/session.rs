//! The parent's end of the connection to a child, of which it believes nothing.

use std::collections::HashMap;
use std::io;
use std::os::fd::OwnedFd;
use std::time::Duration;

use client::{EventRecorder, EventType, Resource, Selection, SourceEvent, WatchSource};
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use k8s_openapi::api::core::v1::ObjectReference;
use serde_json::Value;
use tokio::net::UnixStream;
use tokio_stream::StreamMap;

use crate::gate::{Gate, WatchId};
use crate::messages::{Object, ToChild, ToParent, Watch};
use crate::output;
use crate::silence::{CONFIRM_EVERY, NodeNames};
use crate::sockets::Port;
use crate::wire::{self, Reader, Writer};

const WATCHES_MAX: usize = 10_000;
pub const SOCKETS_MAX: usize = 16;
const GREETING_BYTES_MAX: usize = 8 << 20;
const REASON_BYTES_MAX: usize = 128;
const LISTED_WITHIN: Duration = Duration::from_secs(10);

pub type Sockets = HashMap<Port, OwnedFd>;

/// What a session needs of the parent.
pub trait Parent: Sync {
    fn source(&self) -> &dyn WatchSource;
    fn events(&self) -> &EventRecorder;
    fn silent_nodes(&self) -> tokio::sync::watch::Receiver<NodeNames>;
    fn bind(&self, port: Port) -> io::Result<OwnedFd>;
    /// Waits for a connection that the child is to serve. Nothing is lost if the call is cancelled.
    fn next_connection(&self) -> BoxFuture<'_, Option<OwnedFd>>;
}

/// A connection to a child of any release, whose greeting was read.
pub struct Greeted {
    reader: Reader,
    writer: Writer,
    requests: Vec<String>,
    pub sockets: Sockets,
    pub serving: bool,
}

fn hold(sockets: &mut Sockets, socket: Option<OwnedFd>) {
    if let Some(socket) = socket.filter(|_| sockets.len() < SOCKETS_MAX)
        && let Some(port) = Port::of(&socket)
    {
        sockets.insert(port, socket);
    }
}

pub async fn greet(stream: UnixStream) -> io::Result<Greeted> {
    let (mut reader, writer) = wire::split(stream);
    let (mut requests, mut sockets, mut bytes) = (vec![], Sockets::new(), 0);
    while bytes < GREETING_BYTES_MAX {
        let (message, socket): (Value, _) = reader.next().await?;
        hold(&mut sockets, socket);
        if let Some(state) = message.get("State") {
            return Ok(Greeted { reader, writer, requests, sockets, serving: state["serving"] == true });
        }
        let request = message.to_string();
        bytes += request.len();
        requests.push(request);
    }
    Err(io::Error::other("its greeting does not end"))
}

pub struct Session<'a> {
    parent: &'a dyn Parent,
    gate: Box<dyn Gate>,
    reader: Reader,
    writer: Writer,
    watches: StreamMap<WatchId, BoxStream<'static, SourceEvent>>,
    /// Those of the child's next `State`.
    sockets: Sockets,
    waits_until: Option<tokio::time::Instant>,
    log_filter: tokio::sync::watch::Receiver<logging::Filter>,
    silent_nodes: tokio::sync::watch::Receiver<NodeNames>,
    confirm_silence_at: tokio::time::Instant,
}

impl<'a> Session<'a> {
    pub async fn begin(
        parent: &'a dyn Parent,
        gate: Box<dyn Gate>,
        child: Greeted,
        checks: OwnedFd,
    ) -> io::Result<Session<'a>> {
        let Greeted { reader, mut writer, requests, .. } = child;
        writer.send(&ToChild::Output, Some(output::for_child(io::stdout())?)).await?;
        writer.send(&ToChild::Errors, Some(output::for_child(io::stderr())?)).await?;
        writer.send(&ToChild::Checks, Some(checks)).await?;
        let (watches, sockets) = (StreamMap::new(), Sockets::new());
        let waits_until = Some(tokio::time::Instant::now() + LISTED_WITHIN);

        // An adopted child may still have the filter of an earlier parent.
        let mut log_filter = logging::subscribe();
        log_filter.mark_changed();

        let mut session = Session {
            parent,
            gate,
            reader,
            writer,
            watches,
            sockets,
            waits_until,
            log_filter,
            silent_nodes: parent.silent_nodes(),
            confirm_silence_at: tokio::time::Instant::now(),
        };
        for request in requests {
            session.answer(serde_json::from_str(&request)?, None).await?;
        }
        Ok(session)
    }

    /// Runs until the child says that it serves, and returns its sockets.
    pub async fn until_serving(&mut self) -> io::Result<Sockets> {
        loop {
            let waits_until = self.waits_until;
            let patience = tokio::time::sleep_until(waits_until.unwrap_or_else(tokio::time::Instant::now));
            let has_silent_nodes = !self.silent_nodes.borrow().is_empty();
            let events = tokio::select! {
                received = self.reader.next() => {
                    let (message, descriptor) = received?;
                    match self.answer(message, descriptor).await? {
                        Some(sockets) => return Ok(sockets),
                        None => continue,
                    }
                }
                Some((watch, event)) = self.watches.next() => self.gate.pass(watch, event),
                Some(connection) = self.parent.next_connection() => {
                    self.writer.send(&ToChild::Connection, Some(connection)).await?;
                    continue;
                }
                Ok(()) = self.log_filter.changed() => {
                    let filter = self.log_filter.borrow_and_update().to_string();
                    self.writer.send(&ToChild::LogFilter(filter), None).await?;
                    continue;
                }
                Ok(()) = self.silent_nodes.changed() => {
                    self.send_silent_nodes().await?;
                    continue;
                }
                () = tokio::time::sleep_until(self.confirm_silence_at), if has_silent_nodes => {
                    self.send_silent_nodes().await?;
                    continue;
                }
                () = patience, if waits_until.is_some() => {
                    self.waits_until = None;
                    self.gate.stop_waiting()
                }
            };
            for (watch, event) in events {
                self.send(watch, event).await?;
            }
        }
    }

    async fn send_silent_nodes(&mut self) -> io::Result<()> {
        let names = self.silent_nodes.borrow_and_update().as_ref().clone();
        self.confirm_silence_at = tokio::time::Instant::now() + CONFIRM_EVERY;
        self.writer.send(&ToChild::SilentNodes(names), None).await
    }

    async fn answer(
        &mut self,
        message: ToParent,
        descriptor: Option<OwnedFd>,
    ) -> io::Result<Option<Sockets>> {
        match message {
            ToParent::Holds => hold(&mut self.sockets, descriptor),
            ToParent::State { serving } => return Ok(serving.then_some(std::mem::take(&mut self.sockets))),
            ToParent::Watch(watch) => self.watch(watch),
            ToParent::Unwatch(watch) => {
                self.watches.remove(&watch);
                self.gate.close(watch);
            }
            ToParent::Listen(port) => {
                let (message, socket) = match self.parent.bind(port) {
                    Ok(socket) => (ToChild::Bound(port), Some(socket)),
                    Err(error) => {
                        (ToChild::NotBound(port, error.raw_os_error().unwrap_or(libc::EACCES)), None)
                    }
                };
                self.writer.send(&message, socket).await?;
            }
            ToParent::Event { about, is_warning, reason, message } => {
                let about = ObjectReference { resource_version: None, ..*about };
                if self.gate.may_report(&about) && reason.len() <= REASON_BYTES_MAX {
                    let kind = if is_warning { EventType::Warning } else { EventType::Normal };
                    self.parent.events().event(&about, kind, &reason, message);
                }
            }
        }
        Ok(None)
    }

    fn watch(&mut self, watch: Watch) {
        let Watch { id, group, version, plural, namespace, labels, fields } = watch;
        let (resource, selection) =
            (Resource { group, version, plural }, Selection { namespace, labels, fields });
        // With one number for two watches, the gate would judge objects by the wrong resource.
        let is_new = !self.watches.contains_key(&id) && self.watches.len() < WATCHES_MAX;
        if is_new && self.gate.open(id, &resource, &selection) {
            let events = self.parent.source().list_watch(&resource, &selection);
            self.watches.insert(id, events.chain(futures::stream::pending()).boxed());
        } else {
            tracing::warn!(
                ?resource,
                ?selection,
                "refused a watch request from a sandboxed child process: the watch is not permitted, is a \
                 duplicate or exceeds the limit"
            );
        }
    }

    async fn send(&mut self, watch: WatchId, event: SourceEvent) -> io::Result<()> {
        let message = match event {
            SourceEvent::Replace { items, resource_version } => {
                for item in items {
                    self.writer.send(&ToChild::Listed(Object::of(&item)?), None).await?;
                }
                ToChild::Replace(watch, resource_version)
            }
            SourceEvent::Applied(object) => ToChild::Applied(watch, Object::of(&object)?),
            SourceEvent::Deleted(object) => ToChild::Deleted(watch, Object::of(&object)?),
            SourceEvent::Bookmark(_) => return Ok(()),
        };
        self.writer.send(&message, None).await
    }
}
