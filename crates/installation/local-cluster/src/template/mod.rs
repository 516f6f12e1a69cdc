//! Templates: saved test clusters, from which forks start.
//!
//! A template is a directory that never changes, named by a random ID. It exists while a name leads to it, a listed
//! cluster is its fork, or a process has it open. So replacing or deleting a template leaves its forks alone.
//!
//! ```text
//! template.json          the Description, written last
//! cluster/               the cluster's registry, and its settings for other registries
//! nodes/NAME/            a node's data directory, without the following
//! shared/…               the files that never change, at the same paths: images' layers and blobs
//! layers/N/NAME/files    what the node has written to its view of the host
//! layers/N/NAME/volumes  its local-path volumes
//! ```
//!
//! A fork copies `cluster` and `nodes`, links to each entry of `shared`, and has overlays on `layers`. The template of a
//! fork has the layers of that fork's template, and one more.

mod archive;
mod contents;

use std::fs::File;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use ip_family::IpFamily;
use serde::{Deserialize, Serialize};

pub use self::contents::check_source;
use crate::config::Flags;
use crate::{list, rootless};

const DESCRIPTION: &str = "template.json";
const NAMES: &str = "template-names";
const FORMAT: u32 = 1;
const ID_LENGTH: usize = 20;

/// What a template is, and what its forks inherit.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Description {
    format: u32,
    pub id: String,
    /// The name with which it was created.
    pub name: String,
    pub created: jiff::Timestamp,
    /// The version of Isopod that created it.
    pub release: String,
    architecture: String,
    /// Whether an ordinary user has created it. Overlays then have other attributes than root's.
    is_rootless: bool,
    pub nodes: u8,
    pub(crate) prefix: String,
    pub(crate) families: Vec<IpFamily>,
    /// The ports that the names of the images in its registry may have.
    pub(crate) registry_ports: Vec<u16>,
    layers: u32,
    #[serde(flatten)]
    pub notes: Notes,
}

/// What only the running cluster and its settings tell.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Notes {
    /// The flags that forks inherit.
    pub flags: Flags,
    /// The values of `--mount`, which forks do not inherit.
    pub mounts: Vec<String>,
    /// The UIDs of the pods that were not Ready, for which a fork does not wait.
    pub unready_pods: Vec<String>,
}

impl Description {
    fn parse(text: &str) -> Result<Description> {
        let format = serde_json::from_str::<serde_json::Value>(text)?["format"].as_u64();
        ensure!(
            format == Some(FORMAT.into()),
            "it has a format that this release does not know. Upgrade Isopod"
        );

        let description: Description = serde_json::from_str(text)?;
        let Description { id, prefix, architecture, nodes, .. } = &description;
        ensure!(is_name(id) && is_name(prefix) && *nodes > 0, "its description is damaged");
        ensure!(architecture == std::env::consts::ARCH, "its images are for {architecture} processors");
        Ok(description)
    }

    /// Fails unless the user for whom this process works can start forks of the template.
    fn check_user(&self) -> Result<()> {
        let how = if self.is_rootless { "without" } else { "with" };
        ensure!(
            self.is_rootless == rootless::is_rootless(),
            "it was created {how} root, and its forks start only that way"
        );
        Ok(())
    }
}

/// A template that this process has open, and that is not deleted meanwhile.
pub struct Template {
    pub description: Description,
    directory: Held,
}

/// A directory among the templates, with a shared lock on it.
struct Held {
    path: PathBuf,
    _lock: File,
}

impl Held {
    fn open(_list: &list::Lock, id: &str) -> Result<Held> {
        let path = directory().join(id);
        let lock = File::open(&path).with_context(|| format!("open {}", path.display()))?;
        lock.lock_shared()?;
        Ok(Held { path, _lock: lock })
    }

    /// A new, empty directory with a random name, which is also returned.
    fn create() -> Result<(String, Held)> {
        let id = pki::random_text(ID_LENGTH);
        let list = list::Lock::take()?;
        // Templates have their clusters' keys.
        atomic_file::make_private(&directory())?;
        std::fs::create_dir(directory().join(&id))?;

        let held = Held::open(&list, &id)?;
        Ok((id, held))
    }
}

fn directory() -> PathBuf {
    list::base().join("templates")
}

/// The directory with a file for each name, which holds the template's ID.
fn names_directory() -> PathBuf {
    list::base().join(NAMES)
}

fn is_name(text: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    text.len() <= 100
        && text.starts_with(|first: char| first.is_ascii_alphanumeric())
        && text.bytes().all(is_allowed)
}

/// Fails unless a template can have this name.
pub fn check_name(name: &str) -> Result<()> {
    ensure!(
        is_name(name),
        "a template's name has at most 100 letters, digits and the signs - _ . but begins with no sign"
    );
    Ok(())
}

/// The ID of the template with this name, if there is one.
pub fn id_of(name: &str) -> Result<Option<String>> {
    if is_name(name) { pki::files::read(&names_directory().join(name)) } else { Ok(None) }
}

/// The names of all templates.
pub fn names() -> Result<Vec<String>> {
    names_in(&names_directory())
}

/// The names of root's templates, which every user may read.
pub fn names_of_system() -> Result<Vec<String>> {
    names_in(&list::base_of_system().join(NAMES))
}

