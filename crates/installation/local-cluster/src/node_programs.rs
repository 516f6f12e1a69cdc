//! Starts, restarts and awaits the server or agent on each machine.

use std::ffi::OsString;
use std::fs::OpenOptions;
use std::os::unix::fs::OpenOptionsExt;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use host::process;
use host::run_dir::{self, Progress};
use ipnet::IpNet;
use joining::{cluster_info, node_token};
use k8s_openapi::api::core::v1::{ConfigMap, Node};
use node::config::join;
use node::readiness::{client_of, is_ready};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use crate::config::{Config, Flags};
use crate::files::VOLUMES_PATH;
use crate::machines::command_on;
use crate::plan::Plan;
use crate::programs::run;
use crate::{kubeconfig, network};

/// How long the agents' nodes may take to become Ready.
const READY_WITHIN: Duration = Duration::from_secs(180);
/// How long an agent gets to exit before its restart.
const ENDS_WITHIN: Duration = Duration::from_secs(40);
/// How long the other nodes may go on avoiding a node that is Ready again.
const HEARD_WITHIN: Duration = Duration::from_secs(60);
const ANSWER_WITHIN: Duration = Duration::from_secs(1);
/// Each attempt sets up a client, so it must not take the CPU from the server that it waits for.
const API_POLL_INTERVAL: Duration = Duration::from_millis(50);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The flags of `up` that are not passed on to the servers as given, because each machine gets its own value or because
/// they are about the host.
const OWN_FLAGS: [&str; 13] = [
    "nodes",
    "servers",
    "publish",
    "mount",
    "registry-port",
    "data-dir",
    "run-dir",
    "write-kubeconfig",
    "node-name",
    "node-ip",
    "cgroup-root",
    "advertise-address",
    "allow-routing-from",
];

/// This program with a subcommand on machine `number`, and the flags for its directories, node name and cgroup.
pub fn isopod_on(plan: &Plan, number: u8, subcommand: &str) -> Result<Command> {
    let mut command =
        command_on(plan, number, std::env::current_exe().context("find the isopod executable")?)?;
    for flag in OWN_FLAGS {
        command.env_remove(format!("ISOPOD_{}", flag.to_uppercase().replace('-', "_")));
    }

    command.arg(subcommand);
    for (flag, value) in [
        ("--data-dir", OsString::from(plan.data_of(number))),
        ("--run-dir", plan.run_of(number).into()),
        ("--node-name", plan.name(number).into()),
        ("--cgroup-root", plan.cgroup_of(number).into()),
    ] {
        command.arg(flag).arg(value);
    }
    Ok(command)
}

/// The user's flags that a server gets as they are. It remembers them, so it gets the `saved` ones only at first.
fn common_flags(given: &Flags, saved: &Flags, is_first_start: bool) -> Flags {
    let flags = saved.iter().filter(|(_, values)| is_first_start && !values.is_empty()).chain(given);
    let flags = flags.filter(|(flag, _)| !OWN_FLAGS.contains(&flag.as_str()));
    flags.map(|(flag, values)| (flag.clone(), values.clone())).collect()
}

/// The servers and agents of one call of `up`.
pub struct Programs<'a> {
    pub plan: &'a Plan,
    pub config: &'a Config,
    /// Whether those that run are replaced.
    pub restarts: bool,
    pub started: Instant,
}

