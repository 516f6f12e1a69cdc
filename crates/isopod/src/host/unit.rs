//! The systemd units of the package: which one a server belongs to, and starting and stopping them.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use tokio::process::Command;

use crate::host::output::print_line;
use crate::settings::{DATA_DIR, RUN_DIR, ServerFlags};

pub const SERVER: &str = "isopod.service";
pub const AGENT: &str = "isopod-agent.service";
/// Stores the flags passed to `isopod up` for later starts of the unit.
pub const FLAGS: &str = "/etc/isopod/config.yaml.d/up.yaml";

/// The service that a process belongs to, by its control group.
pub fn of_process(pid: i32) -> Option<String> {
    service(&std::fs::read_to_string(format!("/proc/{pid}/cgroup")).ok()?)
}

fn service(cgroups: &str) -> Option<String> {
    // Version 2, or systemd's own hierarchy beside those of version 1.
    let paths = cgroups
        .lines()
        .filter_map(|line| line.strip_prefix("0::").or(line.split_once(":name=systemd:").map(|l| l.1)));
    let mut names = paths.filter_map(|path| path.rsplit('/').next());
    names.find(|name| name.ends_with(".service")).map(str::to_owned)
}

fn systemd_runs() -> bool {
    Path::new("/run/systemd/system").exists() && nix::unistd::geteuid().is_root()
}

