//! The systemd units of the package: which one a server belongs to, and starting and stopping them.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use terminal::print_line;
use tokio::process::Command;

use crate::{DATA_DIR, RUN_DIR, on_trial};

pub const SERVER: &str = "isopod.service";
pub const AGENT: &str = "isopod-agent.service";
/// Stores the flags passed to `isopod up` for later starts of the unit.
pub const FLAGS: &str = "/etc/isopod/config.yaml.d/up.yaml";
/// A start waits for the network to be online, which by default may take two minutes.
const STARTS_WITHIN: Duration = Duration::from_secs(300);
const QUIET: Duration = Duration::from_secs(5);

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

pub(crate) fn systemd_runs() -> bool {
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

pub(crate) async fn is_shutting_down() -> bool {
    systemd_runs()
        && systemctl(&["show", "--property", "SystemState"])
            .await
            .is_ok_and(|text| text.trim() == "SystemState=stopping")
}

async fn properties(unit: &str, names: &str) -> BTreeMap<String, String> {
    parse_properties(&systemctl(&["show", unit, "--property", names]).await.unwrap_or_default())
}

fn parse_properties(text: &str) -> BTreeMap<String, String> {
    text.lines().filter_map(|line| line.split_once('=')).map(|(k, v)| (k.to_owned(), v.to_owned())).collect()
}

/// Whether the installed unit runs this program for the cluster in these directories.
pub async fn serves(data_dir: &Path, run_dir: &Path) -> bool {
    if data_dir != Path::new(DATA_DIR) || run_dir != Path::new(RUN_DIR) || !systemd_runs() {
        return false;
    }
    let unit = properties(SERVER, "ExecStart,Environment").await;
    std::env::current_exe().is_ok_and(|this| is_unit_of(&unit, &this))
}

/// A unit that tries another release still belongs to the installed program.
fn is_unit_of(unit: &BTreeMap<String, String>, this: &Path) -> bool {
    let value = |name: &str| unit.get(name).map_or("", String::as_str);
    let is_on_trial = value("Environment").contains(&format!("{}=", on_trial::VARIABLE));

    let program = program(value("ExecStart")).and_then(|program| program.canonicalize().ok());
    is_on_trial || program.is_some_and(|program| program == this)
}

/// Extracts the program from a value such as `{ path=/usr/bin/isopod ; argv[]=/usr/bin/isopod server ; … }`.
fn program(command: &str) -> Option<PathBuf> {
    Some(command.split_once("path=")?.1.split(" ;").next()?.into())
}

/// Enables and starts the unit. Returns the server's PID.
pub async fn start() -> Result<i32> {
    enable_and_start(SERVER).await
}

/// Enables and starts the agent's unit. Returns the agent's PID.
pub async fn start_agent() -> Result<i32> {
    enable_and_start(AGENT).await
}

async fn enable_and_start(unit: &str) -> Result<i32> {
    systemctl(&["daemon-reload"]).await?;
    systemctl(&["enable", "--quiet", unit]).await?;
    // systemd does not sync the link that starts the unit at boot.
    let units = std::fs::File::open("/etc/systemd/system");
    let synced = units.and_then(|units| Ok(nix::unistd::syncfs(units)?));
    synced.context("sync /etc/systemd/system")?;
    systemctl(&["start", "--no-block", unit]).await?;

    let began = Instant::now();
    let mut has_explained = false;
    while began.elapsed() < STARTS_WITHIN {
        match Start::of(&properties(unit, "MainPID,ActiveState,SubState,Job").await) {
            Start::Running(pid) => return Ok(pid),
            Start::Failed => {
                let log = log_tail().await;
                // Otherwise systemd would keep restarting it.
                stop(Path::new(RUN_DIR), None).await?;
                bail!("systemd failed to start {unit}:\n{log}");
            }
            Start::Waiting if !has_explained && began.elapsed() > QUIET => {
                print_line!(
                    "waiting for systemd to start {unit}; systemctl list-jobs shows what comes first"
                );
                has_explained = true;
            }
            Start::Waiting => tokio::time::sleep(Duration::from_millis(100)).await,
        }
    }

    // The caller takes its flags back, and the server must not start later without them.
    systemctl(&["disable", "--quiet", "--now", unit]).await?;
    bail!(
        "systemd has not begun to run {unit} after {} s, so the start was cancelled. See systemctl list-jobs",
        STARTS_WITHIN.as_secs()
    )
}

/// Stops the server's unit, and leaves it enabled.
pub async fn stop_for_restart() -> Result<()> {
    systemctl(&["stop", SERVER]).await.map(drop)
}

/// How far systemd has come with a start.
#[derive(Debug, PartialEq, Eq)]
enum Start {
    Waiting,
    Running(i32),
    Failed,
}

impl Start {
    fn of(properties: &BTreeMap<String, String>) -> Start {
        let value = |name: &str| properties.get(name).map_or("", String::as_str);
        // Until a queued job runs, the unit keeps the state of its last run.
        let has_job = !matches!(value("Job"), "" | "0");
        let has_ended =
            matches!(value("ActiveState"), "failed" | "inactive") || value("SubState") == "auto-restart";

        match value("MainPID").parse() {
            Ok(pid @ 1..) => Start::Running(pid),
            _ if has_ended && !has_job => Start::Failed,
            _ => Start::Waiting,
        }
    }
}

/// The last lines that the units of the server and the agent logged.
pub async fn log_tail() -> String {
    let output = Command::new("journalctl")
        .args(["-u", SERVER, "-u", AGENT, "-n", "15", "-o", "cat", "--no-pager"])
        .output()
        .await;
    output.map(|output| String::from_utf8_lossy(&output.stdout).into_owned()).unwrap_or_default()
}

/// The error with which the unit's process has last exited, if that was within two minutes.
pub async fn recent_error(unit: &str) -> Option<String> {
    let filter =
        [&format!("_SYSTEMD_UNIT={unit}"), "--since=-2min", "--lines=200", "--output=json", "--no-pager"];
    let output = Command::new("journalctl").args(filter).output().await.ok()?;
    last_error(&String::from_utf8_lossy(&output.stdout))
}

/// Finds the latest error in the journal's JSON. Warnings begin with the program's name too, but no process ends with one.
fn last_error(journal: &str) -> Option<String> {
    let mut processes = BTreeSet::new();
    let entries =
        journal.lines().rev().filter_map(|line| serde_json::from_str::<serde_json::Value>(line).ok());
    let mut last_lines = entries.filter(|entry| processes.insert(entry["_PID"].to_string()));
    last_lines.find_map(|entry| Some(entry["MESSAGE"].as_str()?.strip_prefix("isopod: ")?.to_owned()))
}

/// The service that has started this process, and would start it again.
pub async fn with_main_process(pid: i32) -> Option<String> {
    let unit = of_process(pid).filter(|_| systemd_runs())?;
    (properties(&unit, "MainPID").await.get("MainPID") == Some(&pid.to_string())).then_some(unit)
}

/// Stops and disables the units that run a server with this run directory. If only the process were killed, systemd
/// would restart it.
pub async fn stop(run_dir: &Path, server: Option<i32>) -> Result<()> {
    if !systemd_runs() {
        return Ok(());
    }
    let mut units = Vec::new();
    if let Some(pid) = server {
        units.extend(with_main_process(pid).await);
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
    fn the_error_of_the_last_start_is_found_among_the_lines_of_the_next() {
        let lines = [
            (1, "isopod: old"),
            (2, "isopod: it has moved"),
            (3, "isopod: unknown flag"),
            (3, "INFO started"),
        ];
        let journal =
            lines.map(|(pid, message)| serde_json::json!({"_PID": pid, "MESSAGE": message}).to_string());

        assert_eq!(last_error(&journal.join("\n")).as_deref(), Some("it has moved"));
        assert_eq!(last_error(&journal[2..].join("\n")), None);
    }

    #[test]
    fn the_program_of_a_unit_is_read() {
        let command = "{ path=/usr/bin/isopod ; argv[]=/usr/bin/isopod server ; ignore_errors=no }";
        assert_eq!(program(command), Some("/usr/bin/isopod".into()));
        assert_eq!(program(""), None);
    }

    #[test]
    fn a_unit_that_runs_another_program_is_ours_only_during_a_trial() {
        let this = std::env::current_exe().unwrap();
        for (program, variables, want) in [
            (this.as_path(), "", true),
            (Path::new("/bin/sh"), "A=b", false),
            (Path::new("/bin/sh"), "A=b ISOPOD_ON_TRIAL=0.4.0", true),
        ] {
            let shown = format!("ExecStart={{ path={} ; }}\nEnvironment={variables}", program.display());
            assert_eq!(is_unit_of(&parse_properties(&shown), &this), want, "{shown}");
        }
    }

    #[test]
    fn a_unit_without_a_process_has_failed_only_if_systemd_says_so() {
        for (shown, want) in [
            ("MainPID=7 ActiveState=activating SubState=start Job=3", Start::Running(7)),
            ("MainPID=0 ActiveState=inactive SubState=dead Job=3", Start::Waiting),
            ("MainPID=0 ActiveState=failed SubState=failed Job=3", Start::Waiting),
            ("MainPID=0 ActiveState=activating SubState=start-pre Job=3", Start::Waiting),
            ("MainPID=0 ActiveState=activating SubState=auto-restart Job=", Start::Failed),
            ("MainPID=0 ActiveState=failed SubState=failed Job=", Start::Failed),
            ("MainPID=0 ActiveState=inactive SubState=dead Job=", Start::Failed),
            ("", Start::Waiting),
        ] {
            assert_eq!(Start::of(&parse_properties(&shown.replace(' ', "\n"))), want, "{shown}");
        }
    }
}
