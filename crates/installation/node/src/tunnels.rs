//! Starts the tunnels through which servers reach an agent's kubelet.

use std::net::{Ipv4Addr, SocketAddr};

use component::Supervisor;
use tokio::sync::watch;

pub fn start(
    components: &mut Supervisor,
    kubelet: &kubelet::Config,
    servers: watch::Receiver<tunnel::Servers>,
) {
    let address = if kubelet.address.is_unspecified() { Ipv4Addr::LOCALHOST.into() } else { kubelet.address };
    let config = tunnel::Config { kubelet: SocketAddr::new(address, kubelet.port) };
    components.keep_running("tunnels", move |shutdown| tunnel::run(config, servers.clone(), shutdown));
}
