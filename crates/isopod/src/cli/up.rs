//! `isopod up`: starts a server in the background and returns when its node can run a pod that reaches a Service.

use std::collections::{BTreeMap, VecDeque};
use std::fs::OpenOptions;
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use host::run_dir::{self, Progress, Record};
use host::{process, unit};
use k8s_openapi::api::core::v1::Node;
use node::readiness::{client_of, is_ready};
use terminal::{command, print_line, shell_word};

use crate::cli::down::SERVER_ENDS_WITHIN;
use crate::cli::installation::{Installation, Local, is_under_sudo};
use crate::cli::{kubectl_version, node_check, rehearsal, status};
use crate::settings::catalogue::Catalogue;
use crate::settings::saved::{Trial, keep_flags, keep_flags_quietly};
use crate::settings::{Flags, Input, Part, ServerFlags, Settings, secret_flags};

/// How long `up` waits for a server or an agent to start, or to restart.
const READY_WITHIN: Duration = Duration::from_secs(120);
/// How long `up` waits for its test pod to reach a Service.
const SERVICE_WITHIN: Duration = Duration::from_secs(30);
/// How long startup may show no progress before `up` prints the latest warning, which may explain the delay.
const SHOW_WARNING_AFTER: Duration = Duration::from_secs(3);
/// How long `up` waits for this server's edits of the shared settings to reach the other servers. This is longer than a
/// crashed server can delay such a change.
const SHARED_WITHIN: Duration = Duration::from_secs(20);

/// Runs `isopod up` for a server: starts `isopod server` as the installed systemd unit if there is one, otherwise as a
/// background process, and waits until it works. A server that runs already is only awaited. With `--nodes`, starts a
/// cluster of several nodes on this machine instead.
pub async fn run(flags: &ServerFlags, settings: &Settings) -> Result<()> {
    let given = &settings.given();
    let local = Installation::to_start(settings)?;
    let plan = local.plan.clone();
    if local.first().process().is_none() || plan.is_some() {
        super::server::preflight::check_privileges(flags)?;
        check_policies_can_hold(flags)?;
    }

    let has_unit = plan.is_none() && flags.nodes.is_none() && flags.has_unit().await;
    if local.first().process().is_some() {
        refuse_new_settings(settings, &local.first().run_dir, plan.is_some())?;
    }
    if !has_unit {
        warn(settings.overridden());
    }

    if flags.nodes.is_some() || plan.is_some() {
        if let Some(flag) =
            ["node-ip", "advertise-address"].iter().find(|flag| settings.is_on_command_line(flag))
        {
            bail!("--nodes gives each node its own address: omit --{flag}");
        }
        let config = local_cluster::Config {
            nodes: flags.nodes,
            node: flags.node_config(),
            has_node: !flags.disable_agent,
            has_controller_manager: !flags.control_plane.disable_controller_manager,
            awaits_ready: nodes_become_ready(flags),
            kubeconfig: flags.write_kubeconfig.clone(),
            api_port: flags.https_listen_port,
            publish: flags.publish.clone(),
            pass_flags: secret_flags::pass,
        };

        let nodes = local_cluster::up(&config, plan, given).await?;
        let not_running = node_check::pods::not_running(&client_of(&config.kubeconfig).await?, &nodes).await;
        keep_flags(&flags.data_dir.join(data_dir::UP_FLAGS), &lasting(given))?;
        warn(settings.lost_at_next_start(&lasting(given)));
        return conclude(flags, settings, not_running).await;
    }

    if flags.publish.iter().any(|port| port.0.is_some()) {
        terminal::note!(
            "isopod: warning: --publish has no effect without --nodes: a single node uses the host's ports directly"
        );
    }

    if let Some(pid) = run_dir::server(&flags.run_dir) {
        print_line!("isopod is running already (process {pid})");
        if has_unit {
            warn_about_unit(settings);
        }
        if Progress::read(&flags.run_dir).is_some_and(|progress| progress.pid == pid) {
            follow(flags, pid, Log::File(0)).await?;
        }
        return wait_for_running_server(flags, settings, pid).await;
    }

    settings.remove_fallback()?;
    start_server(flags, settings, KeepFlags::IfRunning).await?;
    check_started(flags, settings).await
}

