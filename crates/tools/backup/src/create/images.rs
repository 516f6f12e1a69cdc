//! Saves the nodes' imported images.

use anyhow::{Result, ensure};
use erased::Sort;
use recovery::say;
use recovery::typed::Node;
use recovery::wait::Wait;
use volume_copy::client::{self, Download};

use super::{Guard, Run};
use crate::images;
use crate::index::{self, SavedImages};
use crate::restic::{WriteFailed, is_repository_full};

impl Run<'_> {
    pub(super) fn save_images(&mut self, guard: &Guard<'_>) -> Result<()> {
        let mut nodes = self.api.list_all::<Node>().wait()?;
        nodes.order_by_key(|node| node.name() != self.config.node_name);
        self.index.nodes = nodes.iter().map(|node| node.name().to_owned()).collect();

        for node in &nodes {
            // A node that is down and had no images of its own leaves no gap.
            if let Err(error) = self.save_images_of(node, guard)
                && (error.is::<WriteFailed>() || !self.unsaved(images::reported(node)).is_empty())
            {
                self.miss_images(node.name(), error)?;
            }
        }
        Ok(())
    }

    /// The names without those in the archive of this server's images.
    fn unsaved(&self, mut names: Vec<String>) -> Vec<String> {
        names.retain(|name| !self.own_images.imported.contains(name));
        names
    }

    fn save_images_of(&mut self, object: &Node, guard: &Guard<'_>) -> Result<()> {
        let node = object.name();
        let is_own = node == self.config.node_name;
        ensure!(is_own || object.is_ready(), "the node is not Ready");
        let present = client::images(self.api.connect(node)?)?;
        let names = images::not_among(&present, &self.own_images);
        for image in names.iter().filter(|image| self.own_images.ids.contains_key(*image)) {
            say!(
                "warning: the image {image:?} on {node} differs from this server's image of that name. A restore \
                 gives other nodes this server's image"
            );
        }
        if names.is_empty() {
            return Ok(());
        }

        let file = if is_own { index::IMAGES_FILE.to_owned() } else { images::file(node) };
        let save = || {
            let mut download = Download::images(self.api.connect(node)?, names.clone())?;
            let progress = terminal::Progress::bytes(&file, None);
            let archive = progress.reader(download.next_archive()?.content);
            self.restic
                .save(&file, &self.backup.images_tags(node), |out| Ok(client::copy(archive, out).map(drop)?))
        };
        let bytes = match save() {
            Ok(bytes) => bytes,
            Err(error) if is_repository_full(&error) => {
                self.discard(std::slice::from_ref(&file), guard);
                let why = anyhow::anyhow!(
                    "they do not fit into the repository. Make room there, or remove unused images"
                );
                return self.miss_images(node, why);
            }
            Err(error) => return self.miss_images(node, error),
        };

        if is_own {
            self.index.images_bytes = Some(bytes);
            self.own_images = present;
        }
        self.index.images.push(SavedImages { node: node.to_owned(), file, bytes, names });
        say!("saved the imported images of {node}: {}", terminal::size(bytes));
        Ok(())
    }

    fn miss_images(&mut self, node: &str, error: anyhow::Error) -> Result<()> {
        self.index.missing_images.push(node.to_owned());
        self.fail(&format!("the imported images of {node}"), error)
    }
}
