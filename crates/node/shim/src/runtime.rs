//! Runs the OCI runtime (runc, crun, or another with their command line) for one container.

use std::ffi::OsStr;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::rc::Rc;

use nix::sys::signal::Signal;
use serde::Deserialize;

use crate::bundle::{self, TempPath};
use crate::children::{self, Adoption, Capture, Child};
use crate::deadline::Deadline;
use crate::error::{Context, Error, Result};
use crate::exec_fifo::{self, ExecFifo};
use crate::log;
use crate::messages::CheckpointOptions;
use crate::options::Options;
use crate::stdio::Ends;

const DEFAULT_ROOT: &str = "/run/containerd/runc";

/// The directories that a container is restored from.
pub struct Checkpoint {
    pub image: String,
    pub parent: String,
}

pub struct Runtime {
    pub namespace: String,
    pub id: String,
    pub bundle: PathBuf,
    pub options: Options,
}

impl Runtime {
    pub fn new(namespace: &str, id: &str, bundle: &Path, options: Options) -> Self {
        Self { namespace: namespace.into(), id: id.into(), bundle: bundle.into(), options }
    }

    /// Whether the reported process is known to be the container's own, rather than a virtual machine or a proxy.
    pub fn is_native(&self) -> bool {
        matches!(self.options.binary().rsplit('/').next(), Some("runc" | "crun"))
    }

    pub async fn create(&self, ends: Ends, deadline: &Deadline) -> Result<Rc<Child>> {
        let mut call = self.call("create", deadline);
        call.option("--bundle", &self.bundle);
        call.switch("--no-pivot", self.options.no_pivot_root);
        call.switch("--no-new-keyring", self.options.no_new_keyring);
        // Killed halfway, the runtime would leave cgroups that it has no record of.
        call.death_signal = None;
        call.launch(ends, &self.bundle.join(bundle::INIT_PID)).await
    }

    pub async fn restore(&self, from: &Checkpoint, ends: Ends, deadline: &Deadline) -> Result<Rc<Child>> {
        let mut call = self.call("restore", deadline);
        call.command.arg("--detach");
        call.option("--bundle", &self.bundle);
        call.option("--image-path", &from.image);
        call.option("--parent-path", &from.parent);
        call.option("--work-path", self.work_path(&self.options.criu_work_path));
        call.switch("--no-pivot", self.options.no_pivot_root);
        call.switch("--no-subreaper", !self.options.binary().ends_with("crun"));
        call.launch(ends, &self.bundle.join(bundle::INIT_PID)).await
    }

    pub async fn exec(&self, spec: &Path, ends: Ends, deadline: &Deadline) -> Result<Rc<Child>> {
        let pid_file = TempPath::new(&self.bundle, "pid");
        let mut call = self.call("exec", deadline);
        call.command.arg("--detach");
        call.option("--process", spec);
        call.launch(ends, &pid_file.0).await
    }

    /// Starts a created container. Hooks may be due at this point, which only the runtime can run.
    pub async fn start(&self, first: &Child, has_hooks: bool, deadline: &Deadline) -> Result<()> {
        match ExecFifo::find(&self.root().join(&self.id)).filter(|_| self.is_native() && !has_hooks) {
            Some(fifo) => deadline.limit(exec_fifo::FAILURE, fifo.release(first)).await?,
            None => self.run("start", deadline).await,
        }
    }

    /// Runs a command that takes only the container: `start`, `pause` or `resume`.
    pub async fn run(&self, verb: &'static str, deadline: &Deadline) -> Result<()> {
        self.call(verb, deadline).output(None).await.map(drop)
    }

    pub async fn kill(&self, signal: i32, all: bool, deadline: &Deadline) -> Result<()> {
        let mut call = self.call("kill", deadline);
        call.switch("--all", all);
        call.output(Some(signal.to_string())).await.map(drop).map_err(classify_kill_error)
    }

    /// Kills and removes the container, if the runtime still knows it.
    pub async fn delete(&self) -> Result<()> {
        let deadline = Deadline::for_cleanup();
        let mut call = self.call("delete", &deadline);
        call.command.arg("--force");
        match call.output(None).await {
            Err(error) if !error.message.contains("does not exist") => Err(error),
            _ => Ok(()),
        }
    }

    pub async fn update(&self, resources: &[u8], deadline: &Deadline) -> Result<()> {
        let file = TempPath::with_content(&self.bundle, "resources", resources)?;
        let mut call = self.call("update", deadline);
        call.option("--resources", &file.0);
        call.output(None).await.map(drop)
    }

    pub async fn pids(&self, deadline: &Deadline) -> Result<Vec<u32>> {
        let mut call = self.call("ps", deadline);
        call.option("--format", "json");
        let pids: Option<Vec<u32>> = serde_json::from_str(&call.output(None).await?)
            .context("failed to parse the list of processes")?;
        Ok(pids.unwrap_or_default())
    }

    pub async fn checkpoint(
        &self,
        path: &str,
        options: &CheckpointOptions,
        deadline: &Deadline,
    ) -> Result<()> {
        let work = self.work_path(&options.work_path);
        let mut call = self.call("checkpoint", deadline);
        call.option("--image-path", if path.is_empty() { &options.image_path } else { path });
        call.option("--work-path", &work);
        call.option("--parent-path", &options.parent_path);
        call.option("--manage-cgroups-mode", &options.cgroups_mode);
        call.switch("--leave-running", !options.exit);
        call.switch("--tcp-established", options.open_tcp);
        call.switch("--ext-unix-sk", options.external_unix_sockets);
        call.switch("--shell-job", options.terminal);
        call.switch("--file-locks", options.file_locks);
        for namespace in &options.empty_namespaces {
            call.option("--empty-ns", namespace);
        }

        let result = call.output(None).await;
        result
            .map(drop)
            .map_err(|error| error.code.error(format!("{error}; see {}/dump.log", work.display())))
    }

