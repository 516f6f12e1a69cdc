//! WireGuard's devices, which take keys and peers by generic netlink.

use std::io;
use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;

use super::family;
use crate::socket::{NLA_F_NESTED, NLM_F_ACK, NLM_F_DUMP, Payload, Protocol, Socket, attrs};

const GENL_ID_CTRL: u16 = 16;
const CTRL_CMD_GETFAMILY: u8 = 3;
const CTRL_ATTR_FAMILY_ID: u16 = 1;
const CTRL_ATTR_FAMILY_NAME: u16 = 2;

const WG_CMD_GET_DEVICE: u8 = 0;
const WG_CMD_SET_DEVICE: u8 = 1;
const WGDEVICE_A_IFINDEX: u16 = 1;
const WGDEVICE_A_PRIVATE_KEY: u16 = 3;
const WGDEVICE_A_PUBLIC_KEY: u16 = 4;
const WGDEVICE_A_LISTEN_PORT: u16 = 6;
const WGDEVICE_A_PEERS: u16 = 8;
const WGPEER_A_PUBLIC_KEY: u16 = 1;
const WGPEER_A_PRESHARED_KEY: u16 = 2;
const WGPEER_A_FLAGS: u16 = 3;
const WGPEER_A_ENDPOINT: u16 = 4;
const WGPEER_A_PERSISTENT_KEEPALIVE_INTERVAL: u16 = 5;
const WGPEER_A_ALLOWEDIPS: u16 = 9;
const WGPEER_F_REMOVE_ME: u32 = 1;
const WGPEER_F_REPLACE_ALLOWEDIPS: u32 = 2;
const WGALLOWEDIP_A_FAMILY: u16 = 1;
const WGALLOWEDIP_A_IPADDR: u16 = 2;
const WGALLOWEDIP_A_CIDR_MASK: u16 = 3;

/// A key of any kind. Its bytes are never printed by accident: some are secret.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct Key(pub [u8; 32]);

impl std::fmt::Debug for Key {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Key")
    }
}

impl Key {
    /// In base64, as WireGuard's tools write it.
    pub fn to_base64(self) -> String {
        use base64::Engine as _;
        base64::engine::general_purpose::STANDARD.encode(self.0)
    }

    pub fn from_base64(text: &str) -> Option<Key> {
        use base64::Engine as _;
        let bytes = base64::engine::general_purpose::STANDARD.decode(text.trim()).ok()?;
        bytes.try_into().ok().map(Key)
    }
}

/// The configuration of one peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WireguardPeer {
    pub key: Key,
    pub shared_key: Option<Key>,
    /// `None` keeps the address from which the peer's last packet came.
    pub endpoint: Option<SocketAddr>,
    pub keepalive_seconds: u16,
    pub allowed: Vec<IpNet>,
}

/// The device attributes that flannel uses.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WireguardDevice {
    /// Derived from the device's private key; `None` while it has no key.
    pub public_key: Option<Key>,
    pub port: u16,
    pub peers: Vec<Key>,
}

/// Devices of the network namespace it was opened in.
pub struct Wireguard {
    socket: Socket,
    /// WireGuard's generic netlink family ID.
    family_id: u16,
}

impl Wireguard {
    /// Fails with `ENOENT` where the kernel has no WireGuard, or has not loaded it yet.
    pub fn open() -> io::Result<Wireguard> {
        let mut socket = Socket::open(Protocol::Generic)?;
        let mut request = command(CTRL_CMD_GETFAMILY);
        request.text(CTRL_ATTR_FAMILY_NAME, "wireguard");
        let mut family_id = None;
        socket.exchange(GENL_ID_CTRL, NLM_F_ACK, request.as_bytes(), |_, body| {
            let id = attributes(body).find(|(kind, _)| *kind == CTRL_ATTR_FAMILY_ID);
            family_id = family_id.or(id.and_then(|(_, value)| as_u16(value)));
        })?;
        let family_id = family_id.ok_or_else(|| io::Error::from_raw_os_error(libc::ENOENT))?;
        Ok(Wireguard { socket, family_id })
    }

    pub fn device(&mut self, index: u32) -> io::Result<WireguardDevice> {
        let mut request = command(WG_CMD_GET_DEVICE);
        request.u32(WGDEVICE_A_IFINDEX, index);
        let mut device = WireguardDevice::default();
        // A device with many peers takes several messages.
        self.socket.exchange(self.family_id, NLM_F_DUMP, request.as_bytes(), |_, body| {
            for (kind, value) in attributes(body) {
                match kind {
                    WGDEVICE_A_PUBLIC_KEY => device.public_key = as_key(value),
                    WGDEVICE_A_LISTEN_PORT => device.port = as_u16(value).unwrap_or_default(),
                    WGDEVICE_A_PEERS => {
                        let keys = attrs(value).filter_map(|(_, peer)| {
                            attrs(peer)
                                .find(|(kind, _)| *kind == WGPEER_A_PUBLIC_KEY)
                                .and_then(|(_, k)| as_key(k))
                        });
                        device.peers.extend(keys);
                    }
                    _ => {}
                }
            }
        })?;
        // A peer whose allowed IPs overflow a message is repeated in the next.
        device.peers.dedup();
        Ok(device)
    }

