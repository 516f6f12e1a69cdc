//! `isopod up --restart`: replaces a running server with one that has the present settings, and leaves its pods alone.

use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
use cluster_settings::flags::Local;
use host::{process, run_dir, unit};
use terminal::{command, print_line};

use super::down::SERVER_ENDS_WITHIN;
use super::installation::Installation;
use super::server::preflight;
use super::up;
use crate::settings::{ServerFlags, Settings};

pub async fn run(flags: &ServerFlags, settings: &Settings) -> Result<()> {
    preflight::check_privileges(flags)?;

    let local = Installation::to_start(settings)?;
    let Some(pid) = local.first().process() else { return start(flags, settings).await };
    ensure!(
        local.plan.is_none() && flags.nodes.is_none(),
        "--restart does not work with --nodes. Run isopod down, and then isopod up"
    );

    // Any other process may have flags that are saved nowhere, and a supervisor that would start it again.
    let is_unit = flags.has_unit().await && unit::of_process(pid).as_deref() == Some(unit::SERVER);
    if !is_unit && !writes_to(&flags.log_file(), pid) {
        bail!("isopod up did not start process {pid}. Restart it in the way that it was started");
    }
    preflight::check_restart(flags, present_port(&flags.run_dir))
        .and_then(|()| up::check_given(flags, &settings.given()))
        .context("the server was not restarted")?;

    print_line!("stopping the server (process {pid}); its pods keep running");
    if is_unit {
        unit::stop_for_restart().await?;
    } else {
        process::end(pid, SERVER_ENDS_WITHIN, || run_dir::server(&flags.run_dir) == Some(pid)).await?;
    }

    let outcome = start(flags, settings).await;
    if run_dir::server(&flags.run_dir).is_none() {
        return outcome.context("the server is stopped. To start it, run isopod up without the new settings");
    }
    outcome
}

/// Runs `up`. The server publishes the cluster-wide flags of the command line even if it has had them before.
async fn start(flags: &ServerFlags, settings: &Settings) -> Result<()> {
    let data_dir = &flags.data_dir;
    let (Some(before), Some(insisting)) = (Local::read(data_dir), settings.local_cluster_flags()) else {
        return up::run(flags, settings).await;
    };

    insisting.write(data_dir)?;
    let outcome = up::run(flags, settings).await;
    if run_dir::server(&flags.run_dir).is_none()
        && let Some(local) = Local::read(data_dir)
        && local.seen == insisting.seen
    {
        Local { seen: before.seen, ..local }.write(data_dir)?;
    }

    let pool = "load-balancer-pool";
    if outcome.is_ok()
        && Local::read(data_dir).is_some_and(|now| now.running.get(pool) != before.running.get(pool))
    {
        up::warn([format!(
            "with the new --{pool}, existing load balancers may get other addresses, and stop answering at their old \
             ones. To see them, run: {}",
            application::advice::kubectl(command!("get services -A"))
        )]);
    }
    outcome
}

/// The port in the kubeconfig that the running server has written.
fn present_port(run_dir: &Path) -> Option<u16> {
    let record = run_dir::Record::read(run_dir).ok()??;
    let kubeconfig = client::kubeconfig::read(&record.kubeconfig).ok()?;
    let url = kubeconfig.clusters.first()?.cluster.as_ref()?.server.as_ref()?;
    url.rsplit_once(':')?.1.parse().ok()
}

/// Whether a process has the output that `up` gives to a server in the background.
pub fn writes_to(log_file: &Path, pid: i32) -> bool {
    let Ok(output) = std::fs::read_link(format!("/proc/{pid}/fd/2")) else { return false };
    log_file.canonicalize().is_ok_and(|log| log == output)
}
