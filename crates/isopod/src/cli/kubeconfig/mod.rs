//! `isopod kubeconfig`: prints, issues, revokes and merges kubeconfigs.

mod admin;
mod colleagues;
mod export;
mod merge;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};
use clap::builder::NonEmptyStringValueParser;
use credentials::users::Wanted;
use serde_json::Value;
use terminal::{Consent, Output};

use self::export::Export;
use crate::cli::installation::Installation;

const TTL: Duration = Duration::from_secs(90 * 24 * 3600);

#[derive(Debug, clap::Args)]
#[group(skip)]
pub struct Flags {
    #[command(subcommand)]
    command: Option<Command>,
    /// The same as the command merge
    #[arg(long, hide = true)]
    merge: bool,
    /// As the command create, with the server's own address and the context isopod
    #[arg(long, value_name = "NAME", requires = "role", hide = true)]
    user: Option<String>,
    /// The role of --user
    #[arg(long, requires = "user", hide = true)]
    role: Option<String>,
    /// The namespace of --user [default: the whole cluster]
    #[arg(short, long, requires = "user", hide = true)]
    namespace: Option<String>,
    /// Lifetime of the kubeconfig of --user [default: 90d]
    #[arg(long, requires = "user", value_parser = terminal::duration::parse, hide = true)]
    ttl: Option<Duration>,
    /// The same as the command list
    #[arg(long, hide = true)]
    list: bool,
    /// The same as the command revoke
    #[arg(long, value_name = "NAME", hide = true)]
    revoke: Option<String>,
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
    let Flags { command, merge, user, role, namespace, ttl, list, revoke } = flags;
    match (command, merge, user.zip(role), list, revoke) {
        (None, false, None, false, None) => admin::issue(installation, "printed").await.map(print),
        (Some(command), false, None, false, None) => run_command(installation, command).await,
        (None, true, None, false, None) => merge::own(installation).await,
        (None, false, Some((name, role)), false, None) => {
            let wanted = Wanted { name, role, namespace, ttl: ttl.unwrap_or(TTL) };
            colleagues::issue(installation, wanted).await.map(print)
        }
        (None, false, None, true, None) => colleagues::list(installation, Output::default()).await,
        (None, false, None, false, Some(name)) => {
            colleagues::revoke(installation, &name, Consent::default()).await
        }
        _ => bail!("choose one of --merge, --user, --list and --revoke, or a command"),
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
