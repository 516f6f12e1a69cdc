//! What an image consists of.

use anyhow::{Context, Result, ensure};
use image_name::ImageName;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

/// A well-formed SHA-256 digest, which is safe in paths and URLs.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub struct Digest(String);

impl Digest {
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl TryFrom<String> for Digest {
    type Error = anyhow::Error;

    fn try_from(text: String) -> Result<Digest> {
        let hash = text.strip_prefix("sha256:").unwrap_or_default();
        let is_hex = hash.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
        ensure!(hash.len() == 64 && is_hex, "{text:?} is not a SHA-256 digest");
        Ok(Digest(text))
    }
}

impl From<Sha256> for Digest {
    fn from(hash: Sha256) -> Digest {
        Digest(format!("sha256:{}", hex::encode(hash.finalize())))
    }
}

impl std::fmt::Display for Digest {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str(&self.0)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Blob {
    pub digest: Digest,
    pub size: u64,
}

impl Blob {
    pub fn of(content: &[u8]) -> Blob {
        Blob { digest: Sha256::new_with_prefix(content).into(), size: content.len() as u64 }
    }
}

/// An image for one processor architecture.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Variant {
    pub architecture: String,
    /// That of the manifest.
    pub media_type: String,
    pub manifest: Blob,
    pub config: Blob,
    pub layers: Vec<Blob>,
}

impl Variant {
    /// The image's ID in a runtime.
    pub fn id(&self) -> &str {
        self.config.digest.as_str()
    }

    pub fn blobs(&self) -> impl Iterator<Item = &Blob> {
        self.layers.iter().chain([&self.config, &self.manifest])
    }
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Image {
    /// With its registry and tag.
    pub name: String,
    pub variants: Vec<Variant>,
}

impl Image {
    pub fn variant(&self, architecture: &str) -> Result<&Variant> {
        self.variants.iter().find(|variant| variant.architecture == architecture).with_context(|| {
            let present = Vec::from_iter(self.variants.iter().map(|variant| variant.architecture.as_str()));
            format!("the image is for {}, and the node needs {architecture}", present.join(" and "))
        })
    }
}

/// An entry of the catalog, as it is stored.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Binding {
    pub image: Image,
    /// Later than that of the binding that it replaced, whatever the clocks say.
    pub loaded_at: Timestamp,
}

/// Completes `app:1` to `docker.io/library/app:1`, which is what a pod means by it.
pub fn full_name(name: &str) -> Result<String> {
    ImageName::new(name).full().with_context(|| format!("{name:?} is not a valid name of an image"))
}
