//! `isopod down`: tears down what a server created on this machine, according to the record in its run directory.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use health::impact::{Facts, Impact};
use host::run_dir::{self, NodeRecord, Record};
use host::{departure, forwarding, node_cleanup, node_lock, privileges, process, purge, unit};
use kubelet::runtime::drain::{Progress, drain_node, drain_node_keeping_files};
use local_cluster::PodStop;
use node::usual_paths::UsualPaths;
use terminal::{Consent, note, print_line};

use crate::cli::down_plan::Teardown;
use crate::cli::installation::{Installation, Local, Outage, Role, Scope};
use crate::cli::server::{ServerParts, leaving};
use crate::cli::{impact, kubeconfig, rehearsal, test_cluster};
use crate::settings::ClusterPaths;

/// How long a server or an agent gets to exit after it was asked to stop.
pub const SERVER_ENDS_WITHIN: Duration = Duration::from_secs(40);
/// How long `down` waits to learn which applications it will stop, when it is in a hurry: with `--force`, or when this
/// is the only server, which could be dead and delay the answer. A dry run always waits longer.
const BRIEF_READ_WITHIN: Duration = Duration::from_secs(2);

/// The flags of `down` alone. Only the command line sets them.
#[derive(Clone, Copy, Debug, clap::Args)]
#[command(next_help_heading = None)]
pub struct Options {
    /// Delete all state as well, including the pods' volumes. Without a terminal, files that no backup has need --yes
    #[arg(long)]
    pub purge: bool,
    /// Kill pods at once, without preStop hooks and grace periods
    #[arg(long)]
    pub force: bool,
    /// Give the containers their files again at the next start, on a node whose cluster is saved as a template
    #[arg(long, hide = true, conflicts_with_all = ["force", "purge"])]
    pub keep_container_files: bool,
    #[command(flatten)]
    pub consent: Consent,
}

impl Options {
    fn pod_stop(self) -> PodStop {
        match (self.force, self.keep_container_files) {
            (true, _) => PodStop::Kill,
            (false, true) => PodStop::KeepingFiles,
            (false, false) => PodStop::Graceful,
        }
    }
}

