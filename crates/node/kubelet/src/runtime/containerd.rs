//! The containerd process that the kubelet manages. The kubelet configures it, and starts it in its own session, so
//! that containerd and its shims outlive a crash of Isopod. The next kubelet finds it through its socket and pid file.
//! It is stopped only on request.

mod apparmor;
mod bundles;
mod choice;
mod config;
mod crun;
mod handler;
mod leftovers;
mod netns;
mod pod_helper;
mod program;
mod release;
pub mod runtimes;
mod shims;

use std::fs;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context, Result, bail, ensure};
use backoff::Backoff;
use cri::Cri;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

pub use self::choice::{Report, Shim};
pub use self::config::Additions;
pub(crate) use self::handler::OWN_SHIM;
pub use self::pod_helper::PodHelper;
pub(crate) use self::program::UpdateWatch;
use super::snapshotter;

/// How long containerd may take to answer after its start, before the kubelet warns that it is slow.
const USUAL_START: Duration = Duration::from_secs(30);
/// How long containerd may take to answer after its start, before the start counts as failed. The next attempt begins
/// anew, so with too little time a slow machine would never get a runtime.
const LONGEST_START: Duration = Duration::from_secs(300);
/// The name of the file, in containerd's state directory, that identifies the CNI configuration directory with which
/// containerd was started.
const CNI_CONF_DIR_ID: &str = "cni-conf-dir-id";
/// containerd's `GOGC` with Isopod's shim: by how many percent its heap grows between garbage collections. That shim
/// does not pass the variable on, so it affects containerd alone.
const GOGC_ALONE: &str = "50";
/// containerd's `GOGC` with containerd's own shim, which passes the variable on to runc. With a lower value, each of
/// runc's short runs would collect garbage.
const GOGC_WITH_RUNC: &str = "200";

/// Paths and settings of Isopod's own containerd.
#[derive(Clone)]
pub struct Containerd {
    /// The directory of containerd's images, snapshots and metadata: `<data-dir>/containerd`.
    pub root: PathBuf,
    /// The directory of containerd's socket, pid file and running state: `/run/isopod/containerd`.
    pub state: PathBuf,
    pub sandbox_image: String,
    pub cni_bin_dir: PathBuf,
    pub cni_conf_dir: PathBuf,
    /// The directory that has a subdirectory with a `hosts.toml` for each configured registry.
    pub registry_dir: PathBuf,
    /// True for the cgroup driver `systemd`, false for `cgroupfs`.
    pub systemd_cgroup: bool,
    /// Whether pods get cgroups. Without them, no limit holds and no usage is measured.
    pub has_cgroups: bool,
    /// Whether containerd gives pods' processes and files SELinux labels.
    pub selinux: bool,
    pub shim: Shim,
    pub pod_helper: Option<PodHelper>,
    pub additions: Additions,
}

impl Containerd {
    pub fn socket(&self) -> PathBuf {
        self.state.join("containerd.sock")
    }

    /// Returns containerd's socket as a CRI endpoint, `unix://PATH`.
    pub fn endpoint(&self) -> String {
        format!("unix://{}", self.socket().display())
    }

    /// Returns the directory of containerd's persistent data, which containerd's own configuration calls `root`.
    pub(super) fn store_dir(&self) -> PathBuf {
        self.root.join("root")
    }

    /// Whether any shim process of this containerd is running.
    pub(super) fn has_shims(&self) -> bool {
        !shims::of(&self.socket()).is_empty()
    }

    fn pid_file(&self) -> PathBuf {
        self.state.join("containerd.pid")
    }

    fn config_file(&self) -> PathBuf {
        self.root.join("config.toml")
    }

