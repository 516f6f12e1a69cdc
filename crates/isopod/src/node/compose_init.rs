//! The image of `compose-init`: the pod helper, with this machine's loader and C library.

use std::path::Path;

use anyhow::{Context, Result};
use compose_init::{DIRECTORY, IMAGE, LOADER, PROGRAM};
use oci_image::{Image, RunConfig};

pub async fn import(socket: &Path) -> Result<()> {
    crate::node::images::ensure(socket, IMAGE, archive).await
}

fn archive() -> Result<Vec<u8>> {
    let directory = Path::new(DIRECTORY);
    let mut image =
        Image::new(RunConfig { entrypoint: compose_init::command(DIRECTORY, &[]), ..RunConfig::default() });
    image.file(directory.join(PROGRAM), 0o755, embedded_helper::PROGRAM);

    // The helper was linked like this program, and needs no other libraries.
    for library in oci_image::shared_libraries(&std::env::current_exe()?)? {
        let name = library.file_name().context("a library has no name")?.to_string_lossy();
        image.copy(&library, directory.join(if name.starts_with("ld-") { LOADER } else { &name }))?;
    }

    let mut archive = Vec::new();
    image.write(IMAGE, &mut archive)?;
    Ok(archive)
}
