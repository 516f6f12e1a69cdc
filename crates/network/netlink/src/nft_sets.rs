//! Reads the elements of one nftables set or map. `nft list` would start a process and load the whole table for each.

use std::io;
use std::time::Duration;

use crate::socket::{NLM_F_DUMP, Payload, Protocol, Socket, attrs};

const NFT_MSG_GETSETELEM: u16 = 10 << 8 | 13;
const NFTA_SET_ELEM_LIST_TABLE: u16 = 1;
const NFTA_SET_ELEM_LIST_SET: u16 = 2;
const NFTA_SET_ELEM_LIST_ELEMENTS: u16 = 3;
const NFTA_SET_ELEM_KEY: u16 = 1;
const NFTA_SET_ELEM_EXPIRATION: u16 = 5;
const NFTA_DATA_VALUE: u16 = 1;

/// An element of a set or map.
pub struct Element {
    /// The key in network byte order. Each field of a concatenation is padded to a multiple of four bytes.
    pub key: Vec<u8>,
    /// The time that an element with a timeout has left.
    pub expires_in: Option<Duration>,
}

/// Lists a set or map in a table of the family `ip` or `ip6`. A table or set that does not exist has no elements.
pub fn elements(ipv6: bool, table: &str, set: &str) -> io::Result<Vec<Element>> {
    let mut request = Payload::default();
    request.raw(&[if ipv6 { libc::NFPROTO_IPV6 } else { libc::NFPROTO_IPV4 } as u8, 0, 0, 0]);
    request.text(NFTA_SET_ELEM_LIST_TABLE, table);
    request.text(NFTA_SET_ELEM_LIST_SET, set);

    let mut found = vec![];
    let mut socket = Socket::open(Protocol::Netfilter)?;
    let listed = socket.exchange(NFT_MSG_GETSETELEM, NLM_F_DUMP, request.as_bytes(), |_, body| {
        let list = body.get(4..).and_then(|data| attribute(data, NFTA_SET_ELEM_LIST_ELEMENTS));
        found.extend(attrs(list.unwrap_or_default()).filter_map(|(_, element)| parse(element)));
    });

    match listed {
        Err(error) if error.raw_os_error() != Some(libc::ENOENT) => Err(error),
        _ => Ok(found),
    }
}

fn parse(element: &[u8]) -> Option<Element> {
    let key = attribute(attribute(element, NFTA_SET_ELEM_KEY)?, NFTA_DATA_VALUE)?;
    let milliseconds = attribute(element, NFTA_SET_ELEM_EXPIRATION).and_then(|value| value.try_into().ok());
    let expires_in = milliseconds.map(u64::from_be_bytes).map(Duration::from_millis);
    Some(Element { key: key.to_vec(), expires_in })
}

fn attribute(data: &[u8], wanted: u16) -> Option<&[u8]> {
    attrs(data).find(|(kind, _)| *kind == wanted).map(|(_, value)| value)
}
