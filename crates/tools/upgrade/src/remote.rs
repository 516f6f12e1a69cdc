//! Calls `machine.sh` on a machine, through its helper pod.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result};
use client::JsonApi;
use k8s_openapi::api::core::v1::Pod;
use kube::api::{Api, AttachParams};
use parking_lot::Mutex;
use terminal::Progress;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::pods::{self, NAMESPACE, TargetNode, Task};
use crate::scale::KEEP_INTERVAL_MIN;
use crate::waiting::Setback;

/// For the verbs that only read or write a few small files.
const QUICK_LIMIT: Duration = Duration::from_secs(20);
const STALL_LIMIT: Duration = Duration::from_secs(120);
const ANSWER_BYTES_MAX: u64 = 1 << 20;
/// A shorter input gets no progress bar, as it goes to many machines at once.
const PROGRESS_BYTES_MIN: u64 = 1 << 20;

/// The lines `NAME=VALUE` that the script has printed.
#[derive(Clone, Debug, Default)]
pub struct Answer(Vec<(String, String)>);

impl Answer {
    pub fn parse(text: &str) -> Answer {
        let pairs = text.lines().filter_map(|line| line.split_once('='));
        Answer(pairs.map(|(name, value)| (name.to_owned(), value.trim_end().to_owned())).collect())
    }

    pub fn all<'a>(&'a self, name: &str) -> impl Iterator<Item = &'a str> {
        self.0.iter().filter(move |(present, _)| present == name).map(|(_, value)| value.as_str())
    }

    pub fn get(&self, name: &str) -> Option<&str> {
        self.all(name).next()
    }

    pub fn require(&self, name: &str) -> Result<&str> {
        self.get(name)
            .filter(|value| !value.is_empty())
            .with_context(|| format!("it does not report its {name}"))
    }
}

/// The first bytes of a file, for the script's standard input.
#[derive(Clone, Copy)]
pub struct Input<'a> {
    pub path: &'a Path,
    pub bytes: u64,
}

/// The way to one machine.
pub struct Remote {
    pub place: TargetNode,
    pub helper: Task,
    api: JsonApi,
    /// Its connections survive a receiver that pauses.
    streams: Api<Pod>,
    lost_lock: CancellationToken,
    keep_interval: Duration,
    /// The helper's pod, if it has answered the last call. To find it, the server searches all helpers' pods.
    known_pod: Mutex<Option<String>>,
    /// Whether this command has claimed the machine, and so may have files there.
    pub is_claimed: AtomicBool,
    /// Whether the machine is told that its trial goes on.
    pub is_kept: AtomicBool,
    /// The latest answer to that.
    pub last_status: Mutex<Option<Answer>>,
}

impl Remote {
    pub fn new(
        place: TargetNode,
        helper: Task,
        api: JsonApi,
        streams: kube::Client,
        lost_lock: CancellationToken,
        keep_interval: Duration,
    ) -> Remote {
        Remote {
            place,
            helper,
            api,
            streams: Api::namespaced(streams, NAMESPACE),
            lost_lock,
            keep_interval,
            known_pod: Mutex::new(None),
            is_claimed: AtomicBool::new(false),
            is_kept: AtomicBool::new(true),
            last_status: Mutex::new(None),
        }
    }

    pub fn name(&self) -> &str {
        &self.place.node
    }

    /// Makes the next call look for the helper's pod, and create its Job if that is missing.
    pub fn forget_pod(&self) {
        *self.known_pod.lock() = None;
    }

    /// Keeps the helper and any trial from ending. Never returns.
    pub async fn keep(self: Arc<Self>) {
        // This spreads the calls of all machines over the interval.
        let mut pause = self.keep_interval.mul_f64(rand::random());
        loop {
            sleep(pause).await;
            pause = KEEP_INTERVAL_MIN;
            if self.is_claimed.load(Ordering::Relaxed)
                && self.is_kept.load(Ordering::Relaxed)
                && let Ok(status) = self.ask("keep", &[]).await
            {
                *self.last_status.lock() = Some(status);
                pause = self.keep_interval;
            }
        }
    }

