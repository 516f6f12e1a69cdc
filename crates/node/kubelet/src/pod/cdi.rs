//! The Container Device Interface for runtimes without it, such as containerd before 1.7: the edits of CDI specs are
//! applied to the container's configuration.

use std::path::Path;

use cri::api::{Device, Mount, MountPropagation};
use serde::Deserialize;
use serde_json::Value;

use super::container_edits::ContainerEdits;

/// The CDI spec directories; the second takes precedence.
const DIRECTORIES: [&str; 2] = ["/etc/cdi", "/var/run/cdi"];

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("unresolvable CDI devices {0}")]
    UnknownDevice(String),
    #[error(
        "the CDI device {0} needs hooks, which this container runtime cannot run: containerd 1.7 or newer can"
    )]
    NeedsHooks(String),
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Spec {
    kind: String,
    devices: Vec<SpecDevice>,
    container_edits: Edits,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct SpecDevice {
    name: String,
    container_edits: Edits,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Edits {
    env: Vec<String>,
    device_nodes: Vec<Node>,
    mounts: Vec<EditMount>,
    hooks: Vec<Value>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Node {
    path: String,
    host_path: String,
    permissions: String,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct EditMount {
    host_path: String,
    container_path: String,
    options: Vec<String>,
}

/// Whether a runtime supports CDI natively.
pub fn is_known_to(runtime: &str, version: &str) -> bool {
    let mut parts = version.trim_start_matches('v').split(|c: char| !c.is_ascii_digit());
    let mut number = || parts.next().and_then(|p| p.parse::<u32>().ok()).unwrap_or(0);
    runtime != "containerd" || (number(), number()) >= (1, 7)
}

fn specs(directories: &[&Path]) -> Vec<Spec> {
    let mut out = Vec::new();
    for entry in directories.iter().flat_map(std::fs::read_dir).flatten().flatten() {
        let path = entry.path();
        if !path.extension().is_some_and(|e| e == "json" || e == "yaml") {
            continue;
        }
        let read = std::fs::read(&path).map_err(|e| e.to_string());
        let read = read.and_then(|text| apimachinery::config_file::read(&text).map_err(|e| e.to_string()));
        match read.and_then(|file| serde_json::from_value(file.value).map_err(|e| e.to_string())) {
            Ok(spec) => out.push(spec),
            Err(error) => {
                tracing::warn!(path = %path.display(), error, "failed to read a CDI spec; ignoring the devices that it defines")
            }
        }
    }
    out
}

impl ContainerEdits {
    /// Replaces CDI device names with their container edits.
    pub fn resolve_cdi(&mut self) -> Result<(), Error> {
        self.resolve_cdi_in(&DIRECTORIES.map(Path::new))
    }

    fn resolve_cdi_in(&mut self, directories: &[&Path]) -> Result<(), Error> {
        if self.cdi_devices.is_empty() {
            return Ok(());
        }
        let specs = specs(directories);
        let mut used = Vec::new();
        for name in std::mem::take(&mut self.cdi_devices) {
            let (kind, device) = name.split_once('=').unwrap_or((&name, ""));
            let of_kind = specs.iter().enumerate().filter(|(_, spec)| spec.kind == kind);
            let found =
                of_kind.rev().find_map(|(n, s)| Some((n, s.devices.iter().find(|d| d.name == device)?)));
            let (spec, device) = found.ok_or_else(|| Error::UnknownDevice(name.clone()))?;
            // Spec-wide edits are applied once.
            if !used.contains(&spec) {
                used.push(spec);
                self.edit(&specs[spec].container_edits, &name)?;
            }
            self.edit(&device.container_edits, &name)?;
        }
        Ok(())
    }

    fn edit(&mut self, edits: &Edits, name: &str) -> Result<(), Error> {
        if !edits.hooks.is_empty() {
            return Err(Error::NeedsHooks(name.to_owned()));
        }
        self.env.extend(edits.env.iter().filter_map(|pair| {
            let (name, value) = pair.split_once('=')?;
            Some((name.to_owned(), value.to_owned()))
        }));
        let or = |text: &str, other: &str| if text.is_empty() { other.to_owned() } else { text.to_owned() };
        self.devices.extend(edits.device_nodes.iter().map(|node| Device {
            container_path: node.path.clone(),
            host_path: or(&node.host_path, &node.path),
            permissions: or(&node.permissions, "rwm"),
        }));
        self.mounts.extend(edits.mounts.iter().map(|mount| {
            let has = |option: &str| mount.options.iter().any(|o| o == option);
            Mount {
                container_path: mount.container_path.clone(),
                host_path: mount.host_path.clone(),
                readonly: has("ro"),
                propagation: match () {
                    () if has("rshared") || has("shared") => MountPropagation::Bidirectional.into(),
                    () if has("rslave") || has("slave") => MountPropagation::HostToContainer.into(),
                    () => MountPropagation::Private.into(),
                },
                ..Mount::default()
            }
        }));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cdi_names_resolve_to_container_edits() {
        let (old, new) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        std::fs::write(
            old.path().join("a.yaml"),
            "cdiVersion: 0.3.0\nkind: v.com/gpu\ncontainerEdits: {env: [ALL=1]}\ndevices:\n- name: a\n  containerEdits:\n    \
             deviceNodes: [{path: /dev/a}]\n    mounts: [{hostPath: /x, containerPath: /y, options: [ro, bind]}]\n- name: b\n  \
             containerEdits: {hooks: [{hookName: createContainer}]}\n",
        )
        .unwrap();
        let newer =
            r#"{"kind": "v.com/gpu", "devices": [{"name": "c", "containerEdits": {"env": ["C=c"]}}]}"#;
        std::fs::write(new.path().join("c.json"), newer).unwrap();
        let resolve = |names: &[&str]| {
            let mut edits = ContainerEdits::default();
            edits.add_cdi(names.iter().map(|n| format!("v.com/gpu={n}")));
            edits.resolve_cdi_in(&[old.path(), new.path()]).map(|()| edits)
        };
        let found = resolve(&["a", "c"]).unwrap();
        assert_eq!(found.env, [("ALL".to_owned(), "1".to_owned()), ("C".to_owned(), "c".to_owned())]);
        assert_eq!((found.devices[0].host_path.as_str(), found.mounts[0].readonly), ("/dev/a", true));
        assert!(found.cdi_devices.is_empty());
        assert_eq!(resolve(&["x"]).unwrap_err().to_string(), "unresolvable CDI devices v.com/gpu=x");
        assert!(resolve(&["b"]).unwrap_err().to_string().contains("needs hooks"));
    }

    #[test]
    fn cdi_support_depends_on_runtime_and_version() {
        for (runtime, version, knows) in [
            ("containerd", "1.6.20~ds1", false),
            ("containerd", "v1.7.2", true),
            ("containerd", "2.0.0", true),
            ("cri-o", "1.20.0", true),
        ] {
            assert_eq!(is_known_to(runtime, version), knows, "{runtime} {version}");
        }
    }
}
