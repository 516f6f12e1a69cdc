//! Reads from containerd's content store what an image consists of.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::{fs, io};

use serde_json::Value;
use sha2::{Digest, Sha256};

use crate::host::files::at;

pub struct Blobs {
    directory: PathBuf,
    present: BTreeSet<String>,
    /// Recorded, but without a file. containerd syncs a blob's contents and its record, but not its directory entry.
    pub lost: BTreeSet<String>,
}

/// What the blobs of one image allow.
#[derive(Default)]
pub struct Contents {
    pub has_lost_blob: bool,
    /// The top layers that cannot be unpacked again, because containerd never downloaded a blob, or has discarded it.
    pub irreplaceable: Vec<String>,
}

impl Blobs {
    pub fn find(root: &Path, recorded: Vec<String>) -> io::Result<Blobs> {
        let directory = root.join("io.containerd.content.v1.content/blobs");
        let mut blobs = Blobs { directory, present: BTreeSet::new(), lost: BTreeSet::new() };

        for digest in recorded {
            let path = blobs.path(&digest);
            match path.try_exists().map_err(at(&path))? {
                true => blobs.present.insert(digest),
                false => blobs.lost.insert(digest),
            };
        }
        Ok(blobs)
    }

    pub fn path(&self, digest: &str) -> PathBuf {
        self.directory.join(digest.replace(':', "/"))
    }

    /// `target` is a manifest, or an index of manifests.
    pub fn contents(&self, target: &str) -> io::Result<Contents> {
        let mut contents = Contents::default();
        let mut pending = vec![target.to_owned()];
        let mut seen = BTreeSet::new();

        while let Some(digest) = pending.pop() {
            let manifest = self.read(&digest)?;
            pending.extend(
                digests(&manifest["manifests"]).map(str::to_owned).filter(|d| seen.insert(d.clone())),
            );

            let config = manifest["config"]["digest"].as_str().unwrap_or_default();
            let mut parts = digests(&manifest["layers"]).chain([config, &digest]);
            contents.has_lost_blob |= parts.any(|part| self.lost.contains(part));

            if !digests(&manifest["layers"]).all(|layer| self.present.contains(layer)) {
                contents.irreplaceable.extend(chain_id(&self.read(config)?));
            }
        }
        Ok(contents)
    }

    /// Null for what belongs to another platform, and for the parts of artifacts that are no JSON.
    fn read(&self, digest: &str) -> io::Result<Value> {
        if !self.present.contains(digest) {
            return Ok(Value::Null);
        }

        let path = self.path(digest);
        Ok(serde_json::from_slice(&fs::read(&path).map_err(at(&path))?).unwrap_or_default())
    }
}

fn digests(descriptors: &Value) -> impl Iterator<Item = &str> {
    descriptors.as_array().into_iter().flatten().filter_map(|descriptor| descriptor["digest"].as_str())
}

/// The name of an image's top layer, as the OCI image specification defines it.
fn chain_id(config: &Value) -> Option<String> {
    let layers = config["rootfs"]["diff_ids"].as_array()?.iter().filter_map(Value::as_str);
    layers
        .map(str::to_owned)
        .reduce(|below, layer| format!("sha256:{:x}", Sha256::digest(format!("{below} {layer}"))))
}