    /// Runs a verb that ends at once.
    pub async fn ask(&self, verb: &str, arguments: &[String]) -> Result<Answer, Setback> {
        let answer = timeout(QUICK_LIMIT, self.run(verb, arguments, None)).await;
        answer.unwrap_or_else(|_| Err(Setback::Pending("the machine does not answer".into())))
    }

    /// Runs a verb without a time limit. A refusal of the script is final, and a broken connection is not.
    pub async fn run(
        &self,
        verb: &str,
        arguments: &[String],
        input: Option<Input<'_>>,
    ) -> Result<Answer, Setback> {
        if self.lost_lock.is_cancelled() {
            return Err(Setback::Failed("another command has taken over".into()));
        }
        let known_pod = self.known_pod.lock().take();
        let pod = match known_pod {
            Some(pod) => pod,
            None => self.helper.running_pod(&self.api).await?,
        };

        let command = pods::script_call(verb, &self.helper.name, arguments);
        let outcome = self.execute(&pod, command, input).await;
        let (output, errors) =
            outcome.map_err(|error| Setback::Pending(format!("the machine does not answer: {error:#}")))?;
        tracing::debug!(node = self.name(), verb, output, errors, "called the machine");

        let answer = Answer::parse(&output);
        match (answer.get("error"), answer.get("end")) {
            (Some(error), _) => Err(Setback::Failed(error.to_owned())),
            (None, Some(_)) => {
                *self.known_pod.lock() = Some(pod);
                Ok(answer)
            }
            (None, None) => {
                Err(Setback::Pending(format!("the machine's answer broke off. {errors}").trim().into()))
            }
        }
    }

    /// Returns standard output and standard error.
    async fn execute(
        &self,
        pod: &str,
        command: Vec<String>,
        input: Option<Input<'_>>,
    ) -> Result<(String, String)> {
        let streams = AttachParams::default().stdin(input.is_some()).max_stdin_buf_size(1 << 18);
        let mut process = self.streams.exec(pod, command, &streams).await.map_err(client::ApiError::from)?;
        let (mut stdin, stdout, stderr) = (process.stdin(), process.stdout(), process.stderr());

        // Standard input stays open, as older protocols can close it only with the whole connection.
        let sending = async {
            if let Some((stdin, input)) = stdin.as_mut().zip(input) {
                self.send(input, stdin).await?;
            }
            std::future::pending().await
        };
        let reading = futures::future::try_join(read_text(stdout), read_text(stderr));

        // The streams stay open if the connection breaks, so the end of the process is awaited too.
        let status = process.take_status().context("the process has no status")?;
        let broken = async {
            if status.await.is_some() {
                sleep(QUICK_LIMIT).await;
            }
        };
        tokio::select! {
            biased;
            texts = reading => texts,
            () = broken => anyhow::bail!("the connection broke"),
            failure = sending => failure,
        }
    }

    async fn send(&self, input: Input<'_>, stdin: &mut (impl AsyncWrite + Unpin)) -> Result<()> {
        let mut file = tokio::fs::File::open(input.path).await?.take(input.bytes);
        let progress = (input.bytes >= PROGRESS_BYTES_MIN)
            .then(|| Progress::bytes(&format!("sending to {}", self.name()), Some(input.bytes)));
        let mut buffer = vec![0; 1 << 16];
        loop {
            let length = file.read(&mut buffer).await?;
            if length == 0 {
                anyhow::ensure!(file.limit() == 0, "{} has become shorter", input.path.display());
                return Ok(());
            }

            timeout(STALL_LIMIT, stdin.write_all(&buffer[..length]))
                .await
                .context("the transfer has stalled")??;
            if let Some(progress) = &progress {
                progress.advance(length as u64);
            }
        }
    }
}

async fn read_text(stream: Option<impl AsyncRead + Unpin>) -> Result<String> {
    let mut bytes = Vec::new();
    stream.context("a stream is missing")?.take(ANSWER_BYTES_MAX).read_to_end(&mut bytes).await?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}