/// Runs `isopod down`: shows what will stop or be deleted, asks for consent, and acts. It does not ask if there is no
/// process, node or data to lose.
pub async fn run(installation: &Installation, options: Options) -> Result<()> {
    let local = installation.local()?;
    local.plan.as_ref().filter(|_| !options.consent.dry_run).map(test_cluster::check_user).transpose()?;
    if options.purge
        && let Some(other) = installation.other_in(Scope::Server)
        && let Some(other_local) = other.probably_local()
    {
        bail!(
            "your kubeconfig leads to the cluster {other}, but isopod down does not follow KUBECONFIG, so nothing was \
             deleted. To delete that cluster, pass {}. To delete the cluster {installation}, pass {}",
            other_local.selector(),
            local.selector()
        );
    }

    let given = &installation.settings().given();
    let server = installation.server()?.restricted_if_rehearsal();
    let own_node = server.node();
    let mut paths = server.paths();
    if rehearsal::is_marked(&paths.data_dir) {
        rehearsal::prepare_stop(&mut paths)?;
    }

    let record = match (&local.plan, &local.first().record) {
        (Some(plan), _) => {
            check_node_name(given, std::slice::from_ref(&plan.prefix))?;
            None
        }
        (None, Some(record)) => {
            check_node_name(given, &own_names(record.node.as_ref(), &record.data_dir))?;
            Some(record.clone())
        }
        (None, None) => {
            check_node_name(given, &own_names(None, &paths.data_dir))?;
            infer_record(&paths, &own_node, server.has_node())?
        }
    };

    let mut teardown = Teardown::survey(local, options.purge, options.force)?;
    if !teardown.is_harmless() {
        teardown.impact = Box::pin(read_impact(local, &own_node, options)).await;
    }
    // The nodes of `--nodes` stand in for kind, whose users delete them in scripts.
    if !options.consent.yes && !options.force && local.plan.is_none() {
        teardown.find_unsaved();
    }

    let role = local.role();
    let exists = local.exists() || local.plan.is_some() || record.is_some() || !teardown.is_harmless();
    if let Some(other) = installation.other_in(Scope::Admin) {
        note!(
            "isopod: warning: the cluster {other} is untouched, because isopod down does not follow your context"
        );
    }

    // What a stopped cluster has left behind is cleaned up without a question.
    let consent = Consent { yes: options.consent.yes || teardown.is_harmless(), ..options.consent };
    let act = async || match &local.plan {
        Some(plan) => {
            let options = local_cluster::DownOptions { purge: options.purge, pods: options.pod_stop() };
            local_cluster::down(plan, &paths.kubeconfig, options).await?;
            if options.purge
                && let Err(error) = kubeconfig::remove_merged(|url| plan.serves(url))
            {
                note!(
                    "isopod: warning: failed to remove the cluster's context from your kubeconfig: {error:#}"
                );
            }
            Ok(())
        }
        None => end_machine(&server, &paths, record.as_ref(), &role, options).await,
    };
    let check = async |_: &()| teardown.check_outcome(local);

    if consent.carry_out(&installation.name_for_plan(), &teardown, act, check).await?.is_some() {
        teardown.volumes.iter().for_each(|volume| print_line!("deleted the volume {}", volume.display()));
        if exists {
            let extent = match role {
                Role::Agent { .. } => " on this machine, which is an agent",
                Role::OneOfSeveral { .. } => " on this machine, which is one of its servers",
                Role::OnlyServer => "",
            };
            print_line!("the cluster is down{extent}");
        } else {
            print_line!("this machine has no cluster in {}, so none was stopped", local.data_dir.display());
        }
    }
    Ok(())
}

/// Finds out how stopping this machine affects the cluster.
///
/// Returns `None` if there is nothing to find out: all nodes of `--nodes` stop together, nothing depends on a rehearsal
/// (a restored test copy), and the only server may be down already with its pods.
async fn read_impact(local: &Local, own_node: &node::Config, options: Options) -> Option<Impact> {
    let machine = local.first();
    let is_down = machine.process().is_none() && machine.record.is_none();
    if local.plan.is_some()
        || rehearsal::is_marked(&own_node.data_dir)
        || is_down && !local.has_other_servers()
    {
        return None;
    }

    let is_brief = (options.force || !local.has_other_servers()) && !options.consent.dry_run;
    let within = if is_brief { BRIEF_READ_WITHIN } else { impact::READ_WITHIN };
    Some(match own_node.node_name() {
        Ok(name) => impact::read_facts(local, &name, within).await.impact_of(&name),
        Err(error) => Facts::unreadable(format!("{error:#}")).impact_of("this machine"),
    })
}

/// Handles `isopod down` when its cluster was not found, for the reason `outage`. `--purge` of a cluster that does not
/// exist only warns, unless it is a dry run. Everything else fails with `outage`. Scripts purge a name before they
/// start its cluster and again when they clean up.
pub fn without_cluster(outage: Outage, options: Options) -> Result<()> {
    if outage.cause != "no-cluster" || !options.purge || options.consent.dry_run {
        return Err(outage.into());
    }

    note!("isopod: warning: nothing was deleted. {outage}");
    Ok(())
}