    /// Checks that containerd would start with these settings. Changes nothing, so a running containerd is left as it
    /// is.
    pub fn check(&self) -> Result<()> {
        let text = self.config(self.additions.snapshotter().unwrap_or(snapshotter::OVERLAYFS))?;
        self.additions.registries.check(&self.registry_dir)?;

        let Some(program) = find_program("containerd").filter(|_| self.additions.has_drop_ins()) else {
            return Ok(());
        };
        let output = program::config_dump(&program, &text)?.output().context("running containerd")?;
        let stderr = String::from_utf8_lossy(&output.stderr);
        ensure!(
            output.status.success(),
            "containerd refuses its drop-in files: {}",
            stderr.trim().lines().last().unwrap_or_default()
        );
        Ok(())
    }

    /// Ensures that containerd runs: adopts a responsive process, or starts a new one and waits until it responds.
    ///
    /// Installers add a runtime or a drop-in file and then end containerd, so this looks for runtimes and drop-in files
    /// again. If the changed drop-in files do not work, it uses the versions that were read when Isopod started.
    pub async fn ensure(&self) -> Result<()> {
        let current = self.with_current_runtimes(find_program);
        match current.try_changed_drop_ins().await {
            Ok(true) => return Ok(()),
            Ok(false) => {}
            Err(error) => tracing::warn!(
                error = format!("{error:#}"),
                "failed to apply containerd's changed drop-in config files; using the versions from when Isopod started"
            ),
        }
        current.ensure_as_configured().await
    }

    /// Runs containerd with the drop-in files as they are now, if they have changed. Returns true in that case, and
    /// false if they are unchanged.
    async fn try_changed_drop_ins(&self) -> Result<bool> {
        let Some(changed) = self.with_changed_drop_ins()? else { return Ok(false) };
        changed.check()?;
        changed.ensure_as_configured().await?;
        Ok(true)
    }

    /// Ensures that containerd runs with these settings. A running containerd is restarted if it is outdated or hangs.
    async fn ensure_as_configured(&self) -> Result<()> {
        self.make_private()?;
        // containerd reads the registries' files at each pull, so a change needs no restart.
        self.additions.registries.write(&self.registry_dir)?;

        if let Some(pid) = self.running_pid()
            && self.is_outdated(pid)
            && self.can_start_again().await
        {
            tracing::info!("restarting containerd with its new program or settings; containers keep running");
            stop_process(pid, Duration::from_secs(10)).await;
        } else if answers(&self.endpoint()).await {
            tracing::info!(socket = %self.socket().display(), "containerd is already running");
            return Ok(());
        }
        if let Some(pid) = self.running_pid() {
            // The process may still be starting. Otherwise it hangs and is replaced, which its shims survive.
            if self.wait_for_answer(Duration::from_secs(10)).await {
                return Ok(());
            }
            stop_process(pid, Duration::from_secs(5)).await;
        }

        find_program("runc").or_else(|| find_program("crun")).context("runc is not installed")?;
        for dir in [&self.root, &self.state, &self.cni_bin_dir, &self.cni_conf_dir, &self.registry_dir] {
            fs::create_dir_all(dir).with_context(|| format!("creating {}", dir.display()))?;
        }
        let snapshotter = self.additions.snapshotter().map_or_else(|| snapshotter::choose(&self.root), Ok)?;
        atomic_file::replace(&self.config_file(), self.config(snapshotter)?.as_bytes())?;
        // Image imports bypass the CRI, and read the snapshotter's name from this file.
        fs::write(self.state.join("snapshotter"), snapshotter)?;
        self.start().await
    }

    /// Whether the installed containerd program works with these settings. If it does not, the running containerd is
    /// kept, since an outdated runtime is better than none.
    async fn can_start_again(&self) -> bool {
        let testing = async {
            let program = find_program("containerd").context("it is missing")?;
            program::test(&program, &self.config(snapshotter::OVERLAYFS)?).await
        };
        let Err(error) = testing.await else { return true };

        tracing::warn!(
            error = format!("{error:#}"),
            "the installed containerd does not work, so the running one keeps its old program and settings"
        );
        false
    }

