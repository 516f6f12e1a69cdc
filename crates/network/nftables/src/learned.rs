//! Carries the addresses that packets have added to dynamic sets, such as the clients of session affinity, over to the
//! table that replaces theirs.

use std::collections::BTreeMap;

use netwatch::netlink::{as_ip, nft_sets};

use crate::table::{Table, write_elements};

/// The statements that add to the dynamic address sets of `table` what the kernel's sets of the same names hold now.
/// Each address keeps the time that it has left.
pub fn learned_addresses(family: &str, name: &str, table: &Table) -> String {
    let mut learned = BTreeMap::new();
    for (set, _) in table.sets().filter(|(_, definition)| is_dynamic_address_set(definition)) {
        let elements = nft_sets::elements(family == "ip6", name, set).unwrap_or_else(|error| {
            tracing::warn!(table = name, %set, %error, "failed to read an nftables set; it starts empty");
            vec![]
        });

        for element in elements {
            if let (Some(address), Some(left)) = (as_ip(&element.key), element.expires_in) {
                learned.insert((set, address), left.as_secs().max(1));
            }
        }
    }

    let elements: Vec<_> = learned
        .into_iter()
        .map(|((set, address), seconds)| (set.clone(), format!("{address} expires {seconds}s")))
        .collect();
    let mut script = String::new();
    write_elements(&mut script, table.name(), "add", elements.iter().map(|key| (key, &None)));
    script
}

fn is_dynamic_address_set(definition: &str) -> bool {
    let has_addresses =
        definition.starts_with("type ipv4_addr;") || definition.starts_with("type ipv6_addr;");
    has_addresses && definition.contains("dynamic")
}