/// Stops this machine's server or agent and then its node. With `--purge`, also deletes their state. `record` says what
/// the run has created, and is `None` if nothing has run.
async fn end_machine(
    server: &ServerParts,
    paths: &ClusterPaths,
    record: Option<&Record>,
    role: &Role,
    options: Options,
) -> Result<()> {
    let purge = options.purge;
    let data_dir = record.map_or(&paths.data_dir, |record| &record.data_dir).clone();

    if let Some(pid) = run_dir::server(&paths.run_dir)
        && let Err(error) = departure::mark(&paths.run_dir, pid)
    {
        note!("isopod: warning: the addresses of load balancers are not handed over first: {error}");
    }
    unit::stop(&paths.run_dir, run_dir::server(&paths.run_dir)).await?;
    if let Some(pid) = run_dir::server(&paths.run_dir) {
        print_line!("stopping the {} (process {pid})", role.noun());
        process::end(pid, SERVER_ENDS_WITHIN, || run_dir::server(&paths.run_dir) == Some(pid)).await?;
    }
    departure::unmark(&paths.run_dir);

    match record {
        Some(record) => {
            record.remove_api_vip();
            if let Some(node) = &record.node {
                end_node(node, &record.data_dir, &paths.run_dir, options.pod_stop()).await?;
            } else {
                remove_stand_in(&record.data_dir)?;
            }
            // After the pods, which resolve names and answer requests until they have stopped.
            node::edge::stop(&paths.run_dir).await?;
            Record::remove(&paths.run_dir);
        }
        None => print_line!("no cluster runs with the run directory {}", paths.run_dir.display()),
    }

    // The links may exist without a record, because a reboot deletes the record.
    if purge || record.is_some() || node_lock::take()?.is_some() {
        release_host_paths(&UsualPaths::new(&data_dir, &paths.run_dir), purge);
    }
    if purge {
        if matches!(role, Role::OneOfSeveral { .. }) {
            Box::pin(leaving::seal_before_purge(&server.snapshots()?)).await?;
        }
        let kubeconfig = record.map_or(&paths.kubeconfig, |record| &record.kubeconfig);
        delete_state(&data_dir, &paths.run_dir, kubeconfig)?;
    }
    Ok(())
}

/// The names that this machine has in its cluster. `node` is the running node as the run directory records it. It is
/// `None` after a reboot or on a server without a node, and the names then come from the machine's certificates. Empty
/// if there are none either.
fn own_names(node: Option<&NodeRecord>, data_dir: &Path) -> Vec<String> {
    if let Some(node) = node {
        return vec![node.name.clone()];
    }
    let read = |file| std::fs::read_to_string(data_dir.join(file)).ok();
    let certificate = ["pki/kubelet.crt", "pki/apiserver.crt"].into_iter().find_map(read);
    certificate.map(|text| pki::certificate::dns_names(&text)).unwrap_or_default()
}

/// Fails if the user's flags (`given`) have a `--node-name` that is none of this machine's `own` names. Any name passes
/// if `own` is empty. `down` takes the flags of `up`, among which `--node-name` looks like a way to choose a node.
fn check_node_name(given: &BTreeMap<String, Vec<String>>, own: &[String]) -> Result<()> {
    let Some(name) = given.get("node-name").and_then(|values| values.last()) else { return Ok(()) };
    ensure!(
        own.is_empty() || own.iter().any(|own| own.eq_ignore_ascii_case(name)),
        "this machine was not started with --node-name {name}, so nothing was stopped or deleted. isopod down cannot \
         choose a node: it acts on the machine that it runs on"
    );
    Ok(())
}

/// Removes Isopod's links in the host's kubelet and CNI directories. A failure is only printed.
fn release_host_paths(paths: &UsualPaths, purge: bool) {
    let kept = if purge { paths.purge() } else { paths.release().map(|()| Vec::new()) };
    match kept {
        Ok(kept) => {
            for path in kept {
                print_line!("{}", purge::describe_kept(&path));
            }
        }
        Err(error) => note!(
            "isopod: failed to remove Isopod's links in the host's kubelet and CNI directories: {error:#}"
        ),
    }
}