/// When the given flags are saved for later starts.
#[derive(Clone, Copy, PartialEq)]
pub enum KeepFlags {
    /// Also for a server that is not ready in time, and is left running.
    IfRunning,
    IfReady,
}

/// Starts a server where none runs, and waits until it is ready.
pub async fn start_server(flags: &ServerFlags, settings: &Settings, keep: KeepFlags) -> Result<()> {
    let given = &settings.given();
    check_given(flags, given)?;
    membership::life::resume(&flags.data_dir)?;
    super::server::preflight::check(flags)?;
    // If another Isopod node has the ports, the server says so itself.
    if !flags.disable_agent && host::node_lock::take()?.is_some() {
        node::requirements::kubelet_ports_are_free(&flags.node_config())?;
    }
    if !flags.disable_agent {
        warn(node::requirements::warnings(&flags.node_config()));
    }

    settings.remember_protections()?;
    let keeps_flags = |pid, outcome: &Result<()>| {
        has_started(&flags.run_dir, pid) && (outcome.is_ok() || keep == KeepFlags::IfRunning)
    };
    if flags.has_unit().await {
        let trial = Trial::begin(Path::new(unit::FLAGS), &saved_for_unit(settings))?;
        warn_about_unit(settings);
        let pid = unit::start().await?;
        print_line!("starting isopod ({}, process {pid}, log: isopod logs)", unit::SERVER);
        let outcome = follow(flags, pid, Log::Journal).await;
        if keeps_flags(pid, &outcome) {
            trial.confirm();
            save_flags(flags, BTreeMap::new())?;
        } else if !process::alive(pid) {
            // Otherwise systemd would keep restarting it.
            unit::stop(&flags.run_dir, None).await?;
        }
        return outcome;
    }

    // The server starts in the current directory, to which the relative paths among its flags refer.
    let mut command = own_command("server")?;
    secret_flags::pass(&mut command, given);
    let (pid, log) = spawn(command, flags)?;
    print_line!("starting isopod (process {pid}, log {})", flags.log_file().display());
    let outcome = follow(flags, pid, log).await;
    // Flags that a server did not start with must not spoil the next attempt.
    if keeps_flags(pid, &outcome) {
        save_flags(flags, lasting(given))?;
        warn(settings.lost_at_next_start(&lasting(given)));
    }
    outcome
}

/// Checks that a server that [`start_server`] has started works, and prints how to reach it.
pub async fn check_started(flags: &ServerFlags, settings: &Settings) -> Result<()> {
    finish(&with_cluster_flags(flags, settings)?, settings).await
}

/// The flags to add to the unit's saved ones. A fallback adds none, because an edit of that file would end it.
fn saved_for_unit(settings: &Settings) -> BTreeMap<String, Vec<String>> {
    if settings.input.fallback.is_some() { BTreeMap::new() } else { settings.given() }
}

/// This program with a subcommand. It inherits no flag's variable, so it has only the flags that are passed to it.
pub fn own_command(subcommand: &str) -> Result<Command> {
    let mut command = Command::new(std::env::current_exe().context("find the isopod executable")?);
    for variable in Catalogue::new().variables() {
        command.env_remove(variable);
    }
    command.arg(subcommand);
    Ok(command)
}

/// Checks the flags that the user has `given` to `isopod up`, before they are saved for later starts. Refuses
/// `--cluster-reset`, and an unusable backup configuration if any backup flag is among them.
pub fn check_given(flags: &ServerFlags, given: &BTreeMap<String, Vec<String>>) -> Result<()> {
    if flags.cluster_reset {
        // The unit would keep the flag, and never start again.
        bail!(
            "--cluster-reset does not start a server. Run isopod server --cluster-reset, and then isopod up"
        );
    }
    if given.keys().any(|flag| flag.starts_with("backup-")) {
        // The backup flags are checked only when they are given: a lost password file must not keep a cluster down.
        backup::check(&super::server::backup_config(flags)?)?;
    }
    Ok(())
}

