//! A kubelet's listing of its `local-path` directories and its trash.

use client::path::segment;
use client::{ApiError, JsonApi};
use journal::Place;
use serde::Deserialize;
use volume_copy::aside::VOLUME_PREFIX;

/// A kubelet's listing of its `local-path` directories and its trash.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct LocalVolumes {
    /// The volume directories that are not in the trash.
    pub volumes: Vec<ListedDirectory>,
    /// The directories of deleted volumes.
    pub trash: Vec<ListedDirectory>,
    /// The files that restores have replaced, and that the node keeps without an expiry.
    pub replaced: Vec<ListedDirectory>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ListedDirectory {
    pub name: String,
    pub path: String,
    /// The node's record of where the directory's files came from, if a restore or a move has put them there. `None` if
    /// the node has no such record.
    pub receipt: Option<String>,
    /// For replaced files of a host path, that path. Replaced files of a `local-path` volume have the claim in their
    /// name instead.
    pub host_path: Option<String>,
    /// For replaced files of a CSI or NFS volume, the name of that PersistentVolume.
    pub persistent_volume: Option<String>,
}

impl LocalVolumes {
    pub async fn read(api: &JsonApi, node: &str) -> Result<LocalVolumes, ApiError> {
        api.get_as(&format!("/api/v1/nodes/{}/proxy/localVolumes", segment(node)?)).await
    }

    /// The API path of one volume directory of a node.
    pub fn route(node: &str, directory: &str) -> Result<String, ApiError> {
        Ok(format!("/api/v1/nodes/{}/proxy/localVolumes/{}", segment(node)?, segment(directory)?))
    }

    /// Has a node take a deleted volume's directory out of its trash. Returns the restored directory.
    pub async fn restore(api: &JsonApi, node: &str, directory: &str) -> Result<ListedDirectory, ApiError> {
        api.request(http::Method::POST, &format!("{}/restore", LocalVolumes::route(node, directory)?), None)
            .await
    }

    /// The names under which the node keeps the sets of files that restores have replaced in `place` (a volume or host
    /// path), the oldest set first.
    pub fn replaced_in(&self, place: &Place) -> impl Iterator<Item = String> {
        let is_from_place = |files: &&ListedDirectory| match &place.claim {
            None => files.host_path.as_ref() == Some(&place.path),
            Some(_) if place.path.is_empty() => files.persistent_volume.as_ref() == Some(&place.key),
            Some(_) => {
                let directory = place.path.rsplit('/').next().unwrap_or_default();
                files.name.starts_with(VOLUME_PREFIX) && claim_in(&files.name) == claim_in(directory)
            }
        };
        self.replaced.iter().filter(is_from_place).map(|files| files.name.clone())
    }

    /// The volume directory with this name. `None` if the node lacks it, or has it only in the trash.
    pub fn find(&self, directory: &str) -> Option<&ListedDirectory> {
        self.volumes.iter().find(|listed| listed.name == directory)
    }
}

/// The claim's namespace and name at the end of a volume directory's name, such as `shop_db` in `pvc-1_shop_db`.
fn claim_in(directory: &str) -> Option<&str> {
    Some(directory.split_once('_')?.1)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::testing::typed;

    #[test]
    fn replaced_files_are_found_by_their_place() {
        let listing: LocalVolumes = typed(json!({"replaced": [
            {"name": "pvc-replaced-1_shop_db"},
            {"name": "pvc-replaced-2_shop_db-2"},
            {"name": "replaced-3", "hostPath": "/srv/shop"},
            {"name": "replaced-4", "persistentVolume": "share"},
            {"name": "pvc-replaced-5_shop_db"},
        ]}));
        let claim = Some(("shop".to_owned(), "db".to_owned()));

        for (claim, path, expected) in [
            (claim.clone(), "/my_disk/pvc-9_shop_db", "pvc-replaced-1_shop_db pvc-replaced-5_shop_db"),
            (claim, "", "replaced-4"),
            (None, "/srv/shop", "replaced-3"),
            (None, "/srv", ""),
        ] {
            let place = Place { key: "share".into(), path: path.into(), claim, ..Place::default() };
            assert_eq!(Vec::from_iter(listing.replaced_in(&place)).join(" "), expected);
        }
    }
}
