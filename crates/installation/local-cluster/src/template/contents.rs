//! Copies a cluster's files into a template, and a template's files into a fork.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use cri::writable_layers::KEPT_MARKER;

use super::{DESCRIPTION, Description, FORMAT, Held, Notes, Template, directory, layer, read_description};
use crate::files::{CHANGES, LOG_LINKS, POD_LOGS, VOLUMES, WORK};
use crate::plan::Plan;
use crate::programs::run;
use crate::{kubeconfig, registry, shared_registries};

/// How many times over a template can be a fork's. Each layer slows the search for a file.
const LAYERS_MAX: u32 = 50;

/// The directories of a node whose entries are created and deleted, but never changed.
const IMMUTABLE_OF_NODE: [&str; 2] = [
    "containerd/root/io.containerd.snapshotter.v1.overlayfs/snapshots",
    "containerd/root/io.containerd.content.v1.content/blobs/sha256",
];
/// What a fork does not get of a node's data directory.
const NOT_SAVED: [&str; 11] = [
    WORK,
    POD_LOGS,
    LOG_LINKS,
    kubeconfig::FILE,
    "snapshots",
    "isopod.log",
    "isopod.log.1",
    "containerd/containerd.log",
    "containerd/bin",
    "etcd/reserve.tmp",
    "kubelet/disk-reserve",
];

/// Fails unless the cluster can become a template.
pub fn check_source(plan: &Plan) -> Result<()> {
    let first = plan.data_of(1);
    ensure!(!plan.is_lost() && first.join("pki/ca.key").exists(), "this cluster has never run");
    ensure!(
        plan.has_own_files,
        "the nodes of this cluster write to the host's files, which its forks would share. Create a new cluster, \
         without --mount /"
    );
    ensure!(
        !membership::is_member(&first),
        "only a cluster with one server can be a template. Create one without --servers and --cluster-init"
    );
    ensure!(
        inherited_layers(plan)? < LAYERS_MAX,
        "a template can descend from at most {LAYERS_MAX} others. Prepare the cluster anew"
    );
    Ok(())
}

fn inherited_layers(plan: &Plan) -> Result<u32> {
    plan.template.as_ref().map_or(Ok(0), |id| Ok(read_description(&directory().join(id))?.layers))
}

impl Template {
    /// Saves a stopped cluster. The template has no name until [`Template::give_name`].
    pub fn create(plan: &Plan, name: &str, notes: Notes) -> Result<Template> {
        check_source(plan)?;
        ensure!(plan.running_nodes() == 0, "the cluster is running");
        let (id, held) = Held::create()?;
        let inherited = inherited_layers(plan)?;

        if let Some(parent) = &plan.template {
            share(&[directory().join(parent).join("layers")], &held.path)?;
        }
        for number in plan.numbers() {
            let (data_dir, node) = (plan.data_of(number), plan.name(number));
            let changing = [CHANGES, VOLUMES].map(|name| data_dir.join(name));
            copy(&existing(changing), &layer(&held.path, inherited).join(&node))?;

            let left_out = [&NOT_SAVED[..], &[CHANGES, VOLUMES]].concat();
            save_directory(
                &data_dir,
                &held.path,
                &Path::new("nodes").join(node),
                &IMMUTABLE_OF_NODE,
                &left_out,
            )?;
        }
        for (name, immutable) in
            [(registry::DIRECTORY, &[registry::BLOBS][..]), (shared_registries::DIRECTORY, &[])]
        {
            save_directory(
                &plan.data_dir.join(name),
                &held.path,
                &Path::new("cluster").join(name),
                immutable,
                &[],
            )?;
        }

        let description = Description {
            format: FORMAT,
            id,
            name: name.to_owned(),
            created: jiff::Timestamp::from_second(jiff::Timestamp::now().as_second())?,
            release: env!("CARGO_PKG_VERSION").to_owned(),
            architecture: std::env::consts::ARCH.to_owned(),
            is_rootless: plan.is_rootless,
            nodes: plan.nodes,
            prefix: plan.prefix.clone(),
            families: plan.families.clone(),
            registry_ports: plan.former_registry_ports.iter().chain(&plan.registry_port).copied().collect(),
            layers: inherited + 1,
            notes,
        };
        fs::write(held.path.join(DESCRIPTION), serde_json::to_vec_pretty(&description)?)?;
        Ok(Template { description, directory: held })
    }

    /// Gives the new cluster `plan` the template's files.
    pub(crate) fn populate(&self, plan: &Plan) -> Result<()> {
        let template = &self.directory.path;
        copy(
            &[mounts::entries(&template.join("cluster"))?, vec![template.join("nodes")]].concat(),
            &plan.data_dir,
        )?;

        let blobs = Path::new(registry::DIRECTORY).join(registry::BLOBS);
        link_each(&template.join("shared/cluster").join(&blobs), &plan.data_dir.join(blobs))?;
        for number in plan.numbers() {
            let shared = template.join("shared/nodes").join(plan.name(number));
            for name in IMMUTABLE_OF_NODE {
                link_each(&shared.join(name), &plan.data_of(number).join(name))?;
            }

            // An overlay without root cannot rename a directory of its lower layers, as databases and the trash do. So
            // such a fork copies its volumes, and each layer of them is complete.
            if plan.is_rootless {
                let newest =
                    layer(template, self.description.layers.saturating_sub(1)).join(plan.name(number));
                copy(&existing([newest.join(VOLUMES)]), &plan.data_of(number))?;
            }
        }
        Ok(())
    }
}

