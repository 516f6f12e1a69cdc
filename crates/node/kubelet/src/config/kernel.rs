//! The optional check of the kernel parameters that a node needs.

use std::path::Path;

use anyhow::{Result, ensure};

use super::Config;

/// A node's kernel should overcommit memory, not panic when out of memory, reboot after a panic, and allow enough keys
/// for many containers.
const PARAMETERS: [(&str, i64); 6] = [
    ("vm/overcommit_memory", 1),
    ("vm/panic_on_oom", 0),
    ("kernel/panic", 10),
    ("kernel/panic_on_oops", 1),
    ("kernel/keys/root_maxkeys", 1_000_000),
    ("kernel/keys/root_maxbytes", 25_000_000),
];

/// Fails if the machine does not meet the configured requirements. Never changes the machine.
pub fn check(config: &Config) -> Result<()> {
    if config.protect_kernel_defaults {
        check_parameters(Path::new("/proc/sys"))?;
    }
    if config.fail_swap_on {
        let swaps = std::fs::read_to_string("/proc/swaps").unwrap_or_default();
        // Skip the header line.
        let used: Vec<&str> = swaps.lines().skip(1).collect();
        ensure!(
            used.is_empty(),
            "running with swap on is not supported, please disable swap or set failSwapOn to false. /proc/swaps contains: {}",
            used.join("; ")
        );
    }
    Ok(())
}

fn check_parameters(root: &Path) -> Result<()> {
    let wrong = PARAMETERS.iter().filter_map(|(name, wanted)| {
        let found = std::fs::read_to_string(root.join(name)).unwrap_or_default();
        let found = found.trim();
        (found != wanted.to_string())
            .then(|| format!("invalid kernel flag: {name}, expected value: {wanted}, actual value: {found}"))
    });
    let wrong: Vec<String> = wrong.collect();
    ensure!(wrong.is_empty(), "protectKernelDefaults: {}", wrong.join("; "));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mismatched_kernel_parameters_are_reported() {
        let root = tempfile::tempdir().unwrap();
        for (name, value) in PARAMETERS {
            let file = root.path().join(name);
            std::fs::create_dir_all(file.parent().unwrap()).unwrap();
            std::fs::write(file, format!("{value}\n")).unwrap();
        }
        check_parameters(root.path()).unwrap();
        std::fs::write(root.path().join("vm/overcommit_memory"), "0\n").unwrap();
        let error = check_parameters(root.path()).unwrap_err().to_string();
        let why = "invalid kernel flag: vm/overcommit_memory, expected value: 1, actual value: 0";
        assert_eq!(error, format!("protectKernelDefaults: {why}"));
    }
}
