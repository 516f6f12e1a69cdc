//! `isopod server remove` and `rejoin`, and the list of servers in `isopod status`.

use std::collections::BTreeMap;
use std::ffi::OsString;

use anyhow::{Context, Result, bail};
use client::Api;
use k8s_openapi::api::core::v1::Node;
use kube::api::DeleteParams;

use crate::cli::status;
use crate::host::output::print_line;
use crate::server::servers::members::{PATH, Removal, Server};
use crate::settings::ServerFlags;

#[derive(Debug, clap::Subcommand)]
pub enum ServerCommand {
    /// Remove a server, such as a failed one, from a multi-server cluster
    Remove {
        /// Name of the server, as listed by isopod status
        #[arg(value_name = "SERVER")]
        member: String,
    },
    /// Join the cluster again with a new store, and start. Pods, volumes and images stay; the old store is moved aside
    Rejoin,
}

/// `given` names the flags that the user set, and `arguments` are those after `server`.
pub async fn run(
    flags: &ServerFlags,
    command: &ServerCommand,
    given: &BTreeMap<String, Vec<String>>,
    arguments: &[OsString],
) -> Result<()> {
    match command {
        ServerCommand::Remove { member } => remove(flags, member).await,
        ServerCommand::Rejoin => super::rejoin::run(flags, given, arguments).await,
    }
}

async fn remove(flags: &ServerFlags, server: &str) -> Result<()> {
    let client = status::client(flags).await?;
    let body = serde_json::to_vec(&Removal { name: server.to_owned() })?;
    let request =
        http::Request::delete(PATH).header(http::header::CONTENT_TYPE, "application/json").body(body)?;
    let left: Vec<Server> = match client.request(request).await {
        Err(kube::Error::Api(status)) => bail!("{server} was not removed: {}", status.message),
        left => left.with_context(|| format!("remove the server {server}"))?,
    };
    // A server that has never started is known by its URL, and has no node.
    if !server.contains("://") {
        match Api::<Node>::all(client).delete(server, &DeleteParams::default()).await {
            Err(kube::Error::Api(status)) if status.code == 404 => {}
            deleted => drop(deleted.with_context(|| format!("delete the node {server}"))?),
        }
    }
    let names: Vec<&str> = left.iter().map(|server| server.name.as_str()).collect();
    print_line!("removed {server}; servers now: {}", names.join(", "));
    Ok(())
}

/// Lists the servers; empty with an external datastore.
pub async fn list(client: &kube::Client) -> Vec<Server> {
    let request = http::Request::get(PATH).body(Vec::new());
    match request {
        Ok(request) => client.request(request).await.unwrap_or_default(),
        Err(_) => Vec::new(),
    }
}