    /// Where CRIU logs. containerd removes the default with the bundle.
    fn work_path(&self, chosen: &str) -> PathBuf {
        if chosen.is_empty() { self.bundle.join("work") } else { chosen.into() }
    }

    /// Where the runtime keeps the state of this namespace's containers.
    fn root(&self) -> PathBuf {
        let root = if self.options.root.is_empty() { DEFAULT_ROOT } else { &self.options.root };
        Path::new(root).join(&self.namespace)
    }

    fn call<'a>(&'a self, verb: &'static str, deadline: &'a Deadline) -> Call<'a> {
        let log = TempPath::new(&self.bundle, "log");
        let mut command = Command::new(self.options.binary());
        command.current_dir(&self.bundle).arg("--root").arg(self.root());
        command.arg("--log").arg(&log.0).args(["--log-format", "json"]);
        // containerd may be tuned to collect garbage early, which only slows a short run of runc.
        command.env("GOGC", "400");

        let mut call = Call {
            id: &self.id,
            verb,
            command: Box::new(command),
            log,
            deadline,
            death_signal: Some(Signal::SIGKILL),
        };
        call.option("--criu", &self.options.criu_path);
        call.switch("--systemd-cgroup", self.options.systemd_cgroup);
        call.command.arg(verb);
        call
    }
}

struct Call<'a> {
    id: &'a str,
    verb: &'static str,
    command: Box<Command>,
    /// Each call has its own, so that errors are not mixed up and no log grows with every probe.
    log: TempPath,
    deadline: &'a Deadline,
    death_signal: Option<Signal>,
}

impl Call<'_> {
    fn switch(&mut self, name: &str, enabled: bool) {
        self.command.args(enabled.then_some(name));
    }

    /// Adds an option, unless its value is empty.
    fn option(&mut self, name: &str, value: impl AsRef<OsStr>) {
        if !value.as_ref().is_empty() {
            self.command.arg(name).arg(value);
        }
    }

    /// Runs a command that leaves a process behind, with the runtime's own standard streams.
    async fn launch(mut self, ends: Ends, pid_file: &Path) -> Result<Rc<Child>> {
        self.option("--pid-file", pid_file);
        self.option("--console-socket", ends.console_socket.unwrap_or_default());
        let [stdin, stdout, stderr] = ends.streams.map(|end| end.map_or_else(Stdio::null, Stdio::from));
        self.command.arg(self.id).stdin(stdin).stdout(stdout).stderr(stderr);

        let adoption = Adoption::begin();
        self.run(None).await?;
        adoption.finish(bundle::read_pid(pid_file)?)
    }

    async fn output(mut self, last_argument: Option<String>) -> Result<String> {
        let stdout = Capture::new()?;
        let stderr = Capture::new()?;
        self.command.arg(self.id).args(last_argument).stdout(stdout.writer()?).stderr(stderr.writer()?);

        self.run(Some(stderr)).await?;
        stdout.text()
    }

    async fn run(self, stderr: Option<Capture>) -> Result<()> {
        log::debug(self.id, format_args!("running {:?}", self.command));
        let failure = format!("OCI runtime {} failed", self.verb);
        let child = children::spawn(*self.command, self.death_signal).context(&failure)?;

        let exit = self.deadline.limit(&failure, child.wait()).await;
        let status = exit.inspect_err(|_| drop(child.signal(libc::SIGKILL)))?.status;
        if status == 0 {
            return Ok(());
        }

        let reason = last_error(&String::from_utf8_lossy(&fs::read(&self.log.0).unwrap_or_default()))
            .or_else(|| stderr?.text().ok().filter(|text| !text.is_empty()))
            .unwrap_or_else(|| format!("exit status {status}"));
        Err(reason).context(failure)
    }
}

fn last_error(log: &str) -> Option<String> {
    #[derive(Deserialize)]
    struct Line {
        level: String,
        msg: String,
    }

    let mut lines = log.lines().filter_map(|line| serde_json::from_str::<Line>(line).ok());
    lines
        .rfind(|line| matches!(line.level.as_str(), "error" | "fatal"))
        .map(|line| line.msg.trim().to_owned())
}

/// containerd takes `NotFound` to mean that nothing is left to stop.
fn classify_kill_error(error: Error) -> Error {
    let message = error.message.to_ascii_lowercase();
    let gone = ["process already finished", "container not running", "no such process", "does not exist"];
    if gone.iter().any(|phrase| message.contains(phrase)) { children::already_finished() } else { error }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::Code;

    #[test]
    fn the_last_error_is_found_among_other_lines() {
        let log = r#"{"level":"error","msg":"first"}
            plain text
            {"msg":"second\n","level":"error","time":"x"}
            {"level":"warning","msg":"third"}"#;
        assert_eq!(last_error(log).as_deref(), Some("second"));
        assert_eq!(last_error(""), None);
    }

    #[test]
    fn only_a_missing_process_makes_a_kill_not_found() {
        for (message, code) in [
            ("container not running", Code::NotFound),
            ("kill container: No such process", Code::NotFound),
            ("failed to run runc: No such file or directory", Code::Unknown),
            ("permission denied", Code::Unknown),
        ] {
            assert_eq!(classify_kill_error(Code::Unknown.error(message)).code, code, "{message}");
        }
    }
}
