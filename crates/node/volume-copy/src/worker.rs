//! The process that reads or writes the files of one request, so that neither its memory nor a disk that
//! hangs affects the kubelet.
//!
//! It is the kubelet's own program, whose `main` must call [`main`] if [`is_this_process`]. Its standard input is the
//! connection to the server, and its standard output a socket to the kubelet.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::aside::update_copy::copier;
use crate::background::{self, MemoryWatch};
use crate::capture::{Capture, Root};
use crate::protocol::{Connection, Message, Placed, Proceed};
use crate::room::WorkDir;
use crate::tree::Tree;
use crate::unpack::unpack;
use crate::users::{Control, RemoteUsers};
use crate::{priority, reading, writing};

const NAME: &std::ffi::CStr = c"isopod-copy";
const ARGUMENT: &str = "--copy-volumes";
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Serialize, Deserialize)]
pub(crate) enum Job {
    ReadFiles {
        roots: Vec<Root>,
        is_urgent: bool,
    },
    ReadArchives {
        roots: Vec<Root>,
        known: Vec<u64>,
    },
    WriteFiles(writing::Job),
    CopyForUpdate(copier::Job),
    /// Fills the directory `unfinished`, and renames it to `path`.
    WriteArchive {
        unfinished: WorkDir,
        path: PathBuf,
    },
}

pub fn is_this_process() -> bool {
    std::env::args_os().skip(1).eq([ARGUMENT])
}

pub fn main() -> io::Result<()> {
    nix::sys::prctl::set_name(NAME)?;
    let server = io::stdin().as_fd().try_clone_to_owned()?;
    let kubelet = io::stdout().as_fd().try_clone_to_owned()?;
    work(server.into(), kubelet.into())
}

/// Starts a worker, and waits for its end. Kills it once `check` fails.
pub fn run(server: UnixStream, kubelet: UnixStream, check: &dyn Fn() -> io::Result<()>) -> io::Result<()> {
    let connections = [server.try_clone()?, kubelet.try_clone()?];
    // This path also works after an upgrade has replaced the program's file.
    let mut command = Command::new("/proc/self/exe");
    command.arg0(&*NAME.to_string_lossy()).arg(ARGUMENT);
    command.stdin(OwnedFd::from(server)).stdout(OwnedFd::from(kubelet)).stderr(Stdio::piped());
    crate::process::end_with_thread(&mut command);
    background::mark(&mut command);

    let mut child = command.spawn()?;
    let errors = child.stderr.take();
    let (done, printed) = mpsc::channel();
    std::thread::spawn(move || done.send(errors.and_then(|errors| io::read_to_string(errors).ok())));

    let errors = loop {
        match printed.recv_timeout(CHECK_INTERVAL) {
            Err(RecvTimeoutError::Timeout) => {}
            ended => break ended.ok().flatten().unwrap_or_default(),
        }
        if let Err(error) = check() {
            abandon(child, &connections);
            return Err(error);
        }
    };

    let status = child.wait()?;
    if status.success() {
        return Ok(());
    }
    Err(io::Error::other(format!("{} ({status})", errors.trim())))
}

/// A process on a dead mount may not even end when it is killed, so nobody waits for that.
fn abandon(mut worker: Child, connections: &[UnixStream]) {
    let _ = worker.kill();
    for connection in connections {
        let _ = connection.shutdown(std::net::Shutdown::Both);
    }
    std::thread::spawn(move || worker.wait());
}

/// Does the work in the calling thread.
pub fn work(server: UnixStream, kubelet: UnixStream) -> io::Result<()> {
    let connection = &Connection::new(server);
    let mut control = Control::new(kubelet);
    let job: Job = control.receive()?;
    if matches!(job, Job::ReadFiles { is_urgent: false, .. } | Job::ReadArchives { .. }) {
        priority::lower();
    }

    let memory = MemoryWatch::start(|| ());
    connection.attend(|proceed| do_job(job, connection, control, &|| memory.check().and_then(|()| proceed())))
}

fn do_job(job: Job, connection: &Connection, control: Control, proceed: Proceed<'_>) -> io::Result<()> {
    match job {
        Job::ReadFiles { roots, .. } => {
            reading::serve_files(Capture::new(connection, RemoteUsers(control), proceed, &roots)?)
        }
        Job::ReadArchives { roots, known } => {
            reading::send_archives(Capture::new(connection, RemoteUsers(control), proceed, &roots)?, &known)
        }
        Job::WriteFiles(job) => writing::serve(connection, job, proceed),
        Job::CopyForUpdate(job) => copier::serve(connection, RemoteUsers(control), job, proceed),
        Job::WriteArchive { unfinished, path } => write(connection, &unfinished, &path, proceed),
    }
}

fn write(connection: &Connection, unfinished: &WorkDir, path: &Path, proceed: Proceed<'_>) -> io::Result<()> {
    connection.send(&Message::Ready)?;
    let tree = Tree::open(&unfinished.path)?;
    unpack(connection.buffered_reader(), &tree, &unfinished.room()?)?;
    tree.sync()?;
    proceed()?;

    writing::publish(&unfinished.path, path)?;
    connection.send(&Message::Placed(Placed { path: path.to_owned(), existed: false }))
}
