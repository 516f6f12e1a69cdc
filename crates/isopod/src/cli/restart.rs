//! `isopod up --restart`: replaces a running server with one that has the present settings, and leaves its pods alone.
//!
//! All checks come before the stop. If the new settings still fail, the server starts again with its earlier ones.

use std::path::Path;

use anyhow::{Context, Result, anyhow, bail};
use cluster_settings::flags::Local;
use host::{process, run_dir, unit};
use terminal::print_line;

use super::down::SERVER_ENDS_WITHIN;
use super::installation::Installation;
use super::server::preflight;
use super::up::{self, KeepFlags};
use super::{background, server};
use crate::settings::{Flags, ServerFlags, Settings};

/// Returns once the new server is ready.
pub async fn run(flags: &ServerFlags, settings: &Settings) -> Result<()> {
    preflight::check_privileges(flags)?;

    let local = Installation::to_start(settings)?;
    let Some(pid) = local.first().process() else {
        return insisting(flags, settings, up::start_or_await(flags, settings)).await;
    };

    // Any other process may have flags that are saved nowhere, and a supervisor that would start it again.
    let is_unit = flags.has_unit().await && unit::of_process(pid).as_deref() == Some(unit::SERVER);
    if !is_unit && !writes_to(&flags.log_file(), pid) {
        bail!("isopod up did not start process {pid}. Restart it in the way that it was started");
    }
    preflight::check_restart(flags, present_port(&flags.run_dir))
        .and_then(|()| up::check_given(flags, &settings.given()))
        .and_then(|()| up::check_policies_can_hold(flags))
        .context("the server was not restarted")?;

    let last_run = run_dir::read_flags(&flags.run_dir, run_dir::FLAGS);
    print_line!("stopping the server (process {pid}); its pods keep running");
    if is_unit {
        unit::stop_for_restart().await?;
    } else {
        process::end(pid, SERVER_ENDS_WITHIN, || run_dir::server(&flags.run_dir) == Some(pid)).await?;
    }

    settings.remove_fallback()?;
    up::warn(settings.overridden().into_iter().filter(|_| !is_unit));
    let start = up::start_server(flags, settings, KeepFlags::IfReady);
    let Err(failure) = insisting(flags, settings, start).await else {
        return Ok(());
    };

    let attempt = FailedRestart {
        noun: "server",
        failure,
        last_run,
        settings,
        earlier: settings.without_given_flags(),
    };
    let start_again = async |earlier: Settings| {
        let earlier = server::startable(earlier);
        up::start_server(&earlier.complete()?.0, &earlier, KeepFlags::IfRunning).await
    };
    Err(attempt.go_back(start_again).await)
}

/// A restart of a server or an agent whose new settings did not start.
pub struct FailedRestart<'a> {
    /// "server" or "agent", for messages.
    pub noun: &'static str,
    pub failure: anyhow::Error,
    /// The flags that the stopped process had saved.
    pub last_run: Option<Flags>,
    pub settings: &'a Settings,
    /// The settings without the flags of this command. They have any edit of the configuration files.
    pub earlier: Settings,
}

impl FailedRestart<'_> {
    /// Starts the process as it last ran. Returns the command's error, which says what runs now.
    pub async fn go_back(self, start: impl AsyncFnOnce(Settings) -> Result<()>) -> anyhow::Error {
        let noun = self.noun;
        let is_running = run_dir::server(&self.settings.paths().run_dir).is_some();
        if is_running && self.has_flags_of_last_run(self.settings) {
            // The process waits for something else, such as the other servers.
            return self.failure;
        }

        print_line!("the {noun} did not start with the new settings; starting it with the earlier ones");
        let outcome = async { start(self.prepare().await?).await }.await;
        match outcome {
            Ok(()) => self
                .failure
                .context(format!("the {noun} runs with its earlier settings, because the new ones failed")),
            Err(second) => anyhow!(
                "the {noun} failed with the new settings: {:#}\nIt also failed with the earlier ones: {second:#}",
                self.failure
            ),
        }
    }

    /// Stops what is left of the failed start, and returns the settings of the last run.
    async fn prepare(&self) -> Result<Settings> {
        background::stop_any(&self.settings.paths().run_dir).await?;

        if let Some(last_run) = self.last_run.as_ref().filter(|_| !self.has_flags_of_last_run(&self.earlier))
        {
            self.earlier.set_fallback(last_run)?;
        }
        Ok(self.earlier.reload().or_fallback())
    }

    fn has_flags_of_last_run(&self, settings: &Settings) -> bool {
        let (Some(last_run), Ok(settings)) = (&self.last_run, settings.with_unit()) else { return false };
        settings.are_those_of(last_run)
    }
}

/// Awaits `start`. The server publishes the cluster-wide flags of the command line even if it has had them before.
async fn insisting(
    flags: &ServerFlags,
    settings: &Settings,
    start: impl Future<Output = Result<()>>,
) -> Result<()> {
    let data_dir = &flags.data_dir;
    let (Some(before), Some(insisting)) = (Local::read(data_dir), settings.local_cluster_flags()) else {
        return start.await;
    };

    insisting.write(data_dir)?;
    let outcome = start.await;
    if run_dir::server(&flags.run_dir).is_none()
        && let Some(local) = Local::read(data_dir)
        && local.seen == insisting.seen
    {
        Local { seen: before.seen, ..local }.write(data_dir)?;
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
