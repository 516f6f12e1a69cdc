//! `isopod up`: starts a server in the background and returns when its node can run a pod that reaches a Service.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use host::run_dir::{self, Progress, Record};
use host::{process, unit};
use k8s_openapi::api::core::v1::Node;
use local_cluster::Start;
use node::readiness::{client_of, is_ready};
use terminal::{command, print_line, shell_word};

use crate::cli::background::{Log, READY_WITHIN, follow, own_command, spawn};
use crate::cli::installation::{Installation, Local, is_under_sudo};
use crate::cli::new_settings::{check_disabled, refuse_new_settings};
use crate::cli::test_cluster::{self, UpOptions};
use crate::cli::{kubectl_version, node_check, rehearsal, restart, status, up_agent};
use crate::settings::saved::{Trial, keep_flags, keep_flags_quietly, lasting};
use crate::settings::{Input, Part, ServerFlags, Settings, secret_flags};

/// How long `up` waits for its test pod to reach a Service.
const SERVICE_WITHIN: Duration = Duration::from_secs(30);
/// How long `up` waits for this server's edits of the shared settings to reach the other servers. This is longer than a
/// crashed server can delay such a change.
const SHARED_WITHIN: Duration = Duration::from_secs(20);

/// Runs `isopod up` for whatever the settings name: an agent, a test cluster or a server.
pub async fn run_any(
    flags: &ServerFlags,
    settings: &Settings,
    is_restart: bool,
    options: &UpOptions,
) -> Result<()> {
    let local = Installation::to_start(settings)?;
    if local.is_worker() && options.from.is_none() {
        return Box::pin(up_agent::run(&local, flags, settings, is_restart)).await;
    }

    check_disabled(flags, settings)?;
    if test_cluster::is_meant(&local, flags, options) {
        let start = if is_restart { Start::Again } else { Start::All };
        return Box::pin(test_cluster::up(local, flags, settings, options.from.as_deref(), start)).await;
    }

    if let Some(flag) = ["mount", "registry-port"].iter().find(|flag| settings.is_on_command_line(flag)) {
        bail!("--{flag} is a flag of test clusters: add --nodes, or omit it");
    }

    let is_new = !membership::life::has_cluster(&flags.data_dir);
    if is_restart {
        Box::pin(restart::run(flags, settings)).await?;
    } else {
        Box::pin(start_or_await(flags, settings)).await?;
    }
    if !options.as_test_node {
        return check_started(flags, settings).await;
    }

    // A test cluster that has run has its own pods to show that its nodes work.
    let flags = &with_cluster_flags(flags, settings)?;
    check_machine(flags).await?;
    if is_new { try_node(flags).await } else { Ok(()) }
}

/// Starts a server unless it runs, checks that it works, and prints how to reach it.
pub async fn run(flags: &ServerFlags, settings: &Settings) -> Result<()> {
    start_or_await(flags, settings).await?;
    check_started(flags, settings).await
}

/// Starts `isopod server` as the installed systemd unit if there is one, otherwise as a background process, and waits
/// until it is ready. A server that runs already is only awaited.
pub async fn start_or_await(flags: &ServerFlags, settings: &Settings) -> Result<()> {
    let local = Installation::to_start(settings)?;
    if local.first().process().is_none() {
        super::server::preflight::check_privileges(flags)?;
        check_policies_can_hold(flags)?;
    } else {
        refuse_new_settings(settings, &local.first().run_dir, false)?;
    }

    let has_unit = flags.has_unit().await;
    if !has_unit {
        warn(settings.overridden());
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
        return wait_for_running_server(flags, pid).await;
    }

    settings.remove_fallback()?;
    start_server(flags, settings, KeepFlags::IfRunning).await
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
        super::server::original::check_is_stopped(&flags.data_dir).await?;
        warn(node::requirements::warnings(&flags.node_config()));
    }

    settings.remember_protections()?;
    let keeps_flags =
        |pid, outcome: &Result<()>| process::alive(pid) && (outcome.is_ok() || keep == KeepFlags::IfRunning);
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

