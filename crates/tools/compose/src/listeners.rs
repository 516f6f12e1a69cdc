//! Finds who listens on a TCP port of this machine. Unlike an attempt to bind the port, this needs no privileges.

use std::fs;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::Path;

const IPV6_TABLE: &str = "/proc/net/tcp6";
const LISTENING: &str = "0A";

/// Ordered by how surely the port is taken.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Holder {
    Isopod,
    /// It listens as the built-in Ingress does, in a process that this user cannot inspect.
    Unknown,
    Other,
}

/// `address` is `None` for all of the machine's addresses.
pub fn holder(address: Option<IpAddr>, port: u16) -> Option<Holder> {
    let tables = ["/proc/net/tcp", IPV6_TABLE].map(|path| fs::read_to_string(path).unwrap_or_default());
    let of_ingress: IpAddr = if Path::new(IPV6_TABLE).exists() {
        Ipv6Addr::UNSPECIFIED.into()
    } else {
        Ipv4Addr::UNSPECIFIED.into()
    };
    // The IPv6 wildcard usually covers IPv4 too.
    let covers = |a: IpAddr, b: IpAddr| a == b || a.is_unspecified() && (a.is_ipv6() || b.is_ipv4());
    let overlaps = |other: IpAddr| address.is_none_or(|own| covers(own, other) || covers(other, own));

    let listeners = tables.iter().flat_map(|table| table.lines()).filter_map(|line| listener(line, port));
    let holders = listeners.filter(|(address, _)| overlaps(*address)).map(|(address, inode)| {
        match process_name(inode) {
            Some(name) if name.starts_with("isopod") => Holder::Isopod,
            None if address == of_ingress => Holder::Unknown,
            _ => Holder::Other,
        }
    });
    holders.max()
}

/// The address and inode in a line of the kernel's table, if that socket listens on `port`.
fn listener(line: &str, port: u16) -> Option<(IpAddr, &str)> {
    let fields: Vec<&str> = line.split_whitespace().collect();
    let [_, local, _, LISTENING, _, _, _, _, _, inode, ..] = fields[..] else { return None };
    let digits = local.strip_suffix(&format!(":{port:04X}"))?;

    let mut bytes = Vec::new();
    for start in (0..digits.len()).step_by(8) {
        bytes.extend(u32::from_str_radix(digits.get(start..start + 8)?, 16).ok()?.to_ne_bytes());
    }
    let address = match <[u8; 4]>::try_from(&bytes[..]) {
        Ok(octets) => IpAddr::from(octets),
        Err(_) => IpAddr::from(<[u8; 16]>::try_from(bytes).ok()?),
    };
    Some((address.to_canonical(), inode))
}

fn process_name(inode: &str) -> Option<String> {
    let socket = format!("socket:[{inode}]");
    let process = fs::read_dir("/proc").ok()?.flatten().find(|process| {
        let mut files = fs::read_dir(process.path().join("fd")).into_iter().flatten().flatten();
        files.any(|file| fs::read_link(file.path()).is_ok_and(|target| target == Path::new(&socket)))
    })?;
    fs::read_to_string(process.path().join("comm")).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_programs_port_is_taken_on_its_address() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();

        assert_eq!(holder(None, address.port()), Some(Holder::Other));
        assert_eq!(holder(Some(address.ip()), address.port()), Some(Holder::Other));
        assert_eq!(holder(Some([127, 9, 9, 9].into()), address.port()), None);
    }
}
