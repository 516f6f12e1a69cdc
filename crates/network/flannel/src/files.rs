//! The file with the node's lease, which the plugins read, and the removal of all of flannel's files.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::Context;
use cni::{NETWORK, first_address};
use ip_family::IpFamily;
use ipnet::IpNet;

use crate::config::Config;
use crate::{conflist, launchers};

/// Replaces a file atomically, unless its content is unchanged.
fn write_if_changed(path: &Path, content: &str) -> anyhow::Result<()> {
    if fs::read(path).is_ok_and(|have| have == content.as_bytes()) {
        return Ok(());
    }
    let dir = path.parent().unwrap_or(Path::new("/"));
    fs::create_dir_all(dir)
        .and_then(|()| atomic_file::write(path, content, 0o644))
        .with_context(|| format!("writing {}", path.display()))
}

/// `subnet.env`: the first address of each lease is the node's gateway.
pub fn write_subnet_env(config: &Config, leases: &[IpNet], mtu: u32) -> anyhow::Result<()> {
    let mut content = String::new();
    for lease in leases {
        let family = IpFamily::of(lease.addr());
        let Some(network) = config.cluster_cidr(family) else { continue };
        let name = if family == IpFamily::V4 { "FLANNEL" } else { "FLANNEL_IPV6" };
        let gateway = first_address(*lease);
        content += &format!("{name}_NETWORK={network}\n{name}_SUBNET={gateway}/{}\n", lease.prefix_len());
    }
    content += &format!("FLANNEL_MTU={mtu}\nFLANNEL_IPMASQ={}\n", config.ip_masq);
    write_if_changed(&config.subnet_env, &content)?;

    // A full disk must not keep the network from starting.
    if let Err(error) = write_if_changed(&lasting_copy(config), &content) {
        tracing::warn!("failed to save the pod subnet for a boot without a server: {error:#}");
    }
    Ok(())
}

/// The copy of `subnet.env` that outlives a boot.
fn lasting_copy(config: &Config) -> PathBuf {
    config.cni_state_dir.join("last-subnet.env")
}

/// The leases and the MTU that the node had last, unless they are damaged or of another network.
pub fn last_leases(config: &Config) -> Option<(Vec<IpNet>, u32)> {
    let content = fs::read_to_string(lasting_copy(config)).ok()?;
    let mtu = value(&content, "FLANNEL_MTU=")?.parse().ok()?;

    let leases = leases_in(config, &content);
    (!leases.is_empty()).then_some((leases, mtu))
}

/// The leases from which new pods get their addresses. Empty while they are unknown.
pub fn current_leases(config: &Config) -> Vec<IpNet> {
    leases_in(config, &fs::read_to_string(&config.subnet_env).unwrap_or_default())
}

fn leases_in(config: &Config, subnet_env: &str) -> Vec<IpNet> {
    ["FLANNEL_SUBNET=", "FLANNEL_IPV6_SUBNET="]
        .into_iter()
        .filter_map(|prefix| Some(value(subnet_env, prefix)?.parse::<IpNet>().ok()?.trunc()))
        .filter(|lease| config.cluster_cidrs.iter().any(|cluster| cluster.contains(lease)))
        .collect()
}

fn value<'a>(subnet_env: &'a str, prefix: &str) -> Option<&'a str> {
    subnet_env.lines().find_map(|line| line.strip_prefix(prefix))
}

pub fn remove_all(config: &Config) -> anyhow::Result<()> {
    let gone = |outcome: std::io::Result<()>, path: &Path| match outcome {
        Err(e) if e.kind() != ErrorKind::NotFound => {
            Err(e).with_context(|| format!("removing {}", path.display()))
        }
        _ => Ok(()),
    };
    conflist::remove(config)?;
    for file in [&config.subnet_env, &lasting_copy(config)] {
        gone(fs::remove_file(file), file)?;
    }
    for dir in [config.cni_state_dir.join("networks").join(NETWORK), config.cni_state_dir.join("flannel")] {
        gone(fs::remove_dir_all(&dir), &dir)?;
    }
    launchers::remove(config)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_are_installed_and_removed() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        let config = crate::testing::config_in(dir.path());
        for _ in 0..2 {
            write_subnet_env(&config, &["10.244.3.0/24".parse().unwrap()], 1450).unwrap();
            conflist::write(&config).unwrap();
            launchers::install(&config).unwrap();
        }
        assert_eq!(
            fs::read_to_string(&config.subnet_env).unwrap(),
            "FLANNEL_NETWORK=10.244.0.0/16\nFLANNEL_SUBNET=10.244.3.1/24\nFLANNEL_MTU=1450\nFLANNEL_IPMASQ=true\n"
        );
        let both = Config {
            cluster_cidrs: vec!["10.244.0.0/16".parse().unwrap(), "fd00:1::/56".parse().unwrap()],
            ..config.clone()
        };
        let leases = ["10.244.3.0/24".parse().unwrap(), "fd00:1:0:3::/64".parse().unwrap()];
        write_subnet_env(&both, &leases, 1430).unwrap();
        assert_eq!(
            fs::read_to_string(&config.subnet_env).unwrap(),
            "FLANNEL_NETWORK=10.244.0.0/16\nFLANNEL_SUBNET=10.244.3.1/24\nFLANNEL_IPV6_NETWORK=fd00:1::/56\n\
             FLANNEL_IPV6_SUBNET=fd00:1:0:3::1/64\nFLANNEL_MTU=1430\nFLANNEL_IPMASQ=true\n"
        );
        assert!(at("bin/host-local").is_file());
        let list: serde_json::Value =
            serde_json::from_slice(&fs::read(at("net.d/10-flannel.conflist")).unwrap()).unwrap();
        assert_eq!(list["plugins"][0]["capabilities"]["portMappings"], true);
        // A third-party plugin is kept.
        fs::remove_file(at("bin/bridge")).unwrap();
        fs::write(at("bin/bridge"), "theirs").unwrap();
        launchers::install(&config).unwrap();
        remove_all(&config).unwrap();
        remove_all(&config).unwrap();
        assert!(!config.subnet_env.exists() && !at("net.d/10-flannel.conflist").exists());
        let left: Vec<_> = fs::read_dir(at("bin")).unwrap().map(|e| e.unwrap().file_name()).collect();
        assert_eq!(left, ["bridge"]);
    }

    #[test]
    fn the_last_lease_outlives_a_boot_but_not_a_change_of_the_network() {
        let dir = tempfile::tempdir().unwrap();
        let mut config = crate::testing::config_in(dir.path());
        let leases = vec!["10.244.3.0/24".parse().unwrap()];
        write_subnet_env(&config, &leases, 1450).unwrap();

        fs::remove_file(&config.subnet_env).unwrap();
        assert_eq!(last_leases(&config), Some((leases, 1450)));

        config.cluster_cidrs = vec!["10.42.0.0/16".parse().unwrap()];
        assert_eq!(last_leases(&config), None);
    }
}
