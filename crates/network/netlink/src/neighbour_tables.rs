//! How full the kernel's tables of neighbours are: the ARP cache, and its counterpart for IPv6.
//!
//! All network namespaces share one table for each IP family. Only the first namespace shows it in `/proc`, but netlink
//! answers in all of them.

use std::io;

use crate::socket::{NLM_F_DUMP, Protocol, Socket, as_u32, attrs};

const RTM_GETNEIGH: u16 = 30;
const RTM_GETNEIGHTBL: u16 = 66;
const NDTA_THRESH3: u16 = 4;
const NDTA_CONFIG: u16 = 5;
const NUD_PERMANENT: u16 = 0x80;

/// The table of one IP family.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Table {
    pub is_ipv6: bool,
    /// The entries of all network namespaces.
    pub entries: u32,
    /// The permanent entries of the caller's namespace. Since Linux 5.0, those do not count towards the limit.
    pub permanent: u32,
    /// The setting `gc_thresh3`. A full table drops the packets to each further neighbour.
    pub limit: u32,
}

/// The tables of the IP families that the kernel has.
pub fn read() -> io::Result<Vec<Table>> {
    let mut socket = Socket::open(Protocol::Route)?;
    let mut tables = Vec::new();
    socket.exchange(RTM_GETNEIGHTBL, NLM_F_DUMP, &[0; 4], |_, body| tables.extend(parse(body)))?;

    for table in &mut tables {
        let mut request = [0; 12];
        request[0] = if table.is_ipv6 { libc::AF_INET6 } else { libc::AF_INET } as u8;
        socket.exchange(RTM_GETNEIGH, NLM_F_DUMP, &request, |_, body| {
            let state = body.get(8..10).map_or(0, |state| u16::from_ne_bytes([state[0], state[1]]));
            table.permanent += u32::from(state & NUD_PERMANENT != 0);
        })?;
    }
    Ok(tables)
}

/// `None` for the messages with the settings of one device.
fn parse(body: &[u8]) -> Option<Table> {
    let attribute = |wanted| Some(attrs(body.get(4..)?).find(|(kind, _)| *kind == wanted)?.1);
    let is_ipv6 = match i32::from(*body.first()?) {
        libc::AF_INET => false,
        libc::AF_INET6 => true,
        _ => return None,
    };

    let entries = as_u32(attribute(NDTA_CONFIG)?.get(4..8)?);
    Some(Table { is_ipv6, entries, permanent: 0, limit: as_u32(attribute(NDTA_THRESH3)?) })
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_limit_is_the_one_that_sysctl_shows() {
        let tables = super::read().unwrap();
        let [table] = tables.iter().filter(|table| !table.is_ipv6).collect::<Vec<_>>()[..] else {
            panic!("{tables:?}")
        };

        assert!(table.limit > 0, "{table:?}");
        if let Ok(setting) = std::fs::read_to_string("/proc/sys/net/ipv4/neigh/default/gc_thresh3") {
            assert_eq!(table.limit.to_string(), setting.trim());
        }
    }
}
