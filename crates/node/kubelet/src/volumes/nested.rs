//! Mount points for volumes nested in read-only volumes, where the runtime cannot create them.

use std::collections::BTreeSet;
use std::io;
use std::path::{Component, Path, PathBuf};

use k8s_openapi::api::core::v1::{Pod, VolumeMount};

use crate::model::spec;

/// The mount path without `.`, `..` and repeated slashes.
fn clean(path: &str) -> PathBuf {
    let mut out = PathBuf::new();
    for part in Path::new(path).components() {
        match part {
            Component::Normal(name) => out.push(name),
            Component::ParentDir => {
                out.pop();
            }
            _ => {}
        }
    }
    out
}

/// Where containers mount something beneath the volume `name`, relative to it. What is mounted beneath that in turn is the
/// other volume's concern.
fn mountpoints(pod: &Pod, name: &str) -> BTreeSet<PathBuf> {
    let spec = spec::spec(pod);
    let mut out = BTreeSet::new();
    let ephemeral = spec.ephemeral_containers.iter().flatten().map(|c| &c.volume_mounts);
    let others =
        spec.containers.iter().chain(spec.init_containers.iter().flatten()).map(|c| &c.volume_mounts);
    for mounts in others.chain(ephemeral) {
        let mounts: Vec<(&VolumeMount, PathBuf)> =
            mounts.iter().flatten().map(|mount| (mount, clean(&mount.mount_path))).collect();
        // What lies beneath a path below the volume is not in the volume's own directory.
        let own = mounts.iter().filter(|(mount, _)| mount.name == name && mount.sub_path.is_none());
        for (_, top) in own.filter(|(mount, _)| mount.sub_path_expr.is_none()) {
            let within = |path: &&PathBuf| path.starts_with(top) && *path != top;
            let beneath: Vec<&PathBuf> = mounts.iter().map(|(_, path)| path).filter(within).collect();
            let is_outermost =
                |path: &&&PathBuf| !beneath.iter().any(|other| path.starts_with(other) && *path != other);
            let outermost = beneath.iter().filter(is_outermost);
            out.extend(outermost.filter_map(|path| Some(path.strip_prefix(top).ok()?.to_owned())));
        }
    }
    out
}

/// Makes those of the volume `name`, whose files are in `dir`.
pub fn make_mountpoints(dir: &Path, pod: &Pod, name: &str) -> io::Result<()> {
    for path in mountpoints(pod, name) {
        let path = dir.join(path);
        // A file of the volume can have another mounted over it.
        if !path.exists() {
            std::fs::create_dir_all(&path)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    use serde_json::json;

    #[test]
    fn directories_are_made_for_what_is_mounted_directly_beneath() {
        let mount = |name: &str, path: &str| json!({"name": name, "mountPath": path});
        let pod: Pod = apimachinery::object::typed(&json!({"spec": {
            "containers": [{"name": "a", "volumeMounts": [
                mount("settings", "/etc/app/"), mount("more", "/etc/app/conf.d"), mount("deep", "/etc/app/conf.d/x/y"),
                mount("far", "/etc/app/a/./b"), mount("beside", "/etc/app2"), mount("up", "/etc/app/../other"),
            ]}],
            "initContainers": [{"name": "b", "volumeMounts": [mount("settings", "/"), mount("more", "/m")]}],
        }}))
        .unwrap();
        let paths = |name: &str| {
            let paths = mountpoints(&pod, name);
            paths.iter().map(|path| path.display().to_string()).collect::<Vec<_>>()
        };
        assert_eq!(paths("settings"), ["a/b", "conf.d", "m"]);
        assert_eq!(paths("more"), ["x/y"]);
        assert_eq!(paths("far"), Vec::<String>::new());

        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("m"), "a file of the volume").unwrap();
        make_mountpoints(dir.path(), &pod, "settings").unwrap();
        assert!(dir.path().join("a/b").is_dir() && dir.path().join("m").is_file());
    }
}
