//! `isopod report`: finds the logs and settings of this machine's cluster for the crate `report`.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use host::run_dir::{self, Record};
use host::unit;
use report::{Config, Setting, Source};
use terminal::print_line;

use crate::cli::installation::{Installation, Local};
use crate::settings::{CONFIG, configuration, runtime_flags, secret_flags};

const TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, clap::Args)]
pub struct Flags {
    /// The archive to create [default: isopod-report-DATE-TIME.tar.gz]
    file: Option<PathBuf>,
}

pub async fn run(installation: &Installation, Flags { file }: Flags) -> Result<()> {
    let file = file.unwrap_or_else(|| {
        jiff::Timestamp::now().strftime("isopod-report-%Y%m%d-%H%M%S.tar.gz").to_string().into()
    });
    let missing = report::write(&config(installation)?, &file).await?;

    for line in missing {
        print_line!("not collected: {line}");
    }
    print_line!("wrote {}", file.display());
    print_line!(
        "Known secrets are removed, but names and addresses are not. Read the files before you share them."
    );
    Ok(())
}

fn config(installation: &Installation) -> Result<Config> {
    // A broken file may be the reason for the report, which lists it.
    let local = installation.readable_local()?;
    let config_file = installation.settings().value("config").map(PathBuf::from);
    let mut config = Config {
        sources: report::machine_sources(),
        settings: Vec::new(),
        credential_files: vec![runtime_flags::REGISTRIES.into()],
        kubeconfig: local.own_kubeconfig(),
        node: local.first().name.clone(),
        timeout: TIMEOUT,
    };
    add_own_commands(&mut config, local, config_file.as_ref())?;

    for machine in &local.machines {
        let name = machine.name.as_ref().filter(|_| local.plan.is_some());
        let folder = name.map_or_else(|| "logs".to_owned(), |name| format!("logs/{name}"));
        add_logs(&mut config, &folder, &machine.data_dir, machine.record.as_ref());
        add_process(&mut config, &machine.run_dir);
    }

    add_settings_file(&mut config, &local.data_dir.join(data_dir::UP_FLAGS));
    let started_with =
        config.settings.iter().find(|setting| ["config", "config-file"].contains(&setting.flag.as_str()));
    let started_with = PathBuf::from(started_with.map_or(CONFIG, |setting| setting.value.as_str()));
    add_settings_file(&mut config, config_file.as_ref().unwrap_or(&started_with));
    Ok(config)
}

/// Runs other commands of this binary as processes, which the time limit can end.
fn add_own_commands(config: &mut Config, local: &Local, config_file: Option<&PathBuf>) -> Result<()> {
    let binary = std::env::current_exe().context("find the isopod binary")?;
    let line = |words: &str, paths: &[(&str, &PathBuf)]| {
        let mut line = vec![OsString::from(&binary)];
        line.extend(words.split(' ').map(OsString::from));
        line.extend(paths.iter().flat_map(|(flag, path)| [OsString::from(flag), OsString::from(path)]));
        line
    };

    let mut paths = vec![
        ("--run-dir", &local.run_dir),
        ("--data-dir", &local.data_dir),
        ("--write-kubeconfig", &local.kubeconfig),
    ];
    paths.extend(config_file.map(|path| ("--config", path)));
    // Without probes, `why` reads no logs of containers.
    let why = line("why --no-probe --output json", &[("--kubeconfig", &config.kubeconfig)]);

    config.sources.extend([
        ("version.txt".to_owned(), Source::Command(line("version", &[]))),
        ("status.txt".to_owned(), Source::Command(line("status --verbose --without-logs", &paths))),
        ("log-level.txt".to_owned(), Source::Command(line("log-level", &paths))),
        ("why.json".to_owned(), Source::JsonCommand(why)),
    ]);
    Ok(())
}

