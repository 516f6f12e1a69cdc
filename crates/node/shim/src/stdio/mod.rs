//! Copies a process's standard streams from and to containerd. A slow reader slows the process, and loses nothing.

mod logger;
mod sink;
mod target;
mod terminal;

use std::cell::{Cell, RefCell};
use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{OpenOptionsExt, fchown};
use std::path::{Path, PathBuf};
use std::rc::{Rc, Weak};
use std::time::{Duration, Instant};

use crate::error::{Code, Context, Result};
use crate::messages::TaskIo;
use crate::options::Options;
use crate::{executor, log};
use logger::Logger;
use sink::Sink;
use target::Target;
use terminal::ConsoleSocket;

const CHUNK_LENGTH: usize = 16 << 10;
const TERMINAL_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a deletion waits for output, which a background process or a stuck reader can hold up forever.
/// containerd allows ten seconds for its last `Wait` and the deletion together.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the output of a process that has exited waits for the children that share it.
const CHILDREN_TIMEOUT: Duration = Duration::from_secs(1);
/// The most that a process without privileges can make a pipe hold.
const PIPE_CAPACITY: usize = 1 << 20;

/// The process's ends of its streams, for the runtime.
#[derive(Default)]
pub struct Ends {
    /// Standard input, output and error.
    pub streams: [Option<OwnedFd>; 3],
    pub console_socket: Option<PathBuf>,
}

/// The shim's ends, until the process exists. Copying earlier would put the runtime's errors into the log.
pub struct Pending {
    input: Option<OwnedFd>,
    sinks: [Option<Sink>; 2],
    pipes: [Option<OwnedFd>; 3],
    console: Option<ConsoleSocket>,
}

#[derive(Default)]
pub struct Streams {
    id: String,
    pub paths: TaskIo,
    /// Keeps standard input open while clients come and go.
    input_writer: Cell<Option<File>>,
    input_closed: Cell<bool>,
    terminal: RefCell<Weak<OwnedFd>>,
    /// Width and height, which may arrive before the terminal.
    size: Cell<Option<(u16, u16)>>,
    hung_up: Cell<bool>,
    logger: Cell<Option<Logger>>,
    /// The outputs that are still being copied, and those that their reader has not emptied yet.
    open_outputs: Cell<usize>,
    unread_outputs: Cell<usize>,
    closed: Cell<bool>,
}

impl Streams {
    pub fn new(id: &str, paths: TaskIo) -> Rc<Self> {
        Rc::new(Self { id: id.into(), paths, ..Self::default() })
    }

    pub fn is_null(&self) -> bool {
        let TaskIo { stdin, stdout, stderr, terminal } = &self.paths;
        stdin.is_empty() && stdout.is_empty() && stderr.is_empty() && !terminal
    }

    pub async fn open(&self, namespace: &str, bundle: &Path, options: &Options) -> Result<(Ends, Pending)> {
        let sinks = self.open_sinks(namespace).await?;
        let input = self.open_input().context(format_args!("failed to open {}", self.paths.stdin))?;
        let wanted = [input.is_some(), sinks[0].is_some(), sinks[1].is_some()];
        let mut pending = Pending { input, sinks, pipes: Default::default(), console: None };
        let mut ends = Ends::default();

        if self.paths.terminal {
            let console = ConsoleSocket::listen(bundle).context("failed to make the console socket")?;
            ends.console_socket = Some(console.path());
            pending.console = Some(console);
        } else {
            for number in (0..3).filter(|number| wanted[*number]) {
                let (theirs, ours) = pipe(number == 0, options).context("failed to make a pipe")?;
                ends.streams[number] = Some(theirs);
                pending.pipes[number] = Some(ours);
            }
        }
        Ok((ends, pending))
    }

    async fn open_sinks(&self, namespace: &str) -> Result<[Option<Sink>; 2]> {
        let stdout = Target::parse(&self.paths.stdout)?;
        match &stdout {
            Target::Logger(program) => {
                let (logger, pipes) = Logger::start(program, namespace, &self.id).await?;
                self.logger.set(Some(logger));
                Ok(pipes.map(|pipe| Some(pipe.into())))
            }
            _ if self.paths.terminal => Ok([open_sink(&stdout).await?, None]),
            Target::File(_) => Ok([open_sink(&stdout).await?, open_sink(&stdout).await?]),
            _ => Ok([open_sink(&stdout).await?, open_sink(&Target::parse(&self.paths.stderr)?).await?]),
        }
    }

    fn open_input(&self) -> io::Result<Option<OwnedFd>> {
        if self.paths.stdin.is_empty() {
            return Ok(None);
        }
        let reader = File::options().read(true).custom_flags(libc::O_NONBLOCK).open(&self.paths.stdin)?;
        // Opened in any case: a named pipe reports its end only after it has had a writer.
        let writer = File::options().write(true).custom_flags(libc::O_NONBLOCK).open(&self.paths.stdin)?;
        self.input_writer.set((!self.input_closed.get()).then_some(writer));
        Ok(Some(reader.into()))
    }

