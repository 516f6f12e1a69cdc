//! Why a cluster of this machine does not answer, as far as its files tell.

use std::fs::File;
use std::io::{self, ErrorKind, Read as _, Seek as _, SeekFrom};
use std::path::Path;

use super::advice::{is_under_sudo, program};
use super::{Local, Machine, Outage, Role};
use crate::settings::{ClusterPaths, DATA_DIR, RUN_DIR};
use host::run_dir::Progress;
use terminal::{CommandLine, command};

const LOG_LINES: usize = 4;
const LOG_BYTES_MAX: u64 = 16 * 1024;

impl Local {
    /// Why the administrator's kubeconfig cannot be opened.
    pub fn without_kubeconfig(&self) -> Outage {
        if let Role::Agent { servers } = self.role() {
            let text = "This machine is an agent, and has no kubeconfig for users.";
            let is_stopped = self.unread.is_none() && self.first().process().is_none();
            let stopped = format!("The agent is not running. Start it: {}", self.command("up"));
            return Outage::new("no-kubeconfig", text, "Run the command on a server, or pass --kubeconfig.")
                .with(servers.first().map(|server| format!("It has joined the cluster at {server}.")))
                .with(is_stopped.then_some(stopped));
        }

        let path = &self.kubeconfig;
        if self.has_data() && File::open(path).is_err_and(|error| error.kind() == ErrorKind::PermissionDenied)
        {
            let fix = format!("Use sudo, or unset KUBECONFIG and run: {}", self.command("kubeconfig merge"));
            return Outage::new("no-kubeconfig", format!("You may not read {}.", path.display()), fix);
        }
        if let Some(unread) = &self.unread {
            return Outage::new(
                "no-kubeconfig",
                "The cluster's records cannot be read.",
                "Pass --kubeconfig.",
            )
            .with([unread]);
        }
        self.outage().unwrap_or_else(|| {
            let text = format!("The server runs, but its kubeconfig {} is missing.", path.display());
            Outage::new(
                "no-kubeconfig",
                text,
                "Pass --kubeconfig, or restart the server, which writes the file.",
            )
        })
    }

    /// As [`Local::outage`], with the unit's latest error, and whether the other servers answer the credentials of `config`.
    pub(super) async fn outage_among_peers(&self, config: &kube::Config) -> Option<Outage> {
        let (mut outage, role) = (self.outage()?, self.role());
        // systemd keeps starting a server that fails, so its files often say only that it is starting.
        if let Some(unit) = self.first().record.as_ref().and_then(|record| record.unit.as_ref()) {
            let error = host::unit::recent_error(unit).await;
            outage = outage.with(error.map(|error| format!("It has just failed with: {error}")));
        }
        if role.other_servers().is_empty() {
            return Some(outage);
        }

        let ready = role.ready_servers(config).await;
        Some(if ready.is_empty() {
            let peers = role.other_servers().join(", ");
            outage.with([format!(
                "No other server is ready at {peers}. The cluster needs most of its servers."
            )])
        } else {
            outage.with([format!("The cluster still works: its API answers at {}.", ready.join(", "))])
        })
    }

