//! The addresses of a node that serve node ports, as `--nodeport-addresses` selects them. Pure.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};

use anyhow::{Context, Result, ensure};
use ipnet::IpNet;

const KEYWORDS: [&str; 3] = ["primary", "localhost", "all"];

/// The addresses that serve node ports.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NodePortAddresses {
    /// Every address of this node.
    All,
    Selected {
        /// The addresses that the Node object names.
        primary: bool,
        /// The local addresses within these ranges.
        ranges: Vec<IpNet>,
    },
}

impl NodePortAddresses {
    /// Reads a list of CIDR ranges and keywords. An empty list selects all addresses.
    pub(crate) fn parse(entries: &[String]) -> Result<NodePortAddresses> {
        let (mut keywords, mut ranges) = (BTreeSet::new(), Vec::new());
        for entry in entries {
            if KEYWORDS.contains(&entry.as_str()) {
                ensure!(keywords.insert(entry.as_str()), "{entry:?} is listed twice");
            } else {
                let expected =
                    || format!("{entry:?} is neither a CIDR range nor one of {}", KEYWORDS.join(", "));
                ranges.push(entry.parse::<IpNet>().with_context(expected)?);
            }
        }

        if entries.is_empty() || keywords.contains("all") {
            return Ok(NodePortAddresses::All);
        }
        if keywords.contains("localhost") {
            ranges.push(IpAddr::from(Ipv4Addr::LOCALHOST).into());
        }
        Ok(NodePortAddresses::Selected { primary: keywords.contains("primary"), ranges })
    }

    /// Whether 127.0.0.1 is selected.
    pub(crate) fn has_localhost(&self) -> bool {
        match self {
            NodePortAddresses::All => true,
            NodePortAddresses::Selected { ranges, .. } => {
                ranges.iter().any(|range| range.contains(&IpAddr::from(Ipv4Addr::LOCALHOST)))
            }
        }
    }

    /// The selected addresses apart from loopback, out of the Node's `node_ips` and the machine's `local_ips`. `None`
    /// stands for all addresses.
    pub(crate) fn select(
        &self,
        node_ips: &[IpAddr],
        local_ips: impl FnOnce() -> Vec<IpAddr>,
    ) -> Option<BTreeSet<IpAddr>> {
        let NodePortAddresses::Selected { primary, ranges } = self else { return None };
        let of_node = node_ips.iter().copied().filter(|ip| *primary && !ip.is_loopback());
        let in_ranges = local_ips().into_iter().filter(|ip| ranges.iter().any(|range| range.contains(ip)));
        Some(of_node.chain(in_ranges).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(list: &str) -> Result<NodePortAddresses> {
        NodePortAddresses::parse(&list.split(',').map(str::to_owned).collect::<Vec<_>>())
    }

    #[test]
    fn keywords_and_ranges_add_up() {
        let [node, other]: [IpAddr; 2] = [[192, 0, 2, 1].into(), [198, 51, 100, 1].into()];
        for (list, addresses, has_localhost) in [
            ("primary", Some(vec![node]), false),
            ("localhost", Some(vec![]), true),
            ("primary,localhost", Some(vec![node]), true),
            ("198.51.100.0/24,primary", Some(vec![node, other]), false),
            ("primary,192.0.2.0/24,127.0.0.0/8", Some(vec![node]), true),
            ("primary,all", None, true),
        ] {
            let parsed = parse(list).unwrap();
            assert_eq!(
                parsed.select(&[node], || vec![node, other]),
                addresses.map(BTreeSet::from_iter),
                "{list}"
            );
            assert_eq!(parsed.has_localhost(), has_localhost, "{list}");
        }
    }

    #[test]
    fn a_repeated_keyword_and_an_unknown_word_are_refused() {
        for (list, want) in [("primary,primary", "twice"), ("all,local", "\"local\" is neither")] {
            assert!(parse(list).unwrap_err().to_string().contains(want), "{list}");
        }
    }
}
