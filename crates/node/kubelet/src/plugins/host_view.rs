//! What programs on the host see of the kubelet's directory through `/var/lib/kubelet`.
//!
//! People and uninstallers delete that path recursively, and the real directory has claims mounted in it. The view has the
//! same layout, but ends in symbolic links, which a recursive deletion does not follow. Of the claims it shows only those
//! of CSI drivers, some of which mount from the host. Pods get the real directory, through `PluginPaths`.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use atomic_file::{at, make_private};
use component::inotify::Watcher;
use mounts::entries;
use parking_lot::Mutex;

/// In the kubelet's directory.
const VIEW: &str = "host-view";
/// Programs on the host put files there that the kubelet must see at once.
const SHARED: [&str; 6] =
    ["checkpoints", "device-plugins", "plugins_registry", "pod-resources", "pods-api", "seccomp"];

static UPDATING: Mutex<()> = Mutex::new(());

/// What an update covers.
#[derive(Clone, Copy)]
pub(crate) enum Scope<'a> {
    /// All but the pods' directories.
    Node,
    /// That, and the pod with this UID.
    Pod(&'a str),
    All,
}

enum Shown {
    AsDirectory,
    AsLink,
    Not,
}

fn shown(path: &[&str], scope: Scope<'_>) -> Shown {
    match path {
        ["pods", uid] => match scope {
            Scope::All => Shown::AsDirectory,
            Scope::Pod(wanted) if wanted == *uid => Shown::AsDirectory,
            _ => Shown::Not,
        },
        ["pods" | "plugins"]
        | ["pods", _, "volumes"]
        | ["pods", _, "volumes", "kubernetes.io~csi"]
        | ["plugins", "kubernetes.io"]
        | ["plugins", "kubernetes.io", "csi"]
        | ["plugins", "kubernetes.io", "csi", _] => Shown::AsDirectory,
        [VIEW]
        | ["pods", _, "volume-subpaths"]
        | [
            "pods",
            _,
            "volumes",
            "kubernetes.io~local-volume"
            | "kubernetes.io~nfs"
            | "kubernetes.io~iscsi"
            | "kubernetes.io~file-system",
        ]
        | ["plugins", "kubernetes.io", _] => Shown::Not,
        _ => Shown::AsLink,
    }
}

pub fn path(root: &Path) -> PathBuf {
    root.join(VIEW)
}

/// Creates the view of the kubelet's directory `root`, which the kubelet keeps up to date from then on.
pub fn create(root: &Path) -> io::Result<()> {
    for name in [VIEW, "pods", "plugins"].into_iter().chain(SHARED) {
        make_private(&root.join(name))?;
    }
    update(root, Scope::All);
    Ok(())
}

/// Adds the links that are new or were deleted, and removes outdated ones. Does nothing on a node without a view.
pub(crate) fn update(root: &Path, scope: Scope<'_>) {
    if !path(root).exists() {
        return;
    }
    let _updating = UPDATING.lock();
    if let Err(error) = mirror(root, &[], scope) {
        tracing::warn!(%error, "failed to update the links in /var/lib/kubelet; CSI drivers that mount on the host may fail");
    }
}

/// Shows the directories that drivers create in their containers, which have the real directory. Longhorn then mounts
/// on them from the host. One link for all of them would expose the staged volumes to `rm -r DIRECTORY/*`.
pub(crate) async fn follow_drivers(root: &Path) -> io::Result<()> {
    if !path(root).exists() {
        return Ok(());
    }

    let watcher = Watcher::new()?;
    loop {
        if let Err(error) = watch(&watcher, root, &["plugins"]) {
            tracing::warn!(%error, "failed to watch the directory of a CSI driver; its mounts on the host may fail");
        }
        update(root, Scope::Node);
        watcher.changed().await;
    }
}

fn watch(watcher: &Watcher, root: &Path, directory: &[&str]) -> io::Result<()> {
    let real = root.join(directory.iter().collect::<PathBuf>());
    if !matches!(shown(directory, Scope::Node), Shown::AsDirectory) || !real.is_dir() {
        return Ok(());
    }

    match watcher.add(&real, super::CHANGES) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        added => added.map_err(at(&real))?,
    }
    crate::host::files::try_all(names(&real)?, |name| {
        watch(watcher, root, &[directory, &[name.as_str()]].concat())
    })
}