    /// Why this machine's server does not answer. `None` if it runs and has finished starting, if the machine is an
    /// agent, or if its records cannot be read.
    pub(super) fn outage(&self) -> Option<Outage> {
        if self.unread.is_some() || self.is_worker() {
            return None;
        }

        let Machine { data_dir, run_dir, record, .. } = self.first();
        let progress = Progress::read(run_dir);
        let log_file = data_dir.join("isopod.log");
        let (log, log_lines) = match record.as_ref().and_then(|record| record.unit.as_ref()) {
            Some(unit) => (command!("journalctl --unit", unit).to_string(), Vec::new()),
            None => (log_file.display().to_string(), last_lines(&log_file).unwrap_or_default()),
        };

        if let Some(pid) = self.first().process() {
            return Some(starting(progress.filter(|progress| progress.pid == pid && !progress.ready)?, &log));
        }

        // A server that exits removes its progress, and `isopod down` or a reboot removes the record.
        let up = self.command("up");
        let restart = format!("Look for the reason in its log ({log}), then start it: {up}");
        let describe = |state: &str, event: &str| match self.role() {
            Role::OnlyServer => format!("The cluster is {state}: its server {event}."),
            _ => format!("This machine's server {event}."),
        };
        Some(if progress.is_some() {
            let text = describe("down", "crashed or was killed");
            Outage::new("server-crashed", text, restart).with(log_lines)
        } else if record.is_some() {
            Outage::new("server-exited", describe("down", "has exited"), restart).with(log_lines)
        } else if self.has_data() {
            let text = describe("stopped", "is not running");
            Outage::new("cluster-stopped", text, format!("Start it: {up}"))
                .with([format!("Its data is in {}.", self.data_dir.display())])
        } else {
            self.never_started()
        })
    }

    pub(super) fn never_started(&self) -> Outage {
        let others = self.named_clusters();
        let which = match &self.name {
            Some(name) => format!("cluster named {name}"),
            None if others.is_empty() => "cluster".to_owned(),
            None => "cluster without a name".to_owned(),
        };
        let up = self.command("up");
        let fix =
            format!("Choose a cluster with --name, --context or --kubeconfig, or start a new one: {up}");
        Outage::new("no-cluster", format!("This machine has no {which}."), fix)
            .with([format!("There is no data in {}.", self.data_dir.display())])
            .with(others.iter().map(|name| format!("There is the cluster of --name {name}.")))
            .with(self.name.as_deref().and_then(|name| match name {
                "default" | "isopod" => Some("For the cluster isopod, omit --name.".to_owned()),
                _ => {
                    let flag = command!("--name", name.strip_prefix("isopod-")?);
                    Some(format!("For the cluster {name}, pass {flag}."))
                }
            }))
    }

    /// A command line for this cluster. It names the directories, because sudo drops the variables that may have set them.
    pub fn command(&self, words: &'static str) -> String {
        let personal = std::env::home_dir().map(|home| ClusterPaths::personal(&home, self.name.as_deref()));
        let is_personal = personal.is_some_and(|paths| paths.data_dir == self.data_dir);
        let is_roots_shell = nix::unistd::geteuid().is_root() && !is_under_sudo();
        let sudo = if is_personal || is_roots_shell { "" } else { "sudo" };

        let mut line = CommandLine::from(sudo).append(&program()).words(words);
        let mut suffix = String::new();
        if let Some(name) = &self.name {
            line = command!(..line, "--name", name);
            suffix = format!("-{name}");
        }

        for (flag, path, usual) in
            [("--data-dir", &self.data_dir, DATA_DIR), ("--run-dir", &self.run_dir, RUN_DIR)]
        {
            if !is_personal && path != Path::new(&format!("{usual}{suffix}")) {
                line = command!(..line, flag, path.display());
            }
        }
        line.to_string()
    }
}

fn starting(progress: Progress, log: &str) -> Outage {
    let fix = format!("Wait. If it takes minutes, read the server's log ({log}).");
    Outage::new("server-starting", "The server is still starting.", fix)
        .with(progress.steps.last().map(|step| format!("Its latest step: {}", step.what)))
        .with(progress.warning)
}

fn last_lines(path: &Path) -> io::Result<Vec<String>> {
    let mut file = File::open(path)?;
    let start = file.metadata()?.len().saturating_sub(LOG_BYTES_MAX);
    file.seek(SeekFrom::Start(start))?;
    let mut bytes = Vec::new();
    file.take(LOG_BYTES_MAX).read_to_end(&mut bytes)?;

    let mut lines: Vec<String> =
        String::from_utf8_lossy(&bytes).lines().map(|line| format!("| {line}")).collect();
    Ok(lines.split_off(lines.len().saturating_sub(LOG_LINES)))
}
