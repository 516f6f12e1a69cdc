//! Starts a server again in place. It keeps its process ID, so it needs no service manager and disturbs none.

use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

use anyhow::anyhow;
use nix::sys::wait::waitpid;
use nix::unistd::Pid;

/// Holds the ID of a process that has replaced itself.
const RESTARTED: &str = "ISOPOD_RESTARTED_PROCESS";

static ORIGIN: OnceLock<Origin> = OnceLock::new();

/// How this process was started. Later it hides secret arguments, drops variables and leaves its directory, and an
/// upgrade may unlink its program.
pub struct Origin {
    program: Option<PathBuf>,
    arguments: Vec<OsString>,
    directory: Option<PathBuf>,
    variables: Vec<(OsString, OsString)>,
}

impl Origin {
    pub fn capture() -> Origin {
        Origin {
            program: std::env::current_exe().ok(),
            arguments: std::env::args_os().skip(1).collect(),
            directory: std::env::current_dir().ok(),
            variables: std::env::vars_os().collect(),
        }
    }

    /// Allows [`replace_process`]. Call it before any program is started; it may start threads.
    pub fn keep(self) {
        let _ = ORIGIN.set(self);
        if std::env::var(RESTARTED).is_ok_and(|pid| pid == std::process::id().to_string()) {
            // The runtime and the confined processes of the last run would become zombies.
            for child in children() {
                std::thread::spawn(move || waitpid(child, None));
            }
        }
    }
}

fn children() -> Vec<Pid> {
    let parent = format!("\nPPid:\t{}\n", std::process::id());
    let is_child = |pid: &i32| {
        std::fs::read_to_string(format!("/proc/{pid}/status")).is_ok_and(|status| status.contains(&parent))
    };

    let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse::<i32>().ok());
    pids.filter(is_child).map(Pid::from_raw).collect()
}

/// Runs this process's command line again. Returns only if that fails.
pub fn replace_process(data_dir: &Path, run_dir: &Path, kubeconfig: &Path) -> anyhow::Error {
    let Some(Origin { program: Some(program), arguments, directory, variables }) = ORIGIN.get() else {
        return anyhow!("failed to find the isopod executable. Start the server again with isopod up");
    };

    let mut command = Command::new(program);
    command.args(arguments);
    command.envs(variables.iter().cloned()).env(RESTARTED, std::process::id().to_string());

    if directory.as_ref().is_none_or(|directory| std::env::set_current_dir(directory).is_err()) {
        // Relative paths would now lead to another, empty cluster.
        command.arg("--data-dir").arg(data_dir).arg("--run-dir").arg(run_dir);
        command.arg("--write-kubeconfig").arg(kubeconfig);
    }

    logging::flush();
    let error = command.exec();
    anyhow!("failed to run {}: {error}. Start the server again with isopod up", program.display())
}
