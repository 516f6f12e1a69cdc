//! The device of the WireGuard backend. Traffic between nodes is encrypted; each node makes its own key, which never leaves
//! the kernel, and announces the public one with its lease.

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::net::SocketAddr;

use anyhow::Context;
use ip_family::IpFamily;
use ipnet::IpNet;
use netlink::route::{Key, Netlink, Wireguard, WireguardPeer};

use crate::config::WireguardSettings;
use crate::lease::{End, Peer};

/// WireGuard's worst-case overhead per packet: headers of IPv6 and UDP, its own, and the authentication tag.
const OVERHEAD: u32 = 80;

pub fn device_name(family: IpFamily) -> &'static str {
    match family {
        IpFamily::V4 => "flannel-wg",
        IpFamily::V6 => "flannel-wg-v6",
    }
}

pub fn mtu(outer: u32, least: u32) -> u32 {
    outer.saturating_sub(OVERHEAD).max(least)
}

pub struct Device {
    wireguard: Wireguard,
    settings: WireguardSettings,
    /// The peer of each subnet. A relay has those of other sites besides its own.
    subnets: BTreeMap<IpNet, Key>,
    pub index: u32,
    pub end: End,
}

impl Device {
    /// Reuses an existing device, whose key other nodes already know.
    pub fn ensure(
        netlink: &mut Netlink,
        family: IpFamily,
        mtu: u32,
        settings: WireguardSettings,
    ) -> anyhow::Result<Device> {
        let name = device_name(family);
        let looking = || format!("looking up {name}");
        let link = match netlink.link(name).with_context(looking)? {
            Some(link) if link.kind == "wireguard" => link,
            other => {
                if let Some(other) = other {
                    netlink.delete_link(other.index).with_context(|| format!("replacing {name}"))?;
                }
                netlink.create_wireguard(name).map_err(|error| match error.raw_os_error() {
                    Some(libc::EOPNOTSUPP) => anyhow::anyhow!(
                        "creating {name}: this kernel has no WireGuard (module wireguard); choose another backend"
                    ),
                    _ => anyhow::Error::new(error).context(format!("creating {name}")),
                })?;
                netlink.link(name).with_context(looking)?.with_context(|| format!("{name} disappeared"))?
            }
        };
        let mut wireguard = Wireguard::open().context("opening netlink for WireGuard")?;
        let port = settings.port(family);
        let setting = || format!("configuring {name}");
        let have = wireguard.device(link.index).with_context(setting)?;
        let key = match have.public_key {
            Some(key) => {
                if have.port != port {
                    wireguard.configure(link.index, None, port).with_context(setting)?;
                }
                key
            }
            None => {
                let private = random_key().context("making a key")?;
                wireguard.configure(link.index, Some(private), port).with_context(setting)?;
                let made = wireguard.device(link.index).with_context(setting)?;
                made.public_key.with_context(|| format!("{name} did not accept the key"))?
            }
        };
        if link.mtu != mtu {
            netlink.set_mtu(link.index, mtu).with_context(|| format!("setting the MTU of {name}"))?;
        }
        if !link.up {
            netlink.set_up(link.index).with_context(|| format!("setting {name} up"))?;
        }
        Ok(Device {
            wireguard,
            settings,
            subnets: BTreeMap::new(),
            index: link.index,
            end: End::Wireguard { key, port },
        })
    }

    pub fn add(&mut self, peer: &Peer) -> io::Result<()> {
        let Some(End::Wireguard { key, port }) = peer.end else { return Ok(()) };
        self.subnets.insert(peer.subnet, key);

        let endpoint = (!peer.public_ip.is_unspecified()).then(|| SocketAddr::new(peer.public_ip, port));
        self.write_peer(key, endpoint)
    }

    pub fn remove(&mut self, peer: &Peer) -> io::Result<()> {
        let Some(End::Wireguard { key, .. }) = peer.end else { return Ok(()) };
        self.subnets.remove(&peer.subnet);
        self.write_peer(key, None)
    }

    /// Gives a peer its subnets in the kernel, or removes it if it has none.
    fn write_peer(&mut self, key: Key, endpoint: Option<SocketAddr>) -> io::Result<()> {
        let allowed: Vec<IpNet> =
            self.subnets.iter().filter(|(_, owner)| **owner == key).map(|(subnet, _)| *subnet).collect();
        if allowed.is_empty() {
            return self.wireguard.remove_peer(self.index, key);
        }

        let WireguardSettings { shared_key, keepalive_seconds, .. } = self.settings;
        let peer = WireguardPeer { key, shared_key, endpoint, keepalive_seconds, allowed };
        self.wireguard.set_peer(self.index, &peer)
    }

    /// The nodes that the device knows, by their keys.
    pub fn peers(&mut self) -> io::Result<Vec<Key>> {
        Ok(self.wireguard.device(self.index)?.peers)
    }

    /// Removes peers that a previous run left for deleted nodes.
    pub fn sweep(&mut self, wanted: &[Peer]) -> io::Result<()> {
        let mut outcome = Ok(());
        for key in self.peers()? {
            if !wanted.iter().any(|peer| peer.has_key(key)) {
                outcome = outcome.and(self.wireguard.remove_peer(self.index, key));
            }
        }
        outcome
    }
}

fn random_key() -> io::Result<Key> {
    let mut key = [0; 32];
    std::fs::File::open("/dev/urandom")?.read_exact(&mut key)?;
    Ok(Key(key))
}
