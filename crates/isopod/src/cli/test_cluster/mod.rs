//! The commands for test clusters, whose nodes are namespaces of this machine. The crate `local-cluster` does their work.

pub mod list;
pub mod logs;
pub mod nodes;
pub mod templates;
pub mod tied;

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::Instant;

use anyhow::{Context, Result, bail, ensure};
use local_cluster::rootless::is_rootless;
use local_cluster::template::Template;
use local_cluster::{Plan, Start};
use node::readiness::client_of;
use terminal::{note, print_line};

use super::background::own_command;
use super::installation::{Installation, Local};
use super::new_settings::refuse_new_settings;
use super::server::preflight;
use super::{Command, caller, node_check, up};
use crate::settings::saved::{keep_flags, keep_flags_quietly, lasting};
use crate::settings::{Flags, Reader, ServerFlags, Settings, configuration, secret_flags};

/// The flags of `up` that make a new test cluster. Only the command line sets them.
#[derive(Debug, clap::Args)]
#[group(skip)]
#[command(next_help_heading = crate::settings::TEST_CLUSTERS)]
pub struct UpOptions {
    /// Start the test cluster as a fork of this template, or of a file from isopod template export
    #[arg(long, value_name = "TEMPLATE")]
    pub from: Option<String>,
    /// With a command: export the logs of the nodes and pods to DIRECTORY/CLUSTER-NAME at the end
    #[arg(long, value_name = "DIRECTORY", requires = "tied_command")]
    pub export_logs: Option<PathBuf>,
    /// With a command: keep the cluster if its start or the command fails
    #[arg(long, requires = "tied_command")]
    pub keep_on_failure: bool,
    /// Start the server on a node of a test cluster, whose own isopod up checks the pods and prints the outcome
    #[arg(long, hide = true)]
    pub as_test_node: bool,
    /// Run this command with a new test cluster, remove the cluster, and exit with the command's status
    #[arg(last = true, id = "tied_command", value_name = "COMMAND", conflicts_with = "restart")]
    pub command: Vec<OsString>,
}

impl UpOptions {
    pub fn make_test_cluster(&self) -> bool {
        self.from.is_some() || !self.command.is_empty()
    }
}

/// Whether an ordinary user's command must be root in that user's namespace. The other commands work with the API, or
/// with files that the user owns, and may run programs such as Podman that must not take themselves for root.
pub fn needs_session(command: &Command, settings: &Settings) -> bool {
    if nix::unistd::geteuid().is_root() {
        return false;
    }

    let plan = || Local::find(settings).plan;
    match command {
        // The user's command runs outside, and the commands that start and remove its cluster enter by themselves.
        Command::Up { options, .. } if !options.command.is_empty() => false,
        Command::Up { .. } => plan().map_or(settings.asks_for_test_cluster(), |plan| plan.is_rootless),
        Command::Template { .. } => true,
        Command::Down { .. }
        | Command::Node { .. }
        | Command::Ctr(_)
        | Command::Logs { export_to: Some(_), .. } => plan().is_some_and(|plan| plan.is_rootless),
        _ => false,
    }
}

/// Fails unless this process is of the kind of user whose cluster `plan` is.
pub fn check_user(plan: &Plan) -> Result<()> {
    match (plan.is_rootless, is_rootless()) {
        (false, true) => bail!(host::privileges::NEEDS_ROOT),
        (true, false) => {
            bail!("this cluster was created without root. Run the command as its user, without sudo")
        }
        _ => Ok(()),
    }
}

/// Whether `up` is about a test cluster.
pub fn is_meant(local: &Local, flags: &ServerFlags, options: &UpOptions) -> bool {
    let is_asked_for = flags.nodes.is_some() || flags.servers.is_some() || options.from.is_some();
    (local.plan.is_some() || is_asked_for) && !options.as_test_node
}