    /// Starts copying.
    pub async fn connect(self: &Rc<Self>, pending: Pending) -> Result<()> {
        let Pending { input, sinks, pipes: [stdin, outputs @ ..], console } = pending;
        if let Some(console) = console {
            let received = executor::timeout(TERMINAL_TIMEOUT, console.receive()).await;
            let master = received.unwrap_or_else(|| Err(io::ErrorKind::TimedOut.into()));
            let [sink, _] = sinks;
            return self.connect_terminal(master.context("failed to receive the terminal")?, input, sink);
        }

        if let Some((input, stdin)) = input.zip(stdin) {
            // A process is free to close its input early.
            self.spawn(async move { drop(copy(&input, &stdin).await) });
        }
        for (pipe, sink) in outputs.into_iter().zip(sinks).filter_map(|(pipe, sink)| pipe.zip(sink)) {
            let streams = self.begin_output();
            self.spawn(async move {
                let result = streams.copy_output(pipe, &sink.file).await;
                streams.end_output(result, Some(sink)).await;
            });
        }
        Ok(())
    }

    /// containerd reports the result of a probe or hook only at the end of its output, so a background child must not
    /// keep that open. A process with input is neither, and its output ends only with its last writer.
    async fn copy_output(&self, pipe: OwnedFd, sink: &OwnedFd) -> io::Result<()> {
        // Time that is spent waiting for a slow reader does not count.
        let mut patience = CHILDREN_TIMEOUT;
        while !patience.is_zero() {
            let mut waiting_since = None;
            let overdue = async {
                executor::until(|| self.hung_up.get() && self.paths.stdin.is_empty()).await;
                waiting_since = Some(Instant::now());
                executor::sleep(patience).await;
            };
            let Some(chunk) = executor::unless(overdue, executor::read(&pipe, CHUNK_LENGTH)).await else {
                break;
            };
            patience = patience.saturating_sub(waiting_since.map_or(Duration::ZERO, |since| since.elapsed()));

            let chunk = chunk?;
            if chunk.is_empty() {
                // containerd cuts off the input when an output ends, and `sh -c 'cat >FILE'` closes its output at once.
                executor::until(|| self.hung_up.get() || self.paths.stdin.is_empty()).await;
                return Ok(());
            }
            executor::write_all(sink, &chunk).await?;
        }

        let rest = executor::try_read(&pipe, PIPE_CAPACITY).unwrap_or_default();
        // Closing the pipe would kill the child at its next write.
        executor::spawn(async move { discard(&pipe).await });
        executor::write_all(sink, &rest).await
    }

    fn connect_terminal(
        self: &Rc<Self>,
        master: OwnedFd,
        input: Option<OwnedFd>,
        sink: Option<Sink>,
    ) -> Result<()> {
        let master = Rc::new(master);
        self.terminal.replace(Rc::downgrade(&master));
        if let Some((width, height)) = self.size.get() {
            self.resize(width, height)?;
        }

        if let Some(input) = input {
            let streams = self.clone();
            let master = master.clone();
            self.spawn(async move {
                executor::unless(executor::until(|| streams.hung_up.get()), copy(&input, &master)).await;
                // This ends a shell whose user has gone.
                streams.hang_up();
                drop(master);

                // containerd drops the output that it has not read yet if it fails to write input.
                discard(&input).await;
            });
        }

        let streams = self.begin_output();
        self.spawn(async move {
            let file = sink.as_ref().map(|sink| &sink.file);
            let result = terminal::copy_output(&master, file, || streams.hung_up.get()).await;
            drop(master);
            streams.end_output(result, sink).await;
        });
        Ok(())
    }

    fn begin_output(self: &Rc<Self>) -> Rc<Self> {
        self.open_outputs.update(|count| count + 1);
        self.unread_outputs.update(|count| count + 1);
        self.clone()
    }

    async fn end_output(&self, result: io::Result<()>, sink: Option<Sink>) {
        log::tolerate(&self.id, result.context("failed to copy output"));
        self.open_outputs.update(|count| count - 1);
        if let Some(sink) = sink {
            sink.close().await;
        }
        self.unread_outputs.update(|count| count - 1);
    }

    /// Runs `work` until the streams are closed.
    fn spawn(self: &Rc<Self>, work: impl Future<Output = ()> + 'static) {
        let streams = self.clone();
        let work = Box::pin(work);
        executor::spawn(async move {
            executor::unless(executor::until(|| streams.closed.get()), work).await;
        });
    }

    pub fn resize(&self, width: u16, height: u16) -> Result<()> {
        self.size.set(Some((width, height)));
        match self.terminal.borrow().upgrade() {
            Some(master) => terminal::resize(&master, width, height).context("failed to resize the terminal"),
            None => Ok(()),
        }
    }

