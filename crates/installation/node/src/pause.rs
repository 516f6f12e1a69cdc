//! The sandbox image: a program that only waits, holding a pod's namespaces. It is 300 bytes, so Isopod carries it
//! and needs no registry for it.

use std::env::consts::ARCH;
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context, Result};
use oci_image::{Image, RunConfig};

use crate::images;

/// The name under which the image is imported.
pub const IMAGE: &str = "isopod.local/pause:1";

/// Imports the image into a kubelet's managed runtime before the first pod needs it.
pub fn importer() -> kubelet::RuntimeReady {
    Arc::new(|endpoint: String| {
        Box::pin(async move {
            let socket = PathBuf::from(endpoint.strip_prefix("unix://").unwrap_or(&endpoint));
            images::ensure(&socket, IMAGE, image).await
        })
    })
}

/// The image archive.
pub fn image() -> Result<Vec<u8>> {
    let program = pause_program::program().with_context(|| {
        format!("no built-in pause program for {ARCH}; set a sandbox image with --pod-infra-container-image")
    })?;

    let mut image = Image::new(RunConfig {
        entrypoint: vec!["/pause".into()],
        user: "65535:65535".into(),
        ..RunConfig::default()
    });
    image.file("/pause", 0o755, program);
    let mut archive = Vec::new();
    image.write(IMAGE, &mut archive)?;
    Ok(archive)
}