/// Reads only directories above the volumes, so a dead mount cannot block it.
fn mirror(root: &Path, directory: &[&str], scope: Scope<'_>) -> io::Result<()> {
    let relative: PathBuf = directory.iter().collect();
    let real = root.join(&relative);
    let view = path(root).join(&relative);
    let is_wanted = real.is_dir();
    if is_wanted {
        crate::host::files::ensure_directory(&view).map_err(at(&view))?;
    }

    let existing = names(&real)?;
    let listed = names(&view)?;
    let mut outcome = Ok(());
    for name in existing.union(&listed) {
        let inner = [directory, &[name.as_str()]].concat();
        outcome = outcome.and(match shown(&inner, scope) {
            Shown::AsDirectory => mirror(root, &inner, scope),
            Shown::AsLink => link(root, &inner, existing.contains(name)).map_err(at(&view.join(name))),
            Shown::Not => Ok(()),
        });
    }

    if !is_wanted {
        // Fails if another program has files there.
        let _ = fs::remove_dir(&view);
    }
    outcome
}

fn link(root: &Path, entry: &[&str], exists: bool) -> io::Result<()> {
    let relative: PathBuf = entry.iter().collect();
    let link = path(root).join(&relative);
    match link.read_link() {
        Ok(_) if exists => return Ok(()),
        Ok(_) => return fs::remove_file(&link),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        // A program on the host has created it, and means the kubelet's directory. A file never replaces the kubelet's.
        Err(_) if exists && !link.is_dir() => return Err(io::ErrorKind::AlreadyExists.into()),
        Err(_) => fs::rename(&link, root.join(&relative))?,
    }

    // A relative link also works in a container that has the host's files below /host.
    std::os::unix::fs::symlink(Path::new(&"../".repeat(entry.len())).join(relative), link)
}

fn names(directory: &Path) -> io::Result<BTreeSet<String>> {
    let paths = entries(directory).map_err(at(directory))?;
    Ok(paths.iter().filter_map(|path| Some(path.file_name()?.to_str()?.to_owned())).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    const OF_DRIVERS: [&str; 2] =
        ["pods/u/volumes/kubernetes.io~csi/pv/mount/data", "plugins/kubernetes.io/csi/d/1/globalmount/data"];
    const OF_KUBELET: [&str; 7] = [
        "pods/u/volumes/kubernetes.io~file-system/v/data",
        "pods/u/volumes/kubernetes.io~local-volume/pv/data",
        "pods/u/volumes/kubernetes.io~nfs/pv/data",
        "pods/u/volumes/kubernetes.io~iscsi/pv/data",
        "pods/u/volume-subpaths/v/c/0/data",
        "plugins/kubernetes.io/local-volume/mounts/pv/data",
        "plugins/kubernetes.io/iscsi/iface-default/disk/data",
    ];

    fn node() -> tempfile::TempDir {
        let root = tempfile::tempdir().unwrap();
        for data in OF_DRIVERS.iter().chain(&OF_KUBELET) {
            fs::create_dir_all(root.path().join(data)).unwrap();
        }
        create(root.path()).unwrap();
        root
    }

    #[test]
    fn emptying_a_directory_of_the_view_deletes_no_claims_files() {
        let root = node();
        let view = path(root.path());
        assert!(OF_KUBELET.iter().all(|data| !view.join(data).exists()));

        for directory in OF_DRIVERS.iter().flat_map(|data| Path::new(data).ancestors().skip(3)) {
            for entry in entries(&view.join(directory)).unwrap() {
                fs::remove_dir_all(entry).unwrap();
            }
            update(root.path(), Scope::Pod("u"));
            assert!(OF_DRIVERS.iter().all(|data| view.join(data).exists()), "{directory:?}");
            assert!(OF_KUBELET.iter().all(|data| root.path().join(data).exists()), "{directory:?}");
        }
    }

    #[tokio::test]
    async fn a_directory_that_a_driver_creates_appears_on_the_host() {
        let root = node();
        let create = async {
            for staged in ["plugins/kubernetes.io/csi/new/1/mount", "plugins/kubernetes.io/csi/new/2/mount"] {
                fs::create_dir_all(root.path().join(staged)).unwrap();
                while !path(root.path()).join(staged).exists() {
                    tokio::task::yield_now().await;
                }
            }
        };

        tokio::select! {
            biased;
            ended = follow_drivers(root.path()) => panic!("{ended:?}"),
            shown = tokio::time::timeout(std::time::Duration::from_secs(30), create) => shown.unwrap(),
        }
    }

    #[test]
    fn the_view_follows_removed_pods_and_plugins_on_the_host() {
        let root = node();
        let view = path(root.path());
        fs::remove_dir_all(root.path().join("pods/u")).unwrap();
        fs::create_dir_all(view.join("plugins/driver/sockets")).unwrap();

        update(root.path(), Scope::Pod("u"));
        assert!(!view.join("pods/u").exists());
        assert!([root.path(), &view].iter().all(|top| top.join("plugins/driver/sockets").exists()));
    }
}
