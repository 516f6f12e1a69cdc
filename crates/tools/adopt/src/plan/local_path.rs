//! Keeps new volumes on the disk that k3s' ConfigMap `local-path-config` names.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use api::value::Read;
use serde_json::{Value, json};

use super::draft::Plan;
use crate::steps::store;

const CONFIG_MAP: &str = "local-path-config";
const FLAG: &str = "default-local-storage-path";
const OTHER_NODES: &str = "DEFAULT_PATH_FOR_NON_LISTED_NODES";
const REMEDY: &str = "Choose one directory with --set default-local-storage-path=DIRECTORY, or keep k3s' provisioner \
    with --set disable=local-storage";
/// How the lines of k3s' own scripts begin, in all its versions.
const USUAL_LINES: &str =
    "#|set -|mkdir -m 0777 |chmod 70|rm -rf |while getopts |case |absolutePath=|sizeInBytes=|volMode=";
/// The lines of those scripts that are a single word. Commands such as `docker` begin like them.
const USUAL_WORDS: [&str; 7] = ["do", "done", "p)", "s)", "m)", ";;", "esac"];

impl Plan<'_> {
    pub fn keep_volume_directory(&mut self, cluster: &import::Cluster, survey: &import::Survey) {
        let Some(map) = cluster.get("configmaps", "kube-system", CONFIG_MAP) else { return };
        let Some(storage) = self.facts.old.storage() else { return };
        let config = map["data"]["config.json"].as_str().unwrap_or_default();
        if !self.settings.has("local-storage") {
            if config.contains(&*storage.to_string_lossy()) {
                self.settings.notes.push(format!(
                    "{CONFIG_MAP} puts new volumes into {}, which uninstalling k3s deletes. Name another directory there",
                    storage.display()
                ));
            }
            return;
        }

        for script in ["setup", "teardown"].into_iter().filter(|name| is_edited(map["data"].text(name))) {
            self.settings.notes.push(format!(
                "your {script} script in {CONFIG_MAP} no longer runs. --set disable=local-storage keeps k3s' provisioner"
            ));
        }

        let classes: Vec<Value> = cluster
            .objects("storageclasses")
            .filter(|class| class["provisioner"] == "rancher.io/local-path")
            .collect();
        if !self.config.overrides.contains_key(FLAG)
            && let Err(error) = self.set_directory(config, &classes, survey)
        {
            self.settings.refuse(CONFIG_MAP, format!("the ConfigMap {CONFIG_MAP}: {error:#}. {REMEDY}"));
        }

        for class in classes.iter().filter(|class| Path::new(node_path(class)).starts_with(&storage)) {
            let what = "loses its nodePath, which uninstalling k3s deletes";
            let fields = json!({"parameters": {"nodePath": null}});
            self.facts.patches.push(import::Patch::new(
                "storageclasses",
                "",
                class.text("metadata.name"),
                what,
                fields,
            ));
        }
    }

    fn set_directory(&mut self, config: &str, classes: &[Value], survey: &import::Survey) -> Result<()> {
        let nodes: Vec<&str> = survey.nodes.iter().map(|node| node.name.as_str()).collect();
        let directories = common_directories(config, &nodes)?;
        // The provisioner picks any of them. One that a class names is meant for that class.
        let is_reserved = |path: &&String| classes.iter().any(|class| node_path(class) == *path);
        let chosen =
            directories.iter().min_by_key(is_reserved).context("no directory is common to all nodes")?;
        if directories.len() > 1 {
            self.settings.notes.push(format!(
                "{CONFIG_MAP} names {}. Only {chosen} is carried over; the others need a StorageClass with nodePath",
                directories.join(", ")
            ));
        }
        if self.is_uninstalled(Path::new(chosen)) || self.settings.get(FLAG) == Some(chosen) {
            return Ok(());
        }

        // A machine that follows moves these to its data directory, where they would not be looked for.
        let moves_later = |volume: &import::Volume| {
            !store::is_here(volume, &self.facts)
                && volume.path.as_ref().is_some_and(|path| self.is_uninstalled(path))
        };
        if survey.volumes.iter().any(moves_later) {
            let why = format!(
                "{CONFIG_MAP} names {chosen}, but other nodes have volumes in k3s' own directory, so new volumes would \
                 go to Isopod's data directory. A StorageClass with nodePath can put them elsewhere"
            );
            self.settings.refuse(CONFIG_MAP, why);
            return Ok(());
        }

        self.settings.set(FLAG, chosen);
        self.settings.notes.push(format!("new volumes go to {chosen}, as {CONFIG_MAP} says"));
        Ok(())
    }
}

fn node_path(class: &Value) -> &str {
    class.text("parameters.nodePath").trim_end_matches('/')
}

fn is_edited(script: &str) -> bool {
    let mut lines =
        script.lines().map(str::trim).filter(|line| !line.is_empty() && !USUAL_WORDS.contains(line));
    lines.any(|line| !USUAL_LINES.split('|').any(|usual| line.starts_with(usual)))
}

/// The directories that the provisioner's `config.json` allows on each of the nodes.
fn common_directories(config: &str, nodes: &[&str]) -> Result<Vec<String>> {
    let config: Value = serde_json::from_str(config).context("config.json cannot be read")?;
    ensure!(config.text("sharedFileSystemPath").is_empty(), "Isopod has no sharedFileSystemPath");
    ensure!(config.entries("storageClassConfigs").next().is_none(), "Isopod has no storageClassConfigs");

    let entry = |node: &str| config.list("nodePathMap").iter().find(|entry| entry["node"] == node);
    let paths = |node: &str| -> Vec<String> {
        let listed = entry(node).or(entry(OTHER_NODES)).into_iter().flat_map(|entry| entry.list("paths"));
        listed.filter_map(Value::as_str).map(|path| path.trim_end_matches('/').to_owned()).collect()
    };

    let mut common = paths(nodes.first().unwrap_or(&OTHER_NODES));
    common.retain(|path| nodes.iter().all(|node| paths(node).contains(path)));
    Ok(common)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_must_suit_every_node() {
        let config = json!({"nodePathMap": [{"node": OTHER_NODES, "paths": ["/a"]},
            {"node": "nas", "paths": ["/disk/"]}, {"node": "both", "paths": ["/disk", "/a"]}]});
        for (nodes, want) in [("one", "/a"), ("nas", "/disk"), ("both one", "/a"), ("nas one", "")] {
            let nodes: Vec<_> = nodes.split(' ').collect();
            assert_eq!(common_directories(&config.to_string(), &nodes).unwrap().concat(), want);
        }
        assert!(common_directories(r#"{"sharedFileSystemPath": "/nfs"}"#, &["one"]).is_err());
    }

    #[test]
    fn a_script_with_further_commands_is_recognized() {
        assert!(!is_edited("#!/bin/sh\nset -eu\n\nrm -rf \"$VOL_DIR\""));
        assert!(is_edited("#!/bin/sh\nmv \"$VOL_DIR\" /archive"));
        assert!(!is_edited("while getopts \"m:s:p:\" opt\ndo\n case $opt in\n p)\n ;;\n esac\ndone"));
        assert!(is_edited("docker run archiver"));
    }
}
