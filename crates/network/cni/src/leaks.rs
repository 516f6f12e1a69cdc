//! Frees pod addresses for which the plugins never got a DEL, as after the loss of the runtime's state.
//!
//! An address is freed only if the runtime does not list its sandbox and the kernel has no link for it. The runtime's
//! word is not enough: it lists no sandbox that is still starting, and none that it failed to load.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use netlink::pod_ports;
use netlink::route::{Link, Netlink};
use nix::fcntl::FlockArg;
use serde_json::json;

use crate::plugins::{bandwidth, flannel, host_local, portmap};
use crate::request::{Command, Request, is_identifier};
use crate::types::{Doing, Error};
use crate::{BRIDGE, NETWORK};

/// The addresses of the pod network that were reserved at one moment.
pub struct Reservations {
    state_dir: PathBuf,
    /// Each address, with the content of its file.
    owners: Vec<(IpAddr, String)>,
}

impl Reservations {
    /// The directories of attempts to add a pod, and of the reserved addresses.
    pub fn directories(state_dir: &Path) -> [PathBuf; 2] {
        [state_dir.join("flannel"), state_dir.join("networks").join(NETWORK)]
    }

    pub fn read(state_dir: &Path) -> Result<Reservations, Error> {
        let [_, addresses] = Self::directories(state_dir);
        Ok(Reservations {
            state_dir: state_dir.to_owned(),
            owners: host_local::Store::open(&addresses)?.entries()?,
        })
    }

    pub fn is_empty(&self) -> bool {
        self.owners.is_empty()
    }

    /// Frees the leaked addresses with their host ports, and returns them. `sandboxes` are the IDs that the runtime
    /// listed after [`Self::read`]. Continues after an address that fails, and returns the first error.
    pub fn free_leaked(&self, sandboxes: &BTreeSet<String>) -> Result<Vec<IpAddr>, Error> {
        let is_listed = |owner: &str| sandboxes.contains(&self.request_of(owner).container_id);
        if self.owners.iter().all(|(_, owner)| is_listed(owner)) {
            return Ok(Vec::new());
        }

        // An ADD reserves the address before it creates the link.
        let [attempts, _] = Self::directories(&self.state_dir);
        let _no_adds = flannel::lock(&attempts, FlockArg::LockExclusiveNonblock)?;
        let current = Self::read(&self.state_dir)?.owners;
        let links = Netlink::open()
            .and_then(|mut netlink| netlink.links())
            .doing(|| "failed to list links".into())?;
        let attached = attached_owners(&current, &links, is_listed)?;

        let mut freed = Vec::new();
        let mut outcome = Ok(());
        for (address, owner) in self.owners.iter().filter(|reservation| current.contains(reservation)) {
            if is_listed(owner) || attached.contains(owner.as_str()) {
                continue;
            }
            let released = self.free(*address, owner);
            freed.extend(released.is_ok().then_some(*address));
            outcome = outcome.and(released);
        }
        outcome.map(|()| freed)
    }

    fn free(&self, address: IpAddr, owner: &str) -> Result<(), Error> {
        let request = self.request_of(owner);
        // A power failure can leave a file without its owner.
        if is_identifier(&request.container_id) {
            portmap::unpublish(&request)?;
            bandwidth::del(&request)?;
            if let Err(error) = flannel::run(Command::Del, &request) {
                tracing::debug!(%error, %address, "failed to undo the saved configuration of a lost sandbox");
            }
        }

        let [_, addresses] = Self::directories(&self.state_dir);
        host_local::Store::open(&addresses)?.release(address)
    }

    /// The DEL that the runtime would send for an address's owner.
    fn request_of(&self, owner: &str) -> Request {
        let mut words = owner.split_whitespace();
        let [attempts, _] = Self::directories(&self.state_dir);
        Request {
            container_id: words.next().unwrap_or_default().to_owned(),
            ifname: words.next().unwrap_or("eth0").to_owned(),
            netns: String::new(),
            args: Default::default(),
            raw_args: String::new(),
            path: Vec::new(),
            config: json!({"cniVersion": "1.0.0", "name": NETWORK, "dataDir": attempts}),
        }
    }
}

/// The owners that have a link named after one of their addresses. Fails if another link may be an unlisted owner's.
fn attached_owners<'a>(
    reservations: &'a [(IpAddr, String)],
    links: &[Link],
    is_listed: impl Fn(&str) -> bool,
) -> Result<BTreeSet<&'a str>, Error> {
    let bridge = links.iter().find(|link| link.name == BRIDGE).map(|link| link.index);
    let mut attached = BTreeSet::new();
    let mut unknown_ports = 0;
    for link in links.iter().filter(|link| link.kind == "veth") {
        if let Some((_, owner)) =
            reservations.iter().find(|(address, _)| pod_ports::name(*address) == link.name)
        {
            attached.insert(owner.as_str());
        } else if bridge.is_some() && link.master == bridge {
            unknown_ports += 1;
        }
    }

    // Links with random names, such as those of other bridge plugins, can only be counted.
    let owners: BTreeSet<&str> = reservations.iter().map(|(_, owner)| owner.as_str()).collect();
    if unknown_ports > owners.difference(&attached).filter(|owner| is_listed(owner)).count() {
        return Err(Error::generic("the bridge has a pod that the container runtime does not list"));
    }
    Ok(attached)
}
