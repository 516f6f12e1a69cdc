//! `isopod up -- COMMAND`: a test cluster that lasts as long as one command.

use std::ffi::{CString, OsStr};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};

use anyhow::{Context, Result, ensure};
use local_cluster::Plan;
use local_cluster::tied::{self, Tie};
use nix::sys::signal::{Signal, kill};
use nix::unistd;
use tokio::signal::unix::{self, SignalKind};

use super::{UpOptions, logs};
use crate::cli::background::own_command;
use crate::cli::caller;
use crate::cli::installation::{Installation, is_under_sudo};
use crate::settings::{ClusterPaths, Origin, Reader, Settings, secret_flags};

/// Returns the status with which this process should exit.
pub async fn run(settings: &Settings, options: &UpOptions) -> Result<i32> {
    check_program(&options.command[0])?;
    let mut signals = Signals::catch()?;
    tied::remove_abandoned()?;

    let settings = with_own_place(settings, options);
    let local = Installation::to_start(&settings)?;
    ensure!(
        local.plan.is_none() && !local.exists(),
        "{} has a cluster already, and a command's cluster is removed afterwards. Omit --name and --data-dir",
        local.data_dir.display()
    );

    let name = local.name.clone().unwrap_or_default();
    let log_dir = options.export_logs.as_ref().map(|directory| directory.join(&name));
    log_dir.as_deref().map(logs::check_target).transpose()?;

    let holder = unistd::getpid().as_raw();
    let tie = Tie::new(&tied::Cluster { name, data_dir: local.data_dir, run_dir: local.run_dir, holder })?;
    let status = start_and_run(&settings, options, &mut signals).await;
    let exported = log_dir.map_or(Ok(()), |directory| export_logs(&settings, &directory));

    // A job that was cancelled has not failed.
    let has_failed = !matches!(status, Ok(0)) && signals.received.is_none();
    let removed = match options.keep_on_failure && has_failed {
        true => keep(tie, &settings),
        false => tie.end(),
    };

    // The command's own failure says more than one that follows from it.
    let status = status?;
    match exported.and(removed) {
        Err(error) if status != 0 => terminal::note!("isopod: {error:#}"),
        outcome => outcome?,
    }
    Ok(status)
}

/// Leaves the cluster to the user, unless its start has failed before anything of it existed.
fn keep(tie: Tie, settings: &Settings) -> Result<()> {
    let local = Installation::to_start(settings)?;
    if local.plan.is_none() {
        return tie.end();
    }

    tie.release()?;
    terminal::note!(
        "isopod: the cluster is kept. Reach it with: export KUBECONFIG={}\nRemove it with: {}",
        terminal::shell_word(&local.kubeconfig.to_string_lossy()),
        local.command("down --purge --force")
    );
    Ok(())
}

fn check_program(program: &OsStr) -> Result<()> {
    let advice = match is_under_sudo() {
        true => r#". sudo has a PATH of its own; to keep yours, write: sudo -E env "PATH=$PATH" isopod up …"#,
        false => "",
    };
    let name = program.to_string_lossy();
    let exists =
        if name.contains('/') { Path::new(program).is_file() } else { search_path::find(&name).is_some() };
    ensure!(exists, "the program {name} was not found{advice}");
    Ok(())
}

/// The settings with a new name, and that name's directories and kubeconfig, unless the user has chosen others. Neither
/// the variable of an enclosing command nor the machine's configuration file chooses them.
fn with_own_place(settings: &Settings, options: &UpOptions) -> Settings {
    let mut input = settings.input.clone();
    let random = || vec![format!("test-{}", pki::random_text(6))];
    let name = input.command_line.entry("name".into()).or_insert_with(random).concat();

    let ClusterPaths { data_dir, run_dir, kubeconfig } = usual_paths(settings, &name);
    for (flag, path) in [("data-dir", data_dir), ("run-dir", run_dir), ("write-kubeconfig", kubeconfig)] {
        if !matches!(settings.origin(flag), Some(Origin::CommandLine)) {
            input.command_line.insert(flag.into(), vec![path.display().to_string()]);
        }
    }
    if options.from.is_none() && !settings.is_given("nodes") && !settings.is_given("servers") {
        input.command_line.insert("nodes".into(), vec!["1".into()]);
    }
    Settings::load(input, Reader::Server)
}

