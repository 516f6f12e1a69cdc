//! `isopod up` on a machine that has joined as an agent: starts or restarts the agent, or hands over to `promotion`.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
use host::{run_dir, unit};
use terminal::print_line;

use super::background::{self, Log};
use super::installation::Local;
use super::restart::FailedRestart;
use super::server::preflight;
use super::up;
use super::{promotion, restart};
use crate::settings::saved::Trial;
use crate::settings::{AgentFlags, Flags, Input, LogFlags, ServerFlags, Settings, catalogue, secret_flags};

/// The flags that an agent needs only to join. On an agent, `up` takes them as the request to become a server.
const TOKEN_FLAGS: [&str; 2] = ["token", "token-file"];

pub async fn run(local: &Local, flags: &ServerFlags, settings: &Settings, is_restart: bool) -> Result<()> {
    preflight::check_privileges(flags)?;
    if TOKEN_FLAGS.iter().any(|flag| settings.is_given(flag)) {
        return promotion::run(local, settings).await;
    }

    // Scripts repeat the path of the kubeconfig on every machine.
    let known = agent_flag_names();
    let mut given = settings.given().into_keys();
    if let Some(flag) = given.find(|flag| !known.contains(flag) && flag != "write-kubeconfig") {
        bail!("this machine is an agent, and --{flag} is a flag of servers. {}", local.how_to_promote());
    }

    if is_restart || local.first().process().is_none() {
        check_policies_can_hold(local)?;
    }

    let saved = saved_flags(local);
    let complete = with_defaults(settings, saved.clone());
    let (flags, _) = complete.complete::<ServerFlags>()?;
    match local.first().process() {
        Some(pid) if is_restart => {
            let is_unit = unit::with_main_process(pid).await.as_deref() == Some(unit::AGENT);
            ensure!(
                is_unit && flags.has_unit().await || restart::writes_to(&flags.log_file(), pid),
                "isopod up did not start the agent (process {pid}). Restart it in the way that it was started"
            );
            check(&flags, &complete).context("the agent was not restarted")?;
            replace(&flags, &complete, pid, with_defaults(&settings.without_given_flags(), saved)).await?;
            return conclude(local);
        }
        Some(pid) => {
            let new = settings.given().into_iter().filter(|(flag, values)| {
                known.contains(flag) && saved.get(flag) != Some(values) && !flag.ends_with("-dir")
            });
            let new = new.map(|(flag, _)| format!("--{flag}")).collect::<Vec<_>>().join(", ");
            ensure!(
                new.is_empty(),
                "this machine is an agent, which is running already, so nothing was changed. To give the agent {new}, \
                 add --restart. {}",
                local.how_to_promote()
            );
            print_line!("the agent is running already (process {pid})");
            background::follow_agent(&flags, pid, Log::File(0)).await?;
            return conclude(local);
        }
        None => check(&flags, &complete)?,
    }

    up::warn(complete.overridden());
    complete.remove_fallback()?;
    start(&flags, &complete).await?;
    conclude(local)
}

/// Stops the agent `pid`, and starts it with `settings`, or with the `earlier` ones if those fail.
async fn replace(flags: &ServerFlags, settings: &Settings, pid: i32, earlier: Settings) -> Result<()> {
    let last_run = run_dir::read_flags(&flags.run_dir, run_dir::FLAGS);
    stop(flags, pid).await?;

    up::warn(settings.overridden());
    settings.remove_fallback()?;
    let Err(failure) = start(flags, settings).await else { return Ok(()) };

    let attempt = FailedRestart { noun: "agent", failure, last_run, settings, earlier };
    Err(attempt.go_back(async |earlier: Settings| start(&earlier.complete()?.0, &earlier).await).await)
}

fn check(flags: &ServerFlags, settings: &Settings) -> Result<()> {
    let server = settings.value("server").context("an agent needs --server https://SERVER:6443")?;
    membership::discovery::server_url(server)?;
    node::requirements::check_node(&flags.node_config())
}

