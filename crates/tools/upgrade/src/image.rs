//! The image of the command's pods. It has no program, as the pods mount the host's.

use anyhow::Result;
use image_transfer::Archive;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

pub const NAME: &str = "isopod.local/upgrade:1";

/// An OCI layout, as it is being written.
struct Layout(tar::Builder<Vec<u8>>);

impl Layout {
    fn add_file(&mut self, path: &str, content: &[u8]) -> Result<()> {
        let mut header = header(tar::EntryType::Regular, content.len());
        Ok(self.0.append_data(&mut header, path, content)?)
    }

    /// Returns the blob's descriptor.
    fn add_blob(&mut self, kind: &str, content: &[u8]) -> Result<Value> {
        let hash = hex::encode(Sha256::digest(content));
        self.add_file(&format!("blobs/sha256/{hash}"), content)?;
        Ok(
            json!({"mediaType": format!("application/vnd.oci.image.{kind}"), "digest": format!("sha256:{hash}"),
            "size": content.len()}),
        )
    }

    fn add_variant(&mut self, architecture: &str) -> Result<Value> {
        let layer = self.add_blob("layer.v1.tar", &layer(architecture)?)?;
        let config = json!({"architecture": architecture, "os": "linux", "config": {},
            "rootfs": {"type": "layers", "diff_ids": [layer["digest"]]}});
        let config = self.add_blob("config.v1+json", config.to_string().as_bytes())?;

        let manifest = json!({"schemaVersion": 2, "mediaType": "application/vnd.oci.image.manifest.v1+json",
            "config": config, "layers": [layer]});
        let mut entry = self.add_blob("manifest.v1+json", manifest.to_string().as_bytes())?;
        entry["annotations"] = json!({"io.containerd.image.name": NAME});
        Ok(entry)
    }
}

fn header(kind: tar::EntryType, size: usize) -> tar::Header {
    let mut header = tar::Header::new_gnu();
    header.set_entry_type(kind);
    header.set_size(size as u64);
    header.set_mode(0o755);
    header.set_uid(0);
    header.set_gid(0);
    header
}

/// The directories that a pod mounts to run the host's programs. On arm64, only some systems have /lib64.
pub fn host_directories(architecture: &str) -> &'static [&'static str] {
    if architecture == "amd64" { &["usr", "lib", "lib64"] } else { &["usr", "lib"] }
}

fn layer(architecture: &str) -> Result<Vec<u8>> {
    let mut layer = tar::Builder::new(Vec::new());
    let directories = host_directories(architecture);
    for directory in directories {
        layer.append_data(&mut header(tar::EntryType::Directory, 0), directory, std::io::empty())?;
    }
    if !directories.contains(&"lib64") {
        layer.append_link(&mut header(tar::EntryType::Symlink, 0), "lib64", "usr/lib64")?;
    }
    Ok(layer.into_inner()?)
}

pub fn archive() -> Result<Archive> {
    let mut layout = Layout(tar::Builder::new(Vec::new()));
    let manifests = [layout.add_variant("amd64")?, layout.add_variant("arm64")?];
    layout
        .add_file("index.json", json!({"schemaVersion": 2, "manifests": manifests}).to_string().as_bytes())?;
    Archive::from_stream(&layout.0.into_inner()?[..], None)
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_image_can_be_loaded() {
        assert_eq!(super::archive().err().map(|error| format!("{error:#}")), None);
    }
}
