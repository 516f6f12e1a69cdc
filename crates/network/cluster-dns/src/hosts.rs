//! Names with fixed addresses, outside the cluster's domain: those of nodes and extra hosts. Pure.

use std::net::IpAddr;

use hashbrown::HashMap;
use hickory_proto::rr::rdata::PTR;
use hickory_proto::rr::{Name, RData, RecordType};
use k8s_openapi::api::core::v1::Node;

use crate::zone::{Answer, Lookup, addresses, one, reverse_address};

#[derive(Debug, Default)]
pub struct Hosts {
    addresses: HashMap<Name, Vec<IpAddr>>,
    /// The first name of each address.
    names: HashMap<IpAddr, Name>,
}

/// A host name, or with `*` as its first label a wildcard.
pub fn name(text: &str) -> Option<Name> {
    let text = text.strip_suffix('.').unwrap_or(text);
    let is_label = |label: &str| {
        !label.is_empty() && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
    };
    if !text.strip_prefix("*.").unwrap_or(text).split('.').all(is_label) {
        return None;
    }
    Name::from_ascii(format!("{}.", text.to_ascii_lowercase())).ok()
}

/// The name of a node with its internal addresses, or else its external ones.
pub fn of_node(node: &Node) -> Option<(Name, Vec<IpAddr>)> {
    let all = node.status.as_ref()?.addresses.as_ref()?;
    let of_type = |kind: &str| -> Vec<IpAddr> {
        all.iter().filter(|a| a.type_ == kind).filter_map(|a| a.address.parse().ok()).collect()
    };
    let found = ["InternalIP", "ExternalIP"].into_iter().map(of_type).find(|found| !found.is_empty())?;
    Some((name(node.metadata.name.as_ref()?)?, found))
}

impl Hosts {
    pub fn add(&mut self, name: &Name, address: IpAddr) {
        self.addresses.entry(name.clone()).or_default().push(address);
        if !name.is_wildcard() {
            self.names.entry(address).or_insert_with(|| name.clone());
        }
    }

    /// The name's own addresses, or those of the longest wildcard that it is within.
    fn find(&self, name: &Name) -> Option<&Vec<IpAddr>> {
        self.addresses.get(name).or_else(|| {
            (2..=name.iter().len())
                .rev()
                .find_map(|labels| self.addresses.get(&name.trim_to(labels).into_wildcard()))
        })
    }

    /// `None` leaves the query to others. A name here hides all of its addresses elsewhere, of both families.
    pub fn lookup(&self, name: &Name, kind: RecordType, turn: usize) -> Option<Lookup> {
        if self.addresses.is_empty() {
            return None;
        }
        match kind {
            RecordType::A | RecordType::AAAA => {
                match addresses(name, self.find(name)?.iter().copied(), kind, turn) {
                    // That would come with the authority of the cluster's domain.
                    Lookup::NoData => Some(Lookup::Found(Answer::default())),
                    found => Some(found),
                }
            }
            RecordType::PTR => {
                Some(one(name, RData::PTR(PTR(self.names.get(&reverse_address(name)?)?.clone()))))
            }
            _ => None,
        }
    }
}
