//! Starts a test cluster, or some of its nodes.

use std::net::Ipv4Addr;
use std::time::Instant;

use anyhow::{Context, Result, bail, ensure};
use credentials::{Key, Request};
use host::privileges::NO_CGROUPS;
use host::process;
use ip_family::IpFamily;
use node::config::Part;
use node::failover::PROVEN_NODES;
use terminal::{CommandLine, command, print_line};

use crate::config::Config;
use crate::files::Files;
use crate::mount::Mount;
use crate::node_programs::Programs;
use crate::plan::{Origin, Plan, resolved};
use crate::publish::Port;
use crate::registry;
use crate::template::Template;
use crate::{keeper, list, machines, network, published_ports, rootless, shared_registries, uplink};

/// What [`up`] starts.
#[derive(Clone, Copy)]
pub enum Start<'a> {
    /// All nodes that do not run.
    All,
    /// All nodes. The servers and agents that run are replaced, and their pods keep running.
    Again,
    /// Only the machines with these numbers.
    Only(&'a [u8]),
}

/// Starts the cluster and waits for its nodes. `stored` is the plan of an earlier start, or `None` for a new cluster.
pub async fn up(config: &Config, stored: Option<Plan>, start: Start<'_>) -> Result<Plan> {
    let started = Instant::now();
    let mut plan = wanted_plan(config, stored)?;
    let numbers: Vec<u8> =
        if let Start::Only(numbers) = start { numbers.to_vec() } else { plan.numbers().collect() };
    let mounts = wanted_mounts(config, &plan)?;
    plan.mounts = mounts.clone();
    let files_of = |plan: &Plan, number| Files::new(plan, number, &mounts, config.node.has(Part::Flannel));
    for &number in numbers.iter().filter(|number| plan.machine(**number).is_some()) {
        files_of(&plan, number)?.missing_mounts()?;
    }

    network::warn_of_neighbour_tables(&plan);
    enlist(config, &mut plan, Plan::save)?;
    if plan.origin == Origin::NewCopy {
        part_from_original(&mut plan).await.context("give the copy credentials of its own")?;
    }
    for directory in &config.output_dirs {
        atomic_file::create_directories(directory)
            .with_context(|| format!("create {}", directory.display()))?;
    }

    // Nodes that start together must not take the slower ones for dead.
    if plan.running_nodes() == 0 && !matches!(start, Start::Only(_)) {
        plan.data_dirs().iter().try_for_each(|data_dir| mounts::remove_tree(&data_dir.join(PROVEN_NODES)))?;
    }

    let switch = network::switch(&plan, &config.node.cluster.service_cidr)?;
    for &number in &numbers {
        let linked = shared_registries::link(&plan.data_dir, &plan.data_of(number));
        for path in linked.context("share the registries")? {
            print_line!("this node uses its own settings, not the cluster's: {}", path.display());
        }

        let files = files_of(&plan, number)?;
        match plan.machine(number) {
            Some(machine) => files.update(&machine)?,
            None => machines::switch_on(&plan, number, files, &switch).await?,
        }
    }

    // The rules come second, so that they never take a port that the keeper could not get.
    keeper::start(&plan).await?;
    network::apply_rules(&plan).context("add the host's firewall rules")?;
    network::attach(&plan, &switch, &numbers)?;

    let count = terminal::count(numbers.len(), "node");
    print_line!("starting {count} (logs {}/nodes/*/isopod.log)", plan.data_dir.display());
    Programs { plan: &plan, config, restarts: matches!(start, Start::Again), started }
        .start(&numbers)
        .await?;

    if !matches!(start, Start::Only(_)) {
        registry::announce(&config.kubeconfig, plan.registry_port).await.context("announce the registry")?;
    }
    Ok(plan)
}

