//! The values of `--mount`.

use std::fmt::{self, Display};
use std::path::{Component, Path, PathBuf};

use serde::{Deserialize, Serialize};

/// A file or directory of the host that the nodes use as it is, instead of through their copy-on-write views.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Mount {
    pub host: PathBuf,
    /// Where the nodes have it.
    pub node: PathBuf,
    pub is_read_only: bool,
}

impl Mount {
    pub fn new(host: impl Into<PathBuf>, node: impl Into<PathBuf>) -> Mount {
        Mount { host: host.into(), node: node.into(), is_read_only: false }
    }

    /// A writable mount that the nodes have where the host has it.
    pub fn in_place(path: impl AsRef<Path>) -> Mount {
        Mount::new(path.as_ref(), path.as_ref())
    }

    pub fn read_only(self) -> Mount {
        Mount { is_read_only: true, ..self }
    }

    /// Whether this is `--mount /`, with which the nodes have no files of their own.
    pub fn is_whole_host(&self) -> bool {
        self.node == Path::new("/")
    }
}

impl Display for Mount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mode = if self.is_read_only { ":ro" } else { "" };
        write!(f, "{}:{}{mode}", self.host.display(), self.node.display())
    }
}

/// One value of `--mount`: a mount, or `None` for the word `none`. `isopod up` saves its flags, so the user needs `none`
/// to turn the flag off again.
#[derive(Clone, Debug)]
pub struct MountOrNone(pub Option<Mount>);

#[derive(Debug, thiserror::Error)]
pub enum Malformed {
    #[error(
        "expected PATH or HOST_PATH:NODE_PATH, either followed by :ro, or none. NODE_PATH must be absolute"
    )]
    Form,
    #[error("only the host's whole and writable / can be a node's /")]
    Root,
}

/// Parses one value of `--mount`: `HOST_PATH[:NODE_PATH][:ro]` or `none`.
pub fn parse(text: &str) -> Result<MountOrNone, Malformed> {
    if text == "none" {
        return Ok(MountOrNone(None));
    }

    let paths = text.strip_suffix(":ro");
    let is_read_only = paths.is_some();
    let mount = match paths.unwrap_or(text).split(':').collect::<Vec<_>>()[..] {
        [host] if !host.is_empty() => Mount::in_place(host),
        [host, node] if !host.is_empty() && is_plain(Path::new(node)) => Mount::new(host, node),
        _ => return Err(Malformed::Form),
    };

    if mount.is_whole_host() && (is_read_only || mount.host != mount.node) {
        return Err(Malformed::Root);
    }
    Ok(MountOrNone(Some(Mount { is_read_only, ..mount })))
}

fn is_plain(path: &Path) -> bool {
    path.is_absolute() && path.components().all(|part| part != Component::ParentDir)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mount_is_written_as_for_docker() {
        for (text, want) in [
            ("/srv/data", Some("/srv/data:/srv/data")),
            ("/srv/data:ro", Some("/srv/data:/srv/data:ro")),
            ("/srv/my data:/data:ro", Some("/srv/my data:/data:ro")),
            ("/", Some("/:/")),
            ("/:/host:ro", Some("/:/host:ro")),
            ("/:ro", None),
            ("/srv:/", None),
            ("/srv:data", None),
            ("/srv:/a/..", None),
            ("/srv:/data:z", None),
            ("", None),
        ] {
            let mount = parse(text).ok().and_then(|mount| mount.0);
            assert_eq!(mount.map(|mount| mount.to_string()).as_deref(), want, "{text}");
        }
        assert!(parse("none").unwrap().0.is_none());
    }
}
