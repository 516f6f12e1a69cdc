//! How a client outside reaches the applications.

use std::sync::Arc;

use parking_lot::Mutex;

use super::wire;

const POSTGRES_PORT: u16 = 30432;

#[derive(Clone, Copy)]
pub struct Site {
    pub name: &'static str,
    /// Its node port or host port.
    pub port: u16,
    pub has_ingress: bool,
}

#[derive(Clone)]
pub struct Door {
    /// Of the node that runs the applications.
    pub address: Arc<Mutex<String>>,
    /// Only servers run the Ingress proxy.
    pub is_server: bool,
}

impl Door {
    pub fn get(&self, site: Site, path: &str) -> Result<String, String> {
        let port = if self.is_server && site.has_ingress { 80 } else { site.port };
        let address = format!("{}:{port}", self.address.lock());
        let host = format!("{}.example.test", site.name);
        wire::get(&address, &host, path).map_err(|error| format!("{host}{path} at {address}: {error:#}"))
    }

    pub fn query(&self, sql: &str) -> Result<String, String> {
        let address = format!("{}:{POSTGRES_PORT}", self.address.lock());
        wire::query(&address, sql).map_err(|error| format!("PostgreSQL at {address}: {error:#}"))
    }
}