fn add_logs(config: &mut Config, folder: &str, data_dir: &Path, record: Option<&Record>) {
    config.credential_files.extend(["token", "node-token", "server-token"].map(|name| data_dir.join(name)));
    let mut add = |name: &str, source| config.sources.push((format!("{folder}/{name}"), source));

    let log = data_dir.join("isopod.log");
    match record.and_then(|record| record.unit.as_deref()) {
        Some(unit) => add("journal.log", journal(&[unit])),
        // A service that fails early, or was stopped by `isopod down`, leaves no record.
        None if record.is_none() && Path::new("/run/systemd/system").exists() => {
            add("journal.log", journal(&[unit::SERVER, unit::AGENT]));
            if log.exists() {
                add("isopod.log", Source::File(log));
            }
        }
        None => add("isopod.log", Source::File(log)),
    }

    let rotated = data_dir.join("isopod.log.1");
    if rotated.exists() {
        add("isopod.log.1", Source::File(rotated));
    }

    match record.map(|record| record.node.as_ref()) {
        // A control plane without a node has no runtime.
        Some(None) => {}
        Some(Some(node)) if node.container_runtime_endpoint.is_some() => {
            add("runtime.log", journal(&["containerd.service", "crio.service"]))
        }
        _ => add("containerd.log", Source::File(data_dir.join("containerd/containerd.log"))),
    }
}

fn journal(units: &[&str]) -> Source {
    let command = ["journalctl", "--output=cat", "--no-pager", "--lines=20000"];
    let units = units.iter().flat_map(|unit| ["--unit", *unit]);
    Source::Command(command.into_iter().chain(units).map(OsString::from).collect())
}

fn add_settings_file(config: &mut Config, path: &Path) {
    let Ok(settings) = configuration::read(path, false) else {
        // The parser's message may quote the file.
        let reason = "cannot be read; isopod config check prints the reason";
        config.sources.push((path.display().to_string(), Source::Unavailable(reason.into())));
        config.credential_files.push(path.to_owned());
        return;
    };

    for configuration::Setting { flag, values, file } in settings {
        for value in values {
            config.settings.push(Setting { origin: file.display().to_string(), flag: flag.clone(), value });
        }
    }
}

/// Adds the flags and variables of the running server or agent.
fn add_process(config: &mut Config, directory: &Path) {
    let Some(pid) = run_dir::server(directory) else { return };

    let mut add = |origin: String, file: &str, parse: fn(&str) -> Vec<(String, String)>| match std::fs::read(
        format!("/proc/{pid}/{file}"),
    ) {
        Ok(bytes) => {
            for (flag, value) in parse(&String::from_utf8_lossy(&bytes)) {
                config.settings.push(Setting { origin: origin.clone(), flag, value });
            }
        }
        Err(error) => config.sources.push((origin, Source::Unavailable(error.to_string()))),
    };
    add(format!("command line of process {pid}"), "cmdline", flags_of_command_line);
    add(format!("environment of process {pid}"), "environ", flags_of_environment);

    // The command line hides its secrets, and the report must know them to remove them from the logs.
    let saved = run_dir::read_flags(directory, run_dir::FLAGS).unwrap_or_default();
    for (flag, values) in saved.into_iter().filter(|(flag, _)| secret_flags::is_secret(flag.as_bytes())) {
        let origin = format!("flags of process {pid}");
        config.settings.extend(values.into_iter().map(|value| Setting {
            origin: origin.clone(),
            flag: flag.clone(),
            value,
        }));
    }
}

fn flags_of_command_line(line: &str) -> Vec<(String, String)> {
    let mut words = line.split_terminator('\0').peekable();
    let mut flags = Vec::new();
    while let Some(word) = words.next() {
        let flag = match word {
            "-c" => "config",
            _ if word.starts_with("--") => &word[2..],
            _ => continue,
        };
        let (flag, value) = flag
            .split_once('=')
            .unwrap_or_else(|| (flag, words.next_if(|next| !next.starts_with('-')).unwrap_or("true")));
        flags.push((flag.to_owned(), value.to_owned()));
    }
    flags
}

fn flags_of_environment(environment: &str) -> Vec<(String, String)> {
    let is_relevant =
        |variable: &&str| ["ISOPOD_", "AWS_", "RESTIC_"].iter().any(|prefix| variable.starts_with(prefix));
    let variables =
        environment.split('\0').filter(is_relevant).filter_map(|variable| variable.split_once('='));
    variables
        .map(|(name, value)| {
            (name.trim_start_matches("ISOPOD_").to_lowercase().replace('_', "-"), value.to_owned())
        })
        .collect()
}
