//! `isopod kubectl`, `ctr`, `crictl` and `logs`: run installed programs, configured for this cluster.

use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail};

use crate::cli::local_cluster::Plan;
use crate::cli::{Tool, kubectl_version};
use crate::host::process::find_program;
use crate::host::run_dir::Record;
use crate::settings::Place;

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

/// The cluster's kubeconfig: the one its server recorded, or the one from the flags.
pub fn kubeconfig(place: &Place) -> PathBuf {
    let recorded = Record::read(&place.run_dir).ok().flatten().map(|record| record.kubeconfig);
    recorded.filter(|path| path.exists()).unwrap_or_else(|| place.write_kubeconfig.clone())
}

pub fn print_kubeconfig(place: &Place) -> Result<()> {
    let path = kubeconfig(place);
    let text = std::fs::read_to_string(&path)
        .with_context(|| format!("read {}; is the cluster up?", path.display()))?;
    crate::host::output::write(format_args!("{text}"));
    Ok(())
}

pub fn kubectl(tool: &Tool) -> Result<()> {
    let Some(path) = find_program("kubectl") else {
        bail!("kubectl is not installed. {}", kubectl_version::how_to_install());
    };

    let mut command = Command::new(path);
    let kubeconfig = kubeconfig(&tool.place);
    match std::fs::File::open(&kubeconfig) {
        Ok(_) => {
            command.env("KUBECONFIG", kubeconfig);
        }
        // A user without read access may have their own kubeconfig.
        Err(_) if std::env::var_os("KUBECONFIG").is_some() => {}
        Err(error) => {
            return Err(error).with_context(|| {
                format!(
                    "read {}; is the cluster up, and are you allowed to? Use sudo, or start it with --write-kubeconfig-mode",
                    kubeconfig.display()
                )
            });
        }
    }
    command.args(&tool.arguments);
    run(command)
}

/// The socket of the runtime that the node of a run directory uses.
pub fn endpoint(run_dir: &Path) -> Result<String> {
    let node = Record::read(run_dir)?.and_then(|record| record.node);
    let named = node.and_then(|node| node.container_runtime_endpoint);
    Ok(named.unwrap_or_else(|| format!("unix://{}", run_dir.join("containerd/containerd.sock").display())))
}

pub fn ctr(tool: &Tool) -> Result<()> {
    let endpoint = endpoint(&tool.place.run_dir)?;
    let mut command = program("ctr", "containerd")?;
    // Not by flags, which cannot be given twice: the user may want another namespace.
    command.env("CONTAINERD_ADDRESS", endpoint.strip_prefix("unix://").unwrap_or(&endpoint));
    command.env("CONTAINERD_NAMESPACE", "k8s.io").args(&tool.arguments);
    run(command)
}

pub fn crictl(tool: &Tool) -> Result<()> {
    let endpoint = endpoint(&tool.place.run_dir)?;
    let mut command = program("crictl", "cri-tools")?;
    command.env("CONTAINER_RUNTIME_ENDPOINT", &endpoint).env("IMAGE_SERVICE_ENDPOINT", &endpoint);
    command.args(&tool.arguments);
    run(command)
}

pub fn logs(place: &Place, follow: bool, tail: Option<u64>) -> Result<()> {
    let record = Record::read(&place.run_dir)?.unwrap_or_default();
    if let Some(unit) = &record.unit {
        let mut command = program("journalctl", "systemd")?;
        command.args(["--unit", unit, "--output", "cat", "--no-pager"]);
        command.args(follow.then_some("--follow"));
        command.arg(tail.map_or("--lines=all".into(), |lines| format!("--lines={lines}")));
        return run(command);
    }
    let recorded = Some(record.data_dir).filter(|directory| !directory.as_os_str().is_empty());
    let of_first_node = Plan::of_data(&place.run_dir, &place.data_dir).map(|plan| plan.data_of(1));
    let file = of_first_node.or(recorded).unwrap_or_else(|| place.data_dir.clone()).join("isopod.log");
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
