//! Removes what the replaced kube-proxy, flannel and network policies left in the kernel. Their rules would send
//! connections to pods that are gone.

use std::io::{Seek, Write};

use anyhow::Result;

use super::context::Facts;
use crate::old::Kind;
use crate::program::{command, output};

const FLANNEL_INTERFACES: [&str; 5] = ["cni0", "flannel.1", "flannel-v6.1", "flannel-wg", "flannel-wg-v6"];

pub async fn clean(facts: &Facts) -> Result<()> {
    let mut chains = Vec::new();
    let mut tables = Vec::new();
    let mut interfaces = Vec::new();
    if facts.has("kube-proxy") || facts.old.kind == Kind::K3s {
        chains.push("KUBE-");
        tables.push("kube-proxy");
        interfaces.push("kube-ipvs0");
    }
    if facts.has("flannel") {
        chains.push("FLANNEL-");
        tables.extend(["flannel-ipv4", "flannel-ipv6"]);
        interfaces.extend(FLANNEL_INTERFACES);
    }

    let search_path = [search_path::directories(), facts.old.bundled_programs()].concat();
    let find = |name: &str| search_path::find_in(name, &search_path);
    for variant in
        ["iptables", "ip6tables", "iptables-legacy", "ip6tables-legacy", "iptables-nft", "ip6tables-nft"]
    {
        let (Some(save), Some(restore)) =
            (find(&format!("{variant}-save")), find(&format!("{variant}-restore")))
        else {
            continue;
        };
        let script = match output(&mut command(save)).await {
            Ok(rules) if facts.has("flannel") => {
                removals(&rules, &[&chains[..], &host_port_chains(&rules)].concat())
            }
            Ok(rules) => removals(&rules, &chains),
            // A kernel may lack a variant, which then has no rules.
            Err(error) => {
                tracing::warn!(%error, "{variant}-save failed, so the old cluster's {variant} rules, if any, are not removed");
                continue;
            }
        };
        if !script.is_empty() {
            let mut input = tempfile::tempfile()?;
            input.write_all(script.as_bytes())?;
            input.rewind()?;
            output(command(restore).args(["--noflush", "--wait"]).stdin(input)).await?;
        }
    }

    for table in output(command("nft").args(["list", "tables"])).await?.lines() {
        if table.split(' ').nth(2).is_some_and(|name| tables.contains(&name)) {
            output(command("nft").arg("delete").args(table.split(' '))).await?;
        }
    }

    for name in interfaces.into_iter().filter(|name| nix::net::if_::if_nametoindex(*name).is_ok()) {
        output(command(find("ip").unwrap_or_else(|| "ip".into())).args(["link", "delete", name])).await?;
    }
    Ok(())
}

/// The chains for the host ports of flannel's pods, which stay if the runtime fails to remove a sandbox. Podman has
/// chains with the same prefix.
fn host_port_chains(saved: &str) -> Vec<&str> {
    let jumps = saved.lines().filter(|line| line.contains(r#"dnat name: \"cbr0\""#));
    jumps.filter_map(|line| line.rsplit(' ').next()).filter(|chain| chain.starts_with("CNI-DN-")).collect()
}

/// Input for `iptables-restore --noflush` that deletes the chains with these prefixes, and the jumps to them.
fn removals(saved: &str, prefixes: &[&str]) -> String {
    let is_old = |chain: &str| prefixes.iter().any(|prefix| chain.starts_with(prefix));
    let mut script = String::new();
    let mut table = "";
    let mut chains = Vec::new();
    let mut jumps = Vec::new();
    for line in saved.lines() {
        match line.split(' ').collect::<Vec<_>>()[..] {
            [name] if name.starts_with('*') => table = name,
            [chain, ..] if chain.strip_prefix(':').is_some_and(is_old) => chains.push(&chain[1..]),
            ["-A", chain, .., "-j" | "-g", target] if !is_old(chain) && is_old(target) => {
                jumps.push(&line[3..])
            }
            ["COMMIT"] if !chains.is_empty() => {
                script += &format!("{table}\n");
                script.extend(jumps.drain(..).map(|rule| format!("-D {rule}\n")));
                script.extend(chains.iter().map(|chain| format!("-F {chain}\n")));
                script.extend(chains.drain(..).map(|chain| format!("-X {chain}\n")));
                script += "COMMIT\n";
            }
            _ => {}
        }
    }
    script
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_the_host_ports_of_flannels_pods_are_removed() {
        let saved = r#"-A CNI-HOSTPORT-DNAT -m comment --comment "dnat name: \"cbr0\" id: \"a\"" -j CNI-DN-1
-A CNI-HOSTPORT-DNAT -m comment --comment "dnat name: \"podman\" id: \"b\"" -j CNI-DN-2"#;
        assert_eq!(super::host_port_chains(saved), ["CNI-DN-1"]);
    }

    #[test]
    fn the_rules_of_other_programs_stay() {
        let saved = "*filter\n:INPUT DROP [0:0]\n-A INPUT -m comment --comment \"like -j KUBE-X\" -j ACCEPT\nCOMMIT\n\
            *nat\n:DOCKER - [0:0]\n:KUBE-A - [0:0]\n:KUBE-B - [0:0]\n-A OUTPUT -j DOCKER\n\
            -A OUTPUT -m comment --comment \"two words\" -j KUBE-A\n-A KUBE-A -j KUBE-B\nCOMMIT\n";
        assert_eq!(
            super::removals(saved, &["KUBE-"]),
            "*nat\n-D OUTPUT -m comment --comment \"two words\" -j KUBE-A\n-F KUBE-A\n-F KUBE-B\n-X KUBE-A\n-X KUBE-B\nCOMMIT\n"
        );
        assert_eq!(super::removals(saved, &["FLANNEL-"]), "");
    }
}
