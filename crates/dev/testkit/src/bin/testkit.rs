//! Builds what tests and examples need.

#![forbid(unsafe_code)]

use std::path::PathBuf;

use clap::Parser;
use testkit::{custom, example_images, large_cluster, load, pods, requests, schedule, workload};

#[derive(Parser)]
enum Cli {
    /// Build stand-ins for the images of examples/two-services from the distribution's packages
    ExampleImages { directory: PathBuf },
    /// Print a manifest with the public images' names replaced by the stand-ins'
    Substitute { manifests: Vec<PathBuf> },
    /// Deploy, roll and delete applications on simulated nodes, and print what that costs the control plane
    Workload(Box<workload::Flags>),
    /// Create and delete applications for hours, and print how the server's memory, metrics and store develop
    Soak(Box<workload::soak::Flags>),
    /// Run simulated nodes and pod webhooks until interrupted
    Simulate(Box<workload::simulate::Flags>),
    /// Fill a large cluster of simulated nodes, scrape its metrics and kill its server, and print what each costs
    LargeCluster(Box<large_cluster::Flags>),
    /// Print the static tokens that a server needs for large-cluster
    NodeTokens {
        nodes: u16,
        /// What all tokens begin with
        #[arg(long, env = "NODE_SECRET")]
        secret: String,
    },
    /// Print how long pods of a cluster take to become Ready
    Pods(Box<pods::Flags>),
    /// Print how soon pods are bound, on a control plane without nodes of its own
    Schedule(Box<schedule::Flags>),
    /// Print what creating a custom resource costs, without webhooks and with some for other resources
    Custom(custom::Flags),
    /// Print what each kind of request or command costs, at one size and at ten times that
    Requests(Box<requests::Flags>),
    /// Print those figures beside upstream's, the worst first
    RankRequests(requests::ranking::Flags),
    /// Load an API server and print what each operation costs it
    Load(Box<load::Flags>),
}

fn on_one_thread(work: impl Future<Output = anyhow::Result<()>>) -> anyhow::Result<()> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(work)
}

fn main() -> anyhow::Result<()> {
    match Cli::parse() {
        Cli::ExampleImages { directory } => example_images::build(&directory),
        Cli::Substitute { manifests } => example_images::print_substituted(&manifests),
        Cli::Workload(flags) => on_one_thread(workload::run(*flags)),
        Cli::Soak(flags) => on_one_thread(workload::soak::run(*flags)),
        Cli::Simulate(flags) => on_one_thread(workload::simulate::run(*flags)),
        Cli::LargeCluster(flags) => on_one_thread(large_cluster::run(*flags)),
        Cli::NodeTokens { nodes, secret } => {
            print!("{}", large_cluster::tokens(nodes, &secret));
            Ok(())
        }
        Cli::Pods(flags) => on_one_thread(pods::run(*flags)),
        Cli::Schedule(flags) => on_one_thread(schedule::run(*flags)),
        Cli::Custom(flags) => on_one_thread(custom::run(flags)),
        Cli::Requests(flags) => on_one_thread(requests::run(*flags)),
        Cli::RankRequests(flags) => requests::ranking::run(&flags),
        Cli::Load(flags) => {
            let runtime =
                tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
            runtime.block_on(load::run(*flags))
        }
    }
}
