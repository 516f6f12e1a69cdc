//! A volume that is set up.

use std::path::PathBuf;

/// Where a volume is on the host.
#[derive(Clone, Debug, PartialEq)]
pub struct Mounted {
    pub path: PathBuf,
    pub read_only: bool,
    /// The path is a device, not a directory.
    pub block: bool,
    /// How to find out how full it is.
    pub measure: Measure,
    /// Belongs to the pod, so that SELinux may give its files the pod's label.
    pub relabel: bool,
    /// The path holds data, so it must not be created if it is missing.
    pub must_exist: bool,
    /// A directory of the `local-path` provisioner, which shares its file system.
    pub is_local_path: bool,
    /// The volume plugin, for metrics.
    pub plugin: String,
    /// The name of its PersistentVolume, if it has one.
    pub persistent_volume: Option<String>,
}

impl Mounted {
    pub fn new(path: PathBuf, read_only: bool) -> Mounted {
        Mounted {
            path,
            read_only,
            block: false,
            measure: Measure::Files,
            relabel: true,
            persistent_volume: None,
            must_exist: false,
            is_local_path: false,
            plugin: String::new(),
        }
    }

    pub fn measured(self, measure: Measure) -> Mounted {
        Mounted { measure, ..self }
    }

    pub fn device(path: PathBuf) -> Mounted {
        Mounted { block: true, measure: Measure::Device, relabel: false, ..Mounted::new(path, false) }
    }

    /// Files that others use as well, or that have no labels.
    pub fn keeping_labels(self) -> Mounted {
        Mounted { relabel: false, ..self }
    }
}

/// How the usage of a volume is found out.
#[derive(Clone, Debug, Default, PartialEq)]
pub enum Measure {
    /// By adding up its files: the file system holds other things as well.
    #[default]
    Files,
    /// The file system is the volume's own.
    FileSystem,
    /// A raw block device has only a capacity.
    Device,
    /// The CSI driver knows.
    Driver { driver: String, handle: String },
    /// Not at all.
    Nothing,
}
