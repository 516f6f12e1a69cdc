//! Container settings that come from its devices instead of its spec.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use cri::api::{Device, Mount};

use crate::resources::devices::api::ContainerAllocateResponse;

#[derive(Debug, Default, PartialEq)]
pub struct ContainerEdits {
    pub env: Vec<(String, String)>,
    pub mounts: Vec<Mount>,
    pub devices: Vec<Device>,
    pub annotations: BTreeMap<String, String>,
    /// Container Device Interface device names.
    pub cdi_devices: Vec<String>,
}

impl ContainerEdits {
    /// Merges the plugins' Allocate responses; on a conflict the first wins. `host_path` maps the paths that plugins
    /// see to the host's.
    pub fn of(
        answers: Vec<ContainerAllocateResponse>,
        host_path: impl Fn(&Path) -> PathBuf,
    ) -> ContainerEdits {
        let mut out = ContainerEdits::default();
        for answer in answers {
            for (name, value) in answer.envs {
                if !out.env.iter().any(|(known, _)| *known == name) {
                    out.env.push((name, value));
                }
            }
            for mount in answer.mounts {
                if !out.mounts.iter().any(|known| known.container_path == mount.container_path) {
                    out.mounts.push(Mount {
                        container_path: mount.container_path,
                        host_path: host_path(Path::new(&mount.host_path)).to_string_lossy().into_owned(),
                        readonly: mount.read_only,
                        ..Mount::default()
                    });
                }
            }
            for device in answer.devices {
                if !out.devices.iter().any(|known| known.container_path == device.container_path) {
                    out.devices.push(Device {
                        container_path: device.container_path,
                        host_path: device.host_path,
                        permissions: device.permissions,
                    });
                }
            }
            for (name, value) in answer.annotations {
                out.annotations.entry(name).or_insert(value);
            }
            out.add_cdi(answer.cdi_devices.into_iter().map(|device| device.name));
        }
        out
    }

    /// What `$(name)` stands for in a container with the variables `own`, which win over those of its devices.
    pub fn variable(&self, own: &[(String, String)], name: &str) -> Option<String> {
        own.iter().chain(&self.env).find(|(known, _)| known == name).map(|(_, value)| value.clone())
    }

    pub fn add_cdi(&mut self, names: impl IntoIterator<Item = String>) {
        for name in names {
            if !self.cdi_devices.contains(&name) {
                self.cdi_devices.push(name);
            }
        }
    }
}
