//! `isopod kubectl`, `ctr`, `crictl` and `logs`: run installed programs, configured for this cluster.

use std::os::unix::process::CommandExt;
use std::process::Command;

use admin_api::Request;
use anyhow::{Context, Result, bail};
use host::process::find_program;

use crate::cli::installation::{Installation, Scope, UserFiles};
use crate::cli::{Tool, kubectl_version, remote};

fn program(name: &str, package: &str) -> Result<Command> {
    match find_program(name) {
        Some(path) => Ok(Command::new(path)),
        None => bail!("{name} is not installed (apt-get install {package})"),
    }
}

/// Replaces this process with the program.
fn run(mut command: Command) -> Result<()> {
    let name = command.get_program().to_string_lossy().into_owned();
    Err(command.exec()).with_context(|| format!("run {name}"))
}

fn has_flag(tool: &Tool, flag: &str) -> bool {
    let mut words = tool.arguments.iter().take_while(|word| *word != "--");
    words.any(|word| word.to_string_lossy().split('=').next() == Some(flag))
}

pub fn kubectl(installation: &Installation, tool: &Tool) -> Result<()> {
    let Some(path) = find_program("kubectl") else {
        bail!("kubectl is not installed. {}", kubectl_version::how_to_install());
    };

    let local = installation.readable_local()?;
    let mut command = Command::new(path);
    let kubeconfig = local.own_kubeconfig();
    let user = UserFiles::from_environment();
    let variable = |name| std::env::var_os(name).filter(|value| !value.is_empty());
    let (context, file) = (variable("ISOPOD_CONTEXT"), variable("ISOPOD_KUBECONFIG"));
    let is_users_choice = has_flag(tool, "--context") || context.is_some() || file.is_some();

    match std::fs::File::open(&kubeconfig) {
        _ if has_flag(tool, "--kubeconfig") && !installation.settings().is_given("name") => {}
        own if is_users_choice && !installation.has_local_selector() => {
            let users = if user.listed.is_empty() { Vec::from_iter(user.home) } else { user.listed };
            let all = std::env::join_paths(own.is_ok().then_some(kubeconfig).into_iter().chain(users))?;
            command.env("KUBECONFIG", file.unwrap_or(all));
            if let Some(context) = context {
                command.arg("--context").arg(context);
            }
        }
        Ok(_) => {
            installation.warn_of_other_kubeconfig();
            command.env("KUBECONFIG", kubeconfig);
        }
        // A user without read access may have their own kubeconfig.
        Err(_) if installation.settings().is_given("name") => {
            command.args(["--context", &local.merged_context()]);
        }
        Err(_) if std::env::var_os("KUBECONFIG").is_some() => {}
        Err(_) if installation.is_merged(&user) => {
            command.args(["--context", &local.merged_context()]);
        }
        Err(_)
            if !local.exists()
                && !installation.has_local_selector()
                && installation.other_in(Scope::Admin).is_some() =>
        {
            bail!(
                "this machine has no cluster. For one of your kubeconfig, pass --context, or run kubectl itself"
            );
        }
        Err(_) => return Err(local.without_kubeconfig().into()),
    }
    command.args(&tool.arguments);
    run(command)
}

/// Fails at once where the tool would only report a timeout.
fn runtime_socket(installation: &Installation, tool: &Tool) -> Result<std::path::PathBuf> {
    let socket = installation.local()?.first().runtime_socket();
    // A leading option may ask for help, or name another socket.
    let is_needed = tool.arguments.first().is_some_and(|word| !word.to_string_lossy().starts_with('-'));

    match std::os::unix::net::UnixStream::connect(&socket) {
        Err(error) if is_needed && error.kind() == std::io::ErrorKind::PermissionDenied => {
            bail!("you may not connect to the container runtime at {}. Use sudo", socket.display())
        }
        _ => Ok(socket),
    }
}

pub fn ctr(installation: &Installation, tool: &Tool) -> Result<()> {
    let socket = runtime_socket(installation, tool)?;
    let mut command = program("ctr", "containerd")?;
    // Not by flags, which cannot be given twice: the user may want another namespace.
    command.env("CONTAINERD_ADDRESS", socket);
    command.env("CONTAINERD_NAMESPACE", "k8s.io").args(&tool.arguments);
    run(command)
}

pub fn crictl(installation: &Installation, tool: &Tool) -> Result<()> {
    let endpoint = format!("unix://{}", runtime_socket(installation, tool)?.display());
    let mut command = program("crictl", "cri-tools")?;
    command.env("CONTAINER_RUNTIME_ENDPOINT", &endpoint).env("IMAGE_SERVICE_ENDPOINT", &endpoint);
    command.args(&tool.arguments);
    run(command)
}

pub async fn logs(installation: &Installation, follow: bool, tail: Option<u64>) -> Result<()> {
    match remote::ask_unless_local(installation, &Request::Logs { follow, tail }).await? {
        Some(_) => Ok(()),
        None => print_own_log(installation, follow, tail),
    }
}

pub fn print_own_log(installation: &Installation, follow: bool, tail: Option<u64>) -> Result<()> {
    let machine = installation.local()?.first();
    if let Some(unit) = machine.record.as_ref().and_then(|record| record.unit.as_ref()) {
        let mut command = program("journalctl", "systemd")?;
        command.args(["--unit", unit, "--output", "cat", "--no-pager"]);
        command.args(follow.then_some("--follow"));
        command.arg(tail.map_or("--lines=all".into(), |lines| format!("--lines={lines}")));
        return run(command);
    }
    let file = machine.data_dir.join("isopod.log");
    if !file.try_exists().unwrap_or(true) && machine.process().is_some() {
        bail!("there is no {}: isopod server and isopod agent log to their standard error", file.display());
    }
    std::fs::File::open(&file).with_context(|| format!("read {}", file.display()))?;
    let mut command = program("tail", "coreutils")?;
    command.arg(tail.map_or("--lines=+1".into(), |lines| format!("--lines={lines}")));
    if follow {
        // Follow by name, because the log is rotated.
        command.arg("-F");
    }
    command.arg("--").arg(file);
    run(command)
}