/// Creates a stopped cluster that is a fork of `template`. `save_flags` writes the flags that it inherits.
pub fn create_fork(
    config: &Config,
    template: &Template,
    save_flags: impl FnOnce() -> Result<()>,
) -> Result<Plan> {
    let description = &template.description;
    let nodes = config.nodes.unwrap_or(description.nodes);
    ensure!(
        nodes >= description.nodes,
        "the template has {} nodes, and a fork cannot have fewer",
        description.nodes
    );
    ensure!(config.servers.is_none_or(|servers| servers == 1), "a fork has one server: omit --servers");
    ensure!(!config.mounts.iter().any(Mount::is_whole_host), "a fork has files of its own: omit --mount /");
    ensure!(
        config.node.node_name.as_ref().is_none_or(|prefix| *prefix == description.prefix),
        "a fork's nodes have the names of its template's: omit --node-name"
    );

    let mut plan = Plan {
        nodes,
        prefix: description.prefix.clone(),
        families: description.families.clone(),
        template: Some(description.id.clone()),
        origin: Origin::NewCopy,
        former_registry_ports: description.registry_ports.clone(),
        ..wanted_plan(config, None)?
    };
    wanted_mounts(config, &plan)?;
    ensure!(
        !plan.data_dir.join("nodes").exists(),
        "{} has the files of an earlier cluster",
        plan.data_dir.display()
    );

    // The directory gets the plan last. Until then, it counts as lost.
    enlist(config, &mut plan, |_| Ok(()))?;
    template.populate(&plan).context("copy the template")?;
    save_flags()?;
    plan.write(&plan.data_dir.join(crate::plan::FILE))?;
    Ok(plan)
}

/// The plan that `config` asks for. A new cluster has no ID and no subnet yet. Changes nothing.
fn wanted_plan(config: &Config, stored: Option<Plan>) -> Result<Plan> {
    check_flags(config)?;
    let stored = stored.map(usable).transpose()?.flatten();
    let nodes = config.nodes.or(config.servers.filter(|_| stored.is_none()));
    check_joins(config.has_controller_manager, stored.as_ref().map(|plan| plan.nodes), nodes)?;

    let mut plan = match stored {
        Some(plan) => plan,
        None => new_plan(config)?,
    };
    if plan.is_rootless {
        check_rootless(config, &plan)?;
    }
    if nodes.is_some_and(|nodes| nodes < plan.nodes) {
        bail!(
            "the cluster has {} nodes. To make it smaller, remove it first: {}",
            plan.nodes,
            purge_command(&plan)
        );
    }
    if config.servers.is_some_and(|servers| servers != plan.servers) {
        let servers = terminal::count(plan.servers.into(), "server");
        bail!("the cluster has {servers}. To change that, remove it first: {}", purge_command(&plan));
    }
    plan.nodes = nodes.unwrap_or(plan.nodes);
    ensure!(
        plan.servers <= plan.nodes,
        "--servers must not be more than --nodes, which counts the servers too"
    );

    let held = keeper::held_plan(&plan);
    let api =
        plan.is_rootless.then_some(Port { address: Ipv4Addr::LOCALHOST, host: 0, node: config.api_port });
    let wanted: Vec<Port> = config.publish.iter().copied().chain(api).collect();
    plan.published =
        published_ports::choose(&wanted, &plan.held_ports().copied().collect::<Vec<_>>(), held.as_ref())?;
    plan.api_port = plan.published.pop_if(|_| api.is_some());
    registry::choose_port(&mut plan, config.registry_port, held.as_ref())?;

    pki::kubeconfigs::check_replaceable(&config.kubeconfig)?;
    plan.kubeconfig = Some(config.kubeconfig.clone());
    plan.name = config.name.clone().or(plan.name);
    Ok(plan)
}

fn check_flags(config: &Config) -> Result<()> {
    let node = &config.node;
    ensure!(
        config.has_node && node.container_runtime_endpoint.is_none(),
        "--nodes gives each node its own runtime: omit --disable-agent and --container-runtime-endpoint"
    );
    ensure!(
        node.components.flannel_iface.is_none() && node.components.node_external_ip.is_empty(),
        "--nodes gives each node its own network: omit --flannel-iface and --node-external-ip"
    );

    for program in ["ip", "nft"] {
        ensure!(
            process::find_program(program).is_some(),
            "{program} is missing. Install it (apt-get install iproute2 nftables)"
        );
    }
    Ok(())
}