    /// Starts containerd with the configuration file that is on the disk, and waits until it answers.
    async fn start(&self) -> Result<()> {
        netns::remove_lost(&self.pid_file()).await;

        let program = find_program("containerd").context(
            "containerd is not installed: install the packages containerd and runc, \
             or name a runtime with --container-runtime-endpoint",
        )?;
        leftovers::remove(&self.store_dir()).context("removing containerd's unfinished files")?;

        let log = fs::OpenOptions::new().create(true).append(true).open(self.root.join("containerd.log"))?;
        let mut command = std::process::Command::new(&program);
        command
            .arg("--config")
            .arg(self.config_file())
            .env("PATH", search_path())
            .env("GOGC", if self.additions.choice.own_shim { GOGC_ALONE } else { GOGC_WITH_RUNC })
            .current_dir("/")
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log);
        detach(&mut command);

        self.record_cni_conf_dir().context("recording containerd's CNI directory")?;
        self.record_program(&program).context("recording containerd's program")?;
        self.restore_pod_helper();
        let mut child = command.spawn().context("starting containerd")?;
        let pid = child.id();
        fs::write(self.pid_file(), format!("{pid}\n"))?;
        // Reaps containerd if it exits before this process.
        std::thread::Builder::new().name("containerd-wait".into()).stack_size(64 << 10).spawn(move || {
            if let Ok(status) = child.wait() {
                tracing::warn!(pid, %status, "containerd exited");
            }
        })?;

