//! Starts and stops a cluster of several nodes on one host, for `isopod up --nodes N`.
//!
//! Each node's machine is a set of Linux namespaces, in which a server or an agent runs. All machines attach to one
//! switch, which connects to an interface of the host. The [`Plan`] records the machines' names, addresses and
//! directories.

pub mod publish;
mod published_ports;
mod shared_registries;

use std::collections::BTreeMap;
use std::collections::hash_map::DefaultHasher;
use std::ffi::OsString;
use std::fs::OpenOptions;
use std::hash::{Hash, Hasher};
use std::io::Write;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use host::namespaces::{Machine, NamespaceDir, Overlay};
use host::{dns_relay, process, purge, run_dir};
use ip_family::IpFamily;
use ipnet::IpNet;
use joining::node_token;
use k8s_openapi::api::core::v1::Node;
use node::config::{Part, join};
use node::readiness::{client_of, is_ready};
use serde::{Deserialize, Serialize};
use terminal::{command, print_line};
use tokio::task::JoinHandle;

/// The values of the flags that the user has given, by the flags' names.
pub type Flags = BTreeMap<String, Vec<String>>;

/// The name of the file with the [`Plan`], in the cluster's data directory and in its run directory.
const FILE: &str = "nodes.json";
/// The name of the DNS relay's directory, in the cluster's run directory.
const DNS_RELAY: &str = "dns-relay";
/// The name of the network namespace with the bridge that connects all machines.
const SWITCH: &str = "switch";
/// How long [`up`] waits for the agents' nodes to become Ready.
const READY_WITHIN: Duration = Duration::from_secs(180);
/// How long after `up` begins to wait for the agents' nodes a missing agent process is tolerated. After this time, the
/// agent is taken to have exited, and `up` fails.
const RUNS_AFTER: Duration = Duration::from_secs(5);

/// The flags of `up` that are not passed on to the server as given, because each machine gets its own value or because
/// they are about the host.
const OWN_FLAGS: [&str; 9] = [
    "nodes",
    "publish",
    "data-dir",
    "run-dir",
    "node-name",
    "node-ip",
    "cgroup-root",
    "advertise-address",
    "allow-routing-from",
];

/// The IP families of a stored plan that names none.
fn ipv4() -> Vec<IpFamily> {
    vec![IpFamily::V4]
}

/// The cluster that `isopod up --nodes` asks for. The first machine's server gets the other flags as the user has given
/// them.
pub struct Config {
    /// The number of nodes, from `--nodes`. `None` keeps the number of an existing cluster.
    pub nodes: Option<u8>,
    /// The settings that all nodes have in common. Each node gets its own name, and its own cgroup and directories
    /// below the cgroup and directories that are named here.
    pub node: node::Config,
    /// Whether the server runs a node too. False with `--disable-agent`, which [`up`] refuses.
    pub has_node: bool,
    /// Whether the server runs the controller manager. False with `--disable-controller-manager`.
    pub has_controller_manager: bool,
    /// If true, [`up`] waits until the nodes are Ready. If false, it waits only until they have registered.
    pub awaits_ready: bool,
    /// Where the server writes the administrator's kubeconfig.
    pub kubeconfig: PathBuf,
    pub api_port: u16,
    /// The ports of the host that are forwarded to the first node, from `--publish`.
    pub publish: Vec<publish::PortOrNone>,
    /// The function that adds flags to the command that starts the server. It must keep secret values out of the
    /// command's arguments.
    pub pass_flags: fn(&mut Command, &Flags),
}

/// How [`down`] stops the cluster.
#[derive(Clone, Copy)]
pub struct DownOptions {
    /// Whether to delete the cluster's state too, including the pods' volumes.
    pub purge: bool,
    /// Whether to kill the pods at once, without their grace periods.
    pub force: bool,
}

/// The machines of a cluster of `isopod up --nodes`, and their names, addresses and directories on this host. A machine
/// is the set of Linux namespaces in which one node runs. The plan is stored in `nodes.json`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Plan {
    nodes: u8,
    /// The prefix of node names, which are `PREFIX-1`, `PREFIX-2` and so on.
    pub prefix: String,
    /// Six hex digits that distinguish this cluster's network interface, nftables tables and cgroup from those of other
    /// clusters on the host.
    id: String,
    /// The first three octets of the machines' addresses.
    subnet: [u8; 3],
    /// The IP families of the machines' node IPs: IPv4, IPv6 or both, in the order of the cluster's pod CIDRs.
    #[serde(default = "ipv4")]
    families: Vec<IpFamily>,
    /// The address ranges for LoadBalancer Services, within the machines' network. If a stored plan has none, the
    /// Services use the nodes' addresses.
    #[serde(default)]
    load_balancer_pool: Vec<String>,
    pub data_dir: PathBuf,
    run_dir: PathBuf,
    cgroup_root: String,
}

