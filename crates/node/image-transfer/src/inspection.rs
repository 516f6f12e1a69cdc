//! Reads what the images on a node declare, and gives them further names.

use std::path::Path;

use anyhow::{Context, Result};
use client::JsonApi;
use image_name::ImageName;
use serde::de::DeserializeOwned;

use crate::accounts::Accounts;
use crate::commands::link::{Link, Way};
use crate::commands::socket_link;
use crate::image::{Digest, full_name};
use crate::protocol::{Call, Inventory, STALL_LIMIT, Stored, code};

/// The images of one node. An image's name may be short, such as `postgres:18`.
pub struct NodeImages(Link);

impl NodeImages {
    /// Asks the node through the API server, which lets only administrators do that.
    pub fn through_api(api: &JsonApi, node: &str) -> NodeImages {
        NodeImages(Link { node: node.to_owned(), way: Way::Api(api.clone()) })
    }

    /// Asks the container runtime on this machine that listens at `socket`.
    pub fn at_socket(socket: &Path) -> NodeImages {
        NodeImages(socket_link(String::new(), socket, ""))
    }

    /// Fails unless the node answers this user.
    pub async fn check(&self) -> Result<()> {
        self.0.ask::<Inventory>(&Call::List, STALL_LIMIT).await.map(drop)
    }

    async fn find(&self, image: &str) -> Result<Option<Stored>> {
        let name = full_name(image)?;
        if let Way::Socket(runtime) = &self.0.way {
            return runtime.find(&name).await;
        }

        let inventory: Inventory = self.0.ask(&Call::List, STALL_LIMIT).await?;
        Ok(inventory.images.into_iter().find(|stored| stored.names.contains(&name)))
    }

    /// The ID of the image with this name; `None` if the node lacks it.
    pub async fn id(&self, image: &str) -> Result<Option<String>> {
        Ok(self.find(image).await?.map(|stored| stored.id))
    }

    /// The digest by which the image's registry knows it; `None` unless it was pulled from there.
    pub async fn registry_digest(&self, image: &str) -> Result<Option<String>> {
        let name = full_name(image)?;
        let repository = ImageName::new(&name).repository();
        let names = self.find(image).await?.context("the image is gone")?.names;

        let digests = names.iter().filter_map(|name| name.strip_prefix(repository)?.strip_prefix('@'));
        Ok(digests.min().map(str::to_owned))
    }

    /// The OCI configuration of the image with this ID.
    pub async fn configuration<T: DeserializeOwned>(&self, id: &str) -> Result<T> {
        // An image's ID is the digest of its configuration.
        let read = Call::Read { digest: Digest::try_from(id.to_owned())?, offset: 0 };
        self.0.ask(&read, STALL_LIMIT).await
    }

    /// The users and groups of the image with this ID.
    pub async fn accounts(&self, id: &str) -> Result<Accounts> {
        self.ask_new(&Call::Accounts(Digest::try_from(id.to_owned())?)).await
    }

    /// Gives the image with this ID a further name.
    pub async fn tag(&self, id: &str, name: &str) -> Result<()> {
        self.ask_new(&Call::Tag { id: Digest::try_from(id.to_owned())?, name: full_name(name)? }).await
    }

    /// Makes a call that the nodes of 0.7.0 do not know, and advises the upgrade if the node says so.
    async fn ask_new<T: DeserializeOwned>(&self, call: &Call) -> Result<T> {
        self.0.ask(call, STALL_LIMIT).await.map_err(|error| {
            if code(&error) == Some(422) && error.to_string().contains("unknown variant") {
                return anyhow::anyhow!(
                    "upgrade the node {}, or run this command there as root",
                    self.0.node
                );
            }
            error
        })
    }
}

/// The OCI configuration of the image that `node` knows by this name.
pub async fn read_configuration<T: DeserializeOwned>(api: &JsonApi, node: &str, image: &str) -> Result<T> {
    let images = NodeImages::through_api(api, node);
    let id = images.id(image).await?.with_context(|| format!("node {node} does not have {image}"))?;
    images.configuration(&id).await
}