/// Fails unless an ordinary user has what the cluster needs.
fn check_rootless(config: &Config, plan: &Plan) -> Result<()> {
    uplink::check()?;
    ensure!(plan.has_own_files, "without root, the nodes cannot mount the host's /");
    ensure!(
        plan.running_nodes() == 0 || !plan.has_cgroups() || parent_cgroup(config) != NO_CGROUPS,
        "this cluster's pods have cgroups, which this shell cannot use. Run the command in a login session"
    );
    Ok(())
}

/// The cgroup below which a cluster that starts now gets its own.
fn parent_cgroup(config: &Config) -> String {
    match rootless::is_rootless() && config.node.cgroup_root.is_empty() {
        true => rootless::delegated_cgroup().unwrap_or_else(|| NO_CGROUPS.to_owned()),
        false => config.node.cgroup_root.clone(),
    }
}

/// Returns a stored plan if its cluster can start, and `None` if nothing is left of that cluster.
fn usable(plan: Plan) -> Result<Option<Plan>> {
    if plan.is_lost() {
        ensure!(
            plan.running_nodes() == 0 && !plan.data_of(1).join("pki").exists(),
            "{} has lost its cluster, of which parts are left. Remove them: {}",
            plan.data_dir.display(),
            purge_command(&plan)
        );
        return Ok(None);
    }

    // The volumes of such nodes, and the members of such a store, are known by the original's paths and addresses.
    if let Some(original) = &plan.copied_from
        && (!plan.has_own_files || membership::is_member(&plan.data_of(1)))
    {
        bail!(
            "this cluster was created in {}, and can start only there. A cluster can be copied or moved if it has one \
             server, and its nodes have files of their own",
            original.display()
        );
    }
    Ok(Some(plan))
}

fn new_plan(config: &Config) -> Result<Plan> {
    let node = &config.node;
    ensure!(
        !node.data_dir.join("etcd").exists(),
        "{} holds a cluster whose node is this machine itself. Give a test cluster a --name, or another --data-dir and \
         --run-dir",
        node.data_dir.display()
    );
    let any_node = node::Config { node_name: Some("NODE".into()), ..node.clone() };
    node::requirements::kubelet_config(&any_node).context("kubelet")?;

    Ok(Plan {
        nodes: 1,
        servers: config.servers.unwrap_or(1),
        prefix: node.node_name.clone().unwrap_or_else(|| "node".into()),
        families: node.cluster.cluster_cidr.iter().map(|range| IpFamily::of(range.addr())).collect(),
        data_dir: resolved(&node.data_dir),
        run_dir: resolved(&node.run_dir),
        is_rootless: rootless::is_rootless(),
        has_own_files: !config.mounts.iter().any(Mount::is_whole_host),
        ..Plan::default()
    })
}

/// Refuses new agents if the server has no controller manager, which signs `cluster-info` and the agents' certificates.
/// `existing` (`None` for a new cluster) and `wanted` (`None` without `--nodes`) are numbers of nodes, including the
/// server's own node.
fn check_joins(has_controller_manager: bool, existing: Option<u8>, wanted: Option<u8>) -> Result<()> {
    let adds_agents = wanted.is_some_and(|wanted| wanted > existing.unwrap_or(1));
    ensure!(
        !adds_agents || has_controller_manager,
        "new nodes need the controller manager to join. Start them with --disable-controller-manager=false, and disable \
         it afterwards"
    );
    Ok(())
}

