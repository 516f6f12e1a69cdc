//! Runs a command in a service's container.

use std::io::{IsTerminal, stdin, stdout};

use anyhow::{Context, Result};
use api::value::Read;
use futures::SinkExt;
use k8s_openapi::api::core::v1::Pod;
use kube::api::{AttachParams, TerminalSize};
use rustix::termios::{self, OptionalActions, Termios};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::signal::unix::{SignalKind, signal};

use super::namespace::Namespace;
use super::state::container_status;
use crate::names::{SERVICE_LABEL, label, name_of};

#[derive(Debug, clap::Args)]
#[group(skip)]
pub struct Exec {
    /// Give the command no terminal, even if this is one
    #[arg(long, short = 'T')]
    no_tty: bool,
    /// Accepted as by Compose: input is always passed on
    #[arg(short = 'i', short_alias = 't', hide = true, action = clap::ArgAction::Count)]
    _interactive: u8,
    /// The service, then the command and its arguments
    #[arg(value_names = ["SERVICE", "COMMAND"], required = true, num_args = 2.., trailing_var_arg = true)]
    words: Vec<String>,
}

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

impl Exec {
    /// Returns the command's exit code.
    pub async fn run(&self, namespace: &Namespace) -> Result<i32> {
        let (service, command) = self.words.split_at(1);
        let command = command.strip_prefix(&["--".to_owned()]).unwrap_or(command);
        let pods = namespace.pods(service).await?;
        let pod = pods.iter().rfind(|pod| container_status(pod).has("state.running"));
        let pod = pod.with_context(|| format!("the service {} is not running", service[0]))?;

        let has_terminal = !self.no_tty && stdin().is_terminal() && stdout().is_terminal();
        let options = AttachParams::default()
            .container(label(pod, SERVICE_LABEL))
            .stdin(true)
            .tty(has_terminal)
            .stderr(!has_terminal);
        let api = kube::Api::<Pod>::namespaced(namespace.api.kube().clone(), &namespace.name);
        let mut process = api.exec(name_of(pod), command.to_vec(), &options).await?;
        let status = process.take_status().context("the command has no status")?;

        let _raw_mode = has_terminal.then(RawMode::enter).transpose()?;
        let mut inputs = tokio::task::JoinSet::new();
        inputs.spawn(relay(Some(tokio::io::stdin()), process.stdin().context("the command has no input")?));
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

        let status = serde_json::to_value(status.await.context("the connection to the container broke")?)?;
        if status["status"] == "Success" {
            return Ok(0);
        }
        let cause = status.list("details.causes").iter().find(|cause| cause["reason"] == "ExitCode");
        cause
            .and_then(|cause| cause.text("message").parse().ok())
            .with_context(|| status.text("message").to_owned())
    }
}
