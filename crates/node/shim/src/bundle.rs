//! The files in a container's bundle, the directory that containerd makes for a task and removes after it.

use std::fs::{self, File};
use std::io::{BufReader, ErrorKind, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};

use serde::Deserialize;

use crate::error::{Code, Context, Result};
use crate::options::Options;

/// The server's address, by which containerd 1 reconnects.
pub const ADDRESS: &str = "address";
pub const INIT_PID: &str = "init.pid";
/// An empty file: the server has deleted the container, and nothing is left to clean up.
pub const DELETED: &str = "deleted";
const OPTIONS: &str = "options.json";

/// What the shim needs of the OCI specification.
#[derive(Default, Deserialize)]
#[serde(default)]
pub struct Spec {
    annotations: Option<Annotations>,
    linux: Option<Linux>,
    hooks: Option<serde::de::IgnoredAny>,
}

#[derive(Deserialize)]
struct Annotations {
    #[serde(rename = "io.containerd.runc.v2.group")]
    group: Option<String>,
    #[serde(rename = "io.kubernetes.cri.sandbox-id")]
    sandbox: Option<String>,
    #[serde(rename = "io.kubernetes.cri.container-type")]
    kind: Option<String>,
}

#[derive(Deserialize)]
struct Linux {
    namespaces: Option<Vec<Namespace>>,
}

#[derive(Deserialize)]
struct Namespace {
    r#type: String,
    #[serde(default)]
    path: String,
}

impl Spec {
    pub fn read(bundle: &Path) -> Result<Self> {
        let file = File::open(bundle.join("config.json")).context("failed to open config.json")?;
        serde_json::from_reader(BufReader::new(file)).context("failed to read config.json")
    }

    /// Containers of the same group share a server.
    pub fn group(&self) -> Option<&str> {
        let annotations = self.annotations.as_ref()?;
        annotations.group.as_deref().or(annotations.sandbox.as_deref())
    }

    pub fn is_sandbox(&self) -> bool {
        self.annotations.as_ref().is_some_and(|annotations| annotations.kind.as_deref() == Some("sandbox"))
    }

    pub fn has_hooks(&self) -> bool {
        self.hooks.is_some()
    }

    /// If so, the kernel ends all processes of the container with the first.
    pub fn has_own_pid_namespace(&self) -> bool {
        let mut namespaces = self.linux.iter().flat_map(|linux| &linux.namespaces).flatten();
        namespaces.any(|namespace| namespace.r#type == "pid" && namespace.path.is_empty())
    }
}

/// Writes a private file atomically. There is no sync: a bundle means nothing after a reboot.
pub fn write(path: &Path, content: &[u8]) -> Result<()> {
    let partial = path.with_extension("partial");
    let file = File::options().write(true).create(true).truncate(true).mode(0o600).open(&partial);
    file.and_then(|mut file| file.write_all(content))
        .and_then(|()| fs::rename(&partial, path))
        .context(format_args!("failed to write {}", path.display()))
}

pub fn write_options(bundle: &Path, options: &Options) -> Result<()> {
    // containerd's shim takes the runtime's name from this file, should it be the one to clean up.
    write(&bundle.join("runtime"), options.binary_name.as_bytes())?;
    write(&bundle.join(OPTIONS), &serde_json::to_vec(options).context("failed to encode the options")?)
}

/// `None` if the container's creation never began.
pub fn read_options(bundle: &Path) -> Result<Option<Options>> {
    let json = match fs::read(bundle.join(OPTIONS)) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        result => result.context("failed to read options.json")?,
    };
    serde_json::from_slice(&json).context("failed to parse options.json")
}

pub fn read_pid(path: &Path) -> Result<i32> {
    let text = fs::read_to_string(path).context(format_args!("failed to read {}", path.display()))?;
    // Signals to lower numbers would go to whole groups of processes.
    let pid = text.trim().parse().ok().filter(|pid| *pid > 1);
    pid.ok_or_else(|| Code::Unknown.error(format!("{} holds no process ID", path.display())))
}

/// An unused path, whose file is removed on drop.
pub struct TempPath(pub PathBuf);

impl TempPath {
    pub fn new(bundle: &Path, purpose: &str) -> Self {
        static NEXT: AtomicUsize = AtomicUsize::new(0);
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        Self(bundle.join(format!("{purpose}-{}-{number}", std::process::id())))
    }

    pub fn with_content(bundle: &Path, purpose: &str, content: &[u8]) -> Result<Self> {
        let path = Self::new(bundle, purpose);
        write(&path.0, content)?;
        Ok(path)
    }
}

impl Drop for TempPath {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_new_pid_namespace_is_the_containers_own() {
        for (json, expected) in [
            (r#"{"linux":{"namespaces":[{"type":"ipc"},{"type":"pid"}]}}"#, true),
            (r#"{"linux":{"namespaces":[{"type":"pid","path":"/proc/7/ns/pid"}]}}"#, false),
            (r#"{"linux":{"namespaces":null}}"#, false),
            ("{}", false),
        ] {
            assert_eq!(
                serde_json::from_str::<Spec>(json).unwrap().has_own_pid_namespace(),
                expected,
                "{json}"
            );
        }
    }

    #[test]
    fn a_pid_file_cannot_name_a_group_of_processes() {
        let bundle = tempfile::tempdir().unwrap();
        for (text, expected) in [("42\n", Some(42)), ("0", None), ("-1", None), ("", None)] {
            let file = TempPath::with_content(bundle.path(), "pid", text.as_bytes()).unwrap();
            assert_eq!(read_pid(&file.0).ok(), expected, "{text}");
        }
    }
}
