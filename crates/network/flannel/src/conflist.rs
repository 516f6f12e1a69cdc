//! The CNI configuration of the pod network. Service meshes and administrators chain further plugins into this file, and
//! Multus puts another file before it.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use anyhow::Context;
use cni::{CAPABILITIES, NETWORK, PLUGINS};
use serde_json::{Value, json};

use crate::config::Config;
use crate::launchers;

/// As the CIS benchmark asks; only the runtime reads the file.
const MODE: u32 = 0o600;

pub fn path(config: &Config) -> PathBuf {
    config.cni_conf_dir.join("10-flannel.conflist")
}

/// Where a file with chained plugins waits while the network is down.
fn saved_path(config: &Config) -> PathBuf {
    config.cni_state_dir.join("flannel.conflist.saved")
}

/// Our plugins as a chain, with `flannel` first.
fn own_plugins(config: &Config) -> Vec<Value> {
    let mut plugins = vec![json!({
        "type": "flannel",
        "subnetFile": config.subnet_env,
        "dataDir": config.cni_state_dir.join("flannel"),
        "ipam": { "dataDir": config.cni_state_dir.join("networks") },
        // Readdress the bridge if the node returns with a different subnet.
        "delegate": { "hairpinMode": true, "isDefaultGateway": true, "forceAddress": true },
    })];
    plugins
        .extend(CAPABILITIES.map(|(plugin, name)| json!({ "type": plugin, "capabilities": { name: true } })));
    plugins
}

/// The capabilities with which `flannel` stands for all of [`own_plugins`].
fn all_capabilities() -> Value {
    CAPABILITIES.into_iter().map(|(_, name)| (name, true)).collect()
}

fn read(path: &Path) -> Option<Value> {
    serde_json::from_str(&text_file::read(path).ok()?).ok()
}

/// The plugins of a list, or the one plugin of a `.conf` file.
fn plugins_of(file: &Value) -> &[Value] {
    file["plugins"].as_array().map_or(std::slice::from_ref(file), Vec::as_slice)
}

/// Our plugins, with the others of `earlier` in their places.
fn chain(config: &Config, earlier: &Value) -> Vec<Value> {
    let own = own_plugins(config);
    let mut chain = own.clone();
    let mut next = 0;
    for plugin in plugins_of(earlier).iter().filter(|plugin| plugin["type"].is_string()) {
        let has_same_type = |other: &Value| other["type"] == plugin["type"];
        if plugin["type"] == "flannel" && plugin["capabilities"] == all_capabilities() {
            next = chain.len();
        } else if own.iter().any(has_same_type) {
            next = next.max(chain.iter().position(has_same_type).map_or(0, |at| at + 1));
        } else {
            chain.insert(next, plugin.clone());
            next += 1;
        }
    }
    chain
}

/// Merges our plugins into one entry, which the runtime executes once, unless another program has replaced one.
fn merge_own(config: &Config, mut chain: Vec<Value>) -> Vec<Value> {
    let own = own_plugins(config);
    let mut names = own.iter().filter_map(|plugin| plugin["type"].as_str());
    let is_replaced = names.any(|name| launchers::is_third_party(config, name));
    if is_replaced {
        tracing::debug!("keeping portmap and bandwidth as separate CNI plugins");
        return chain;
    }

    if let Some(at) = chain.windows(own.len()).position(|plugins| plugins == own) {
        chain[at]["capabilities"] = all_capabilities();
        chain.drain(at + 1..at + own.len());
    }
    chain
}

/// Writes the file, and keeps the plugins that others have chained into it.
pub fn write(config: &Config) -> anyhow::Result<()> {
    let path = path(config);
    let earlier = read(&path).or_else(|| read(&saved_path(config))).unwrap_or_default();
    let plugins = merge_own(config, chain(config, &earlier));
    let wanted = json!({ "name": NETWORK, "cniVersion": "1.0.0", "plugins": plugins });

    // Whoever has chained a plugin watches the file, so another layout is no reason to write it.
    let present = fs::read(&path).ok().and_then(|text| serde_json::from_slice::<Value>(&text).ok());
    if present.as_ref() != Some(&wanted) {
        store(&path, &wanted)?;
    }
    let _ = fs::remove_file(saved_path(config));
    fs::set_permissions(&path, fs::Permissions::from_mode(MODE))
        .with_context(|| format!("setting the mode of {}", path.display()))
}

fn store(path: &Path, file: &Value) -> anyhow::Result<()> {
    fs::create_dir_all(path.parent().unwrap_or(Path::new("/")))
        .and_then(|()| atomic_file::write(path, format!("{file:#}\n"), MODE))
        .with_context(|| format!("writing {}", path.display()))
}

/// Whether the file exists and is this node's. In a shared directory, it may belong to another flannel.
pub fn is_own(config: &Config) -> bool {
    let own = &own_plugins(config)[0];
    let names_own_files =
        |plugin: &Value| ["subnetFile", "dataDir"].iter().any(|key| plugin[key] == own[key]);
    read(&path(config)).is_some_and(|file| plugins_of(&file).iter().any(names_own_files))
}

