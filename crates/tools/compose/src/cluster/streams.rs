//! Connects this process's streams and terminal to a process in a container, through the API.

use std::io::{IsTerminal, stdin, stdout};

use anyhow::{Context, Result};
use futures::SinkExt;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Status;
use kube::api::{AttachParams, AttachedProcess, TerminalSize};
use rustix::termios::{self, OptionalActions, Termios};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::signal::unix::{SignalKind, signal};

use super::project::Namespace;
use crate::object::Meta;

/// Restores the terminal when it is dropped.
struct RawMode(Termios);

impl RawMode {
    fn enter() -> Result<RawMode> {
        let before = termios::tcgetattr(stdin())?;
        let mut raw = before.clone();
        raw.make_raw();
        termios::tcsetattr(stdin(), OptionalActions::Now, &raw)?;
        Ok(RawMode(before))
    }
}

impl Drop for RawMode {
    fn drop(&mut self) {
        let _ = termios::tcsetattr(stdin(), OptionalActions::Now, &self.0);
    }
}

async fn relay(from: Option<impl AsyncRead + Unpin>, mut to: impl AsyncWrite + Unpin) -> Result<()> {
    if let Some(mut from) = from {
        tokio::io::copy(&mut from, &mut to).await?;
    }
    Ok(to.shutdown().await?)
}

pub fn is_terminal() -> bool {
    stdin().is_terminal() && stdout().is_terminal()
}

/// For the requests that stream.
pub fn pods(namespace: &Namespace) -> kube::Api<Pod> {
    kube::Api::namespaced(namespace.api.kube().clone(), &namespace.name)
}

fn options(pod: &Pod, has_terminal: bool) -> AttachParams {
    AttachParams::default().container(pod.member()).stdin(true).tty(has_terminal).stderr(!has_terminal)
}

/// Runs a further process, and returns the Status with which it ends.
pub async fn exec(
    namespace: &Namespace,
    pod: &Pod,
    has_terminal: bool,
    command: &[String],
) -> Result<Status> {
    let process = pods(namespace).exec(pod.name(), command.to_vec(), &options(pod, has_terminal)).await?;
    connect(process, has_terminal, b"").await
}

/// Joins the main process, whose input begins with `greeting`. Returns the Status with which the connection ends.
pub async fn attach(namespace: &Namespace, pod: &Pod, has_terminal: bool, greeting: &[u8]) -> Result<Status> {
    let process = pods(namespace).attach(pod.name(), &options(pod, has_terminal)).await?;
    connect(process, has_terminal, greeting).await
}

async fn connect(mut process: AttachedProcess, has_terminal: bool, greeting: &[u8]) -> Result<Status> {
    let status = process.take_status().context("the command has no status")?;
    let mut input = process.stdin().context("the command has no input")?;
    input.write_all(greeting).await?;

    let _raw_mode = has_terminal.then(RawMode::enter).transpose()?;
    let mut inputs = tokio::task::JoinSet::new();
    inputs.spawn(relay(Some(tokio::io::stdin()), input));
    if let Some(mut sizes) = process.terminal_size() {
        inputs.spawn(async move {
            let mut resized = signal(SignalKind::window_change())?;
            loop {
                let size = termios::tcgetwinsize(stdout())?;
                sizes.send(TerminalSize { width: size.ws_col, height: size.ws_row }).await?;
                resized.recv().await;
            }
        });
    }
    tokio::try_join!(
        relay(process.stdout(), tokio::io::stdout()),
        relay(process.stderr(), tokio::io::stderr())
    )?;

    status.await.context("the connection to the container broke")
}