/// Saves the directory `from`, if it exists, at the relative path `place` in a template. The entries of its
/// subdirectories `immutable` go below `shared`, except for the layers that containers go on writing to.
fn save_directory(
    from: &Path,
    template: &Path,
    place: &Path,
    immutable: &[&str],
    left_out: &[&str],
) -> Result<()> {
    if !from.exists() {
        return Ok(());
    }

    let left_out: Vec<PathBuf> = left_out.iter().chain(immutable).map(|name| from.join(name)).collect();
    copy_without(from, &template.join(place), &left_out)?;
    for name in immutable {
        let is_changing = |entry: &PathBuf| entry.join(KEPT_MARKER).exists();
        let (changing, fixed): (Vec<_>, Vec<_>) =
            mounts::entries(&from.join(name))?.into_iter().partition(is_changing);
        share(&fixed, &template.join("shared").join(place).join(name))?;
        if !changing.is_empty() {
            copy(&changing, &template.join(place).join(name))?;
        }
    }
    Ok(())
}

/// Copies the directory `from` to `to`, without the paths `left_out`.
fn copy_without(from: &Path, to: &Path, left_out: &[PathBuf]) -> Result<()> {
    fs::create_dir_all(to).with_context(|| format!("create {}", to.display()))?;
    fs::set_permissions(to, from.metadata()?.permissions())?;

    let mut whole = Vec::new();
    for entry in mounts::entries(from)?.into_iter().filter(|entry| !left_out.contains(entry)) {
        match entry.file_name() {
            Some(name) if left_out.iter().any(|path| path.starts_with(&entry)) => {
                copy_without(&entry, &to.join(name), left_out)?;
            }
            _ => whole.push(entry),
        }
    }
    copy(&whole, to)
}

fn existing(paths: impl IntoIterator<Item = PathBuf>) -> Vec<PathBuf> {
    paths.into_iter().filter(|path| path.exists()).collect()
}

/// Copies the `sources` into `directory`, with their owners, times and extended attributes.
fn copy(sources: &[PathBuf], directory: &Path) -> Result<()> {
    cp(&["--reflink=auto"], sources, directory)
}

/// Gives `directory` the `sources`, which never change: as hard links, unless it is on another file system. A source
/// that is a symbolic link, as in a fork, stands for its target.
fn share(sources: &[PathBuf], directory: &Path) -> Result<()> {
    cp(&["-H", "--link"], sources, directory).or_else(|_| {
        let names = sources.iter().filter_map(|source| source.file_name());
        names.into_iter().try_for_each(|name| mounts::remove_tree(&directory.join(name)))?;
        cp(&["-H", "--reflink=auto"], sources, directory)
    })
}

fn cp(options: &[&str], sources: &[PathBuf], directory: &Path) -> Result<()> {
    fs::create_dir_all(directory).with_context(|| format!("create {}", directory.display()))?;
    for some in sources.chunks(1000) {
        // Named by itself, an attribute that cannot be copied is an error. Overlays keep deletions and renames in them.
        let mut command = Command::new("cp");
        command
            .args(["--archive", "--preserve=xattr"])
            .args(options)
            .arg("--target-directory")
            .arg(directory);
        run(command.arg("--").args(some))?;
    }
    Ok(())
}

/// Creates a symbolic link in `directory` to each entry of `shared`. A program that deletes one deletes only the link.
fn link_each(shared: &Path, directory: &Path) -> Result<()> {
    let entries = mounts::entries(shared)?;
    if !entries.is_empty() {
        fs::create_dir_all(directory)?;
    }

    for entry in entries {
        let link = directory.join(entry.strip_prefix(shared)?);
        std::os::unix::fs::symlink(&entry, &link).with_context(|| format!("create {}", link.display()))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use super::*;

    #[test]
    fn immutable_files_are_shared_through_every_generation_and_the_others_are_copied() {
        let directory = tempfile::tempdir().unwrap();
        let path = |name: &str| directory.path().join(name);
        for file in
            ["node/store/blobs/a/file", "node/store/blobs/b/isopod-kept", "node/store/index", "node/log"]
        {
            fs::create_dir_all(path(file).parent().unwrap()).unwrap();
            fs::write(path(file), file).unwrap();
        }
        let save = |from: &str, to: &str| {
            save_directory(&path(from), &path(to), Path::new("n"), &["store/blobs"], &["log"]).unwrap();
        };

        save("node", "first");
        copy(&[path("first/n")], &path("fork")).unwrap();
        link_each(&path("first/shared/n/store/blobs"), &path("fork/n/store/blobs")).unwrap();
        save("fork/n", "second");
        mounts::remove_tree(&path("first")).unwrap();

        assert!(mounts::is_same_file(
            &path("node/store/blobs/a/file"),
            &path("second/shared/n/store/blobs/a/file")
        ));
        assert!(!mounts::is_same_file(&path("node/store/index"), &path("second/n/store/index")));
        assert_eq!(fs::read_to_string(path("second/n/store/index")).unwrap(), "node/store/index");
        assert!(!path("second/n/log").exists());

        let kept = ["node/store/blobs/b", "fork/n/store/blobs/b", "second/n/store/blobs/b"];
        assert!(kept.map(|layer| path(layer).join(KEPT_MARKER).metadata().unwrap().nlink()) == [1; 3]);
    }
}