impl Programs<'_> {
    /// Starts the programs of these machines, and waits for their nodes.
    pub async fn start(&self, numbers: &[u8]) -> Result<()> {
        let plan = self.plan;
        let (servers, agents): (Vec<u8>, Vec<u8>) = numbers.iter().copied().partition(|n| plan.is_server(*n));
        let is_running = |number: &u8| run_dir::server(&plan.run_of(*number)).is_some();
        let (running, stopped): (Vec<u8>, Vec<u8>) = servers.into_iter().partition(is_running);
        let (members, new): (Vec<u8>, Vec<u8>) =
            stopped.into_iter().partition(|number| !self.must_join(*number));
        let running_agents: Vec<u8> = agents.iter().copied().filter(is_running).collect();

        // The members of the store need each other for a quorum. Flags that a running server refuses reach no agent.
        let starts = members.iter().map(|number| self.run_server(*number)).collect::<Result<Vec<_>>>()?;
        let mut started_agents = Vec::new();
        if running.is_empty() && new.is_empty() && self.api_opens(&starts).await {
            started_agents = self.start_agents(&agents)?;
        }
        for (number, start) in members.into_iter().zip(starts) {
            self.finish_server(number, start).await?;
        }

        // One at a time, so that the store keeps its quorum.
        for number in running.into_iter().chain(new) {
            self.finish_server(number, self.run_server(number)?).await?;
        }
        kubeconfig::copy_to_host(plan)?;

        for number in running_agents.into_iter().filter(|_| self.restarts) {
            let run_dir = plan.run_of(number);
            if let Some(pid) = run_dir::server(&run_dir) {
                process::end(pid, ENDS_WITHIN, || run_dir::server(&run_dir) == Some(pid)).await?;
            }
        }
        self.await_token(&agents).await;
        let rest: Vec<u8> =
            agents.into_iter().filter(|n| started_agents.iter().all(|a| a.number != *n)).collect();
        started_agents.extend(self.start_agents(&rest)?);
        self.await_agents(started_agents).await?;
        self.await_peers(numbers).await
    }

    /// Waits until no node takes one of these machines for dead. Until then, it sends no traffic to their pods.
    async fn await_peers(&self, numbers: &[u8]) -> Result<()> {
        let plan = self.plan;
        let began = Instant::now();
        loop {
            let read = |number| std::fs::read_to_string(plan.run_of(number).join(run_dir::SILENT_NODES)).ok();
            // A node that is cut off hears nobody.
            let of_peers: String =
                plan.numbers().filter(|n| !network::is_cut_off(plan, *n)).filter_map(read).collect();
            let mut names = numbers.iter().map(|number| plan.name(*number));
            let Some(silent) = names.find(|name| of_peers.contains(&format!("\"{name}\""))) else {
                return Ok(());
            };

            ensure!(began.elapsed() < HEARD_WITHIN, "{silent} is Ready, but does not answer the other nodes");
            sleep(POLL_INTERVAL).await;
        }
    }

    fn must_join(&self, number: u8) -> bool {
        number > 1 && !membership::is_member(&self.plan.data_of(number))
    }

    /// Runs `isopod up` on the machine of a server.
    fn run_server(&self, number: u8) -> Result<JoinHandle<Result<String>>> {
        let Programs { plan, config, .. } = *self;
        let cluster = &config.node.cluster;
        let mut server = isopod_on(plan, number, "up")?;
        server.arg("--as-test-node");
        let is_first_start = !plan.data_of(number).join(data_dir::UP_FLAGS).exists();
        let mut flags = common_flags(&config.given, &config.saved, is_first_start);
        let mut set = |flag: &str, value: String| flags.insert(flag.to_owned(), vec![value]);

        set("write-kubeconfig", kubeconfig::written_by(plan, number).display().to_string());
        set("node-ip", join(&plan.addresses(number)));
        set("advertise-address", plan.node_address(number).to_string());
        if cluster.load_balancer_pool.is_empty() && !plan.load_balancer_pool.is_empty() {
            set("load-balancer-pool", plan.load_balancer_pool.join(","));
        }
        if cluster.default_local_storage_path.is_none() && plan.has_own_files {
            set("default-local-storage-path", VOLUMES_PATH.to_owned());
        }

        // The host is no node, and reaches cluster IPs through a server.
        let mut routed: Vec<IpNet> = plan.addresses(0).into_iter().map(IpNet::from).collect();
        routed.extend(&cluster.allow_routing_from);
        set("allow-routing-from", join(&routed));

        if plan.servers > 1 {
            set("api-vip", plan.server_address().to_string());
            set("cluster-init", (number == 1).to_string());
        }
        if self.must_join(number) {
            set("server", membership::url(plan.node_address(1), config.api_port));
            set("token", membership::token::read_file(&membership::token::file(&plan.data_of(1)))?);
            flags.remove("token-file");
        }

        (config.pass_flags)(server.args(self.restarts.then_some("--restart")), &flags);
        Ok(erased::spawn_blocking(move || run(&mut server)))
    }

    async fn finish_server(&self, number: u8, start: JoinHandle<Result<String>>) -> Result<()> {
        start.await?.with_context(|| format!("start {}", self.plan.name(number)))?;
        self.report(number);
        Ok(())
    }

    /// Waits until agents can join, so that they need not wait for the servers' nodes. False if a start has ended first.
    async fn api_opens(&self, starts: &[JoinHandle<Result<String>>]) -> bool {
        while !starts.is_empty() && !starts.iter().any(JoinHandle::is_finished) {
            if matches!(timeout(ANSWER_WITHIN, self.can_agents_join()).await, Ok(Ok(true))) {
                return true;
            }
            sleep(API_POLL_INTERVAL).await;
        }
        false
    }

    /// Whether the API answers with this start's settings. With those of a copy's original, agents would restart.
    async fn can_agents_join(&self) -> Result<bool> {
        let plan = self.plan;
        if !node_token::file(&plan.data_of(1)).exists() {
            return Ok(false);
        }
        kubeconfig::copy_to_host(plan)?;

        let client = client_of(&self.config.kubeconfig).await?;
        let settings =
            kube::Api::<ConfigMap>::namespaced(client, "kube-system").get(cluster_info::SETTINGS).await?;
        let host = IpNet::from(plan.node_address(0)).to_string();
        Ok(settings
            .data
            .iter()
            .chain(&settings.metadata.annotations)
            .flatten()
            .any(|(_, value)| value.contains(&host)))
    }

    /// When readiness is not awaited, a server's start may end before the join token exists.
    async fn await_token(&self, agents: &[u8]) {
        let token = node_token::file(&self.plan.data_of(1));
        while !agents.is_empty() && !token.exists() && self.started.elapsed() < READY_WITHIN {
            sleep(POLL_INTERVAL).await;
        }
    }

    fn start_agents(&self, numbers: &[u8]) -> Result<Vec<Agent>> {
        let start = |&number: &u8| {
            let pid = run_dir::server(&self.plan.run_of(number)).map_or_else(|| self.spawn_agent(number), Ok);
            Ok(Agent { number, pid: pid.with_context(|| format!("start {}", self.plan.name(number)))? })
        };
        numbers.iter().map(start).collect()
    }

    /// Starts an agent in the background, and returns its process ID.
    fn spawn_agent(&self, number: u8) -> Result<i32> {
        let Programs { plan, config, .. } = *self;
        let path = plan.data_of(number).join("isopod.log");
        let log = OpenOptions::new().create(true).append(true).mode(0o600).open(&path);
        let log = log.with_context(|| format!("open {}", path.display()))?;

        let mut agent = isopod_on(plan, number, "agent")?;
        let token = membership::token::read_file(&node_token::file(&plan.data_of(1)))?;
        (config.pass_flags)(
            agent.env_remove("ISOPOD_TOKEN_FILE"),
            &[("token".to_owned(), vec![token])].into(),
        );
        agent.args(["--server", &membership::url(plan.server_address(), config.api_port)]);
        agent.args(["--node-ip", &join(&plan.addresses(number))]);
        agent.args(config.node.components.words());
        if let Some(image) = &config.node.pod_infra_container_image {
            agent.args(["--pod-infra-container-image", image]);
        }

        agent.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        process::detach(&mut agent);
        Ok(agent.spawn()?.id() as i32)
    }

    /// Waits until the agents' nodes are Ready, or only registered if the configuration says so. Fails if an agent exits.
    async fn await_agents(&self, mut waiting: Vec<Agent>) -> Result<()> {
        let Programs { plan, config, .. } = *self;
        let nodes: kube::Api<Node> = kube::Api::all(client_of(&config.kubeconfig).await?);
        let began = Instant::now();
        loop {
            let mut unready = Vec::new();
            for agent in waiting {
                if self.is_there(&agent, &nodes).await {
                    self.report(agent.number);
                } else {
                    unready.push(agent);
                }
            }
            waiting = unready;
            if waiting.is_empty() {
                return Ok(());
            }

            if let Some(Agent { number, .. }) = waiting.iter().find(|agent| !process::alive(agent.pid)) {
                let log =
                    std::fs::read_to_string(plan.data_of(*number).join("isopod.log")).unwrap_or_default();
                let lines: Vec<&str> = log.lines().collect();
                let last = lines[lines.len().saturating_sub(15)..].join("\n");
                bail!("the agent of {} exited during startup:\n{last}", plan.name(*number));
            }
            if began.elapsed() > READY_WITHIN {
                let names: Vec<String> = waiting.iter().map(|agent| plan.name(agent.number)).collect();
                let (seconds, names) = (READY_WITHIN.as_secs(), why::words::list(names));
                bail!("gave up after {seconds} s; not Ready: {names}. See their logs");
            }
            sleep(POLL_INTERVAL * 2).await;
        }
    }

    async fn is_there(&self, agent: &Agent, nodes: &kube::Api<Node>) -> bool {
        // The Node may still have the status from before the agent's start.
        let progress = Progress::read(&self.plan.run_of(agent.number));
        if self.config.awaits_ready
            && !progress.is_some_and(|progress| progress.pid == agent.pid && progress.ready)
        {
            return false;
        }

        let node = nodes.get(&self.plan.name(agent.number)).await;
        node.is_ok_and(|node| is_ready(&node) || !self.config.awaits_ready)
    }

    fn report(&self, number: u8) {
        let word = if self.config.awaits_ready { "Ready" } else { "there" };
        let seconds = self.started.elapsed().as_secs_f64();
        terminal::print_line!("  {seconds:>6.2} s  node {} is {word}", self.plan.name(number));
    }
}

/// An agent that has been started.
struct Agent {
    number: u8,
    pid: i32,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pairs(text: &str) -> Flags {
        let pairs = text.split_whitespace().map(|word| word.split_once('=').unwrap());
        pairs.map(|(flag, value)| (flag.to_owned(), vec![value.to_owned()])).collect()
    }

    #[test]
    fn a_server_gets_no_flag_of_the_host_and_the_saved_ones_only_once() {
        let given = pairs("nodes=3 tls-san=a data-dir=/d run-dir=/r node-name=x write-kubeconfig=/k");
        let saved = pairs("tls-san=b disable=ingress mount=/srv");

        assert_eq!(common_flags(&given, &saved, true), pairs("tls-san=a disable=ingress"));
        assert_eq!(common_flags(&given, &saved, false), pairs("tls-san=a"));
    }
}