/// Runs `isopod up` for a test cluster.
pub async fn up(
    local: Local,
    flags: &ServerFlags,
    settings: &Settings,
    from: Option<&str>,
    start: Start<'_>,
) -> Result<()> {
    local.plan.as_ref().map(check_user).transpose()?;
    if !is_rootless() {
        preflight::check_privileges(flags)?;
    }
    up::check_policies_can_hold(flags).map_err(|error| match is_rootless() {
        true => {
            anyhow::anyhow!("{error:#}\nOnly root can load modules: sudo modprobe -a overlay br_netfilter")
        }
        false => error,
    })?;
    check_flags(flags, settings, &local)?;
    local_cluster::tied::remove_abandoned()?;
    if local.first().process().is_some() && matches!(start, Start::All) {
        refuse_new_settings(settings, &local.first().run_dir, true)?;
    }
    up::warn(settings.overridden());

    let Some(from) = from else {
        let plan = start_and_save(flags, settings, local.plan, start).await?;
        let not_running =
            node_check::pods::not_running(&client_of(&flags.write_kubeconfig).await?, &runtimes(&plan)).await;
        return up::conclude(flags, settings, not_running).await;
    };

    let began = Instant::now();
    let template = Template::find(from)?;
    let plan = fork(local, flags, settings, &template)?;
    // The fork has saved the flags that it inherits.
    let settings = &settings.reload();
    let (flags, _) = &settings.complete::<ServerFlags>()?;
    let plan = start_and_save(flags, settings, Some(plan), start).await?;

    let client = client_of(&flags.write_kubeconfig).await?;
    let ready =
        node_check::pods::await_ready(&client, &runtimes(&plan), &template.description.notes.unready_pods)
            .await;
    if let Err(error) = ready {
        // The cluster of a command is gone before anybody could ask.
        let mut why = own_command("why")?;
        why.arg("--data-dir").arg(&plan.data_dir).arg("--run-dir").arg(&plan.run_dir);
        why.arg("--write-kubeconfig").arg(&flags.write_kubeconfig).status().context("run isopod why")?;
        bail!("the fork is up, but {error:#}");
    }
    print_line!("  {:>6.2} s  the template's pods are Ready", began.elapsed().as_secs_f64());
    up::conclude(flags, settings, None).await
}

fn check_flags(flags: &ServerFlags, settings: &Settings, local: &Local) -> Result<()> {
    if let Some(flag) = ["node-ip", "advertise-address"].iter().find(|flag| settings.is_on_command_line(flag))
    {
        bail!("--nodes gives each node its own address: omit --{flag}");
    }

    let has_several = flags.servers.is_some_and(|servers| servers > 1)
        || local.plan.as_ref().is_some_and(|plan| plan.is_server(2));
    let other =
        ["server", "api-vip", "datastore-endpoint"].into_iter().find(|flag| settings.value(flag).is_some());
    if let Some(flag) = other.filter(|_| has_several) {
        bail!("--servers joins the servers, and gives them one address: omit --{flag}");
    }
    Ok(())
}

/// Returns the plan of a fork of `template`, and creates that fork unless an earlier command has.
fn fork(local: Local, flags: &ServerFlags, settings: &Settings, template: &Template) -> Result<Plan> {
    let description = &template.description;
    let data_dir = local.data_dir.display();
    match &local.plan {
        Some(plan) if plan.template.as_ref() == Some(&description.id) && !plan.is_lost() => {
            note!(
                "isopod: warning: this fork exists already, and keeps its changes. For a new one, first run: {}",
                local.command("down --purge")
            );
            return Ok(plan.clone());
        }
        Some(plan) if plan.is_lost() && plan.running_nodes() == 0 => {}
        _ => ensure!(
            local.plan.is_none() && !local.exists(),
            "{data_dir} has a cluster already. Give the fork another --name, or remove that cluster first: {}",
            local.command("down --purge")
        ),
    }

    if flags.mount.is_empty() && !description.notes.mounts.is_empty() {
        let mounts = terminal::CommandLine::flags("--mount", &description.notes.mounts);
        note!(
            "isopod: warning: a fork inherits no mount of this host's files. The template's cluster had {mounts}"
        );
    }
    let save_flags =
        || keep_flags_quietly(&flags.data_dir.join(data_dir::UP_FLAGS), &description.notes.flags);
    local_cluster::create_fork(&config(flags, settings)?, template, save_flags)
}

async fn start_and_save(
    flags: &ServerFlags,
    settings: &Settings,
    plan: Option<Plan>,
    start: Start<'_>,
) -> Result<Plan> {
    let plan = local_cluster::up(&config(flags, settings)?, plan, start).await?;

    caller::hand_over_if_in_own_directory(&flags.write_kubeconfig)?;

    let kept = lasting(&settings.given());
    keep_flags(&flags.data_dir.join(data_dir::UP_FLAGS), &kept)?;
    up::warn(settings.lost_at_next_start(&kept));
    if !plan.has_cgroups() {
        note!(
            "isopod: warning: the pods' limits do not hold, and their usage is not measured, because you have no cgroup \
             for them. That takes cgroup v2 and your own systemd (systemctl --user), or sudo"
        );
    }
    for port in &plan.published {
        print_line!(
            "published   {}:{} leads to port {} of {}",
            port.address,
            port.host,
            port.node,
            plan.name(1)
        );
    }
    if let Some(port) = plan.registry_port {
        print_line!("registry    localhost:{port}");
        for former in &plan.former_registry_ports {
            print_line!("            push there what the pods know as localhost:{former}/…");
        }
    }
    Ok(plan)
}