/// Ends `up` once the server has started: checks that its node works, and prints the warnings and how to reach the
/// cluster.
pub async fn check_started(flags: &ServerFlags, settings: &Settings) -> Result<()> {
    let flags = &with_cluster_flags(flags, settings)?;
    check_machine(flags).await?;
    try_node(flags).await?;
    conclude(flags, settings, pods_not_running(flags).await?).await
}

/// The flags to add to the unit's saved ones. A fallback adds none, because an edit of that file would end it.
fn saved_for_unit(settings: &Settings) -> BTreeMap<String, Vec<String>> {
    if settings.input.fallback.is_some() { BTreeMap::new() } else { settings.given() }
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

/// Saves the flags `kept` and the node's name in the data directory, for later starts. Volumes and pods are bound to
/// the node's name, so it must outlast a change of the host name.
fn save_flags(flags: &ServerFlags, kept: BTreeMap<String, Vec<String>>) -> Result<()> {
    let file = flags.data_dir.join(data_dir::UP_FLAGS);
    keep_flags(&file, &kept)?;
    keep_flags_quietly(&file, &[("node-name".to_owned(), vec![flags.node_name()?])].into())
}

/// Waits until the already running server `pid` answers and its node is Ready, if the node is expected to become Ready.
async fn wait_for_running_server(flags: &ServerFlags, pid: i32) -> Result<()> {
    let deadline = Instant::now() + READY_WITHIN;
    loop {
        let problem = match readiness_problem(flags).await {
            Ok(None) => return Ok(()),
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
}

/// Whether new nodes become Ready by themselves. False if the user must first start a network plugin, or a controller
/// manager that gives the nodes their pod CIDRs.
pub fn nodes_become_ready(flags: &ServerFlags) -> bool {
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

/// Fails if the started server's machine conflicts with the cluster. Waits for the settings that it shares.
async fn check_machine(flags: &ServerFlags) -> Result<()> {
    let assumed = machine::Assumptions::load(&flags.machine_file())?.unwrap_or_default();
    for outage in &assumed.outages {
        terminal::note!("isopod: warning: {outage}");
    }
    if !assumed.conflicts.is_empty() {
        bail!("the server is running, but {}", assumed.conflicts.join("; "));
    }

    print_shared_settings(&flags.data_dir).await;
    Ok(())
}

/// Fails if the server's node does not work. Starts a test pod where that is possible: as root, and with flannel.
async fn try_node(flags: &ServerFlags) -> Result<()> {
    let Some(record) = Record::read(&flags.run_dir)? else { return Ok(()) };
    let Some(node) = &record.node else { return Ok(()) };
    warn(node_check::runtime_report(&record, &flags.run_dir).unwrap_or_default().warnings);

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
    Ok(())
}

/// Waits while the pods of the server's node are starting, and describes those that do not run. Only root can tell.
async fn pods_not_running(flags: &ServerFlags) -> Result<Option<String>> {
    let record = Record::read(&flags.run_dir)?.filter(|_| nix::unistd::geteuid().is_root());
    let Some(Record { node: Some(node), kubeconfig, .. }) = record else { return Ok(None) };

    let own = node::images::socket(&flags.node_config()).display().to_string();
    let runtime = (node.name, node.container_runtime_endpoint.unwrap_or(own));
    Ok(node_check::pods::not_running(&client_of(&kubeconfig).await?, &[runtime]).await)
}

/// Prints the last lines of `up`: the cluster's problems, the next steps, and how to reach the cluster.
///
/// `not_running` describes the pods that do not run. They are no failure of this command, because a pod may only have a
/// misspelt image.
pub async fn conclude(flags: &ServerFlags, settings: &Settings, not_running: Option<String>) -> Result<()> {
    let local = Installation::to_start(settings)?;
    status::print_problems(&local.own_kubeconfig()).await;
    warn(kubectl_version::warning(&flags.write_kubeconfig).await);

    // The command that the cluster is tied to gets its kubeconfig.
    if not_running.is_none()
        && local_cluster::tied::enclosing()?.is_some_and(|tied| tied.data_dir == local.data_dir)
    {
        return Ok(());
    }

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