        self.wait_for_start().await?;
        tracing::info!(pid, socket = %self.socket().display(), "containerd started");
        Ok(())
    }

    /// Waits until the containerd that was just started answers. Fails if it exits or takes too long.
    async fn wait_for_start(&self) -> Result<()> {
        let log = self.root.join("containerd.log");
        if self.wait_for_answer(USUAL_START).await {
            return Ok(());
        }
        if self.running_pid().is_some() {
            tracing::warn!("containerd is slow to start; see {}", log.display());
        }
        if !self.wait_for_answer(LONGEST_START - USUAL_START).await {
            if let Some(cause) = last_line(&log).filter(|_| self.running_pid().is_none()) {
                bail!("containerd ended at its start: {cause}; see {}", log.display());
            }
            bail!("containerd does not answer; see {}", log.display());
        }
        Ok(())
    }

    /// Whether the running containerd was started with another program, configuration or proxy than it would be now.
    fn is_outdated(&self, pid: Pid) -> bool {
        let read = |path: PathBuf| fs::read(path).map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
        let files = (read(self.config_file()), read(self.state.join("snapshotter")));
        let ((Ok(config), Ok(snapshotter)), Ok(environment)) =
            (files, read(format!("/proc/{pid}/environ").into()))
        else {
            return false;
        };

        let wanted = self.config(self.additions.snapshotter().unwrap_or(&snapshotter));
        self.new_program(pid).is_some()
            || self.is_cni_conf_dir_replaced()
            || wanted.is_ok_and(|wanted| wanted != config)
            || proxy_differs(&environment, |name| std::env::var(name).ok())
    }

    /// Whether the CNI configuration directory has been deleted or replaced since containerd started. containerd goes
    /// on watching the old directory, and never finds the files in the new one.
    fn is_cni_conf_dir_replaced(&self) -> bool {
        fs::read_to_string(self.state.join(CNI_CONF_DIR_ID)).is_ok_and(|id| id != self.cni_conf_dir_id())
    }

    fn record_cni_conf_dir(&self) -> std::io::Result<()> {
        fs::write(self.state.join(CNI_CONF_DIR_ID), self.cni_conf_dir_id())
    }

    /// Returns a text that identifies the CNI configuration directory: its inode number and its time of creation, as
    /// file systems reuse inode numbers. The text is empty if the directory is missing.
    fn cni_conf_dir_id(&self) -> String {
        let Ok(metadata) = self.cni_conf_dir.metadata() else { return String::new() };
        let created = metadata.created().ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok());
        format!("{} {}", metadata.ino(), created.unwrap_or_default().as_nanos())
    }

    /// Starts containerd again, as it was configured, if it has died and left containers running.
    pub async fn revive(&self) -> Result<()> {
        if self.running_pid().is_some() || !self.has_shims() {
            return Ok(());
        }
        self.start().await
    }

    /// Creates containerd's sensitive directories, and closes them to other users. containerd's database has the
    /// containers' environment, secrets included, and its CRI plugin keeps their shared memory; some versions let every
    /// user read both. The rest of `state` stays open, because pods with user namespaces must traverse it.
    fn make_private(&self) -> Result<()> {
        let of_plugin = |name: &str| self.state.join("state").join(name);
        let plugins = ["io.containerd.grpc.v1.cri", "io.containerd.sandbox.controller.v1.shim"];
        for dir in plugins.map(of_plugin).iter().chain([&self.root, &super::exits::directory(&self.socket())])
        {
            atomic_file::make_private(dir).with_context(|| format!("creating {}", dir.display()))?;
        }
        Ok(())
    }

    /// Waits for at most `limit` until containerd answers. Returns false if it does not, or if its process ends first.
    async fn wait_for_answer(&self, limit: Duration) -> bool {
        let deadline = tokio::time::Instant::now() + limit;
        let mut delays = Backoff::new(Duration::from_millis(5), Duration::from_millis(100)).delays();
        while tokio::time::Instant::now() < deadline {
            if answers(&self.endpoint()).await {
                return true;
            }
            if self.running_pid().is_none() {
                return false;
            }
            tokio::time::sleep(delays.next_delay()).await;
        }
        false
    }

    /// Returns the process ID in the pid file, if that process is still a running containerd.
    pub fn running_pid(&self) -> Option<Pid> {
        let pid: i32 = fs::read_to_string(self.pid_file()).ok()?.trim().parse().ok()?;
        let name = fs::read_to_string(format!("/proc/{pid}/comm")).ok()?;
        let state = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
        let zombie = state.rsplit(')').next().is_some_and(|s| s.trim_start().starts_with('Z'));
        (name.trim() == "containerd" && !zombie).then(|| Pid::from_raw(pid))
    }

    /// Kills every pod and then stops containerd. Succeeds if it was never started.
    pub async fn stop(&self) -> Result<()> {
        if answers(&self.endpoint()).await
            && let Err(error) = super::end_pods(&self.endpoint(), |_| true).await
        {
            tracing::warn!(endpoint = %self.endpoint(), %error, "failed to list pods before stopping containerd; their containers may keep running");
        }
        if let Some(pid) = self.running_pid() {
            stop_process(pid, Duration::from_secs(10)).await;
        }

        // A shim stays behind if the creation of its sandbox failed or was cancelled, and nothing else tracks it.
        for shim in shims::of(&self.socket()) {
            let _ = kill(shim, Signal::SIGKILL);
        }
        let _ = fs::remove_file(self.pid_file());
        let _ = fs::remove_file(self.report_file());
        Ok(())
    }
}

/// Returns the last line of a log file, from its last kilobyte. `None` if the file is empty or unreadable.
fn last_line(log: &Path) -> Option<String> {
    let mut tail = [0; 1024];
    let file = fs::File::open(log).ok()?;
    let start = file.metadata().ok()?.len().saturating_sub(tail.len() as u64);
    let length = file.read_at(&mut tail, start).ok()?;
    String::from_utf8_lossy(&tail[..length]).trim_end().lines().next_back().map(str::to_owned)
}

/// Whether a CRI runtime responds at `endpoint`.
pub async fn answers(endpoint: &str) -> bool {
    let path = endpoint.strip_prefix("unix://").unwrap_or(endpoint);
    if !Path::new(path).exists() {
        return false;
    }
    Cri::new(endpoint).version().await.is_ok()
}

