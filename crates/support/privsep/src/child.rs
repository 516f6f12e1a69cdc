//! The child's end of the session. Being confined is a property of the process, so components ask for sockets without a
//! handle; in any other process the same functions bind by themselves.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use client::{Client, Informers, Resource, Selection, SourceEvent, WatchSource, WriteSink};
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{FutureExt, StreamExt};
use k8s_openapi::api::core::v1::Event;
use nix::unistd::{dup2_stderr, dup2_stdout};
use parking_lot::Mutex;
use tokio::net::{TcpListener, TcpStream, UdpSocket, UnixListener, UnixStream};
use tokio::sync::{Notify, mpsc, oneshot};
use tokio_util::sync::CancellationToken;
use transport::accept::Listener;

use crate::directory::is_tied;
use crate::gate::WatchId;
use crate::messages::{ToChild, ToParent, Watch};
use crate::outbox::Outbox;
use crate::roll_call;
use crate::silence;
use crate::sockets::{PASSED_MAX, Port, WeakSocket};
use crate::wire::{self, Reader, Writer};

/// How often a child without a parent checks whether the file that it is tied to was deleted or replaced. Short, since
/// another program may be about to bind the child's ports.
const CHECK_TIE_EVERY: Duration = Duration::from_millis(20);
const AWAIT_PARENT_EVERY: Duration = Duration::from_secs(1);

static LINK: OnceLock<Link> = OnceLock::new();

#[derive(Default)]
struct Link(Mutex<State>);

/// An event for an informer, and a sender that is dropped once it has been applied.
type Delivery = (SourceEvent, oneshot::Sender<()>);

/// All that the next parent has to be told.
#[derive(Default)]
struct State {
    /// Present while a parent is connected.
    parent: Option<Outbox>,
    has_news: Arc<Notify>,
    watches: BTreeMap<WatchId, (Watch, mpsc::Sender<Delivery>)>,
    last_watch: WatchId,
    wanted: Vec<(Port, oneshot::Sender<io::Result<OwnedFd>>)>,
    held: Vec<WeakSocket>,
    passed: Option<mpsc::Sender<OwnedFd>>,
    serving: bool,
}

impl State {
    /// Returns whether there is a parent, and room for the message.
    fn tell(&mut self, message: ToParent, descriptor: Option<OwnedFd>) -> bool {
        self.has_news.notify_one();
        self.parent.as_mut().is_some_and(|outbox| outbox.push(message, descriptor))
    }

    fn tell_state(&mut self) {
        let sockets: Vec<_> = self.held.iter().filter_map(WeakSocket::upgrade).collect();
        for socket in sockets {
            self.tell(ToParent::Holds, Some(socket));
        }
        self.tell(ToParent::State { serving: self.serving }, None);
    }

    fn greet(&mut self) {
        let watches = self.watches.values().map(|(watch, _)| ToParent::Watch(watch.clone()));
        let ports = self.wanted.iter().map(|(port, _)| ToParent::Listen(*port));
        let requests: Vec<_> = watches.chain(ports).collect();
        for message in requests {
            self.tell(message, None);
        }
        self.tell_state();
    }

    fn answer(&mut self, port: Port, outcome: io::Result<OwnedFd>) {
        if let Some(at) = self.wanted.iter().position(|(wanted, _)| *wanted == port) {
            let _ = self.wanted.remove(at).1.send(outcome);
        }
    }
}

/// Answers parents at `control` from now on. The client's informers and events work, and nothing else. `shutdown` is
/// cancelled if no parent will come again.
pub fn connect(
    control: std::os::unix::net::UnixListener,
    component: &str,
    shutdown: &CancellationToken,
) -> io::Result<Client> {
    let link = LINK.get_or_init(Link::default);
    // Lives as long as the process does.
    erased::spawn(link.run(UnixListener::from_std(control)?, shutdown.clone()));
    erased::spawn(silence::expire(silence::VERDICT.clone()));

    let refuse = tower::service_fn(|_: http::Request<kube::client::Body>| async {
        Err::<http::Response<kube::client::Body>, _>(io::Error::other(
            "a confined process has no credentials",
        ))
    });
    let informers = Informers::new(CancellationToken::new());
    let client = Client::new(kube::Client::new(refuse, "default"), Arc::new(link), informers, component);
    Ok(client.with_write_sink(Arc::new(link)))
}