/// The directories and the kubeconfig that follow from a cluster's name.
fn usual_paths(settings: &Settings, name: &str) -> ClusterPaths {
    match &settings.input.home {
        Some(home) => ClusterPaths::personal(home, Some(name)),
        None => ClusterPaths::system(Some(name)),
    }
}

async fn start_and_run(settings: &Settings, options: &UpOptions, signals: &mut Signals) -> Result<i32> {
    let mut up = own_command("up")?;
    secret_flags::pass(&mut up, &settings.given());
    up.args(options.from.iter().map(|template| format!("--from={template}")));
    // Standard output is the command's.
    up.stdin(std::process::Stdio::null()).stdout(std::io::stderr());

    let started = signals.supervise(up, Signal::SIGKILL).await.context("run isopod up")?;
    if let Some(signal) = signals.received {
        return Ok(exit_code(ExitStatus::from_raw(signal as i32)));
    }
    ensure!(started.success(), "the cluster did not start, so the command was not run");

    let plan = Installation::to_start(settings)?.plan.context("the new cluster is gone")?;
    let program = &options.command[0];
    let mut command = Command::new(program);
    command.args(&options.command[1..]);
    describe_cluster(&mut command, settings, &plan);
    if is_under_sudo() {
        caller::hand_over(&settings.paths().kubeconfig)?;
        command.env("KUBECONFIG", copy_for_caller(&settings.paths().kubeconfig, &plan)?);
        run_as_caller(&mut command)?;
    }

    let status = signals.supervise(command, Signal::SIGTERM).await;
    Ok(exit_code(status.with_context(|| format!("run {}", program.display()))?))
}

/// Copies the kubeconfig into a directory of the user of sudo, because `kubectl config` writes a lock beside it.
fn copy_for_caller(kubeconfig: &Path, plan: &Plan) -> Result<PathBuf> {
    let directory = plan.run_dir.join(tied::COMMAND_DIRECTORY);
    let copy = directory.join("kubeconfig.yaml");
    atomic_file::make_private(&directory)?;
    std::fs::copy(kubeconfig, &copy).with_context(|| format!("write {}", copy.display()))?;

    caller::hand_over(&directory)?;
    Ok(copy)
}

/// Gives `command` the variables by which kubectl, Isopod and the tools that build images find the cluster.
fn describe_cluster(command: &mut Command, settings: &Settings, plan: &Plan) {
    let paths = settings.paths();
    let name = settings.value("name").unwrap_or_default();
    command.env("KUBECONFIG", &paths.kubeconfig).env("ISOPOD_NAME", name);

    let usual = usual_paths(settings, name);
    for (variable, path, usual) in [
        ("ISOPOD_DATA_DIR", paths.data_dir, usual.data_dir),
        ("ISOPOD_RUN_DIR", paths.run_dir, usual.run_dir),
        ("ISOPOD_WRITE_KUBECONFIG", paths.kubeconfig, usual.kubeconfig),
    ] {
        match path == usual && !Path::new(crate::settings::CONFIG).exists() {
            true => command.env_remove(variable),
            false => command.env(variable, path),
        };
    }

    if !plan.is_rootless {
        command.env("NODE_ADDRESS", plan.node_address(1).to_string());
    }
    for port in &plan.published {
        command.env(format!("PUBLISHED_PORT_{}", port.node), port.host.to_string());
    }
    if let Some(port) = plan.registry_port {
        let registry = format!("localhost:{port}");
        let of_tools = ["KO_DOCKER_REPO", "SKAFFOLD_DEFAULT_REPO"].into_iter();
        for variable in
            of_tools.filter(|variable| std::env::var_os(variable).is_none()).chain(["LOCAL_REGISTRY"])
        {
            command.env(variable, &registry);
        }
    }
}