/// Whether this process has the capability `CAP_SYS_RESOURCE`. Without it a process cannot lower an `oom_score_adj`,
/// and containerd must not try. In a user namespace the capability is shown, but does not count.
fn has_sys_resource() -> bool {
    const CAP_SYS_RESOURCE: u64 = 24;
    if crate::host::machine::in_user_namespace() {
        return false;
    }

    fs::read_to_string("/proc/self/status")
        .ok()
        .and_then(|s| {
            let line = s.lines().find_map(|l| l.strip_prefix("CapEff:"))?.trim().to_owned();
            u64::from_str_radix(&line, 16).ok()
        })
        .is_some_and(|caps| caps >> CAP_SYS_RESOURCE & 1 == 1)
}

/// Returns the `PATH` for containerd: this process's own, and the directories where distributions put runtimes.
fn search_path() -> String {
    let own = std::env::var("PATH").unwrap_or_default();
    let mut dirs: Vec<&str> = own.split(':').filter(|d| !d.is_empty()).collect();
    for dir in search_path::SYSTEM_DIRECTORIES.into_iter().chain(runtimes::DIRECTORIES) {
        if !dirs.contains(&dir) {
            dirs.push(dir);
        }
    }
    dirs.join(":")
}

fn find_program(name: &str) -> Option<PathBuf> {
    search_path::find_in(name, search_path().split(':'))
}

