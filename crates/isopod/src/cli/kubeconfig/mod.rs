//! `isopod kubeconfig`: prints, issues, revokes and merges kubeconfigs.

mod admin;
mod colleagues;
mod export;
mod merge;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use clap::builder::NonEmptyStringValueParser;
use credentials::users::Wanted;
use serde_json::Value;
use terminal::{Consent, Output};

use self::export::Export;
pub use self::merge::remove_merged;
use crate::cli::installation::Installation;

const TTL: Duration = Duration::from_secs(90 * 24 * 3600);

#[derive(Debug, clap::Args)]
#[group(skip)]
pub struct Flags {
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// Print the administrator's kubeconfig for another machine, with the server's address and a unique context
    Export(export::Options),
    /// Add a cluster to the calling user's ~/.kube/config, keeping its other entries
    Merge {
        /// A kubeconfig from isopod kubeconfig export or create, or - for standard input [default: this machine's]
        file: Option<PathBuf>,
        /// Another name for the file's context, cluster and user
        #[arg(long, value_name = "NAME", requires = "file", value_parser = NonEmptyStringValueParser::new())]
        context_name: Option<String>,
    },
    /// Print a new kubeconfig for a colleague, which can be revoked
    Create {
        /// The colleague's name
        user: String,
        /// What the colleague may do: a cluster role such as view, edit or cluster-admin, or a role of the namespace
        #[arg(long)]
        role: String,
        /// The namespace that the colleague's access is limited to [default: the whole cluster]
        #[arg(short, long)]
        namespace: Option<String>,
        /// Lifetime of the kubeconfig, such as 8h or 30d [default: 90d]
        #[arg(long, value_parser = terminal::duration::parse)]
        ttl: Option<Duration>,
        #[command(flatten)]
        options: export::Options,
    },
    /// List the exported and merged kubeconfigs, and those of colleagues
    #[command(alias = "ls")]
    List(Output),
    /// Revoke all kubeconfigs of a colleague, or an exported one
    Revoke {
        /// The name in the list
        user: String,
        #[command(flatten)]
        consent: Consent,
    },
}

pub async fn run(installation: &Installation, flags: Flags) -> Result<()> {
    match flags.command {
        None => admin::issue(installation, "printed").await.map(print),
        Some(command) => run_command(installation, command).await,
    }
}

async fn run_command(installation: &Installation, command: Command) -> Result<()> {
    match command {
        Command::Export(options) => {
            let label = options.context_name.clone().unwrap_or_else(|| "export".to_owned());
            let export = Export::prepare(installation, options, None).await?;
            export.rewrite(&admin::issue(installation, &label).await?).map(print)
        }
        Command::Merge { file: None, .. } => merge::own(installation).await,
        Command::Merge { file: Some(file), context_name } => {
            merge::file(&file, context_name.as_deref()).await
        }
        Command::Create { user, role, namespace, ttl, options } => {
            let export = Export::prepare(installation, options, Some(&user)).await?;
            let wanted = Wanted { name: user, role, namespace, ttl: ttl.unwrap_or(TTL) };
            export.rewrite(&colleagues::issue(installation, wanted).await?).map(print)
        }
        Command::List(output) => colleagues::list(installation, output).await,
        Command::Revoke { user, consent } => colleagues::revoke(installation, &user, consent).await,
    }
}

fn print(kubeconfig: String) {
    terminal::print_line!("{}", kubeconfig.trim_end());
}

fn parse(text: &[u8]) -> Result<Value> {
    if text.iter().all(u8::is_ascii_whitespace) {
        return Ok(Value::Null);
    }
    let (json, _) = apimachinery::codec::yaml::to_json(text).map_err(|error| anyhow!("{error}"))?;
    serde_json::from_slice(&json).context("not a valid kubeconfig")
}