fn names_in(directory: &Path) -> Result<Vec<String>> {
    let files = mounts::entries(directory)?;
    let names = files.iter().filter_map(|file| file.file_name()?.to_str()).filter(|name| is_name(name));
    let mut names: Vec<String> = names.map(str::to_owned).collect();
    names.sort();
    Ok(names)
}

impl Template {
    /// Opens the template with this name.
    pub fn named(name: &str) -> Result<Template> {
        let list = list::Lock::take()?;
        match id_of(name)? {
            Some(id) => Template::with_id(&list, &id),
            None => bail!("there is no template {name}. isopod template list shows those of this machine"),
        }
    }

    /// Opens the template with this name, or else imports the file with this path.
    pub fn find(name_or_file: &str) -> Result<Template> {
        let file = Path::new(name_or_file);
        if id_of(name_or_file)?.is_none() && (file.is_file() || !is_name(name_or_file)) {
            return Template::import(file);
        }
        Template::named(name_or_file)
    }

    fn with_id(list: &list::Lock, id: &str) -> Result<Template> {
        let directory = Held::open(list, id)?;
        Ok(Template { description: read_description(&directory.path)?, directory })
    }

    /// Makes `name` lead to this template, instead of any other.
    pub fn give_name(&self, name: &str) -> Result<()> {
        check_name(name)?;
        // A name must not outlast a power cut that the files do not.
        nix::unistd::syncfs(File::open(&self.directory.path)?).context("write the template to the disk")?;

        let _list = list::Lock::take()?;
        std::fs::create_dir_all(names_directory())?;
        Ok(atomic_file::write(&names_directory().join(name), &self.description.id, 0o644)?)
    }
}

fn read_description(directory: &Path) -> Result<Description> {
    let path = directory.join(DESCRIPTION);
    let description =
        std::fs::read_to_string(&path).map_err(Into::into).and_then(|text| Description::parse(&text));
    description.with_context(|| format!("read the template in {}", directory.display()))
}

/// Deletes a name. The template's files stay until its last fork is purged.
pub fn delete(name: &str) -> Result<()> {
    check_name(name)?;
    std::fs::remove_file(names_directory().join(name))
        .with_context(|| format!("delete the template {name}"))?;
    delete_unused()
}

/// Deletes the templates that have no name and no fork, and the remains of interrupted commands.
pub fn delete_unused() -> Result<()> {
    let mut unused = Vec::new();
    {
        let _list = list::Lock::take()?;
        let mut used: Vec<String> = list::all()?.into_iter().filter_map(|plan| plan.template).collect();
        for name in names()? {
            used.extend(id_of(&name)?);
        }

        for path in mounts::entries(&directory())? {
            if !used.iter().any(|id| path.ends_with(id))
                && let Ok(lock) = File::open(&path)
                && lock.try_lock().is_ok()
            {
                // Nobody opens it by its ID any more, so the list need not stay locked during the deletion.
                let aside = path.with_file_name(pki::random_text(ID_LENGTH));
                std::fs::rename(&path, &aside)?;
                unused.push(Held { path: aside, _lock: lock });
            }
        }
    }

    for Held { path, .. } in &unused {
        mounts::remove_tree(path).with_context(|| format!("delete {}", path.display()))?;
    }
    Ok(())
}

/// One node's part of the template of a fork.
pub(crate) struct Saved {
    pub template_dir: PathBuf,
    node: String,
    layers: u32,
}

/// The part of the template `id` that belongs to the node with this name.
pub(crate) fn saved_node(id: &str, node: &str) -> Result<Saved> {
    let template_dir = directory().join(id);
    let description =
        read_description(&template_dir).context("this cluster is a fork, and needs its template")?;
    Ok(Saved { template_dir, node: node.to_owned(), layers: description.layers })
}

impl Saved {
    /// The saved layers of the node's directory `name`, the newest first.
    pub fn layers(&self, name: &str) -> Vec<PathBuf> {
        let layers = (0..self.layers)
            .rev()
            .map(|number| layer(&self.template_dir, number).join(&self.node).join(name));
        layers.filter(|layer| layer.is_dir()).collect()
    }
}

fn layer(template_dir: &Path, number: u32) -> PathBuf {
    template_dir.join("layers").join(number.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample() -> String {
        include_str!("../released/template.json").replace("x86_64", std::env::consts::ARCH)
    }

    #[test]
    fn a_description_keeps_its_stored_form() {
        let description = Description::parse(&sample()).unwrap();
        assert_eq!(serde_json::json!(description), sample().parse::<serde_json::Value>().unwrap());
    }

    #[test]
    fn a_template_that_cannot_run_here_is_refused_with_the_reason() {
        for (from, to, reason) in [
            ("\"format\": 1", "\"format\": 2", "Upgrade Isopod"),
            (std::env::consts::ARCH, "s390x", "for s390x processors"),
            ("\"prefix\": \"node\"", "\"prefix\": \"../node\"", "damaged"),
            ("k3v9x0c2m1q8z7w4r5t6", "..", "damaged"),
        ] {
            let error = Description::parse(&sample().replace(from, to)).unwrap_err().to_string();
            assert!(error.contains(reason), "{to}: {error}");
        }
    }
}
