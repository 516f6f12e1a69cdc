//! Checks that servers reach each other's store, before one of them depends on it.

use std::time::Duration;

use anyhow::{Context, Result};
use tokio::net::TcpStream;

const CONNECTS_WITHIN: Duration = Duration::from_secs(10);

/// Fails unless something accepts connections at a peer URL, such as `https://192.0.2.1:2380`.
pub(crate) async fn connect(url: &str) -> Result<()> {
    let connecting = TcpStream::connect(url.trim_start_matches("https://"));
    tokio::time::timeout(CONNECTS_WITHIN, connecting).await.context("no answer")??;
    Ok(())
}

/// Says which connection has failed, and what to do about it.
pub(crate) fn describe_failure(from: &str, url: &str, error: &anyhow::Error) -> String {
    format!("{from} cannot reach {url} ({error}). Open port {}/tcp between all servers", crate::PEER_PORT)
}