async fn systemctl(arguments: &[&str]) -> Result<String> {
    let output = Command::new("systemctl")
        .args(arguments)
        .stdin(Stdio::null())
        .output()
        .await
        .context("run systemctl")?;
    if !output.status.success() {
        bail!("systemctl {}: {}", arguments.join(" "), String::from_utf8_lossy(&output.stderr).trim());
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

async fn properties(unit: &str, names: &str) -> BTreeMap<String, String> {
    let text = systemctl(&["show", unit, "--property", names]).await.unwrap_or_default();
    text.lines().filter_map(|line| line.split_once('=')).map(|(k, v)| (k.to_owned(), v.to_owned())).collect()
}

/// Whether the installed unit runs this program for the cluster that the flags address.
pub async fn serves(flags: &ServerFlags) -> bool {
    let places =
        (flags.data_dir.as_path(), flags.run_dir.as_path()) == (Path::new(DATA_DIR), Path::new(RUN_DIR));
    if !places || flags.config.is_some() || !systemd_runs() {
        return false;
    }
    let command = properties(SERVER, "ExecStart").await.remove("ExecStart").unwrap_or_default();
    let this = std::env::current_exe().ok();
    program(&command)
        .is_some_and(|program| this.is_some_and(|this| program.canonicalize().is_ok_and(|p| p == this)))
}

/// Extracts the program from a value such as `{ path=/usr/bin/isopod ; argv[]=/usr/bin/isopod server ; … }`.
fn program(command: &str) -> Option<PathBuf> {
    Some(command.split_once("path=")?.1.split(" ;").next()?.into())
}

/// Enables and starts the unit. Returns the server's PID.
pub async fn start() -> Result<i32> {
    systemctl(&["daemon-reload"]).await?;
    systemctl(&["enable", "--quiet", SERVER]).await?;
    // systemd does not sync the link that starts the unit at boot.
    kubelet::files::sync_file_system("/etc/systemd/system".into()).await?;
    systemctl(&["start", "--no-block", SERVER]).await?;
    for _ in 0..100 {
        let pid = properties(SERVER, "MainPID")
            .await
            .remove("MainPID")
            .and_then(|pid| pid.parse().ok())
            .unwrap_or(0);
        if pid > 0 {
            return Ok(pid);
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    bail!("systemd failed to start {SERVER}; see systemctl status {SERVER}")
}

/// Flags that a file holds so that the unit can start with them. They are taken out again unless they are confirmed:
/// those that a server refused must not spoil the next attempt.
pub struct Trial {
    file: PathBuf,
    earlier: Option<String>,
    is_settled: bool,
}

impl Trial {
    pub fn begin(file: &Path, given: &BTreeMap<String, Vec<String>>) -> Result<Trial> {
        let earlier = pki::files::read(file)?;
        keep_flags(file, given)?;
        Ok(Trial { file: file.to_owned(), earlier, is_settled: given.is_empty() })
    }

    pub fn confirm(mut self) {
        self.is_settled = true;
    }
}

impl Drop for Trial {
    fn drop(&mut self) {
        if self.is_settled {
            return;
        }
        let restored = match &self.earlier {
            Some(text) => pki::write_private(&self.file, text),
            None => std::fs::remove_file(&self.file).map_err(Into::into),
        };
        match restored {
            Ok(()) => print_line!("took the flags out of {} again", self.file.display()),
            Err(error) => eprintln!(
                "isopod: failed to restore the previous flags in {}: {error:#}",
                self.file.display()
            ),
        }
    }
}

/// Adds flags to those that a file holds.
pub fn keep_flags(file: &Path, given: &BTreeMap<String, Vec<String>>) -> Result<()> {
    if given.is_empty() {
        return Ok(());
    }
    let old = if file.exists() { crate::settings::configuration::read(file, true)? } else { Vec::new() };
    let mut flags: BTreeMap<String, Vec<String>> =
        old.into_iter().map(|setting| (setting.flag, setting.values)).collect();
    // An empty list also clears the value of an earlier file.
    let replaced = given.keys().filter_map(|flag| crate::settings::configuration::alternative(flag));
    flags.extend(replaced.map(|flag| (flag.to_owned(), Vec::new())));
    flags.extend(given.clone());
    let mut text =
        "# Flags that isopod up was given. It adds to them; edit or delete this file to change that.\n"
            .to_owned();
    for (flag, values) in flags {
        // JSON is YAML; as text, no value is read as a number or a date.
        text += &format!("{flag}: {}\n", serde_json::to_string(&values)?);
    }
    if let Some(directory) = file.parent() {
        std::fs::create_dir_all(directory).with_context(|| format!("create {}", directory.display()))?;
    }
    pki::write_private(file, &text)?;
    print_line!("saved the flags in {}", file.display());
    Ok(())
}

/// The last lines that the unit logged.
pub async fn log_tail() -> String {
    let output =
        Command::new("journalctl").args(["-u", SERVER, "-n", "15", "-o", "cat", "--no-pager"]).output().await;
    output.map(|output| String::from_utf8_lossy(&output.stdout).into_owned()).unwrap_or_default()
}

/// Stops and disables the units that run a server with this run directory. If only the process were killed, systemd
/// would restart it.
pub async fn stop(run_dir: &Path, server: Option<i32>) -> Result<()> {
    if !systemd_runs() {
        return Ok(());
    }
    let mut units = Vec::new();
    if let Some(unit) = server.and_then(of_process)
        && properties(&unit, "MainPID").await.get("MainPID").and_then(|pid| pid.parse().ok()) == server
    {
        units.push(unit);
    }
    if run_dir == Path::new(RUN_DIR) {
        // A unit that is waiting to restart has no process.
        units.extend([SERVER, AGENT].map(str::to_owned));
    }
    units.sort();
    units.dedup();
    for unit in units {
        let state = properties(&unit, "ActiveState,UnitFileState").await;
        let is = |name: &str, values: &[&str]| {
            state.get(name).is_some_and(|value| values.contains(&value.as_str()))
        };
        if is("ActiveState", &["active", "activating", "reloading", "deactivating"]) {
            print_line!("stopping {unit}");
            systemctl(&["stop", &unit]).await?;
        }
        if is("UnitFileState", &["enabled"]) {
            systemctl(&["disable", "--quiet", &unit]).await?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_unit_is_derived_from_the_cgroup() {
        for (cgroups, want) in [
            ("0::/system.slice/isopod.service\n", Some("isopod.service")),
            ("5:cpu:/\n1:name=systemd:/system.slice/isopod.service\n0::/\n", Some("isopod.service")),
            ("0::/user.slice/user-0.slice/session-1.scope\n", None),
            ("0::/\n", None),
            ("", None),
        ] {
            assert_eq!(service(cgroups).as_deref(), want, "{cgroups}");
        }
    }

    #[test]
    fn the_program_of_a_unit_is_read() {
        let command = "{ path=/usr/bin/isopod ; argv[]=/usr/bin/isopod server ; ignore_errors=no }";
        assert_eq!(program(command), Some("/usr/bin/isopod".into()));
        assert_eq!(program(""), None);
    }

    #[test]
    fn flags_are_kept_and_added_to() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("config.yaml.d/up.yaml");
        let flags = |pairs: &[(&str, &str)]| -> BTreeMap<String, Vec<String>> {
            pairs.iter().map(|(flag, value)| ((*flag).to_owned(), vec![(*value).to_owned()])).collect()
        };
        keep_flags(&file, &BTreeMap::new()).unwrap();
        assert!(!file.exists());
        keep_flags(&file, &flags(&[("node-name", "a"), ("write-kubeconfig-mode", "0644")])).unwrap();
        keep_flags(&file, &flags(&[("node-name", "b")])).unwrap();
        let settings = crate::settings::configuration::read(&file, true).unwrap();
        let kept: BTreeMap<_, _> = settings.into_iter().map(|s| (s.flag, s.values)).collect();
        assert_eq!(kept, flags(&[("node-name", "b"), ("write-kubeconfig-mode", "0644")]));
    }

    #[test]
    fn flags_that_no_server_started_with_are_taken_out_again() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("up.yaml");
        let begin =
            |flag: &str| Trial::begin(&file, &[(flag.to_owned(), vec!["a".to_owned()])].into()).unwrap();
        let text = || std::fs::read_to_string(&file).unwrap();
        drop(begin("disable"));
        assert!(!file.exists());
        begin("node-name").confirm();
        let (accepted, refused) = (text(), begin("disable"));
        assert!(accepted.contains("node-name") && text().contains("disable"));
        drop(refused);
        assert_eq!(text(), accepted);
    }
}
