//! Kernel modules that pods need and that are not loaded automatically.

use std::path::Path;
use std::process::{Command, Stdio};

/// Without it, packets between pods of one node pass the bridge unseen by the rules for Services and network policies.
const BRIDGE_FILTER: (&str, &str) = ("br_netfilter", "/proc/sys/net/bridge/bridge-nf-call-iptables");

/// A module that could not be loaded, with what `modprobe` said. The message has the consequence and the remedy.
#[derive(Debug, thiserror::Error)]
pub enum Missing {
    #[error(
        "the kernel module br_netfilter is missing, so traffic between the pods of this node bypasses network policies \
         and Services. Install it (kernel-modules-extra on RHEL and its relatives) and load it (modprobe br_netfilter): {0}"
    )]
    BridgeFilter(String),
    #[error("the kernel module overlay is missing, which containers need. Load it (modprobe overlay): {0}")]
    Overlay(String),
    #[error("this kernel has no WireGuard (module wireguard): {0}")]
    Wireguard(String),
}

/// Loads `br_netfilter` if it is missing.
pub fn load_bridge_filter() -> Result<(), Missing> {
    let (module, sign) = BRIDGE_FILTER;
    load(module, || Path::new(sign).exists()).map_err(Missing::BridgeFilter)
}

/// Loads `overlay`, which the runtime needs for the file systems of containers.
pub fn load_overlay() -> Result<(), Missing> {
    let known = || {
        let all = std::fs::read_to_string("/proc/filesystems").unwrap_or_default();
        all.lines().any(|line| line.split_whitespace().last() == Some("overlay"))
    };
    load("overlay", known).map_err(Missing::Overlay)
}

/// Loads `wireguard`, for traffic between nodes that is encrypted.
pub fn load_wireguard() -> Result<(), Missing> {
    load("wireguard", || Path::new("/sys/module/wireguard").exists()).map_err(Missing::Wireguard)
}

fn load(module: &str, present: impl Fn() -> bool) -> Result<(), String> {
    if present() {
        return Ok(());
    }
    let output = Command::new("modprobe").arg(module).stdin(Stdio::null()).output();
    if present() {
        return Ok(());
    }

    let cause = match output {
        Ok(output) => String::from_utf8_lossy(&output.stderr).trim().to_owned(),
        Err(error) => format!("modprobe: {error}"),
    };
    let in_container = Path::new("/run/systemd/container").exists();
    Err(if in_container {
        format!("{cause}. This machine is a container, so load it on the host")
    } else {
        cause
    })
}
