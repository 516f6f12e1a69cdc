//! The command that an update wraps, and its process.

use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use application::check::Check;
use application::restart::Restart;
use client::JsonApi;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::process::{Child, Command};

/// How long a command may take to end after SIGTERM.
const EXIT_TIMEOUT: Duration = Duration::from_secs(30);

/// What changes the application in place of the update.
pub enum Work {
    /// A program of the user's, such as Helm.
    Program {
        /// The command as the user has typed it. It may hold passwords, so only its first word is ever shown.
        words: Vec<String>,
        /// The value of `KUBECONFIG` for the program, if it would not find the update's cluster by itself.
        kubeconfig: Option<PathBuf>,
    },
    /// The console's restart, whose pods pull new images.
    Restart(Box<Restart>),
}

impl Work {
    /// Fails unless the first of `words` is an installed program.
    pub fn program(words: &[String], kubeconfig: Option<PathBuf>) -> Result<Work> {
        let name = words.first().context("the command is empty")?;
        let is_found =
            if name.contains('/') { Path::new(name).is_file() } else { search_path::find(name).is_some() };
        ensure!(is_found, "nothing was changed, because there is no program {name}");
        Ok(Work::Program { words: words.to_vec(), kubeconfig })
    }

    /// Names the work as a step of a plan, such as `Run helm.`
    pub fn step(&self) -> String {
        match self {
            Work::Program { words, .. } => format!("Run {}.", words[0]),
            Work::Restart(_) => "Restart the workloads, which pull their images again.".into(),
        }
    }

    pub async fn start(&self, api: &JsonApi, check: &Check) -> Result<Running> {
        let mut running = Running { process: None, status: None, name: String::new() };
        match self {
            Work::Restart(restart) => restart.begin_rollouts(api, check).await?,
            Work::Program { words, kubeconfig } => {
                let mut command = Command::new(&words[0]);
                command.args(&words[1..]).kill_on_drop(true);
                command.envs(kubeconfig.iter().map(|file| ("KUBECONFIG", file)));

                running.name.clone_from(&words[0]);
                running.process = Some(command.spawn().with_context(|| format!("start {}", words[0]))?);
            }
        }
        Ok(running)
    }
}

/// Work that has begun. Dropping it kills its process.
pub struct Running {
    /// `None` for work that was complete when it had begun.
    process: Option<Child>,
    status: Option<ExitStatus>,
    name: String,
}

impl Running {
    pub fn has_ended(&mut self) -> Result<bool> {
        let Some(process) = &mut self.process else { return Ok(true) };
        self.status = process.try_wait().with_context(|| format!("wait for {}", self.name))?;
        Ok(self.status.is_some())
    }

    pub async fn kill(&mut self) -> Result<()> {
        let Some(process) = self.process.as_mut().filter(|_| self.status.is_none()) else { return Ok(()) };

        // Helm marks its release as failed at SIGTERM. After SIGKILL, it would refuse every later upgrade.
        if let Some(id) = process.id() {
            kill(Pid::from_raw(id.cast_signed()), Signal::SIGTERM).context("stop the command")?;
        }
        if tokio::time::timeout(EXIT_TIMEOUT, process.wait()).await.is_err() {
            process.kill().await.context("kill the command")?;
        }
        Ok(())
    }

    /// Says how the work has failed, if it has ended and failed.
    pub fn failure(&self) -> Option<String> {
        let status = self.status.filter(|status| !status.success())?;
        Some(format!("{} has failed ({status})", self.name))
    }
}
