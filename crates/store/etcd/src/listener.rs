//! Listening sockets, for clients and for other members.

use std::net::SocketAddr;

use anyhow::{Context, Result};
use tokio::net::TcpListener;

pub(crate) async fn listen(authority: &str) -> Result<TcpListener> {
    let authority = authority.trim_end_matches('/');
    let addresses: Vec<SocketAddr> = tokio::net::lookup_host(authority).await?.collect();
    let address = *addresses.iter().find(|a| a.is_ipv4()).or(addresses.first()).context("no such host")?;
    let socket =
        if address.is_ipv4() { tokio::net::TcpSocket::new_v4()? } else { tokio::net::TcpSocket::new_v6()? };
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    Ok(socket.listen(4096)?)
}
