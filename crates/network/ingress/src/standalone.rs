//! The proxy in the caller's own process.

use client::Client;
use tokio_util::sync::CancellationToken;

use crate::config::node::Config;
use crate::confined::controller::{Servers, serve_and};
use crate::privileged::announcement::announce;

/// Serves Ingresses on this node and announces it, until `shutdown`, unless another process has one of the ports.
///
/// The servers' names get no shared certificate if they are [published](crate::publish_server_names), as Isopod's are.
pub async fn run(config: Config, client: Client, shutdown: CancellationToken) -> anyhow::Result<()> {
    let announcement = {
        let config = config.clone();
        let client = client.clone();
        async move { announce(&config, &client).await }
    };
    serve_and(config, client, Servers::Any, announcement, shutdown).await
}
