//! Reads from containerd's content store what an image consists of.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::{fs, io};

use atomic_file::at;
use serde_json::Value;
use sha2::{Digest, Sha256};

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
    /// For each platform, the highest layer that cannot be unpacked again, and the digest of its manifest. containerd
    /// does not download a layer that it has unpacked for another image.
    pub irreplaceable: Vec<(String, String)>,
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

            let layers = Vec::from_iter(digests(&manifest["layers"]));
            if let Some(highest) = layers.iter().rposition(|layer| !self.present.contains(*layer)) {
                let layer = chain_id(&self.read(config)?, highest);
                contents.irreplaceable.extend(layer.map(|layer| (layer, digest.clone())));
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

/// The name of an image's layer at `index`, as the OCI image specification defines it.
fn chain_id(config: &Value, index: usize) -> Option<String> {
    let layers = config["rootfs"]["diff_ids"].as_array()?.iter().take(index + 1).filter_map(Value::as_str);
    layers
        .map(str::to_owned)
        .reduce(|below, layer| format!("sha256:{}", hex::encode(Sha256::digest(format!("{below} {layer}")))))
}