impl Plan {
    /// Reads the plan in a cluster's run or data directory. `None` if the cluster was not started with `--nodes`.
    pub fn read(directory: &Path) -> Result<Option<Plan>> {
        let path = directory.join(FILE);
        if directory.is_file() {
            return Ok(None);
        }
        let Some(text) = pki::files::read(&path)? else { return Ok(None) };
        let plan: Plan = serde_json::from_str(&text).with_context(|| format!("read {}", path.display()))?;
        anyhow::ensure!(plan.nodes > 0, "{} names no node", path.display());
        Ok(Some(plan))
    }

    fn new(node: &node::Config, nodes: u8) -> Result<Plan> {
        // The paths are canonical, as in the mount table.
        let canonical_dir = |directory: &Path| {
            std::fs::create_dir_all(directory)
                .and_then(|()| std::fs::canonicalize(directory))
                .with_context(|| format!("create {}", directory.display()))
        };
        let (data_dir, run_dir) = (canonical_dir(&node.data_dir)?, canonical_dir(&node.run_dir)?);

        let mut hasher = DefaultHasher::new();
        (&data_dir, &run_dir).hash(&mut hasher);
        let hash = hasher.finish();
        let id = format!("{:06x}", hash & 0xff_ffff);
        let cgroup_root = match node.cgroup_root.trim_end_matches('/') {
            "" => format!("/isopod-{id}"),
            root => root.to_owned(),
        };
        let subnet = free_subnet(hash)?;
        let prefix = node.node_name.clone().unwrap_or_else(|| "node".into());
        let family = |range: &IpNet| IpFamily::of(range.addr());
        let families = node.cluster.cluster_cidr.iter().map(family).collect();

        let mut plan = Plan {
            nodes,
            prefix,
            id,
            subnet,
            families,
            load_balancer_pool: Vec::new(),
            data_dir,
            run_dir,
            cgroup_root,
        };

        // The load balancers' addresses lie above the machines' addresses.
        let (first, last) = (plan.addresses(150), plan.addresses(249));
        plan.load_balancer_pool =
            first.iter().zip(&last).map(|(first, last)| format!("{first}-{last}")).collect();
        Ok(plan)
    }

    fn save(&self) -> Result<()> {
        for directory in [&self.data_dir, &self.run_dir] {
            std::fs::create_dir_all(directory).with_context(|| format!("create {}", directory.display()))?;
            // The file is world-readable: it holds no secret, and ordinary users' commands find the nodes by it.
            let mut file = atomic_file::Replacement::begin(&directory.join(FILE), 0o644)?;
            serde_json::to_writer_pretty(&mut file, self)?;
            file.commit()?;
        }
        Ok(())
    }

    /// The numbers of the machines. Machine 1 runs the server, and the others run agents.
    pub fn numbers(&self) -> std::ops::RangeInclusive<u8> {
        1..=self.nodes
    }

    /// The node name of machine `number`, such as `node-2`.
    pub fn name(&self, number: u8) -> String {
        format!("{}-{number}", self.prefix)
    }

    /// The IPv4 address of machine `number`. Number 0 is the host, which has the subnet's first address.
    fn address(&self, number: u8) -> Ipv4Addr {
        let [a, b, c] = self.subnet;
        Ipv4Addr::new(a, b, c, number + 1)
    }

    /// The IPv6 address of machine `number`, in a range for private use (RFC 4193). Number 0 is the host.
    fn ipv6_address(&self, number: u8) -> Ipv6Addr {
        let [a, b, c] = self.subnet.map(u16::from);
        Ipv6Addr::new(0xfd69, 0x736f, a << 8 | b, c, 0, 0, 0, u16::from(number) + 1)
    }

    fn has_ipv6(&self) -> bool {
        self.families.contains(&IpFamily::V6)
    }

