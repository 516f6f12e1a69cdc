//! Keeps one child running: adopts it, starts it, or starts it in place of others whose sockets it takes over.

use std::convert::Infallible;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use client::{EventRecorder, WatchSource};
use futures::future::BoxFuture;
use nix::sys::signal::Signal;
use nix::unistd::Pid;
use parking_lot::Mutex;
use tokio::process::Command;
use tokio::sync::{mpsc, watch};

use crate::directory::{self, Directory};
use crate::error::{Error, doing};
use crate::gate::Gate;
use crate::output;
use crate::session::{self, Greeted, Parent, SOCKETS_MAX, Session, Sockets};
use crate::silence::NodeNames;
use crate::sockets::{PASSED_MAX, Port};
use crate::watchdog::{Health, Watchdog};

/// This program, even after an upgrade has replaced its file.
const PROGRAM: &str = "/proc/self/exe";
const GREETS_WITHIN: Duration = Duration::from_secs(20);
const REFRESH_EVERY: Duration = Duration::from_secs(2);

/// What a child is.
pub struct Role {
    /// The name that this program is started under, and then calls [`crate::confine`] for.
    pub name: &'static str,
    /// A child with other arguments, or of another program, is replaced.
    pub arguments: Vec<String>,
    /// The only ones that the parent binds for it. It keeps them open too, so that clients wait while a child that died is restarted.
    pub ports: Vec<u16>,
    pub gate: fn() -> Box<dyn Gate>,
    pub source: Arc<dyn WatchSource>,
    pub events: EventRecorder,
    /// What the child gets from [`crate::silent_nodes`].
    pub silent_nodes: watch::Receiver<NodeNames>,
}

pub struct Keeper {
    directory: Directory,
    role: Role,
    sockets: Mutex<Sockets>,
    listening: watch::Sender<Option<bool>>,
    watchdog: Watchdog,
    to_pass: mpsc::Sender<OwnedFd>,
    passing: tokio::sync::Mutex<mpsc::Receiver<OwnedFd>>,
}

impl Keeper {
    pub fn new(directory: Directory, role: Role) -> Keeper {
        let (to_pass, passing) = mpsc::channel(PASSED_MAX);
        Keeper {
            to_pass,
            passing: passing.into(),
            directory,
            role,
            sockets: Mutex::default(),
            listening: watch::Sender::new(None),
            watchdog: Watchdog::default(),
        }
    }

    /// Whether a child serves at all ports of its role. `None` until one has tried to open them.
    pub fn listening(&self) -> watch::Receiver<Option<bool>> {
        self.listening.subscribe()
    }

    /// Hands a connection to the child's [`crate::passed_connections`]. It is closed if too many wait already.
    pub fn pass(&self, connection: std::net::TcpStream) {
        let _ = self.to_pass.try_send(connection.into());
    }

    /// Keeps `health` up to date, and kills a child that hangs. It runs beside all calls of [`Keeper::run`].
    pub async fn check(&self, health: &Health) -> Infallible {
        self.watchdog.run(self.role.name, health).await
    }

    /// Runs until the child ends; the next call starts another. If the call is cancelled, the child goes on.
    pub async fn run(&self) -> Result<Infallible, Error> {
        let name = self.role.name;
        self.directory.refresh().map_err(doing(format!("prepare {}", self.directory.path().display())))?;
        let path = self.own_socket().map_err(doing(format!("read {PROGRAM}")))?;
        let (adopted, earlier) =
            self.find(&path).await.map_err(doing(format!("look for a running {name}")))?;
        let how = if adopted.is_some() { "adopted" } else { "started" };
        let (child, pid) = match adopted {
            Some(adopted) => adopted,
            None => self.start(&path).await.map_err(doing(format!("start {name}")))?,
        };
        tracing::info!(pid = pid.as_raw(), "{how} {name}");
        let checks =
            self.watchdog.follow(path, pid).map_err(doing(format!("prepare the checks of {name}")))?;

        let refresh = async {
            loop {
                tokio::time::sleep(REFRESH_EVERY).await;
                if let Err(error) = self.directory.refresh() {
                    tracing::debug!(%error, "the files of {name} could not be updated");
                }
            }
        };
        tokio::select! {
            never = refresh => never,
            ended = self.serve(child, checks, earlier) => ended.map_err(doing(format!("{name} (process {pid})"))),
        }
    }

