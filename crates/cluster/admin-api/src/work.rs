//! Runs the work for a request, and passes on what it prints.

use std::process::Stdio;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures::future::BoxFuture;
use nix::sys::signal::Signal;
use serde_json::Value;
use tokio::io::{AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, BufReader};
use tokio::sync::mpsc;

use crate::event::{Event, Stream};

/// A longer line is sent in pieces.
const LINE_BYTES_MAX: u64 = 64 << 10;
/// How long a change waits for a caller who has stopped reading. Pods may be frozen or stopped meanwhile.
const PATIENCE: Duration = Duration::from_secs(2);

/// What a server does for a request.
pub enum Work {
    /// A program, whose output goes to the caller. It is killed when the server ends.
    Process(Box<std::process::Command>),
    /// A task within the server, whose result goes to the caller.
    Task(BoxFuture<'static, Result<Value>>),
}

impl Work {
    pub(crate) async fn run(self, caller: &Caller) -> Result<Value> {
        match self {
            Work::Process(command) => run_process((*command).into(), caller).await.map(|()| Value::Null),
            Work::Task(task) => task.await,
        }
    }
}

async fn run_process(mut command: tokio::process::Command, caller: &Caller) -> Result<()> {
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    // SAFETY: this is a plain system call, which touches no memory of the parent.
    unsafe { command.pre_exec(|| Ok(nix::sys::prctl::set_pdeathsig(Signal::SIGKILL)?)) };

    let mut child = command.spawn().context("start the command")?;
    let stdout = child.stdout.take().context("open the command's output")?;
    let stderr = child.stderr.take().context("open the command's output")?;
    tokio::try_join!(caller.relay(stdout, Stream::Stdout), caller.relay(stderr, Stream::Stderr))?;

    let status = child.wait().await.context("wait for the command")?;
    ensure!(status.success(), "the command failed ({status})");
    Ok(())
}

/// The receiver of an answer, who may leave at any time.
pub(crate) struct Caller {
    events: mpsc::Sender<Event>,
    is_change: bool,
    /// A caller who has missed an event gets no more, so an answer with an outcome is always whole.
    has_missed_event: AtomicBool,
}

impl Caller {
    pub fn new(events: mpsc::Sender<Event>, is_change: bool) -> Caller {
        Caller { events, is_change, has_missed_event: AtomicBool::new(false) }
    }

    pub async fn send(&self, event: Event) {
        if self.has_missed_event.load(Ordering::Relaxed) {
            return;
        }

        let was_sent = if self.is_change {
            self.events.send_timeout(event, PATIENCE).await.is_ok()
        } else {
            self.events.send(event).await.is_ok()
        };
        self.has_missed_event.fetch_or(!was_sent, Ordering::Relaxed);
    }

    pub async fn hung_up(&self) {
        self.events.closed().await;
    }

    async fn relay(&self, output: impl AsyncRead + Unpin, stream: Stream) -> Result<()> {
        let mut output = BufReader::new(output);
        loop {
            let mut line = Vec::new();
            if (&mut output).take(LINE_BYTES_MAX).read_until(b'\n', &mut line).await? == 0 {
                return Ok(());
            }

            let text = String::from_utf8_lossy(&line).into_owned();
            if self.is_change {
                tracing::info!("{}", text.trim_end());
            }
            self.send(Event::Output { stream, text }).await;
        }
    }
}
