//! What a kubelet says about its `local-path` directories.

use client::path::segment;
use client::{ApiError, JsonApi};
use serde::Deserialize;

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct LocalVolumes {
    pub volumes: Vec<ListedDirectory>,
    pub trash: Vec<ListedDirectory>,
    /// The replaced files that do not expire.
    pub replaced: Vec<ListedDirectory>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct ListedDirectory {
    pub name: String,
    pub path: String,
    /// Where it has got its files, if they are not its own.
    pub receipt: Option<String>,
}

impl LocalVolumes {
    pub async fn read(api: &JsonApi, node: &str) -> Result<LocalVolumes, ApiError> {
        api.get_as(&format!("/api/v1/nodes/{}/proxy/localVolumes", segment(node)?)).await
    }

    /// The route of one directory.
    pub fn route(node: &str, directory: &str) -> Result<String, ApiError> {
        Ok(format!("/api/v1/nodes/{}/proxy/localVolumes/{}", segment(node)?, segment(directory)?))
    }

    /// Takes a directory out of the trash.
    pub async fn restore(api: &JsonApi, node: &str, directory: &str) -> Result<ListedDirectory, ApiError> {
        api.request(http::Method::POST, &format!("{}/restore", LocalVolumes::route(node, directory)?), None)
            .await
    }

    /// The directory of this name, unless it is in the trash.
    pub fn find(&self, directory: &str) -> Option<&ListedDirectory> {
        self.volumes.iter().find(|listed| listed.name == directory)
    }
}