fn conclude(local: &Local) -> Result<()> {
    print_line!("");
    print_line!("This machine is an agent. Manage the cluster on a server.");
    print_line!("{}", local.how_to_promote());
    Ok(())
}

/// Fails if network policies would not hold on this agent, by the cluster's settings that it last got.
fn check_policies_can_hold(local: &Local) -> Result<()> {
    let saved = agent::Cluster::load(&local.data_dir);
    match saved.and_then(|saved| agent::published::parse_settings(&saved.settings).ok()) {
        Some(cluster) => node::requirements::policies_can_hold(&cluster),
        // The agent gets the settings when it starts, and then reports the problem itself.
        None => Ok(()),
    }
}

fn agent_flag_names() -> BTreeSet<String> {
    let flags = [catalogue::flags_of::<AgentFlags>(), catalogue::flags_of::<LogFlags>()].concat();
    let names = flags.iter().filter_map(|flag| flag.get_long()).chain(["config"]);
    names.filter(|name| !TOKEN_FLAGS.contains(name)).map(str::to_owned).collect()
}

/// The given flags that an agent has, without its token.
fn lasting(settings: &Settings) -> Flags {
    let known = agent_flag_names();
    settings.given().into_iter().filter(|(flag, _)| known.contains(flag)).collect()
}

/// The flags that a starting agent saves for `up`. Its unit brings the variables again by itself.
pub fn flags_to_save(settings: &Settings) -> Flags {
    let is_unit = unit::of_process(std::process::id() as i32).as_deref() == Some(unit::AGENT);
    let mut flags = lasting(settings);
    flags.retain(|flag, _| !flag.ends_with("-dir") && (!is_unit || settings.is_on_command_line(flag)));
    flags
}

/// The flags that the agent last started with, apart from those in files.
pub fn saved_flags(local: &Local) -> Flags {
    agent::Cluster::load(&local.data_dir).and_then(|cluster| cluster.flags).unwrap_or_default()
}

/// The settings as if the command line also had `flags`, wherever the user has given no value.
pub fn with_defaults(settings: &Settings, mut flags: Flags) -> Settings {
    flags.retain(|flag, _| !settings.is_given(flag));
    flags.extend(settings.input.command_line.clone());
    Settings::load(Input { command_line: flags, ..settings.input.clone() }, settings.reader)
}

/// Stops the agent, and disables its unit. The pods keep running.
pub async fn stop(flags: &ServerFlags, pid: i32) -> Result<()> {
    print_line!("stopping the agent (process {pid}); its pods keep running");
    background::stop_any(&flags.run_dir).await
}

/// Starts `isopod agent`, as the installed unit if there is one, and waits until its node is Ready.
pub async fn start(flags: &ServerFlags, settings: &Settings) -> Result<()> {
    let mut given = lasting(settings);
    if flags.has_unit().await {
        // An edit of the saved flags would end a fallback.
        given.retain(|_, _| settings.input.fallback.is_none());
        let trial = Trial::begin(Path::new(unit::FLAGS), &given)?;
        let pid = unit::start_agent().await?;
        print_line!("starting the agent ({}, process {pid}, log: isopod logs)", unit::AGENT);
        background::follow_agent(flags, pid, Log::Journal).await?;
        trial.confirm();
        return Ok(());
    }

    let mut command = background::own_command("agent")?;
    // An agent takes the name of its configuration file only from the variable.
    command.envs(given.remove("config").into_iter().flatten().map(|file| ("ISOPOD_CONFIG_FILE", file)));
    for (flag, directory) in [("data-dir", &flags.data_dir), ("run-dir", &flags.run_dir)] {
        given.insert(flag.to_owned(), vec![directory.display().to_string()]);
    }
    secret_flags::pass(&mut command, &given);

    let (pid, log) = background::spawn(command, flags)?;
    print_line!("starting the agent (process {pid}, log {})", flags.log_file().display());
    background::follow_agent(flags, pid, log).await
}
