//! Images that a command needs for its own pods while it runs. Nothing is asked or printed.

use anyhow::{Result, ensure};

use super::Cluster;
use super::load::several_at_once;
use crate::archive::Archive;
use crate::protocol::{Call, Edit, STALL_LIMIT};

impl Cluster {
    /// Loads the images. Fails only if no node takes one: the others fetch it when a pod needs it.
    pub async fn add_temporary(&self, archive: &Archive) -> Result<()> {
        for image in &archive.images {
            let sending = self.nodes.iter().map(|(link, inventory)| async move {
                link.send(archive, &image.name, image.variant(&inventory.architecture)?).await
            });
            let sent: Vec<Result<u64>> = several_at_once(sending).await;

            let failures = Vec::from_iter(sent.iter().filter_map(|sent| sent.as_ref().err()));
            ensure!(failures.len() < sent.len(), "no node has taken {}: {:#}", image.name, failures[0]);
            self.edit(Edit::Bind(image.clone())).await?;
        }
        Ok(())
    }

    /// Deletes an image from the catalog and from the nodes that answer, if they have it.
    pub async fn delete_temporary(&self, name: &str) -> Result<()> {
        self.edit(Edit::Unbind(name.to_owned())).await?;

        let holders = self.nodes.iter().filter(|(_, inventory)| {
            inventory.images.iter().any(|image| image.names.iter().any(|present| present == name))
        });
        let remove = Call::Remove(name.to_owned());
        let removals: Vec<_> = holders.map(|(link, _)| link.ask::<()>(&remove, STALL_LIMIT)).collect();
        several_at_once(removals.into_iter()).await.into_iter().collect()
    }
}
