//! What the tests of several modules share.

/// A configuration with all its files in `dir`.
pub fn config_in(dir: &std::path::Path) -> crate::config::Config {
    crate::config::Config {
        cni_conf_dir: dir.join("net.d"),
        cni_bin_dir: dir.join("bin"),
        subnet_env: dir.join("run/subnet.env"),
        cni_state_dir: dir.join("state"),
        plugin_binary: Some(dir.join("isopod")),
        ..crate::config::Config::new("n1", "10.244.0.0/16".parse().unwrap())
    }
}