/// Removes the file if it is this node's. The next [`write`] restores its chained plugins.
pub(crate) fn remove(config: &Config) -> anyhow::Result<()> {
    let path = path(config);
    let Some(file) = read(&path).filter(|_| is_own(config)) else { return Ok(()) };
    if chain(config, &file) != own_plugins(config) {
        store(&saved_path(config), &file)?;
    }
    fs::remove_file(&path).with_context(|| format!("removing {}", path.display()))
}

/// The file that the runtime uses, which is the first by name.
fn file_in_use(config: &Config) -> Option<PathBuf> {
    let is_configuration = |path: &PathBuf| {
        path.extension().is_some_and(|found| ["conf", "conflist", "json"].iter().any(|known| found == *known))
    };
    let files = fs::read_dir(&config.cni_conf_dir).ok()?.flatten().map(|entry| entry.path());
    files.filter(is_configuration).min()
}

/// The file that the runtime uses, and the third-party plugins in it.
pub fn third_party_plugins(config: &Config) -> Option<(PathBuf, Vec<String>)> {
    let first = file_in_use(config)?;
    let file = read(&first)?;
    let types = plugins_of(&file).iter().filter_map(|plugin| plugin["type"].as_str());
    let others: Vec<String> = types.filter(|name| !PLUGINS.contains(name)).map(str::to_owned).collect();
    (!others.is_empty()).then_some((first, others))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::config_in;

    #[test]
    fn chained_plugins_keep_their_places_through_a_restart_and_a_teardown() {
        let dir = tempfile::tempdir().unwrap();
        let config = config_in(dir.path());
        write(&config).unwrap();
        let mut file = read(&path(&config)).unwrap();
        let plugins = file["plugins"].as_array_mut().unwrap();
        plugins.insert(1, json!({"type": "tuning", "mtu": 1300}));
        plugins.push(json!({"type": "istio-cni"}));
        fs::write(path(&config), format!("\u{feff}{file}\r\n")).unwrap();

        write(&config).unwrap();
        assert_eq!(fs::read_to_string(path(&config)).unwrap(), format!("{file:#}\n"));

        remove(&config).unwrap();
        assert!(!path(&config).exists());
        assert_eq!(read(&dir.path().join("state/flannel.conflist.saved")).unwrap(), file);
        write(&config).unwrap();
        assert_eq!(read(&path(&config)).unwrap(), file);
        assert!(!saved_path(&config).exists());
    }

    fn written_types(config: &Config) -> String {
        write(config).unwrap();
        let file = read(&path(config)).unwrap();
        plugins_of(&file).iter().map(|plugin| plugin["type"].as_str().unwrap()).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn a_chain_is_merged_where_that_keeps_its_order() {
        let dir = tempfile::tempdir().unwrap();
        let config = config_in(dir.path());
        for (earlier, expected) in [
            ("flannel portmap bandwidth", "flannel"),
            ("first flannel portmap bandwidth istio-cni", "first flannel istio-cni"),
            ("flannel tuning portmap bandwidth", "flannel tuning portmap bandwidth"),
        ] {
            let plugins: Value = earlier.split(' ').map(|kind| json!({"type": kind})).collect();
            store(&path(&config), &json!({"plugins": plugins})).unwrap();
            for _ in 0..2 {
                assert_eq!(written_types(&config), expected);
            }
        }
    }

    #[test]
    fn replaced_plugins_get_the_whole_chain() {
        let dir = tempfile::tempdir().unwrap();
        let config = config_in(dir.path());
        let merged = json!({"type": "flannel", "capabilities": {"portMappings": true, "bandwidth": true}});
        store(&path(&config), &json!({"plugins": [merged, {"type": "linkerd-cni"}]})).unwrap();

        for theirs in ["bin/flannel", "bin/portmap", "bin/bandwidth"] {
            store(&dir.path().join(theirs), &json!({})).unwrap();
            assert_eq!(written_types(&config), "flannel portmap bandwidth linkerd-cni", "{theirs}");

            fs::remove_file(dir.path().join(theirs)).unwrap();
            launchers::install(&config).unwrap();
            assert_eq!(written_types(&config), "flannel linkerd-cni", "{theirs}");
        }
    }

    #[test]
    fn another_flannels_file_is_not_removed() {
        let dir = tempfile::tempdir().unwrap();
        let config = config_in(dir.path());
        store(&path(&config), &json!({"name": "cbr0", "plugins": [{"type": "flannel"}]})).unwrap();
        remove(&config).unwrap();
        assert!(path(&config).exists() && !is_own(&config));
    }

    #[test]
    fn only_the_first_files_plugins_are_in_use() {
        let dir = tempfile::tempdir().unwrap();
        let config = config_in(dir.path());
        write(&config).unwrap();
        for unused in ["00-multus.conf.old", "87-other.conf"] {
            store(&config.cni_conf_dir.join(unused), &json!({"type": "other"})).unwrap();
        }
        assert_eq!(third_party_plugins(&config), None);

        let first = config.cni_conf_dir.join("00-multus.conf");
        store(&first, &json!({"type": "multus"})).unwrap();
        assert_eq!(third_party_plugins(&config), Some((first, vec!["multus".to_owned()])));
    }
}
