//! Finds the images in an OCI layout, or in the format of `docker save`.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use anyhow::{Context, Result, bail, ensure};
use api::value::Read as _;
use serde::Deserialize;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

use super::files::{Content, Files};
use crate::image::{Blob, Digest, Variant};
use crate::protocol::PART_BYTES;

const DOCUMENT_BYTES_MAX: u64 = 16 << 20;
const MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";

/// An image, with its name as the archive has it.
pub struct Found {
    pub name: Option<String>,
    pub variants: Vec<Variant>,
}

pub fn read(files: Files) -> Result<(Vec<Found>, BTreeMap<Digest, Content>)> {
    let mut reader = Reader { files, blobs: BTreeMap::new() };
    let found = if let Some(index) = reader.files.find("index.json")? {
        reader.oci(&document(&index).context("index.json")?)?
    } else if let Some(manifest) = reader.files.find("manifest.json")? {
        reader.docker(&document(&manifest).context("manifest.json")?)?
    } else {
        bail!("it has neither index.json nor manifest.json. Use docker save, not docker export");
    };

    ensure!(!found.is_empty(), "it has no image");
    Ok((found, reader.blobs))
}

struct Reader {
    files: Files,
    blobs: BTreeMap<Digest, Content>,
}

impl Reader {
    fn oci(&mut self, index: &Value) -> Result<Vec<Found>> {
        let mut found: Vec<Found> = Vec::new();
        for entry in index.list("manifests") {
            let annotations = &entry["annotations"];
            // The specification's annotation often holds only a tag.
            let reference = annotations["org.opencontainers.image.ref.name"]
                .as_str()
                .filter(|name| name.contains([':', '/']));
            let name = annotations["io.containerd.image.name"].as_str().or(reference);
            let name = name.filter(|name| !name.starts_with("sha256:")).map(str::to_owned);

            let variants = self.variants(entry)?;
            match found.iter_mut().find(|image| name.is_some() && image.name == name) {
                Some(image) => image.variants.extend(variants),
                None => found.push(Found { name, variants }),
            }
        }
        Ok(found)
    }

    /// An index often lists platforms whose blobs were not saved, and attestations. Both are left out.
    fn variants(&mut self, entry: &Value) -> Result<Vec<Variant>> {
        let mut variants = Vec::new();
        let mut pending = VecDeque::from([entry.clone()]);
        let mut seen = BTreeSet::new();

        while let Some(descriptor) = pending.pop_front() {
            let Some(blob) = self.blob(&descriptor)?.filter(|blob| seen.insert(blob.clone())) else {
                continue;
            };
            let manifest = self.verified_document(&blob)?;
            if manifest["config"].is_null() {
                pending.extend(manifest.list("manifests").iter().cloned());
                continue;
            }

            let layers = manifest
                .list("layers")
                .iter()
                .map(|layer| self.blob(layer))
                .collect::<Result<Option<_>>>()?;
            let (Some(layers), Some(config)) = (layers, self.blob(&manifest["config"])?) else { continue };
            let Some(architecture) = linux_architecture(&self.verified_document(&config)?) else { continue };
            let media_type = descriptor["mediaType"].as_str().unwrap_or(MANIFEST).to_owned();
            variants.push(Variant { architecture, media_type, manifest: blob, config, layers });
        }
        Ok(variants)
    }

    fn blob(&mut self, descriptor: &Value) -> Result<Option<Blob>> {
        let blob = Blob::deserialize(descriptor)?;
        let path = format!("blobs/{}", blob.digest.as_str().replace(':', "/"));
        let Some(content) = self.files.find(&path)? else { return Ok(None) };

        ensure!(content.size() == blob.size, "{path} has {} bytes instead of {}", content.size(), blob.size);
        self.blobs.insert(blob.digest.clone(), content);
        Ok(Some(blob))
    }