/// The user's mounts, and the directories that other flags name.
fn wanted_mounts(config: &Config, plan: &Plan) -> Result<Vec<Mount>> {
    let mut mounts = Vec::new();
    for mount in &config.mounts {
        let host = mount.host.canonicalize().with_context(|| format!("--mount {}", mount.host.display()))?;
        let node = if mount.node == mount.host { host.clone() } else { mount.node.clone() };
        mounts.push(Mount { host, node, is_read_only: mount.is_read_only });
    }

    for directory in config.output_dirs.iter().map(|directory| resolved(directory)) {
        if mounts.iter().all(|mount| !directory.starts_with(&mount.node)) {
            mounts.push(Mount::in_place(directory));
        }
    }

    ensure!(
        !plan.has_own_files || !mounts.iter().any(Mount::is_whole_host),
        "the nodes of this cluster have files of their own, so they cannot mount the host's /"
    );
    Ok(mounts)
}

fn purge_command(plan: &Plan) -> CommandLine {
    command!("isopod down --purge --data-dir", plan.data_dir.display(), "--run-dir", plan.run_dir.display())
}

/// Puts the cluster into the host's list, and then calls `save`. A new or copied cluster gets its ID and its subnet.
fn enlist(config: &Config, plan: &mut Plan, save: impl FnOnce(&Plan) -> Result<()>) -> Result<()> {
    let lock = list::Lock::take()?;
    let others = lock.others(&plan.data_dir)?;
    let has_same_kubeconfig =
        |other: &&Plan| other.kubeconfig == plan.kubeconfig && config.kubeconfig.exists();
    if let Some(other) = others.iter().filter(|other| !other.is_lost()).find(has_same_kubeconfig) {
        bail!(
            "{} is the kubeconfig of the cluster in {}. Give this cluster a --name, or another --write-kubeconfig",
            config.kubeconfig.display(),
            other.data_dir.display()
        );
    }

    if plan.copied_from.is_some() {
        plan.origin = Origin::NewCopy;
    }
    if plan.copied_from.take().is_some() || plan.id.is_empty() {
        plan.take_id(&parent_cgroup(config), &others);
        plan.take_subnet(network::free_subnet(plan, &others)?);
    } else if plan.is_rootless && plan.running_nodes() == 0 {
        plan.take_cgroup(&parent_cgroup(config));
    }

    lock.put(plan)?;
    save(plan)
}

/// Makes a copy refuse the kubeconfigs of its original and of the other copies, and forget their addresses.
async fn part_from_original(plan: &mut Plan) -> Result<()> {
    // These files have the flags of each node's last start, and the servers that an agent knows.
    for data_dir in plan.data_dirs() {
        for name in [data_dir::UP_FLAGS, "cluster.json"] {
            mounts::remove_tree(&data_dir.join(name))?;
        }
    }

    let rotation = Request::Rotate { keys: vec![Key::Admin, Key::ServiceAccount] };
    credentials::control::send(&plan.data_of(1), &rotation).await?;

    plan.origin = Origin::Copy;
    list::Lock::take()?.put(plan)?;
    plan.save()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_new_agents_need_the_controller_manager() {
        for (existing, wanted, is_refused) in [
            (None, Some(1), false),
            (None, Some(2), true),
            (Some(2), None, false),
            (Some(2), Some(2), false),
            (Some(2), Some(3), true),
        ] {
            assert_eq!(check_joins(false, existing, wanted).is_err(), is_refused, "{existing:?} {wanted:?}");
            assert!(check_joins(true, existing, wanted).is_ok());
        }
    }

    #[test]
    fn a_copy_whose_volumes_are_its_originals_does_not_start() {
        let directory = tempfile::tempdir().unwrap();
        std::fs::write(
            directory.path().join(crate::plan::FILE),
            include_str!("released/nodes-shared-files.json"),
        )
        .unwrap();
        let copy = Plan::of_data_dir(directory.path(), directory.path()).unwrap().unwrap();

        let error = usable(copy).unwrap_err().to_string();

        assert!(error.contains("created in /var/lib/isopod, and can start only there"), "{error}");
    }
}