    /// `private_key` replaces the device's own.
    pub fn configure(&mut self, index: u32, private_key: Option<Key>, port: u16) -> io::Result<()> {
        self.set(index, |m| {
            if let Some(key) = private_key {
                m.attr(WGDEVICE_A_PRIVATE_KEY, &key.0);
            }
            m.attr(WGDEVICE_A_LISTEN_PORT, &port.to_ne_bytes());
        })
    }

    /// Adds a peer or changes the one with its key.
    pub fn set_peer(&mut self, index: u32, peer: &WireguardPeer) -> io::Result<()> {
        self.set_one_peer(index, |m| {
            m.attr(WGPEER_A_PUBLIC_KEY, &peer.key.0);
            m.u32(WGPEER_A_FLAGS, WGPEER_F_REPLACE_ALLOWEDIPS);
            if let Some(key) = peer.shared_key {
                m.attr(WGPEER_A_PRESHARED_KEY, &key.0);
            }
            if let Some(endpoint) = peer.endpoint {
                m.attr(WGPEER_A_ENDPOINT, &socket_address(endpoint));
            }
            m.attr(WGPEER_A_PERSISTENT_KEEPALIVE_INTERVAL, &peer.keepalive_seconds.to_ne_bytes());
            m.nested(WGPEER_A_ALLOWEDIPS | NLA_F_NESTED, |m| {
                for allowed in peer.allowed.iter().map(IpNet::trunc) {
                    m.nested(NLA_F_NESTED, |m| {
                        m.attr(WGALLOWEDIP_A_FAMILY, &u16::from(family(allowed.addr())).to_ne_bytes());
                        m.ip(WGALLOWEDIP_A_IPADDR, allowed.addr());
                        m.attr(WGALLOWEDIP_A_CIDR_MASK, &[allowed.prefix_len()]);
                    });
                }
            });
        })
    }

    /// Succeeds if the peer does not exist.
    pub fn remove_peer(&mut self, index: u32, key: Key) -> io::Result<()> {
        self.set_one_peer(index, |m| {
            m.attr(WGPEER_A_PUBLIC_KEY, &key.0);
            m.u32(WGPEER_A_FLAGS, WGPEER_F_REMOVE_ME);
        })
    }

    fn set_one_peer(&mut self, index: u32, fill: impl FnOnce(&mut Payload)) -> io::Result<()> {
        self.set(index, |m| m.nested(WGDEVICE_A_PEERS | NLA_F_NESTED, |m| m.nested(NLA_F_NESTED, fill)))
    }

    fn set(&mut self, index: u32, fill: impl FnOnce(&mut Payload)) -> io::Result<()> {
        let mut m = command(WG_CMD_SET_DEVICE);
        m.u32(WGDEVICE_A_IFINDEX, index);
        fill(&mut m);
        self.socket.request(self.family_id, 0, &m)
    }
}

/// The generic netlink header: command, family version and two reserved bytes.
fn command(command: u8) -> Payload {
    let mut m = Payload::default();
    m.raw(&[command, 1, 0, 0]);
    m
}

fn attributes(body: &[u8]) -> impl Iterator<Item = (u16, &[u8])> {
    attrs(body.get(4..).unwrap_or_default())
}

fn as_u16(value: &[u8]) -> Option<u16> {
    value.try_into().ok().map(u16::from_ne_bytes)
}

fn as_key(value: &[u8]) -> Option<Key> {
    value.try_into().ok().map(Key)
}

/// The C structures `sockaddr_in` and `sockaddr_in6`.
fn socket_address(address: SocketAddr) -> Vec<u8> {
    let mut bytes = u16::from(family(address.ip())).to_ne_bytes().to_vec();
    bytes.extend(address.port().to_be_bytes());
    match address.ip() {
        IpAddr::V4(ip) => {
            bytes.extend(ip.octets());
            bytes.extend([0; 8]);
        }
        IpAddr::V6(ip) => {
            bytes.extend([0; 4]);
            bytes.extend(ip.octets());
            bytes.extend([0; 4]);
        }
    }
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_have_the_layout_of_the_c_structures() {
        let four = socket_address("192.0.2.7:51820".parse().unwrap());
        assert_eq!(four.len(), size_of::<libc::sockaddr_in>());
        assert_eq!(four[2..8], [0xca, 0x6c, 192, 0, 2, 7]);
        let six = socket_address("[2001:db8::7]:51821".parse().unwrap());
        assert_eq!(six.len(), size_of::<libc::sockaddr_in6>());
        assert_eq!((six[2..4].to_vec(), six[8], six[23]), (vec![0xca, 0x6d], 0x20, 7));
    }

    #[test]
    fn keys_are_read_as_wireguards_tools_write_them_and_never_logged() {
        let text = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";
        let key = Key::from_base64(text).unwrap();
        assert_eq!((key.0[1], key.0[31], key.to_base64().as_str()), (1, 31, text));
        assert_eq!(format!("{key:?}"), "Key");
        for bad in ["", "AAEC", "not base64!"] {
            assert!(Key::from_base64(bad).is_none(), "{bad}");
        }
    }
}
