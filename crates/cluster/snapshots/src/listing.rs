//! All snapshots that a server can reach.

use std::path::PathBuf;

use anyhow::Result;
use serde::{Deserialize, Serialize};

use crate::config::Config;
use crate::directory::{Snapshot, list};
use crate::s3::Bucket;

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Listing {
    pub server: String,
    /// The server's directory, and then its bucket.
    pub locations: Vec<Location>,
    /// Why the bucket is missing. The snapshots in the directory are needed most when it cannot be reached.
    pub bucket_failure: Option<String>,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct Location {
    pub path: PathBuf,
    /// Oldest first.
    pub snapshots: Vec<Snapshot>,
}

impl Listing {
    pub async fn read(config: &Config) -> Result<Listing> {
        // The directory may be a network mount that hangs.
        let path = config.directory();
        let read_directory = move || anyhow::Ok(Location { snapshots: list(&path)?, path });
        let locations = vec![erased::spawn_blocking(read_directory).await??];

        let mut listing = Listing { server: config.node_name.clone(), locations, bucket_failure: None };
        match read_bucket(config).await {
            Ok(bucket) => listing.locations.extend(bucket),
            Err(error) => listing.bucket_failure = Some(format!("{error:#}")),
        }
        Ok(listing)
    }
}

async fn read_bucket(config: &Config) -> Result<Option<Location>> {
    let Some(bucket) = Bucket::configured(config).await? else { return Ok(None) };
    Ok(Some(Location { path: bucket.path(""), snapshots: bucket.list().await? }))
}