/// Reconstructs the run directory's record of what `down` must tear down, for a node that wrote none, as with
/// standalone components. Such a node is recognized by a running server, or by a containerd that belongs to both the
/// data directory and the run directory. Returns `None` if there is neither.
/// `has_node` is false for a server that runs only the control plane.
fn infer_record(paths: &ClusterPaths, own_node: &node::Config, has_node: bool) -> Result<Option<Record>> {
    let runtime = purge::runtime_state(&paths.data_dir);
    let own_runtime =
        runtime.is_some_and(|state| state == paths.run_dir.join("containerd") && state.exists());
    if !own_runtime && run_dir::server(&paths.run_dir).is_none() {
        return Ok(None);
    }

    let node = NodeRecord {
        name: own_node.node_name()?,
        container_runtime_endpoint: own_node.container_runtime_endpoint.clone(),
        cgroup_root: own_node.cgroup_root.clone(),
        cgroup_root_existed: false,
        enabled_forwarding: Vec::new(),
    };
    Ok(Some(Record {
        data_dir: paths.data_dir.clone(),
        kubeconfig: paths.kubeconfig.clone(),
        unit: None,
        api_vip: None,
        node: has_node.then_some(node),
    }))
}

fn print_drain_progress(progress: Progress) {
    match progress {
        Progress::Stopping { pods, seconds } => {
            let pods = if pods == 1 { "1 pod".to_owned() } else { format!("{pods} pods") };
            print_line!("stopping {pods}, within {seconds} s (--force does not wait)");
        }
        Progress::Stopped { pod } => print_line!("  stopped {pod}"),
        Progress::Failed { pod, why } => note!("isopod: failed to stop the pod {pod} gracefully: {why}"),
    }
}

/// Stops a node's pods, and its containerd unless the runtime is external. Then removes the node's mounts and cgroups,
/// and its network unless another Isopod node runs on this machine.
async fn end_node(node: &NodeRecord, data_dir: &Path, run_dir: &Path, pods: PodStop) -> Result<()> {
    let force = pods == PodStop::Kill;
    let config = kubelet::Config::new(&node.name, data_dir, run_dir);
    let warn_ungraceful =
        |error: &dyn std::fmt::Display| note!("isopod: pods cannot be stopped gracefully: {error:#}");
    match &node.container_runtime_endpoint {
        None => {
            let runtime = &config.containerd;
            runtime.revive().await.unwrap_or_else(|error| warn_ungraceful(&error));
            if pods == PodStop::KeepingFiles {
                drain_node_keeping_files(&runtime.endpoint(), &config.root_dir, print_drain_progress)
                    .await
                    .context("keep the containers' files")?;
            } else if !force && kubelet::runtime::containerd::answers(&runtime.endpoint()).await {
                drain_node(&runtime.endpoint(), &config.root_dir, |_| true, print_drain_progress)
                    .await
                    .unwrap_or_else(|error| warn_ungraceful(&error));
            }
            print_line!("stopping the runtime");
            runtime.stop().await.context("stop the runtime")?;
        }
        Some(endpoint) => {
            // The runtime may also run pods that are not this node's.
            let own = kubelet::pod_logs::known_pods(&config.root_dir);
            let is_own = |uid: &str| own.iter().any(|own| own == uid);
            if !force {
                drain_node(endpoint, &config.root_dir, is_own, print_drain_progress)
                    .await
                    .unwrap_or_else(|error| warn_ungraceful(&error));
            }
            print_line!("removing pods");
            if let Err(error) = kubelet::runtime::end_pods(endpoint, is_own).await {
                note!("isopod: failed to stop the pods in {endpoint}: {error}");
            }
        }
    }

    if nix::unistd::geteuid().is_root() && !privileges::may_configure_network() {
        note!(
            "isopod: warning: root may not configure the network here, so a pod network, if there is one, stays"
        );
    } else if let Some(_lock) = node_lock::take()? {
        // Pod network and cgroup names are global, so they belong to the running node.
        kube_proxy::cleanup().await.context("remove kube-proxy's rules")?;
        service_lb::cleanup().await.context("remove the rules of load balancers")?;
        network_policy::cleanup().await.context("remove the rules of network policies")?;
        let mut network = crate::settings::flannel_files(&node.name, data_dir, run_dir);
        if let Some(endpoint) = &node.container_runtime_endpoint
            && let Err(error) = node::place_for_runtime(&mut network, endpoint).await
        {
            note!("isopod: failed to remove flannel's CNI plugins: {error:#}");
        }
        flannel::cleanup(&network).context("remove flannel's network")?;
        machine::cleanup()?;
        forwarding::disable(&node.enabled_forwarding);
    } else {
        print_line!("another Isopod node is running on this machine: keeping its pod network");
    }

    for path in node_cleanup::unmount_below(&node_cleanup::of_node(data_dir, run_dir))? {
        note!("isopod: {} could not be unmounted", path.display());
    }
    if let Err(error) = migrations::kubelet_directory::delete_secrets_on_disk(&config.root_dir) {
        note!("isopod: failed to delete the pods' Secret files from the disk: {error}");
    }
    if node.cgroup_root_existed {
        node_cleanup::remove_pod_cgroups(&node.cgroup_root);
    } else {
        node_cleanup::remove_cgroups(&node.cgroup_root);
    }
    Ok(())
}