    /// Lets standard input end once the client has closed its side too.
    pub fn close_input(&self) {
        self.input_closed.set(true);
        self.input_writer.set(None);
    }

    /// Ends the terminal or the pipes after their remaining output.
    pub fn hang_up(&self) {
        self.hung_up.set(true);
    }

    /// Waits until the output of a process that has exited is read.
    pub async fn flush(&self, limit: Duration) {
        self.hang_up();
        executor::timeout(limit, executor::until(|| self.unread_outputs.get() == 0)).await;
    }

    /// Waits for the remaining output, then releases everything.
    pub async fn close(&self) {
        if executor::timeout(DRAIN_TIMEOUT, executor::until(|| self.open_outputs.get() == 0)).await.is_none()
        {
            log::warn(&self.id, "the output of a deleted process did not end in time");
        }

        self.closed.set(true);
        self.close_input();
        if let Some(logger) = self.logger.take() {
            logger.stop().await;
        }
    }
}

async fn open_sink(target: &Target) -> Result<Option<Sink>> {
    let (path, sink) = match target {
        Target::Null => return Ok(None),
        Target::Existing(path) => (path, Sink::open(Path::new(path)).await),
        Target::File(path) => (path, Sink::create(Path::new(path))),
        Target::Logger(_) => {
            return Err(Code::InvalidArgument.error("a logger must take standard output too"));
        }
    };
    sink.map(Some).context(format_args!("failed to open {path}"))
}

/// Returns the process's end and the shim's.
fn pipe(is_input: bool, options: &Options) -> io::Result<(OwnedFd, OwnedFd)> {
    let (reader, writer) = nix::unistd::pipe2(nix::fcntl::OFlag::O_CLOEXEC)?;
    let (theirs, ours) = if is_input { (reader, writer) } else { (writer, reader) };

    // Root in a user namespace can open /dev/stdout only if it owns the pipe.
    fchown(&theirs, Some(options.io_uid), Some(options.io_gid))?;
    executor::set_nonblocking(&ours)?;
    Ok((theirs, ours))
}

async fn copy(from: &OwnedFd, to: &OwnedFd) -> io::Result<()> {
    loop {
        let chunk = executor::read(from, CHUNK_LENGTH).await?;
        if chunk.is_empty() {
            return Ok(());
        }
        executor::write_all(to, &chunk).await?;
    }
}

async fn discard(from: &OwnedFd) {
    while executor::read(from, CHUNK_LENGTH).await.is_ok_and(|chunk| !chunk.is_empty()) {}
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixStream;

    use super::*;

    fn connection() -> [OwnedFd; 2] {
        let ends = <[UnixStream; 2]>::from(UnixStream::pair().unwrap()).map(OwnedFd::from);
        ends.iter().for_each(|end| executor::set_nonblocking(end).unwrap());
        ends
    }

    #[test]
    fn input_after_a_terminals_end_neither_fails_nor_blocks() {
        let [master, process] = connection();
        let [input, containerd] = connection();
        let streams = Streams::new("exec", TaskIo::default());

        let written = executor::block_on(executor::timeout(Duration::from_secs(60), async {
            streams.connect_terminal(master, Some(input), None).unwrap();
            streams.hang_up();
            assert!(executor::read(&process, 1).await.unwrap().is_empty(), "the terminal is closed");

            executor::write_all(&containerd, &vec![0; 1 << 20]).await
        }));
        std::assert_matches!(written, Some(Ok(())));
    }

    #[test]
    fn the_closed_output_of_a_process_with_input_ends_only_at_its_exit() {
        let [pipe, process] = connection();
        let [sink, _containerd] = connection();
        let streams = Streams::new("exec", TaskIo { stdin: "input".into(), ..TaskIo::default() });
        drop(process);

        executor::block_on(async {
            let mut copying = std::pin::pin!(streams.copy_output(pipe, &sink));
            assert!(executor::timeout(Duration::from_millis(20), copying.as_mut()).await.is_none());

            streams.hang_up();
            let copied = executor::timeout(Duration::from_secs(60), copying).await;
            std::assert_matches!(copied, Some(Ok(())));
        });
    }

    #[test]
    fn output_ends_after_the_exit_and_a_background_child_can_still_write() {
        let [pipe, child] = connection();
        let [sink, containerd] = connection();
        let streams = Streams::new("probe", TaskIo::default());

        let written = executor::block_on(executor::timeout(Duration::from_secs(60), async {
            executor::write_all(&child, b"healthy").await.unwrap();
            streams.hang_up();
            streams.copy_output(pipe, &sink).await.unwrap();
            assert_eq!(executor::read(&containerd, 99).await.unwrap(), b"healthy");

            executor::write_all(&child, &vec![0; 1 << 20]).await
        }));
        std::assert_matches!(written, Some(Ok(())));
    }
}
