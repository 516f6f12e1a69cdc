//! The small program that containerd runs for each pod, as its shim and as its CNI plugins.
//!
//! It is separate from Isopod's binary, which is too costly to load that often. The crate `embedded-helper` embeds it
//! in that binary.

#![forbid(unsafe_code)]

use std::process::ExitCode;

/// The program's file name. containerd and security monitors recognize a shim by the prefix `containerd-shim-`.
pub const NAME: &str = "containerd-shim-isopod-v2";

/// Acts as `compose-init` or the CNI plugin whose name the program was started under, and otherwise as the shim.
pub fn main() -> ExitCode {
    match cni::plugin_of_this_process() {
        Some(plugin) if cni::PLUGINS.contains(&plugin.as_str()) => cni::main(&plugin),
        _ if compose_init::is_this_process() => compose_init::main(),
        _ => shim::main(),
    }
}
