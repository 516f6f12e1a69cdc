//! Times every kind of request and command at one size and at ten times that, to find costs that grow too fast or come
//! near upstream's. The requests are those of kubectl, Helm and controller-runtime, and work on any Kubernetes.
//!
//! Each figure is printed as a line of three fields between tabs: the work, its size, and the CPU time in milliseconds.

mod client;
mod commands;
mod installs;
mod objects;
pub mod ranking;
mod reads;
mod stopwatch;
mod writes;

use std::path::PathBuf;

use anyhow::{Context, Result};

use crate::load::TargetFlags;
use client::Client;
use stopwatch::Stopwatch;

#[derive(Debug, clap::Args)]
#[group(skip)]
pub struct Flags {
    #[command(flatten)]
    target: TargetFlags,
    /// The control plane's processes
    #[arg(long, value_delimiter = ',', required = true)]
    server_pid: Vec<u32>,
    /// What to time. Each part should have an empty cluster
    #[arg(long)]
    part: Part,
    /// Repeat only the work whose name has one of these texts, as for a profile
    #[arg(long, value_name = "TEXT")]
    only: Vec<String>,
    /// For the commands: the program, whose cluster the environment selects
    #[arg(long, value_name = "PROGRAM")]
    isopod: Option<PathBuf>,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum Part {
    /// Lists, watches and gets
    Reads,
    /// Writes of objects with long lists and maps
    Writes,
    /// Many CRDs, policies, bindings and pods
    Installs,
    /// Isopod's own commands, among many applications
    Commands,
}

/// A small size, and ten times that.
fn sizes(small: usize) -> [usize; 2] {
    [small, 10 * small]
}

pub async fn run(flags: Flags) -> Result<()> {
    let client = &Client::connect(&flags.target.resolve()?).await?;
    let stopwatch = &Stopwatch { pids: flags.server_pid, only: flags.only };

    match flags.part {
        Part::Reads => reads::run(client, stopwatch).await,
        Part::Writes => writes::run(client, stopwatch).await,
        Part::Installs => installs::run(client, stopwatch).await,
        Part::Commands => commands::run(client, stopwatch, &flags.isopod.context("add --isopod")?).await,
    }
}