fn config(flags: &ServerFlags, settings: &Settings) -> Result<local_cluster::Config> {
    let saved = configuration::read(&flags.data_dir.join(data_dir::UP_FLAGS), false)?;
    Ok(local_cluster::Config {
        name: flags.name.clone(),
        nodes: flags.nodes,
        servers: flags.servers,
        node: flags.node_config(),
        has_node: !flags.disable_agent,
        has_controller_manager: !flags.control_plane.disable_controller_manager,
        awaits_ready: up::nodes_become_ready(flags),
        kubeconfig: flags.write_kubeconfig.clone(),
        api_port: flags.https_listen_port,
        publish: flags.publish.iter().filter_map(|port| port.0).collect(),
        registry_port: flags.registry_port.unwrap_or_default(),
        mounts: flags.mount.iter().filter_map(|mount| mount.0.clone()).collect(),
        output_dirs: output_dirs(&settings.configured()),
        given: settings.given(),
        saved: saved.into_iter().map(|setting| (setting.flag, setting.values)).collect(),
        pass_flags: secret_flags::pass,
    })
}

/// The directories of this machine that `flags` name for a cluster's output. Whoever names one expects to find the files.
fn output_dirs(flags: &Flags) -> Vec<PathBuf> {
    let values = |flag: &str| flags.get(flag).into_iter().flatten().map(String::as_str);
    let named =
        ["backup-repository", "backup-second-repository", "etcd-snapshot-dir", "default-local-storage-path"];
    let directories = named
        .into_iter()
        .filter_map(|flag| values(flag).next_back())
        .map(|text| text.trim_start_matches("local:"));

    let of_api_server = values("kube-apiserver-arg")
        .filter_map(|word| word.trim_start_matches('-').strip_prefix("audit-log-path="));
    let audit_log = values("audit-log-path").chain(of_api_server).last().filter(|path| !path.ends_with("/-"));
    let paths = directories.map(Path::new).chain(audit_log.and_then(|path| Path::new(path).parent()));
    paths.filter(|path| path.is_absolute() && !path.starts_with("/dev")).map(Path::to_owned).collect()
}

/// Each node's name, with the endpoint of its container runtime.
fn runtimes(plan: &Plan) -> Vec<(String, String)> {
    let runtime = |number| kubelet::Config::new("", plan.data_of(number), plan.run_of(number)).containerd;
    plan.numbers().map(|number| (plan.name(number), runtime(number).endpoint())).collect()
}

/// An existing test cluster that a command other than `up` acts on.
struct Existing {
    plan: Plan,
    /// The settings of `isopod up` without new flags.
    settings: Settings,
    flags: ServerFlags,
}

impl Existing {
    /// `refusal` says what the command does not do for other clusters.
    fn find(installation: &Installation, refusal: &str) -> Result<Existing> {
        let local = installation.local()?;
        ensure!(
            local.plan.is_some() || local.exists(),
            "this machine has no cluster in {}",
            local.data_dir.display()
        );
        let plan =
            local.plan.clone().with_context(|| format!("{installation} is no test cluster. {refusal}"))?;
        check_user(&plan)?;

        let mut input = installation.settings().without_given_flags().input;
        for (flag, path) in [
            ("data-dir", &plan.data_dir),
            ("run-dir", &plan.run_dir),
            ("write-kubeconfig", &local.kubeconfig),
        ] {
            input.command_line.insert(flag.to_owned(), vec![path.display().to_string()]);
        }
        let settings = Settings::load(input, Reader::Server);
        Ok(Existing { plan, flags: settings.complete()?.0, settings })
    }

    async fn start(&self, start: Start<'_>) -> Result<Plan> {
        local_cluster::up(&config(&self.flags, &self.settings)?, Some(self.plan.clone()), start).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::settings::pairs;

    #[test]
    fn the_directories_that_flags_name_for_output_are_the_hosts() {
        for (flags, want) in [
            ("backup-repository=/b etcd-snapshot-dir=/s tls-san=/a", &["/b", "/s"][..]),
            ("backup-repository=s3:host/b backup-second-repository=local:/c", &["/c"]),
            ("backup-repository=none audit-log-path=/logs/audit.log", &["/logs"]),
            ("kube-apiserver-arg=audit-log-path=/logs/audit.log", &["/logs"]),
            ("audit-log-path=-", &[]),
            ("audit-log-path=/dev/stdout", &[]),
        ] {
            assert_eq!(
                output_dirs(&pairs(flags)),
                want.iter().map(PathBuf::from).collect::<Vec<_>>(),
                "{flags}"
            );
        }
    }
}