    fn own_socket(&self) -> io::Result<PathBuf> {
        let (program, mut hasher) = (std::fs::metadata(PROGRAM)?, DefaultHasher::new());
        (program.dev(), program.ino(), program.mtime(), program.mtime_nsec()).hash(&mut hasher);
        self.role.arguments.hash(&mut hasher);
        Ok(self.directory.socket(self.role.name, &format!("{:016x}", hasher.finish())))
    }

    fn has_all_ports(&self, sockets: &Sockets) -> bool {
        self.role.ports.iter().all(|number| sockets.keys().any(|port| port.address.port() == *number))
    }

    /// The child to adopt, if any, and the paths of those to replace, whose sockets are kept from now on.
    async fn find(&self, own: &Path) -> io::Result<(Option<(Greeted, Pid)>, Vec<PathBuf>)> {
        let (mut adopted, mut earlier) = (None, vec![]);
        for path in self.directory.sockets(self.role.name) {
            let Some((child, pid)) = greet(&path).await? else { continue };
            // One that did not get its ports does not ask again.
            if path == own && (!child.serving || self.has_all_ports(&child.sockets)) {
                adopted = Some((child, pid));
                continue;
            }
            self.sockets.lock().extend(child.sockets);
            // Under this name it is never adopted, which it must not be once it drains.
            let retired = self.directory.socket(self.role.name, &pid.to_string());
            std::fs::rename(path, &retired)?;
            earlier.push(retired);
        }
        Ok((adopted, earlier))
    }

    async fn start(&self, path: &Path) -> io::Result<(Greeted, Pid)> {
        let mut command = Command::new(PROGRAM);
        command.arg0(self.role.name).args(&self.role.arguments).env_clear();
        command.stdin(OwnedFd::from(UnixListener::bind(path)?));
        command.stdout(output::for_child(io::stdout())?).stderr(output::for_child(io::stderr())?);
        // SAFETY: both are system calls that touch no memory.
        unsafe {
            command.pre_exec(|| {
                nix::unistd::setsid()?;
                // Those who connect are told the ID of the process that called this last.
                nix::errno::Errno::result(libc::listen(libc::STDIN_FILENO, libc::SOMAXCONN))?;
                Ok(())
            });
        }
        // The runtime reaps it when it exits.
        command.spawn()?;
        drop(command);
        greet(path).await?.ok_or_else(|| io::Error::other("it exited at once"))
    }

    async fn serve(
        &self,
        mut child: Greeted,
        checks: OwnedFd,
        mut earlier: Vec<PathBuf>,
    ) -> io::Result<Infallible> {
        let mut serving = child.serving.then_some(std::mem::take(&mut child.sockets));
        let mut session = Session::begin(self, (self.role.gate)(), child, checks).await?;
        loop {
            if let Some(sockets) = serving.take() {
                self.listening.send_replace(Some(self.has_all_ports(&sockets)));
                *self.sockets.lock() = sockets;
                for path in earlier.drain(..) {
                    if let Some((_, pid)) = directory::reach(&path).await? {
                        tracing::info!(pid = pid.as_raw(), "an earlier {} drains", self.role.name);
                        directory::send(Signal::SIGTERM, &path, pid);
                    }
                }
            }
            serving = Some(session.until_serving().await?);
        }
    }
}

/// `None` if no child is at `path`. One that does not answer is killed, so that its ports are free.
async fn greet(path: &Path) -> io::Result<Option<(Greeted, Pid)>> {
    let Some((stream, pid)) = directory::reach(path).await? else { return Ok(None) };
    if let Ok(Ok(child)) = tokio::time::timeout(GREETS_WITHIN, session::greet(stream)).await {
        return Ok(Some((child, pid)));
    }
    directory::end(path, &[Signal::SIGKILL]).await.map(|()| None)
}

impl Parent for Keeper {
    fn source(&self) -> &dyn WatchSource {
        &*self.role.source
    }

    fn events(&self) -> &EventRecorder {
        &self.role.events
    }

    fn silent_nodes(&self) -> watch::Receiver<NodeNames> {
        self.role.silent_nodes.clone()
    }

    fn next_connection(&self) -> BoxFuture<'_, Option<OwnedFd>> {
        Box::pin(async { self.passing.lock().await.recv().await })
    }

    fn bind(&self, port: Port) -> io::Result<OwnedFd> {
        if !self.role.ports.contains(&port.address.port()) {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        let mut sockets = self.sockets.lock();
        if let Some(socket) = sockets.get(&port) {
            return socket.try_clone();
        }
        if sockets.len() >= SOCKETS_MAX {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        let socket = port.bind()?;
        sockets.insert(port, socket.try_clone()?);
        Ok(socket)
    }
}