/// Removes the stand-in network interface that a control plane without a node may have created on a machine without a
/// network. Keeps the interface while a node runs on this machine.
fn remove_stand_in(data_dir: &Path) -> Result<()> {
    if machine::has_stand_in_interface()
        && privileges::may_configure_network()
        && !rehearsal::is_marked(data_dir)
        && let Some(_lock) = node_lock::take()?
    {
        machine::cleanup()?;
    }
    Ok(())
}

/// Deletes Isopod's files in the data and run directories, and the kubeconfig if it belongs to this cluster. Prints the
/// paths that are kept.
fn delete_state(data_dir: &Path, run_dir: &Path, kubeconfig: &Path) -> Result<()> {
    let authority = std::fs::read_to_string(data_dir.join("pki/ca.crt")).ok();
    let has_own_ca = authority.is_some_and(|authority| pki::kubeconfigs::has_only_ca(kubeconfig, &authority));
    if has_own_ca || host::witness::names(kubeconfig, data_dir).unwrap_or(false) {
        std::fs::remove_file(kubeconfig).with_context(|| format!("delete {}", kubeconfig.display()))?;
    }
    node::pod_logs::remove(data_dir);
    let existed = data_dir.exists();
    let mut left = purge::delete(data_dir)?;
    left.extend(purge::delete_entries(run_dir, |name| run_dir::ENTRIES.contains(&name))?);
    for path in &left {
        print_line!("{}", purge::describe_kept(path));
    }
    if existed {
        print_line!("{}", purge::describe_deleted(data_dir));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_purge_succeeds_without_its_cluster() {
        let succeeds = |cause: &'static str, purge: bool| {
            let options = Options { purge, force: false, keep_container_files: false, consent: Consent::YES };
            without_cluster(Outage::new(cause, "", ""), options).is_ok()
        };

        assert!(succeeds("no-cluster", true));
        assert!(!succeeds("no-cluster", false));
        assert!(!succeeds("contradicting-selectors", true));
    }

    #[tokio::test]
    async fn a_purge_that_names_another_node_is_refused() {
        let directory = tempfile::tempdir().unwrap();
        let installation = Installation::of(&format!(
            "data-dir={0}/data run-dir={0}/run write-kubeconfig={0}/kubeconfig node-name=two",
            directory.path().display()
        ));
        let paths = installation.server().unwrap().paths();
        node::kubelet_certificate(&pki::Pki::open(&paths.data_dir.join("pki")).unwrap(), "one", &[]).unwrap();
        let naming = |name: &str| BTreeMap::from([("node-name".to_owned(), vec![name.to_owned()])]);

        let error = run(
            &installation,
            Options { purge: true, force: true, keep_container_files: false, consent: Consent::YES },
        )
        .await
        .unwrap_err();
        assert!(error.to_string().contains("--node-name two"), "{error}");
        check_node_name(&naming("one"), &own_names(None, &paths.data_dir)).unwrap();
    }
}
