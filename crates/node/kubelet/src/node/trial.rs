//! Shows whether a node works: its runtime starts a sandbox, from whose network a Service is dialled. The sandbox has no
//! object in the API, so no admission rule, quota or controller is concerned with it.

use std::io;
use std::net::{IpAddr, SocketAddr, TcpStream, UdpSocket};
use std::time::{Duration, Instant};

use cri::{Cri, CriError};

use crate::resources::cgroup::Cgroups;
use crate::runtime::containerd::OWN_SHIM;
use crate::runtime::trial::{remove_sandboxes, sandbox_config};

/// The rules for Services may still be on their way, so attempts are short.
const ATTEMPT: Duration = Duration::from_millis(250);

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("the container runtime cannot start a pod: {0}")]
    Start(#[from] CriError),
    #[error("cannot enter a pod's network: {0}")]
    Enter(io::Error),
    #[error("a pod does not reach the Service at {service}: {error}")]
    Unreachable { service: SocketAddr, error: io::Error },
}

/// Returns the first of `services` that accepts a connection. `None` if there are none, or if the default runtime has a
/// network stack of its own, as gVisor and Kata do: then the sandbox has only started.
///
/// Once a Service has accepted, `further_check` runs in the sandbox's network, and its result is returned too.
pub async fn run<T: Send + 'static>(
    endpoint: &str,
    cgroup_root: &str,
    services: Vec<SocketAddr>,
    within: Duration,
    further_check: impl FnOnce() -> T + Send + 'static,
) -> Result<Option<(SocketAddr, T)>, Error> {
    let cri = Cri::new(endpoint);
    // Fails soon if the runtime hangs.
    cri.version().await?;
    let cgroups = Cgroups::detect(cri.systemd_cgroup().await.unwrap_or(false), cgroup_root, 0);
    let mark = format!("{:032x}", rand::random::<u128>());
    let config = sandbox_config(&mark, &cgroups.best_effort());
    let outcome = match cri.run_sandbox(config, String::new()).await {
        Ok(id) => dial_from(&cri, &id, services, within, further_check).await,
        Err(error) => Err(error.into()),
    };
    let removed = remove_sandboxes(&cri, &mark).await;
    outcome.and_then(|reached| Ok(removed.map(|()| reached)?))
}

async fn dial_from<T: Send + 'static>(
    cri: &Cri,
    id: &str,
    services: Vec<SocketAddr>,
    within: Duration,
    further_check: impl FnOnce() -> T + Send + 'static,
) -> Result<Option<(SocketAddr, T)>, Error> {
    let details = cri.sandbox_details(id).await?;
    let info: serde_json::Value =
        details.info.get("info").and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default();
    let shares_kernel =
        info["runtimeType"].as_str().is_none_or(|kind| kind.contains("runc") || kind.ends_with(OWN_SHIM));
    let Some(pid) = info["pid"].as_u64().filter(|_| shares_kernel) else { return Ok(None) };
    let address = details.status.and_then(|status| status.network?.ip.parse::<IpAddr>().ok());
    let address = address.ok_or_else(|| Error::Enter(io::Error::other("the pod has no address")))?;
    let (sender, outcome) = tokio::sync::oneshot::channel();
    // A thread of its own, because it stays in the namespace.
    let dialler = move || {
        let reached = enter(pid, address).map_err(Error::Enter).and_then(|()| dial(&services, within));
        sender.send(reached.map(|service| Some((service?, further_check())))).is_ok()
    };
    std::thread::Builder::new().spawn(dialler).map_err(Error::Enter)?;
    outcome.await.map_err(|error| Error::Enter(io::Error::other(error)))?
}

fn enter(pid: u64, address: IpAddr) -> io::Result<()> {
    let namespace = std::fs::File::open(format!("/proc/{pid}/ns/net"))?;
    nix::sched::setns(namespace, nix::sched::CloneFlags::CLONE_NEWNET)?;
    // A runtime in another PID namespace has named some other process.
    UdpSocket::bind((address, 0)).map(drop)
}

fn dial(services: &[SocketAddr], within: Duration) -> Result<Option<SocketAddr>, Error> {
    let started_at = Instant::now();
    loop {
        let mut first_failure = None;
        for &service in services {
            match TcpStream::connect_timeout(&service, ATTEMPT) {
                Ok(_) => return Ok(Some(service)),
                Err(error) => first_failure = first_failure.or(Some(Error::Unreachable { service, error })),
            }
        }
        match first_failure {
            Some(_) if started_at.elapsed() < within => std::thread::sleep(ATTEMPT / 10),
            failure => return failure.map_or(Ok(None), Err),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_service_that_answers_is_enough() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let open = listener.local_addr().unwrap();
        // The client's end of a connection holds a port on which nothing listens.
        let client = TcpStream::connect(open).unwrap();
        let closed = client.local_addr().unwrap();
        assert_eq!(dial(&[closed, open], Duration::from_secs(60)).unwrap(), Some(open));
        std::assert_matches!(dial(&[closed], Duration::ZERO), Err(Error::Unreachable { service, .. }) if service == closed);
        assert_eq!(dial(&[], Duration::ZERO).unwrap(), None);
    }
}
