//! `isopod node`: stops, kills, cuts off and starts the nodes of a test cluster.

use std::ffi::OsString;
use std::os::unix::process::CommandExt;

use anyhow::{Context, Result};
use local_cluster::{Plan, Start};
use terminal::print_line;

use super::Existing;
use crate::cli::installation::Installation;

#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// Shut nodes down in order; their pods get their grace periods
    Stop(Nodes),
    /// End nodes at once with their pods, as a power cut does
    Kill(Nodes),
    /// Cut nodes off from the network; they keep running
    Disconnect(Nodes),
    /// Start or reconnect nodes, and wait until they are Ready
    Start(Nodes),
    /// Run a program on a node, with the node's files and network
    Exec {
        node: String,
        #[arg(required = true, last = true, value_name = "COMMAND")]
        words: Vec<OsString>,
    },
}

#[derive(Debug, clap::Args)]
pub struct Nodes {
    #[arg(required = true, value_name = "NODE")]
    names: Vec<String>,
}

impl Nodes {
    fn numbers(&self, plan: &Plan) -> Result<Vec<u8>> {
        let mut numbers = self.names.iter().map(|name| plan.number_of(name)).collect::<Result<Vec<_>>>()?;
        numbers.sort_unstable();
        numbers.dedup();
        Ok(numbers)
    }

    fn report(&self, state: &str) {
        self.names.iter().for_each(|name| print_line!("{name} is {state}"));
    }
}

pub async fn run(installation: &Installation, command: Command) -> Result<()> {
    let cluster = Existing::find(installation, "isopod node controls only the nodes of isopod up --nodes")?;
    let plan = &cluster.plan;
    if !matches!(command, Command::Exec { .. }) {
        installation.announce();
    }

    match &command {
        Command::Stop(nodes) | Command::Kill(nodes) => {
            local_cluster::stop_nodes(plan, &nodes.numbers(plan)?, matches!(command, Command::Kill(_)))
                .await?;
            nodes.report("off");
        }
        Command::Disconnect(nodes) => {
            local_cluster::disconnect(plan, &nodes.numbers(plan)?)?;
            nodes.report("cut off");
        }
        Command::Start(nodes) => drop(cluster.start(Start::Only(&nodes.numbers(plan)?)).await?),
        Command::Exec { node, words } => {
            let number = plan.number_of(node)?;
            let mut command = local_cluster::command_on(plan, number, &words[0])?;
            // With these, isopod, crictl and ctr act on the node.
            let (_, runtime) = &super::runtimes(plan)[usize::from(number) - 1];
            command.env("ISOPOD_DATA_DIR", plan.data_of(number)).env("ISOPOD_RUN_DIR", plan.run_of(number));
            command.env("CONTAINER_RUNTIME_ENDPOINT", runtime).env("CONTAINERD_NAMESPACE", "k8s.io");
            command.env("CONTAINERD_ADDRESS", runtime.trim_start_matches("unix://"));

            let error = command.args(&words[1..]).exec();
            return Err(error).with_context(|| format!("run {} on {node}", words[0].display()));
        }
    }
    Ok(())
}