    /// A machine's node IPs.
    fn addresses(&self, number: u8) -> Vec<IpAddr> {
        let address = |family: &IpFamily| match family {
            IpFamily::V4 => IpAddr::V4(self.address(number)),
            IpFamily::V6 => IpAddr::V6(self.ipv6_address(number)),
        };
        self.families.iter().map(address).collect()
    }

    /// The API server's address.
    pub fn server_address(&self) -> IpAddr {
        self.addresses(1).first().copied().unwrap_or(IpAddr::V4(self.address(1)))
    }

    /// The machines' IPv4 subnet in CIDR notation.
    fn range(&self) -> String {
        let [a, b, c] = self.subnet;
        format!("{a}.{b}.{c}.0/24")
    }

    /// The data directory of machine `number`.
    pub fn data_of(&self, number: u8) -> PathBuf {
        self.data_dir.join("nodes").join(self.name(number))
    }

    /// The run directory of machine `number`.
    pub fn run_of(&self, number: u8) -> PathBuf {
        self.run_dir.join("nodes").join(self.name(number))
    }

    /// The data directories of the machines.
    pub fn data_dirs(&self) -> Vec<PathBuf> {
        self.numbers().map(|number| self.data_of(number)).collect()
    }

    fn namespace_dir(&self) -> NamespaceDir {
        NamespaceDir::new(self.run_dir.join("machines"))
    }

    /// The name of the host's network interface that leads to the machines.
    fn host_link(&self) -> String {
        format!("iso{}", self.id)
    }

    /// The command-line flags that give machine `number` its directories, node name and cgroup. `up`, `agent` and
    /// `down` all accept them.
    fn machine_flags(&self, number: u8) -> Vec<OsString> {
        let cgroup_root = format!("{}/{}", self.cgroup_root, self.name(number));
        let mut flags: Vec<OsString> = Vec::new();
        for (flag, value) in [
            ("--data-dir", self.data_of(number).into_os_string()),
            ("--run-dir", self.run_of(number).into_os_string()),
            ("--node-name", self.name(number).into()),
            ("--cgroup-root", cgroup_root.into()),
        ] {
            flags.extend([flag.into(), value]);
        }
        flags
    }
}

/// The first three octets of a /24 subnet in the benchmarking range (RFC 2544) for which this host has no route of
/// exactly that prefix. `hash` chooses where the search begins.
fn free_subnet(hash: u64) -> Result<[u8; 3]> {
    for i in 0..512u64 {
        let n = (hash >> 24).wrapping_add(i) % 512;
        let subnet = [198, 18 + (n / 256) as u8, (n % 256) as u8];
        let [a, b, c] = subnet;
        if run(ip(&["-4", "route", "show", "exact", &format!("{a}.{b}.{c}.0/24")]))?.trim().is_empty() {
            return Ok(subnet);
        }
    }
    bail!("this host has routes to all of 198.18.0.0/15, so no subnet is free for the nodes")
}

fn ip(arguments: &[&str]) -> Command {
    let mut command = Command::new("ip");
    command.args(arguments);
    command
}

