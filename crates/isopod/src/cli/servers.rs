//! `isopod server remove` and `rejoin`, and the list of servers in `isopod status`.

use anyhow::{Context, Result, bail};
use client::Api;
use k8s_openapi::api::core::v1::Node;
use kube::api::DeleteParams;
use membership::members::{PATH, Removal, Server};

use crate::cli::installation::Installation;
use crate::host::output::print_line;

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

pub async fn run(installation: &Installation, command: &ServerCommand) -> Result<()> {
    installation.announce();
    match command {
        ServerCommand::Remove { member } => remove(installation, member).await,
        ServerCommand::Rejoin => super::rejoin::run(installation).await,
    }
}

async fn remove(installation: &Installation, server: &str) -> Result<()> {
    let client = installation.client().await?;
    let body = serde_json::to_vec(&Removal { name: server.to_owned() })?;
    let request =
        http::Request::delete(PATH).header(http::header::CONTENT_TYPE, "application/json").body(body)?;
    let left: Vec<Server> = match client.request(request).await {
        Err(kube::Error::Api(status)) => bail!("{server} was not removed: {}", status.message),
        left => left.with_context(|| format!("remove the server {server}"))?,
    };
    // A server that has never started is known by its URL, and has no node.
    if !server.contains("://") {
        let left = || format!("{server} was removed, but its Node is left: kubectl delete node {server}");
        delete_node(client, server).await.with_context(left)?;
    }
    let names: Vec<&str> = left.iter().map(|server| server.name.as_str()).collect();
    print_line!("removed {server}; servers now: {}", names.join(", "));
    Ok(())
}

/// Tries more than once, because the removal of the store's leader fails the writes that are under way.
async fn delete_node(client: kube::Client, name: &str) -> Result<(), kube::Error> {
    let (nodes, mut attempts) = (Api::<Node>::all(client), 1);
    loop {
        match nodes.delete(name, &DeleteParams::default()).await {
            Err(kube::Error::Api(status)) if status.code == 404 => return Ok(()),
            Err(kube::Error::Api(status)) if status.code == 500 && attempts < 4 => attempts += 1,
            deleted => return deleted.map(drop),
        }
    }
}

/// Lists the servers; empty with an external datastore.
pub async fn list(client: &kube::Client) -> Vec<Server> {
    let request = http::Request::get(PATH).body(Vec::new());
    match request {
        Ok(request) => client.request(request).await.unwrap_or_default(),
        Err(_) => Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use kube::client::Body;

    use super::*;

    #[tokio::test]
    async fn a_removed_servers_node_is_deleted_although_the_store_was_between_leaders() {
        for (codes, is_gone) in [(vec![500u16, 500, 404], true), (vec![500; 4], false), (vec![403], false)] {
            let mut codes = codes.into_iter();
            let answer = move |_: http::Request<Body>| {
                let code = codes.next().expect("no further attempt");
                let status = serde_json::json!({"kind": "Status", "status": "Failure", "code": code});
                let body = Body::from(status.to_string().into_bytes());
                std::future::ready(Ok::<_, Infallible>(
                    http::Response::builder().status(code).body(body).unwrap(),
                ))
            };
            let client = kube::Client::new(tower::service_fn(answer), "default");
            assert_eq!(delete_node(client, "a").await.is_ok(), is_gone);
        }
    }
}
