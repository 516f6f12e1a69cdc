//! What the proxy of one node is started with.

use std::net::IpAddr;

#[derive(Clone, Debug, serde::Serialize, serde::Deserialize)]
pub struct Config {
    pub node_name: String,
    /// One of each IP family at most.
    pub node_ips: Vec<IpAddr>,
    pub http_port: u16,
    pub https_port: u16,
}

impl Config {
    /// A proxy on the ports 80 and 443.
    pub fn new(node_name: impl Into<String>, node_ips: Vec<IpAddr>) -> Config {
        Config { node_name: node_name.into(), node_ips, http_port: 80, https_port: 443 }
    }
}