pub async fn listen_tcp(address: SocketAddr) -> io::Result<TcpListener> {
    TcpListener::from_std(socket(Port { address, is_udp: false }).await?.into())
}

pub async fn bind_udp(address: SocketAddr) -> io::Result<UdpSocket> {
    UdpSocket::from_std(socket(Port { address, is_udp: true }).await?.into())
}

/// The connections that the parent hands over with [`crate::Keeper::pass`]. `None` in a process that is not confined.
pub fn passed_connections() -> Option<impl Listener<Stream = TcpStream>> {
    let (sender, receiver) = mpsc::channel(PASSED_MAX);
    LINK.get()?.0.lock().passed = Some(sender);
    Some(Passed(receiver.into()))
}

struct Passed(tokio::sync::Mutex<mpsc::Receiver<OwnedFd>>);

impl Listener for Passed {
    type Stream = TcpStream;

    async fn next(&self) -> io::Result<TcpStream> {
        let connection = self.0.lock().await.recv().await.ok_or(io::ErrorKind::BrokenPipe)?;
        TcpStream::from_std(connection.into())
    }
}

/// Says that this process has all the sockets that it needs, and answers at them. The one that it replaces then drains.
pub fn serving() {
    if let Some(link) = LINK.get() {
        let mut state = link.0.lock();
        state.serving = true;
        state.tell_state();
    }
}

async fn socket(port: Port) -> io::Result<OwnedFd> {
    let Some(link) = LINK.get() else { return port.bind() };
    let (answer, answered) = oneshot::channel();
    {
        let mut state = link.0.lock();
        state.wanted.push((port, answer));
        state.tell(ToParent::Listen(port), None);
    }
    let socket = answered.await.map_err(io::Error::other)??;
    let mut state = link.0.lock();
    state.held.retain(|held| held.upgrade().is_some());
    state.held.push(WeakSocket::new(&socket)?);
    Ok(socket)
}

impl Link {
    async fn run(&self, control: UnixListener, shutdown: CancellationToken) {
        let mut parent = None;
        loop {
            let present = parent.take();
            let work = async {
                if let Some(stream) = present
                    && let Err(error) = self.converse(stream).await
                {
                    tracing::debug!(%error, "serving from the last state until a parent connects");
                }
                self.0.lock().parent = None;
                // Twice in a row, as one look may meet the link while it is replaced.
                let mut missed = 0;
                while missed < 2 {
                    tokio::time::sleep(CHECK_TIE_EVERY).await;
                    missed = if is_tied() { 0 } else { missed + 1 };
                }
                shutdown.cancel();
                std::future::pending::<()>().await
            };
            let accept = async {
                loop {
                    match control.accept().await {
                        Ok((stream, _)) => return stream,
                        Err(_) => tokio::time::sleep(AWAIT_PARENT_EVERY).await,
                    }
                }
            };
            tokio::select! {
                () = work => {}
                stream = accept => parent = Some(stream),
            }
        }
    }

    async fn converse(&self, stream: UnixStream) -> io::Result<()> {
        let (reader, writer) = wire::split(stream);
        {
            let mut state = self.0.lock();
            state.parent = Some(Outbox::default());
            state.greet();
        }
        tokio::try_join!(self.read(reader), self.write_outbox(writer)).map(drop)
    }

    async fn write_outbox(&self, mut writer: Writer) -> io::Result<()> {
        let has_news = self.0.lock().has_news.clone();
        loop {
            let next = self.0.lock().parent.as_mut().and_then(Outbox::pop);
            match next {
                Some((message, descriptor)) => writer.send(&message, descriptor).await?,
                None => has_news.notified().await,
            }
        }
    }