/// Returns `flags` with the cluster-wide flags that the started server has taken from its cluster.
fn with_cluster_flags(flags: &ServerFlags, settings: &Settings) -> Result<ServerFlags> {
    if !flags.may_have_others() {
        return Ok(flags.clone());
    }
    Ok(settings.reload().with_last_cluster_flags().typed()?.0)
}

/// Fails if network policies would not hold on this server's node.
pub fn check_policies_can_hold(flags: &ServerFlags) -> Result<()> {
    if flags.disable_agent {
        return Ok(());
    }
    node::requirements::policies_can_hold(&flags.node_config().cluster)
}

/// Waits until this server's edits of the settings that all servers share (such as those for backups) have reached the
/// other servers, and until the servers that restart for them are back. Then prints the state of the settings. After a
/// timeout, the output says that the edits have not arrived.
async fn print_shared_settings(data_dir: &Path) {
    let published = async {
        while cluster_settings::Report::read(data_dir).is_pending {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    let _ = tokio::time::timeout(SHARED_WITHIN, published).await;

    // The user may restart another server next, which must not coincide with these restarts.
    for name in cluster_settings::Report::read(data_dir).restarting {
        print_line!("waiting for server {name} to restart with the new flags");
        let restarted = async {
            while cluster_settings::Report::read(data_dir).restarting.contains(&name) {
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        };
        let _ = tokio::time::timeout(READY_WITHIN, restarted).await;
    }

    for line in cluster_settings::Report::read(data_dir).lines() {
        print_line!("settings    {line}");
    }
}

/// Prints each warning to standard error.
pub fn warn(warnings: impl IntoIterator<Item = String>) {
    for warning in warnings {
        terminal::note!("isopod: warning: {warning}");
    }
}

/// Warns of the settings whose value another source (a flag, a variable or a file) overrides, as the systemd unit's
/// server will see them. That server gets the saved flags and the unit's variables, and nothing directly from this
/// process.
fn warn_about_unit(settings: &Settings) {
    match Settings::load(Input::default(), settings.reader).with_unit() {
        Ok(of_unit) => warn(of_unit.overridden()),
        Err(error) => {
            warn([format!("cannot tell whether the unit's variables override a setting: {error:#}")])
        }
    }
}

/// Fails if the running server lacks some of these settings, since it reads no new ones. `has_nodes` is true for a
/// cluster of `--nodes`.
fn refuse_new_settings(settings: &Settings, run_dir: &Path, has_nodes: bool) -> Result<()> {
    let settings = &settings.with_unit()?;
    let running = run_dir::read_flags(run_dir, run_dir::FLAGS);
    let mut new = new_flags(settings, &running.clone().unwrap_or_default())?;

    // The server of `--nodes` has further flags, so it is compared by the `up` that runs on its own machine.
    if !has_nodes && running.is_some_and(|running| !settings.are_those_of(&running)) {
        let edited = run_dir::started(run_dir).map(|time| settings.edited_since(time)).unwrap_or_default();
        let edited = edited.iter().filter(|file| *file != Path::new(unit::FLAGS));
        new.extend(edited.map(|file| format!("the edit of {}", file.display())));
    }

    let remedy = match has_nodes {
        true => "run isopod down, with the same --name or directories, and repeat this command",
        false => "repeat this command with --restart",
    };
    ensure!(
        new.is_empty(),
        "the server is running already, so nothing was changed. To apply {}, {remedy}",
        new.join(", ")
    );
    Ok(())
}

/// The given flags, as `--name`, whose values are neither those of the `running` server nor what a start without them
/// would have. The flags that are never saved do not count.
fn new_flags(settings: &Settings, running: &Flags) -> Result<Vec<String>> {
    let without = settings.without_given_flags();
    let (_, with_defaults) = settings.typed::<ServerFlags>()?;
    let without_with_defaults = without.typed::<ServerFlags>().map(|(_, values)| values).unwrap_or_default();

    let mut new = Vec::new();
    for (flag, values) in lasting(&settings.given()) {
        let is_unchanged = running.get(&flag) == Some(&values)
            || without.values(&flag) == values
            || with_defaults.get(&flag).is_some_and(|value| without_with_defaults.get(&flag) == Some(value));
        let is_same_file =
            flag == "config" && (without.has_read(Path::new(&values[0])) || settings.are_those_of(running));
        // Ports are published on the host, without the server.
        if !is_unchanged && !is_same_file && flag != "publish" {
            new.push(format!("--{flag}"));
        }
    }
    Ok(new)
}

/// Whether the server runs and has not refused its flags.
fn has_started(run_dir: &Path, pid: i32) -> bool {
    process::alive(pid) && Progress::read(run_dir).is_none_or(|progress| progress.refusal.is_none())
}

/// Saves the flags `kept` and the node's name in the data directory, for later starts. Volumes and pods are bound to
/// the node's name, so it must outlast a change of the host name.
fn save_flags(flags: &ServerFlags, kept: BTreeMap<String, Vec<String>>) -> Result<()> {
    let file = flags.data_dir.join(data_dir::UP_FLAGS);
    keep_flags(&file, &kept)?;
    keep_flags_quietly(&file, &[("node-name".to_owned(), vec![flags.node_name()?])].into())
}

/// Returns the `given` flags that are saved for later starts. Leaves out the flags that locate the data directory, act
/// only once, or are secrets.
fn lasting(given: &BTreeMap<String, Vec<String>>) -> BTreeMap<String, Vec<String>> {
    const NOT_SAVED: [&str; 7] =
        ["name", "data-dir", "run-dir", "nodes", "cluster-reset", "token", "token-file"];
    given.clone().into_iter().filter(|(flag, _)| !NOT_SAVED.contains(&flag.as_str())).collect()
}

/// Starts `command`, a server or an agent, in the background with its output appended to the log file. Returns its PID,
/// and the offset in that file at which its output begins.
pub fn spawn(mut command: Command, flags: &ServerFlags) -> Result<(i32, Log)> {
    let log_path = flags.log_file();
    std::fs::create_dir_all(&flags.data_dir)
        .with_context(|| format!("create {}", flags.data_dir.display()))?;
    let log = OpenOptions::new()
        .create(true)
        .append(true)
        .mode(0o600)
        .open(&log_path)
        .with_context(|| format!("open {}", log_path.display()))?;
    let log_begins = log.metadata()?.len();

    command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
    // SAFETY: setsid is async-signal-safe and touches nothing of the parent's.
    unsafe {
        command.pre_exec(|| nix::unistd::setsid().map(drop).map_err(std::io::Error::from));
    }
    let child = command.spawn().context("start isopod in the background")?;
    Ok((child.id() as i32, Log::File(log_begins)))
}

/// Stops whatever runs with this run directory or is about to, and disables its unit. The pods keep running.
pub async fn stop_any(run_dir: &Path) -> Result<()> {
    unit::stop(run_dir, run_dir::server(run_dir)).await?;
    match run_dir::server(run_dir) {
        Some(pid) => process::end(pid, SERVER_ENDS_WITHIN, || run_dir::server(run_dir) == Some(pid)).await,
        None => Ok(()),
    }
}

/// Where a server or an agent logs to.
pub enum Log {
    /// systemd's journal.
    Journal,
    /// The log file, from this byte offset on.
    File(u64),
}

/// Prints the startup progress of the server `pid` until startup completes.
async fn follow(flags: &ServerFlags, pid: i32, log: Log) -> Result<()> {
    follow_process("server", flags, pid, log).await
}

/// Prints the startup progress of the agent `pid` until startup completes.
pub async fn follow_agent(flags: &ServerFlags, pid: i32, log: Log) -> Result<()> {
    follow_process("agent", flags, pid, log).await
}

/// Prints the startup progress of the process `pid` until it is ready. Fails if the process refuses its flags, exits or
/// takes too long. `noun` is "server" or "agent", for messages.
async fn follow_process(noun: &str, flags: &ServerFlags, pid: i32, log: Log) -> Result<()> {
    let began = Instant::now();
    let (mut steps, mut shown, mut quiet_since) = (0, None, began);
    loop {
        // Checked first, so that progress written just before the server exited is not missed.
        let alive = process::alive(pid);
        let progress =
            Progress::read(&flags.run_dir).filter(|progress| progress.pid == pid).unwrap_or_default();
        for step in progress.steps.iter().skip(steps) {
            print_line!("  {:>6.2} s  {}", step.seconds, step.what);
            quiet_since = Instant::now();
        }
        steps = progress.steps.len().max(steps);

        if progress.ready {
            return Ok(());
        }
        if let Some(why) = progress.refusal {
            bail!("{why}");
        }
        if !alive {
            let last = match log {
                Log::Journal => unit::log_tail().await,
                Log::File(begins) => log_tail(&flags.log_file(), begins),
            };
            bail!("the {noun} exited during startup:\n{last}");
        }

        if progress.warning.is_some()
            && progress.warning != shown
            && quiet_since.elapsed() > SHOW_WARNING_AFTER
        {
            print_line!(
                "  {:>6.2} s  {}",
                began.elapsed().as_secs_f64(),
                progress.warning.as_deref().unwrap_or_default()
            );
            shown = progress.warning;
            quiet_since = Instant::now();
        }
        if began.elapsed() > READY_WITHIN {
            bail!(not_ready(noun, shown.as_deref().unwrap_or("none")));
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// The error message for a start that has timed out, with advice that depends on the latest `warning`.
fn not_ready(noun: &str, warning: &str) -> String {
    // A damaged value is noticed only when it is read, which is after the store has opened.
    let next = match warning.contains(&storage::Error::Corrupt(String::new()).to_string()) {
        true => "If another server is intact, run isopod server rejoin; otherwise restore a snapshot",
        false => "See isopod logs",
    };
    let seconds = READY_WITHIN.as_secs();
    format!("not ready after {seconds} s; the {noun} is still running. Its latest warning: {warning}. {next}")
}

/// Waits until the already running server `pid` answers and its node is Ready, if the node is expected to become Ready.
/// Then calls [`finish`].
async fn wait_for_running_server(flags: &ServerFlags, settings: &Settings, pid: i32) -> Result<()> {
    let deadline = Instant::now() + READY_WITHIN;
    loop {
        let problem = match readiness_problem(flags).await {
            Ok(None) => break,
            Ok(Some(why)) => why,
            Err(error) => format!("{error:#}"),
        };
        if !process::alive(pid) {
            bail!("the server has exited. See isopod logs");
        }
        if Instant::now() > deadline {
            bail!("gave up after {} s: {problem}. See isopod logs", READY_WITHIN.as_secs());
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    finish(flags, settings).await
}

/// Whether new nodes become Ready by themselves. False if the user must first start a network plugin, or a controller
/// manager that gives the nodes their pod CIDRs.
fn nodes_become_ready(flags: &ServerFlags) -> bool {
    flags.has(Part::Flannel) && !flags.control_plane.disable_controller_manager
}

/// Describes why the server's node is not ready yet. `None` if it is Ready, or is not expected to become Ready. Fails
/// if the API server does not answer.
async fn readiness_problem(flags: &ServerFlags) -> Result<Option<String>> {
    let client = client_of(&flags.write_kubeconfig).await?;
    client.apiserver_version().await?;
    if flags.disable_agent || !nodes_become_ready(flags) {
        return Ok(None);
    }
    let name = flags.node_name()?;
    let node = kube::Api::<Node>::all(client).get_opt(&name).await?;
    Ok((!node.as_ref().is_some_and(is_ready)).then(|| format!("node {name} is not Ready")))
}

/// Ends `up` once the server has started: checks that its node works, with a test pod where that is possible (as root,
/// with flannel), and prints the warnings and how to reach the cluster. Fails if the node does not work.
async fn finish(flags: &ServerFlags, settings: &Settings) -> Result<()> {
    let assumed = machine::Assumptions::load(&flags.machine_file())?.unwrap_or_default();
    for outage in &assumed.outages {
        terminal::note!("isopod: warning: {outage}");
    }
    if !assumed.conflicts.is_empty() {
        bail!("the server is running, but {}", assumed.conflicts.join("; "));
    }

    print_shared_settings(&flags.data_dir).await;

    let mut not_running = None;
    let record = Record::read(&flags.run_dir)?;
    if let Some(record) = record
        && let Some(node) = &record.node
    {
        for warning in node_check::runtime_report(&record, &flags.run_dir).unwrap_or_default().warnings {
            terminal::note!("isopod: warning: {warning}");
        }

        let client = client_of(&record.kubeconfig).await?;
        let node_test = async {
            let object = kube::Api::<Node>::all(client.clone()).get_opt(&node.name).await?;
            // Without flannel, it is not Ready until the user has installed a network plugin.
            let problems = object.iter().filter(|node| is_ready(node)).flat_map(node_check::conditions);
            let problems: Vec<String> = problems.collect();
            anyhow::ensure!(problems.is_empty(), "{}", problems.join("; "));
            node_check::try_pod(&flags.run_dir, &flags.disable, &record, &client, SERVICE_WITHIN).await
        };
        let what = || format!("the server is running, but node {} does not work", node.name);
        if let Some(works) = node_test.await.with_context(what)? {
            print_line!("            {works}");
        }

        if nix::unistd::geteuid().is_root() {
            let own = node::images::socket(&flags.node_config()).display().to_string();
            let endpoint = node.container_runtime_endpoint.clone().unwrap_or(own);
            not_running = node_check::pods::not_running(&client, &[(node.name.clone(), endpoint)]).await;
        }
    }

    conclude(flags, settings, not_running).await
}

/// Prints the last lines of `up`: the cluster's problems, the next steps, and how to reach the cluster.
///
/// `not_running` describes the pods that do not run. They are no failure of this command, because a pod may only have a
/// misspelt image.
async fn conclude(flags: &ServerFlags, settings: &Settings, not_running: Option<String>) -> Result<()> {
    let local = Installation::to_start(settings)?;
    status::print_problems(&local.own_kubeconfig()).await;
    warn(kubectl_version::warning(&flags.write_kubeconfig).await);

    print_line!("");
    print_next_steps(flags, &local);
    match not_running {
        None => print_line!("The cluster is up. Reach it with:"),
        Some(pods) => {
            print_line!("The server is up, but {pods}. For the reason, run:\n  {}", local.command("why"));
            print_line!("Reach the cluster with:");
        }
    }
    for command in commands_to_reach(&local, is_under_sudo()) {
        print_line!("  {command}");
    }
    Ok(())
}

/// The two shell commands with which the user reaches the cluster by kubectl. They differ under sudo, because the user
/// who ran sudo cannot read the administrator's kubeconfig.
fn commands_to_reach(local: &Local, is_under_sudo: bool) -> [String; 2] {
    if is_under_sudo {
        [
            local.command("kubeconfig merge"),
            command!("kubectl --context", local.merged_context(), "get nodes").to_string(),
        ]
    } else {
        [
            format!("export KUBECONFIG={}", shell_word(&local.kubeconfig.to_string_lossy())),
            "kubectl get nodes".into(),
        ]
    }
}

fn print_next_steps(flags: &ServerFlags, local: &Local) {
    if flags.cluster_init
        && local.plan.is_none()
        && let Ok(node) = flags.node_ip()
    {
        let address = flags.api_vip().or(flags.advertise_address).unwrap_or(node);
        let url = crate::settings::url(address, flags.https_listen_port);
        print_line!(
            "Add servers with {}, a copy of {}",
            command!("isopod up --server", url, "--token-file FILE"),
            membership::token::file(&flags.data_dir).display()
        );
    }

    // The flag is saved, so the user may not have passed it this time.
    let has_no_node = local.first().record.as_ref().is_some_and(|record| record.node.is_none());
    if has_no_node && nix::unistd::geteuid().is_root() && !rehearsal::is_marked(&flags.data_dir) {
        print_line!("This server runs no pods. To change that, pass --restart --disable-agent=false.");
    }
}

/// The last lines of the log file at `path`, after the byte offset `from`. Empty if the file cannot be read.
fn log_tail(path: &Path, from: u64) -> String {
    use std::io::{BufRead, BufReader, Seek, SeekFrom};
    const LINES: usize = 15;
    let mut last = VecDeque::with_capacity(LINES);
    if let Ok(mut file) = std::fs::File::open(path)
        && file.seek(SeekFrom::Start(from)).is_ok()
    {
        for line in BufReader::new(file).split(b'\n').map_while(Result::ok) {
            if last.len() == LINES {
                last.pop_front();
            }
            last.push_back(String::from_utf8_lossy(&line).into_owned());
        }
    }
    Vec::from(last).join("\n")
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_user_of_sudo_is_advised_this_very_program_and_no_file_of_roots() {
        let installation =
            super::Installation::of("name=blue data-dir=/nonexistent/a&b run-dir=/nonexistent/r");
        let [merge, kubectl] = super::commands_to_reach(installation.local().unwrap(), true);

        let program = terminal::command!(std::env::current_exe().unwrap().display());
        assert!(
            merge.contains(&format!("{program} kubeconfig merge --name blue --data-dir '/nonexistent/a&b'")),
            "{merge}"
        );
        assert_eq!(kubectl, "kubectl --context isopod-blue get nodes");
    }

    #[test]
    fn a_running_server_is_refused_the_settings_that_it_lacks() {
        use crate::settings::{Reader, pairs};

        let directory = tempfile::tempdir().unwrap();
        let (run_dir, config) = (directory.path(), directory.path().join("config.yaml"));
        let settings = |line: &str| {
            let line =
                format!("data-dir={0} run-dir={0} config={1} {line}", run_dir.display(), config.display());
            super::Settings::load(
                super::Input { command_line: pairs(&line), ..Default::default() },
                Reader::Server,
            )
        };
        let refusal = |line| {
            super::refuse_new_settings(&settings(line), run_dir, false).err().map(|error| error.to_string())
        };

        std::fs::write(&config, "node-name: a").unwrap();
        let first = settings("disable=ingress");
        super::keep_flags(&run_dir.join(data_dir::UP_FLAGS), &super::lasting(&first.given())).unwrap();
        host::run_dir::write_pid(run_dir).unwrap();
        host::run_dir::write_flags(run_dir, host::run_dir::FLAGS, &first.configured()).unwrap();

        for line in ["", "disable=ingress node-name=a", "https-listen-port=6443 publish=80 token=t"] {
            assert_eq!(refusal(line), None, "{line}");
        }
        let lacking = refusal("disable=servicelb notify-url=https://ntfy.example.org/a").unwrap();
        assert!(
            lacking.contains("apply --disable, --notify-url, repeat this command with --restart"),
            "{lacking}"
        );

        let save = |text: &str| {
            std::fs::write(&config, text).unwrap();
            let later = std::time::SystemTime::now() + std::time::Duration::from_secs(1);
            std::fs::File::options().write(true).open(&config).unwrap().set_modified(later).unwrap();
        };
        save("# A comment changes nothing.\nnode-name: a");
        assert_eq!(refusal(""), None);
        save("node-name: a\nbind-address: 127.0.0.1");
        assert!(refusal("").unwrap().contains("the edit of"));
    }

    #[test]
    fn a_start_that_hangs_on_a_damaged_value_names_the_repair() {
        let damage = storage::Error::Corrupt("a value does not match its checksum".into());
        assert!(
            super::not_ready("server", &format!("relisting error={damage}")).contains("isopod server rejoin")
        );
        assert!(!super::not_ready("server", "waiting for a quorum").contains("rejoin"));
    }

    #[test]
    fn ready_nodes_are_awaited_unless_they_depend_on_a_program_of_the_user() {
        for (line, is_awaited) in [
            ("--nodes 2", true),
            ("--nodes 2 --disable-scheduler", true),
            ("--nodes 2 --disable-controller-manager", false),
            ("--nodes 2 --disable flannel", false),
        ] {
            assert_eq!(super::nodes_become_ready(&crate::settings::flags_of(line)), is_awaited, "{line}");
        }
    }
}