/// Makes `command` run as the user of sudo, so that the files that it writes are that user's.
fn run_as_caller(command: &mut Command) -> Result<()> {
    let unistd::User { name, uid, gid, dir, .. } = caller::user()?;
    let groups = unistd::getgrouplist(&CString::new(name.as_str())?, gid)?;
    command.env("HOME", dir).env("USER", &name).env("LOGNAME", &name);
    for variable in ["SUDO_UID", "SUDO_GID", "SUDO_USER", "SUDO_COMMAND"] {
        command.env_remove(variable);
    }

    // SAFETY: these are system calls, whose arguments were allocated before.
    unsafe {
        command.pre_exec(move || {
            unistd::setgroups(&groups)?;
            unistd::setgid(gid)?;
            Ok(unistd::setuid(uid)?)
        });
    }
    Ok(())
}

fn export_logs(settings: &Settings, directory: &Path) -> Result<()> {
    let Some(plan) = Installation::to_start(settings)?.plan else { return Ok(()) };

    // The user must be able to delete what is in a new parent.
    if let Some(parent) = directory.parent().filter(|parent| !parent.exists()) {
        std::fs::create_dir_all(parent).with_context(|| format!("create {}", parent.display()))?;
        caller::hand_over(parent)?;
    }

    let mut command = own_command("logs")?;
    command
        .arg("--data-dir")
        .arg(plan.data_dir)
        .arg("--run-dir")
        .arg(plan.run_dir)
        .arg("--export")
        .arg(directory);
    ensure!(command.status()?.success(), "the logs were not exported");
    Ok(())
}

/// A status as a shell reports it.
fn exit_code(status: ExitStatus) -> i32 {
    status.code().unwrap_or_else(|| 128 + status.signal().unwrap_or_default())
}

/// The signals that ask this process to end. It passes them on, and ends after its child.
struct Signals {
    interrupt: unix::Signal,
    terminate: unix::Signal,
    hang_up: unix::Signal,
    received: Option<Signal>,
}

impl Signals {
    fn catch() -> Result<Signals> {
        Ok(Signals {
            interrupt: unix::signal(SignalKind::interrupt())?,
            terminate: unix::signal(SignalKind::terminate())?,
            hang_up: unix::signal(SignalKind::hangup())?,
            received: None,
        })
    }

    /// Runs `command` to its end. It gets `when_orphaned` if this process is killed.
    async fn supervise(
        &mut self,
        mut command: Command,
        when_orphaned: Signal,
    ) -> std::io::Result<ExitStatus> {
        // SAFETY: prctl is a single system call.
        unsafe { command.pre_exec(move || Ok(nix::sys::prctl::set_pdeathsig(when_orphaned)?)) };
        let mut child = tokio::process::Command::from(command).spawn()?;

        loop {
            let signal = tokio::select! {
                status = child.wait() => return status,
                _ = self.interrupt.recv() => Signal::SIGINT,
                _ = self.terminate.recv() => Signal::SIGTERM,
                _ = self.hang_up.recv() => Signal::SIGHUP,
            };
            self.received = Some(signal);

            // A terminal sends Ctrl-C to the child itself, and test runners take a second one for "do not clean up".
            let is_from_terminal =
                signal == Signal::SIGINT && unistd::tcgetpgrp(std::io::stdin()) == Ok(unistd::getpgrp());
            if let Some(id) = child.id().filter(|_| !is_from_terminal) {
                // A shell does not pass a signal on to the program that it waits for.
                for process in tied::process_tree(id as i32) {
                    let _ = kill(process, signal);
                }
            }
        }
    }
}