/// Sends SIGTERM to a process, and SIGKILL if it has not ended after `max_wait`.
async fn stop_process(pid: Pid, max_wait: Duration) {
    let _ = kill(pid, Signal::SIGTERM);
    let deadline = tokio::time::Instant::now() + max_wait;
    while tokio::time::Instant::now() < deadline {
        let gone = kill(pid, None).is_err()
            || fs::read_to_string(format!("/proc/{pid}/stat"))
                .map_or(true, |s| s.rsplit(')').next().is_some_and(|s| s.trim_start().starts_with('Z')));
        if gone {
            return;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let _ = kill(pid, Signal::SIGKILL);
}

/// Makes `command` start in a session of its own, and with the machine's setting for transparent huge pages. Isopod's
/// allocator turns huge pages off for this process, and every container would inherit that from containerd.
fn detach(command: &mut std::process::Command) {
    // SAFETY: both system calls are async-signal-safe, and touch no memory of the parent.
    unsafe {
        command.pre_exec(|| {
            nix::unistd::setsid()?;
            Ok(nix::sys::prctl::set_thp_disable(false)?)
        });
    }
}

/// Whether the proxy variables in a NUL-separated `environment` differ from the values that `own` returns for their
/// names.
fn proxy_differs(environment: &str, own: impl Fn(&str) -> Option<String>) -> bool {
    ["HTTP_PROXY", "HTTPS_PROXY", "NO_PROXY", "http_proxy", "https_proxy", "no_proxy"].into_iter().any(
        |name| {
            let theirs =
                environment.split('\0').find_map(|entry| entry.strip_prefix(name)?.strip_prefix('='));
            theirs != own(name).as_deref()
        },
    )
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// CVE-2024-25621.
    #[test]
    fn other_users_cannot_enter_the_runtimes_data() {
        use std::os::unix::fs::PermissionsExt;
        let directory = tempfile::tempdir().unwrap();
        let containerd = crate::Config::new("n", directory.path(), directory.path().join("run")).containerd;
        containerd.make_private().unwrap();
        for path in [containerd.root, containerd.state.join("state/io.containerd.grpc.v1.cri")] {
            assert_eq!(fs::metadata(path).unwrap().permissions().mode() & 0o007, 0);
        }
    }

    /// A process that passes for containerd. It never answers, and ends with its input.
    pub(crate) fn start_silent(containerd: &Containerd) -> std::process::Child {
        containerd.make_private().unwrap();
        let program = containerd.state.join("containerd");
        std::os::unix::fs::symlink(find_program("sh").unwrap(), &program).unwrap();
        let mut child = std::process::Command::new(program).stdin(Stdio::piped()).spawn().unwrap();
        fs::write(containerd.pid_file(), child.id().to_string()).unwrap();
        while containerd.running_pid().is_none() {
            assert!(child.try_wait().unwrap().is_none());
            std::thread::yield_now();
        }
        child
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_start_is_awaited_until_the_process_ends() {
        let directory = tempfile::tempdir().unwrap();
        let containerd = crate::Config::new("n", directory.path(), directory.path().join("run")).containerd;
        let mut child = start_silent(&containerd);
        let mut start = std::pin::pin!(containerd.wait_for_start());
        let outcome = tokio::time::timeout(Duration::from_secs(240), &mut start).await;
        child.wait().unwrap();
        assert!(outcome.is_err(), "it was given up");
        let outcome = tokio::time::timeout(Duration::from_secs(1), start).await.expect("its end is noticed");
        assert!(outcome.unwrap_err().to_string().contains("containerd.log"));
    }

    #[test]
    fn containerd_does_not_inherit_that_huge_pages_are_off() {
        let status = || {
            let mut command = std::process::Command::new("grep");
            command.args(["THP_enabled", "/proc/self/status"]);
            detach(&mut command);
            String::from_utf8(command.output().unwrap().stdout).unwrap()
        };

        nix::sys::prctl::set_thp_disable(false).unwrap();
        let usual = status();
        assert!(usual.starts_with("THP_enabled:"), "{usual:?}");

        nix::sys::prctl::set_thp_disable(true).unwrap();
        assert_eq!(status(), usual);
    }

    #[test]
    fn a_changed_proxy_is_noticed() {
        let own = |name: &str| (name == "HTTPS_PROXY").then(|| "new".to_owned());
        for (environment, differs) in [
            ("A=b\0HTTPS_PROXY=new\0", false),
            ("HTTPS_PROXY=old\0", true),
            ("A=b\0", true),
            ("HTTPS_PROXY=new\0no_proxy=x\0", true),
        ] {
            assert_eq!(proxy_differs(environment, own), differs, "{environment}");
        }
    }

    #[test]
    fn a_drop_in_that_containerd_cannot_read_is_refused_before_the_start() {
        if find_program("containerd").is_none() {
            return prerequisites::missing("containerd");
        }
        let directory = tempfile::tempdir().unwrap();
        for (text, is_valid) in [("oom_score = -5", true), ("oom_score = 'low'", false)] {
            fs::write(directory.path().join("own.toml"), text).unwrap();
            let additions = Additions::read(None, Some(directory.path()), None).unwrap();
            let checked = Containerd { additions, ..crate::Config::new("n", "/d", "/r").containerd }.check();
            assert_eq!(checked.is_ok(), is_valid, "{checked:?}");
        }
    }

    #[test]
    fn a_replaced_cni_directory_is_noticed_and_a_new_file_in_it_is_not() {
        let directory = tempfile::tempdir().unwrap();
        let containerd = crate::Config::new("n", directory.path(), directory.path().join("run")).containerd;
        fs::create_dir_all(&containerd.state).unwrap();
        fs::create_dir_all(&containerd.cni_conf_dir).unwrap();
        assert!(!containerd.is_cni_conf_dir_replaced(), "older releases record nothing");

        containerd.record_cni_conf_dir().unwrap();
        fs::write(containerd.cni_conf_dir.join("a.conf"), "{}").unwrap();
        assert!(!containerd.is_cni_conf_dir_replaced());

        fs::rename(&containerd.cni_conf_dir, directory.path().join("old")).unwrap();
        fs::create_dir(&containerd.cni_conf_dir).unwrap();
        assert!(containerd.is_cni_conf_dir_replaced());
    }

    #[tokio::test]
    async fn a_failed_start_is_reported_with_containerds_cause() {
        let directory = tempfile::tempdir().unwrap();
        let containerd = crate::Config::new("n", directory.path(), directory.path().join("run")).containerd;
        let log = "earlier\n".repeat(500) + "invalid plugin config\n";
        atomic_file::replace(&containerd.root.join("containerd.log"), log.as_bytes()).unwrap();
        let error = containerd.wait_for_start().await.unwrap_err();
        assert!(error.to_string().contains("start: invalid plugin config;"), "{error}");
    }
}