/// Runs a command and returns its standard output.
fn run(mut command: Command) -> Result<String> {
    let shown = format!("{command:?}").replace('"', "");
    let output = command.stdin(Stdio::null()).output().with_context(|| format!("run {shown}"))?;
    if !output.status.success() {
        bail!("{shown}: {}", String::from_utf8_lossy(&output.stderr).trim());
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// The user's flags of `up` that are passed on to the server as given: all but [`OWN_FLAGS`].
fn common_flags(given: &Flags) -> Flags {
    given.clone().into_iter().filter(|(flag, _)| !OWN_FLAGS.contains(&flag.as_str())).collect()
}

/// Refuses new agents if the server has no controller manager, which signs `cluster-info` and the agents' certificates.
/// `existing` (`None` for a new cluster) and `wanted` (`None` without `--nodes`) are numbers of nodes, including the
/// server's own node.
fn check_joins(has_controller_manager: bool, existing: Option<u8>, wanted: Option<u8>) -> Result<()> {
    let adds_agents = wanted.is_some_and(|wanted| wanted > existing.unwrap_or(1));
    if adds_agents && !has_controller_manager {
        bail!(
            "new nodes need the controller manager to join. Start them with --disable-controller-manager=false, \
             and disable it afterwards"
        );
    }
    Ok(())
}

/// Warns if the nodes may fill a neighbour table, which all network namespaces share: each node that talks to all
/// others takes an entry for each of them.
fn warn_of_neighbour_tables(plan: &Plan) {
    let needed = u32::from(plan.nodes).pow(2);
    for table in netlink::neighbour_tables::read().unwrap_or_default() {
        if needed > table.limit / 10 * 9 && (!table.is_ipv6 || plan.has_ipv6()) {
            terminal::note!(
                "isopod: warning: {} nodes on one kernel can need {needed} entries of its neighbour table, and their \
                 pods more. It holds {}, and then drops packets. To enlarge it, run: sysctl -w \
                 net.{}.neigh.default.gc_thresh3={}",
                plan.nodes,
                table.limit,
                if table.is_ipv6 { "ipv6" } else { "ipv4" },
                (needed * 4).next_power_of_two()
            );
        }
    }
}

/// Starts the cluster and waits for its nodes. `plan` is the stored plan of an earlier start, or `None` for a new
/// cluster. `given` has the user's flags, for the server. Returns each node's name with the endpoint of its container
/// runtime.
pub async fn up(config: &Config, plan: Option<Plan>, given: &Flags) -> Result<Vec<(String, String)>> {
    let node = &config.node;
    if !config.has_node || node.container_runtime_endpoint.is_some() {
        bail!(
            "--nodes gives each node its own runtime: omit --disable-agent and --container-runtime-endpoint"
        );
    }
    if node.components.flannel_iface.is_some() || !node.components.node_external_ip.is_empty() {
        bail!("--nodes gives each node its own network: omit --flannel-iface and --node-external-ip");
    }
    check_joins(config.has_controller_manager, plan.as_ref().map(|plan| plan.nodes), config.nodes)?;
    if plan.is_none() {
        let any_node = node::Config { node_name: Some("NODE".into()), ..node.clone() };
        node::requirements::kubelet_config(&any_node).context("kubelet")?;
    }
    let ports = published_ports::wanted(&config.publish)?;
    for program in ["ip", "nft"] {
        if process::find_program(program).is_none() {
            bail!("{program} is missing. Install it (apt-get install iproute2 nftables)");
        }
    }

    let started = Instant::now();
    let progress = |what: &str| print_line!("  {:>6.2} s  {what}", started.elapsed().as_secs_f64());
    let plan = match (plan, config.nodes) {
        (Some(plan), Some(nodes)) if nodes < plan.nodes => bail!(
            "the cluster has {} nodes. To make it smaller, remove it first: {}",
            plan.nodes,
            command!(
                "isopod down --purge --data-dir",
                plan.data_dir.display(),
                "--run-dir",
                plan.run_dir.display(),
                "--write-kubeconfig",
                config.kubeconfig.display()
            )
        ),
        (Some(plan), nodes) => Plan { nodes: nodes.unwrap_or(plan.nodes), ..plan },
        (None, nodes) if node.data_dir.join("etcd").exists() => bail!(
            "{} holds a cluster whose node is this machine itself. Choose another --data-dir and --run-dir for one of {} nodes",
            node.data_dir.display(),
            nodes.unwrap_or(1)
        ),
        (None, nodes) => Plan::new(node, nodes.unwrap_or(1))?,
    };

    warn_of_neighbour_tables(&plan);
    plan.save()?;
    for node_data in plan.data_dirs() {
        for path in shared_registries::link(&plan.data_dir, &node_data).context("share the registries")? {
            print_line!("this node uses its own settings, not the cluster's: {}", path.display());
        }
    }

    make_machines(&plan, node)?;
    let networks: Result<Vec<_>> = plan.numbers().map(|number| Ok(machine(&plan, number)?.network)).collect();
    dns_relay::start(&plan.run_dir.join(DNS_RELAY), &networks?)
        .await
        .context("start the nodes' DNS relay")?;
    if let Err(error) = flannel::accept_link(&plan.host_link()) {
        terminal::note!(
            "isopod: failed to add accept rules to the host's firewall, which may cut the nodes off: {error}"
        );
    }
    publish(&plan, &ports).context("publish the ports")?;
    print_line!("starting {} nodes (logs {}/nodes/*/isopod.log)", plan.nodes, plan.data_dir.display());

    let program = std::env::current_exe().context("find the isopod executable")?;
    let mut server = machine(&plan, 1)?.command(&program)?;
    (config.pass_flags)(server.arg("up").args(plan.machine_flags(1)), &common_flags(given));
    let address = plan.server_address().to_string();
    server.args(["--node-ip", &join(&plan.addresses(1)), "--advertise-address", &address]);
    if node.cluster.load_balancer_pool.is_empty() && !plan.load_balancer_pool.is_empty() {
        server.args(["--load-balancer-pool", &plan.load_balancer_pool.join(",")]);
    }

    // The host is no node, and reaches cluster IPs through the first machine.
    let mut routed: Vec<IpNet> = plan.addresses(0).into_iter().map(IpNet::from).collect();
    routed.extend(&node.cluster.allow_routing_from);
    server.args(["--allow-routing-from", &join(&routed)]);

    let server = erased::spawn_blocking(move || run(server));
    // With an existing token, agents can start concurrently: they retry until the server responds.
    let token = node_token::file(&plan.data_of(1));
    while !token.exists() && !server.is_finished() {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    if !server.is_finished() {
        start_agents(&plan, config, &program, &token)?;
    }
    server.await?.with_context(|| format!("start {}", plan.name(1)))?;
    let word = if config.awaits_ready { "Ready" } else { "there" };
    progress(&format!("node {} is {word}", plan.name(1)));

    // When readiness is not awaited, the node may register before the token exists.
    while plan.nodes > 1 && !token.exists() && started.elapsed() < READY_WITHIN {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    // The cluster may already have existed, with this command only adding nodes.
    start_agents(&plan, config, &program, &token)?;
    wait_ready(&plan, config, &progress).await?;

    let runtime = |number| kubelet::Config::new("", plan.data_of(number), plan.run_of(number)).containerd;
    Ok(plan.numbers().map(|number| (plan.name(number), runtime(number).endpoint())).collect())
}

/// Finds the namespaces of machine `number`. Fails if they do not exist.
fn machine(plan: &Plan, number: u8) -> Result<Machine> {
    plan.namespace_dir().find(&plan.name(number)).with_context(|| format!("{} is gone", plan.name(number)))
}

/// Starts an agent in the background on each machine but the first, unless an agent already runs there. `program` is
/// the `isopod` executable, and `token` is the file with the join token.
fn start_agents(plan: &Plan, config: &Config, program: &Path, token: &Path) -> Result<()> {
    let server = membership::url(plan.server_address(), config.api_port);
    for number in plan.numbers().skip(1) {
        if run_dir::server(&plan.run_of(number)).is_some() {
            continue;
        }
        let path = plan.data_of(number).join("isopod.log");
        let mut options = OpenOptions::new();
        options.create(true).append(true).mode(0o600);
        let log = options.open(&path).with_context(|| format!("open {}", path.display()))?;

        let mut agent = machine(plan, number)?.command(program)?;
        agent
            .arg("agent")
            .args(plan.machine_flags(number))
            .args(["--server", &server, "--token-file"])
            .arg(token);
        agent.args(["--node-ip", &join(&plan.addresses(number))]);
        agent.args(config.node.components.words());
        if let Some(image) = &config.node.pod_infra_container_image {
            agent.args(["--pod-infra-container-image", image]);
        }

        agent.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        // SAFETY: setsid is async-signal-safe and touches nothing of the parent's.
        unsafe {
            agent.pre_exec(|| nix::unistd::setsid().map(drop).map_err(std::io::Error::from));
        }
        let child = agent.spawn().with_context(|| format!("start {}", plan.name(number)))?;
        tracing::debug!(process = child.id(), node = plan.name(number), "started an agent");
    }
    Ok(())
}

/// Waits until the agents' nodes are Ready, or only registered if `config` says so. Fails if an agent exits.
async fn wait_ready(plan: &Plan, config: &Config, progress: &impl Fn(&str)) -> Result<()> {
    let nodes: kube::Api<Node> = kube::Api::all(client_of(&config.kubeconfig).await?);
    let started = Instant::now();
    let mut waiting: Vec<u8> = plan.numbers().skip(1).collect();
    let word = if config.awaits_ready { "Ready" } else { "there" };
    while !waiting.is_empty() {
        if let Ok(list) = nodes.list(&Default::default()).await {
            waiting.retain(|number| {
                let name = plan.name(*number);
                let node = list.items.iter().find(|n| n.metadata.name.as_ref() == Some(&name));
                let ready = node.is_some_and(|node| is_ready(node) || !config.awaits_ready);
                if ready {
                    progress(&format!("node {name} is {word}"));
                }
                !ready
            });
        }

        let ended = waiting.iter().find(|number| run_dir::server(&plan.run_of(**number)).is_none());
        if let Some(number) = ended.filter(|_| started.elapsed() > RUNS_AFTER) {
            let log = std::fs::read_to_string(plan.data_of(*number).join("isopod.log")).unwrap_or_default();
            let lines: Vec<&str> = log.lines().collect();
            let last = lines[lines.len().saturating_sub(15)..].join("\n");
            bail!("the agent of {} exited during startup:\n{last}", plan.name(*number));
        }
        if started.elapsed() > READY_WITHIN {
            let names: Vec<String> = waiting.iter().map(|n| plan.name(*n)).collect();
            bail!(
                "gave up after {} s; not Ready: {}. See their logs",
                READY_WITHIN.as_secs(),
                why::words::list(names)
            );
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    Ok(())
}

/// Creates any missing machines (the Linux namespaces in which one node runs) and the network between them.
fn make_machines(plan: &Plan, node: &node::Config) -> Result<()> {
    let namespace_dir = plan.namespace_dir();
    namespace_dir.prepare()?;
    let switch = match namespace_dir.find(SWITCH) {
        Some(switch) => switch,
        None => {
            let switch = namespace_dir.make_network(SWITCH)?;
            connect_host(plan, &node.cluster.service_cidr, &switch).context("create the node network")?;
            switch
        }
    };

    for number in plan.numbers() {
        let name = plan.name(number);
        if namespace_dir.find(&name).is_some() {
            continue;
        }
        let machine = namespace_dir.make_machine(&name, overlays(plan, node, number)?)?;
        connect(plan, number, &switch, &machine).with_context(|| format!("connect {name}"))?;
    }
    Ok(())
}

/// Runs `ip` with `arguments` in the namespaces of `machine`, and returns its output.
fn run_ip_on(machine: &Machine, arguments: &[&str]) -> Result<String> {
    let mut command = machine.command("ip")?;
    command.args(arguments);
    run(command)
}

/// Creates the bridge in `switch`, the network namespace that connects all machines, and links it to the host. Also
/// routes `service_ranges` through the first machine, and turns on masquerading and forwarding on the host.
fn connect_host(plan: &Plan, service_ranges: &[IpNet], switch: &Machine) -> Result<()> {
    let (link, range) = (plan.host_link(), plan.range());
    let switch_path = switch.network.display().to_string();
    run_ip_on(switch, &["link", "add", "br0", "type", "bridge"])?;
    run_ip_on(switch, &["link", "set", "br0", "up"])?;
    let _ = run(ip(&["link", "delete", &link]));
    run(ip(&["link", "add", &link, "type", "veth", "peer", "name", "host", "netns", &switch_path]))?;
    run(ip(&["address", "add", &format!("{}/24", plan.address(0)), "dev", &link]))?;
    if plan.has_ipv6() {
        run(ip(&["address", "add", &format!("{}/64", plan.ipv6_address(0)), "dev", &link, "nodad"]))?;
    }
    run(ip(&["link", "set", &link, "up"]))?;
    run_ip_on(switch, &["link", "set", "host", "master", "br0", "up"])?;

    // Services can be reached from here through the first node, unless another cluster has the same addresses.
    for services in service_ranges {
        let first =
            plan.addresses(1).into_iter().find(|address| address.is_ipv4() == services.addr().is_ipv4());
        let Some(first) = first else { continue };
        if run(ip(&["route", "add", &services.to_string(), "via", &first.to_string()])).is_err() {
            print_line!(
                "this host already has a route to {services}: it can reach services only through node ports"
            );
        }
    }

    // Machines reach what this host reaches.
    masquerade(plan, "ip", &range)?;
    if plan.has_ipv6() {
        masquerade(plan, "ip6", &ipnet::Ipv6Net::new(plan.ipv6_address(0), 64)?.trunc().to_string())?;
        host::forwarding::enable_ipv6().context("turn on IPv6 forwarding")?;
    }
    let forwarding = Path::new("/proc/sys/net/ipv4/ip_forward");
    if std::fs::read_to_string(forwarding).is_ok_and(|on| on.trim() == "0") {
        std::fs::write(forwarding, "1").context("turn on forwarding")?;
    }
    Ok(())
}

/// Makes the host masquerade the traffic from `range` that leaves the machines' network. `family` is `ip` or `ip6`.
fn masquerade(plan: &Plan, family: &str, range: &str) -> Result<()> {
    let (delete, id, link) = (delete_table(plan, family), &plan.id, plan.host_link());
    nft(&format!(
        "{delete}table {family} isopod-{id} {{\n chain postrouting {{\n  type nat hook postrouting priority srcnat;\n  \
         {family} saddr {range} oifname != \"{link}\" masquerade\n }}\n}}\n"
    ))
}

/// Replaces the host's nftables rules that forward `ports` to the first machine. Without ports, removes the rules.
fn publish(plan: &Plan, ports: &[publish::Port]) -> Result<()> {
    let (link, table) = (plan.host_link(), format!("ip isopod-{}-ports", plan.id));
    let delete = format!("add table {table}\ndelete table {table}\n");
    let route_localnet =
        |value| std::fs::write(format!("/proc/sys/net/ipv4/conf/{link}/route_localnet"), value);
    if ports.is_empty() {
        // The link may be gone.
        let _ = route_localnet("0");
        return nft(&delete);
    }
    nft(&format!(
        "{delete}table {table} {{\n{}}}\n",
        published_ports::chains(ports, &link, plan.address(1))
    ))?;
    Ok(route_localnet("1")?)
}

/// The nft commands that delete the host's nftables table that masquerades the machines' traffic, whether or not it
/// exists. `family` is `ip` or `ip6`.
fn delete_table(plan: &Plan, family: &str) -> String {
    format!("add table {family} isopod-{0}\ndelete table {family} isopod-{0}\n", plan.id)
}

/// Applies `rules` on the host, with `nft -f`.
fn nft(rules: &str) -> Result<()> {
    let program = process::find_program("nft").context("nft is missing")?;
    let mut child =
        Command::new(program).args(["-f", "-"]).stdin(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    let written = child.stdin.take().context("nft's input")?.write_all(rules.as_bytes());

    // If nft ends early, its complaint says more than the failed write.
    let output = child.wait_with_output()?;
    if !output.status.success() {
        bail!("nft: {}", String::from_utf8_lossy(&output.stderr).trim());
    }
    written.context("pass the rules to nft")
}

/// Connects machine `number` to the bridge in the namespace `switch`, and gives it its addresses and default routes.
fn connect(plan: &Plan, number: u8, switch: &Machine, machine: &Machine) -> Result<()> {
    let (port, network) = (format!("node{number}"), machine.network.display().to_string());
    let (address, gateway) = (format!("{}/24", plan.address(number)), plan.address(0).to_string());
    run_ip_on(switch, &["link", "add", &port, "type", "veth", "peer", "name", "eth0", "netns", &network])?;
    run_ip_on(switch, &["link", "set", &port, "master", "br0", "up"])?;
    run_ip_on(machine, &["link", "set", "lo", "up"])?;
    run_ip_on(machine, &["address", "add", &address, "dev", "eth0"])?;
    run_ip_on(machine, &["link", "set", "eth0", "up"])?;
    run_ip_on(machine, &["route", "add", "default", "via", &gateway])?;
    if plan.has_ipv6() {
        let (address, gateway) =
            (format!("{}/64", plan.ipv6_address(number)), plan.ipv6_address(0).to_string());
        run_ip_on(machine, &["address", "add", &address, "dev", "eth0", "nodad"])?;
        // Service IPs are not routable outside the cluster.
        run_ip_on(machine, &["route", "add", "default", "via", &gateway])?;
    }
    Ok(())
}

/// Creates and returns the overlays of machine `number`: each is a host directory in which nodes would conflict, with
/// the machine's own directory that is mounted over it.
fn overlays(plan: &Plan, node: &node::Config, number: u8) -> Result<Vec<Overlay>> {
    let mut overlays: Vec<Overlay> = vec![
        ("/run/netns".into(), plan.run_of(number).join("netns")),
        ("/var/log/pods".into(), plan.data_of(number).join("pod-logs")),
    ];
    if !node.has(Part::Flannel) {
        for directory in [node::usual_paths::CNI_BIN_DIR, node::usual_paths::CNI_CONF_DIR] {
            let own = plan.data_of(number).join(directory.trim_start_matches('/').replace('/', "-"));
            overlays.push((directory.into(), own));
        }
    }

    for (path, own) in &overlays {
        for directory in [path, own] {
            std::fs::create_dir_all(directory).with_context(|| format!("create {}", directory.display()))?;
        }
    }
    Ok(overlays)
}

/// Stops the cluster and removes its machines and their network; with `purge` also its state and the file `kubeconfig`,
/// but not the user's manifests, images and snapshots.
pub async fn down(plan: &Plan, kubeconfig: &Path, options: DownOptions) -> Result<()> {
    if !options.force {
        print_line!("stopping the nodes; pods get their grace periods (--force does not wait)");
    }
    let program = std::env::current_exe().context("find the isopod executable")?;
    let mut stops = Vec::new();
    // The server's stop is started last, so that agents log no connection errors.
    for number in plan.numbers().rev() {
        let Ok(machine) = machine(plan, number) else { continue };
        let mut command = machine.command(&program)?;
        command
            .args(["down", "--yes"])
            .args(plan.machine_flags(number))
            .args(options.force.then_some("--force"));
        stops.push((plan.name(number), erased::spawn_blocking(move || run(command))));
    }
    wait_for_stops(stops).await?;

    dns_relay::stop(&plan.run_dir.join(DNS_RELAY)).await.context("stop the nodes' DNS relay")?;
    let _ = run(ip(&["link", "delete", &plan.host_link()]));
    if let Err(error) = flannel::forget_link(&plan.host_link()) {
        terminal::note!("isopod: failed to remove the nodes' accept rules from the host's firewall: {error}");
    }
    publish(plan, &[])?;
    nft(&delete_table(plan, "ip"))?;
    if plan.has_ipv6() {
        nft(&delete_table(plan, "ip6"))?;
    }

    plan.namespace_dir().remove()?;
    host::node_cleanup::remove_cgroups(&plan.cgroup_root);
    let nodes = plan.run_dir.join("nodes");
    mounts::remove_tree(&nodes).with_context(|| format!("delete {}", nodes.display()))?;
    let _ = std::fs::remove_file(plan.run_dir.join(FILE));

    if options.purge {
        for directory in plan.data_dirs() {
            for path in purge::delete_entries(&directory, |name| !data_dir::USER_DIRECTORIES.contains(&name))?
            {
                print_line!("{}", purge::describe_kept(&path));
            }
        }
        let _ = std::fs::remove_dir(plan.data_dir.join("nodes"));
        for file in [&plan.data_dir.join(FILE), &plan.data_dir.join(data_dir::UP_FLAGS), kubeconfig] {
            let _ = std::fs::remove_file(file);
        }
        for directory in [&plan.data_dir, &plan.run_dir] {
            // Foreign files are kept, and so is their directory.
            let _ = std::fs::remove_dir(directory);
        }
        print_line!("{}", purge::describe_deleted(&plan.data_dir));
    }
    Ok(())
}

/// Waits for the `down` of each node, which comes with the node's name. The error names every node that failed to stop.
async fn wait_for_stops(stops: Vec<(String, JoinHandle<Result<String>>)>) -> Result<()> {
    let mut failures = Vec::new();
    for (name, stop) in stops {
        match stop.await? {
            Ok(_) => print_line!("stopped {name}"),
            Err(error) => failures.push(format!("stop {name}: {error:#}")),
        }
    }

    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn down_names_every_node_that_failed_to_stop() {
        let stop = |name: &str, outcome| (name.to_owned(), erased::spawn_blocking(move || outcome));
        let stops = vec![
            stop("node-3", Err(anyhow::anyhow!("a mount is busy"))),
            stop("node-2", Ok(String::new())),
            stop("node-1", Err(anyhow::anyhow!("a process is left"))),
        ];

        let error = wait_for_stops(stops).await.unwrap_err();

        assert_eq!(error.to_string(), "stop node-3: a mount is busy\nstop node-1: a process is left");
        wait_for_stops(vec![stop("node-1", Ok(String::new()))]).await.unwrap();
    }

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
    fn machines_get_flags_of_their_own() {
        let pairs = |text: &str| -> Flags {
            let pairs = text.split_whitespace().map(|word| word.split_once('=').unwrap());
            pairs.map(|(flag, value)| (flag.to_owned(), vec![value.to_owned()])).collect()
        };
        let given = pairs("nodes=3 tls-san=a data-dir=/d run-dir=/r node-name=x write-kubeconfig=/k");
        assert_eq!(common_flags(&given), pairs("tls-san=a write-kubeconfig=/k"));
    }
}