    async fn read(&self, mut reader: Reader) -> io::Result<()> {
        let mut listed = vec![];
        loop {
            let (message, descriptor) = reader.next().await?;
            let descriptor = descriptor.ok_or_else(|| io::Error::from_raw_os_error(libc::EBADF));
            match message {
                ToChild::Output => dup2_stdout(descriptor?)?,
                ToChild::Errors => dup2_stderr(descriptor?)?,
                ToChild::Checks => {
                    let stream = UnixStream::from_std(descriptor?.into())?;
                    let is_serving = || LINK.get().is_some_and(|link| link.0.lock().serving);
                    // Ends with this parent.
                    erased::spawn(roll_call::answer_checks(stream, is_serving));
                }
                ToChild::Connection => {
                    // The connection is closed if this process has no descriptor or no room for it.
                    if let (Ok(connection), Some(passed)) = (descriptor, &self.0.lock().passed) {
                        let _ = passed.try_send(connection);
                    }
                }
                ToChild::LogFilter(filter) => logging::set(filter.parse().map_err(io::Error::other)?),
                ToChild::SilentNodes(names) => drop(silence::VERDICT.send_replace(Arc::new(names))),
                ToChild::Bound(port) => self.0.lock().answer(port, descriptor),
                ToChild::NotBound(port, number) => {
                    self.0.lock().answer(port, Err(io::Error::from_raw_os_error(number)));
                }
                ToChild::Listed(object) => listed.push(object.encoded()?),
                ToChild::Replace(watch, resource_version) => {
                    let items = std::mem::take(&mut listed);
                    self.deliver(watch, SourceEvent::Replace { items, resource_version }).await;
                }
                ToChild::Applied(watch, object) => {
                    self.deliver(watch, SourceEvent::Applied(object.encoded()?)).await;
                }
                ToChild::Deleted(watch, object) => {
                    self.deliver(watch, SourceEvent::Deleted(object.encoded()?)).await;
                }
            }
        }
    }

    /// Returns when the informer has applied the event, so that the order holds across informers.
    async fn deliver(&self, watch: WatchId, event: SourceEvent) {
        let informer = self.0.lock().watches.get(&watch).map(|(_, informer)| informer.clone());
        let (applying, applied) = oneshot::channel();
        if let Some(informer) = informer
            && informer.send((event, applying)).await.is_ok()
        {
            let _ = applied.await;
        }
    }
}

/// Ends its watch when it is dropped.
struct Watching {
    link: &'static Link,
    id: WatchId,
    events: mpsc::Receiver<Delivery>,
    applying: Option<oneshot::Sender<()>>,
}

impl Drop for Watching {
    fn drop(&mut self) {
        let mut state = self.link.0.lock();
        state.watches.remove(&self.id);
        state.tell(ToParent::Unwatch(self.id), None);
    }
}

impl WatchSource for &'static Link {
    fn list_watch(&self, resource: &Resource, selection: &Selection) -> BoxStream<'static, SourceEvent> {
        let Resource { group, version, plural } = resource.clone();
        let Selection { namespace, labels, fields } = selection.clone();
        let (informer, events) = mpsc::channel(1);
        let mut state = self.0.lock();
        state.last_watch += 1;
        let id = state.last_watch;
        let watch = Watch { id, group, version, plural, namespace, labels, fields };
        state.tell(ToParent::Watch(watch.clone()), None);
        state.watches.insert(id, (watch, informer));
        let watching = Watching { link: self, id, events, applying: None };
        let next = |mut watching: Watching| async move {
            drop(watching.applying.take());
            let (event, applying) = watching.events.recv().await?;
            watching.applying = Some(applying);
            Some((event, watching))
        };
        futures::stream::unfold(watching, next).boxed()
    }
}

/// Passes events to the parent's recorder.
impl WriteSink for &'static Link {
    fn write(&self, request: http::Request<Vec<u8>>) -> BoxFuture<'_, kube::Result<()>> {
        async move {
            // The parent counts repetitions. This answer makes the child's recorder send the whole event again.
            if request.method() != http::Method::POST {
                let status = kube::core::Status::failure("not found", "NotFound").with_code(404);
                return Err(kube::Error::Api(status.into()));
            }
            let event: Event = apimachinery::object::read(request.body()).map_err(kube::Error::SerdeError)?;
            let message = ToParent::Event {
                about: Box::new(event.involved_object),
                is_warning: event.type_.as_deref() == Some("Warning"),
                reason: event.reason.unwrap_or_default(),
                message: event.message.unwrap_or_default(),
            };
            while !self.0.lock().tell(message.clone(), None) {
                tokio::time::sleep(AWAIT_PARENT_EVERY).await;
            }
            Ok(())
        }
        .boxed()
    }
}