    fn verified_document(&self, blob: &Blob) -> Result<Value> {
        let content = &self.blobs[&blob.digest];
        ensure!(hash(content)? == blob.digest, "the blob {} does not match its digest", blob.digest);
        document(content).with_context(|| format!("the blob {}", blob.digest))
    }

    fn docker(&mut self, list: &Value) -> Result<Vec<Found>> {
        let entries =
            list.as_array().context("its format is unknown. With skopeo, use oci: instead of dir:")?;
        let mut found = Vec::new();
        for entry in entries {
            let variants = Vec::from_iter(self.docker_variant(entry)?);
            let tags = entry.list("RepoTags");
            let names =
                tags.iter().map(|tag| tag.as_str().map(str::to_owned)).chain(tags.is_empty().then_some(None));
            found.extend(names.map(|name| Found { name, variants: variants.clone() }));
        }
        Ok(found)
    }

    /// This format has no manifest that a runtime could store, so one is made.
    fn docker_variant(&mut self, entry: &Value) -> Result<Option<Variant>> {
        let describe = |blob: &Blob, kind: &str| json!({"mediaType": format!("application/vnd.oci.image.{kind}"), "digest": blob.digest, "size": blob.size});
        let config = self.add_file(entry.text("Config"))?;
        let settings = self.verified_document(&config)?;
        let Some(architecture) = linux_architecture(&settings) else { return Ok(None) };
        let (paths, expected) = (entry.list("Layers"), settings.list("rootfs.diff_ids"));
        ensure!(
            paths.len() == expected.len(),
            "an image has {} layers instead of {}",
            paths.len(),
            expected.len()
        );

        let mut layers = Vec::new();
        let mut descriptors = Vec::new();
        for (path, expected) in paths.iter().zip(expected) {
            let layer = self.add_file(path.as_str().unwrap_or_default())?;
            let kind = match self.blobs[&layer.digest].read(0, 4)?[..] {
                [0x1f, 0x8b, ..] => "layer.v1.tar+gzip",
                [0x28, 0xb5, 0x2f, 0xfd] => "layer.v1.tar+zstd",
                _ if expected == layer.digest.as_str() => "layer.v1.tar",
                _ => bail!("the layer {path} does not match its digest"),
            };
            descriptors.push(describe(&layer, kind));
            layers.push(layer);
        }

        let manifest = json!({"schemaVersion": 2, "mediaType": MANIFEST, "config": describe(&config, "config.v1+json"),
            "layers": descriptors});
        let manifest = self.add(Content::Generated(manifest.to_string().into()))?;
        Ok(Some(Variant { architecture, media_type: MANIFEST.to_owned(), manifest, config, layers }))
    }

    fn add_file(&mut self, path: &str) -> Result<Blob> {
        self.add(self.files.find(path)?.with_context(|| format!("it lacks the file {path:?}"))?)
    }

    fn add(&mut self, content: Content) -> Result<Blob> {
        let blob = Blob { digest: hash(&content)?, size: content.size() };
        self.blobs.insert(blob.digest.clone(), content);
        Ok(blob)
    }
}

fn linux_architecture(config: &Value) -> Option<String> {
    let architecture = match config.text("architecture") {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    };
    matches!(config.text("os"), "linux" | "").then(|| architecture.to_owned()).filter(|name| !name.is_empty())
}

fn document(content: &Content) -> Result<Value> {
    ensure!(content.size() <= DOCUMENT_BYTES_MAX, "it is larger than {} MiB", DOCUMENT_BYTES_MAX >> 20);
    Ok(serde_json::from_slice(&content.read(0, DOCUMENT_BYTES_MAX)?)?)
}

fn hash(content: &Content) -> Result<Digest> {
    let mut hash = Sha256::new();
    for offset in (0..content.size()).step_by(PART_BYTES as usize) {
        hash.update(content.read(offset, PART_BYTES)?);
    }
    Ok(hash.into())
}
