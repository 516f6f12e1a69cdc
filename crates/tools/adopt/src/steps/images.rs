//! Takes the images of k3s' containerd along, as archives that Isopod imports before its first pod.

use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use cri::Cri;
use cri::api::Image;
use image_name::ImageName;
use image_sources::access::ImageAccess;
use terminal::print_line;

use super::context::Context;
use super::moving;
use super::runtime::Runtime;
use crate::{files, program};

const PREFIX: &str = "isopod-adopt-";
/// In the work directory: the IDs of the exported images, one to a line.
const EXPORTED: &str = "images.txt";
/// In the work directory: an ID and a name on each line, for the images that came from a registry.
const PULLED: &str = "pulled-images.txt";

fn names(image: &Image) -> impl Iterator<Item = &String> {
    image.repo_tags.iter().chain(&image.repo_digests)
}

pub async fn export(context: &Context<'_>, may_lose: bool) -> Result<()> {
    remove_archives(context)?;
    let Some(runtime) = Runtime::open(context).await? else { return Ok(()) };
    let mut images = runtime.cri.list_images().await?;
    images.retain(|image| names(image).next().is_some());
    let directory = context.config.data_dir.join("images");
    atomic_file::make_private(&directory)?;

    // One archive has each shared layer once, but fails as a whole.
    let archive = |name: &str| directory.join(format!("{PREFIX}{name}.tar"));
    if !images.is_empty() && write_archive(&runtime.cri, &images, &archive("all")).await.is_err() {
        let containers = runtime.cri.list_containers(None).await?;
        for (number, image) in std::mem::take(&mut images).into_iter().enumerate() {
            let file = archive(&number.to_string());
            let Err(error) = write_archive(&runtime.cri, std::slice::from_ref(&image), &file).await else {
                images.push(image);
                continue;
            };

            let name = names(&image).next().unwrap_or(&image.id);
            let mut references = names(&image).chain([&image.id]);
            let is_used =
                references.any(|name| containers.iter().any(|container| container.image_ref == *name));
            ensure!(
                may_lose || !is_used,
                "the image {name} is in use and cannot be copied: {error:#}. If a registry has it, pass --ignore images"
            );
            print_line!("  {name} is left behind, and will be pulled when needed: {error:#}");
        }
    }

    let pulled = images.iter().filter(|image| was_pulled(image));
    let lines: Vec<_> =
        pulled.flat_map(|image| names(image).map(|name| format!("{} {name}", image.id))).collect();
    files::write(&context.config.work_dir().join(PULLED), lines.join("\n"), 0o600)?;

    let ids: Vec<_> = images.iter().map(|image| image.id.as_str()).collect();
    files::write(&context.config.work_dir().join(EXPORTED), ids.join("\n"), 0o600)
}

/// A pull leaves a digest in the repository of its tag. k3s pins the images that it imports from archives.
fn was_pulled(image: &Image) -> bool {
    let has_digest = |tag: &String| {
        let repository = ImageName::new(tag).repository();
        image.repo_digests.iter().any(|digest| ImageName::new(digest).repository() == repository)
    };
    !image.pinned && image.repo_tags.iter().all(has_digest)
}

/// Lets Isopod's kubelet collect the images that the old one pulled. It never collects an imported image.
pub fn record_pulls(context: &Context<'_>) -> Result<()> {
    let pulled = files::read_text(&context.config.work_dir().join(PULLED))?;
    let records = ImageAccess::open(&context.config.data_dir.join("kubelet"), Default::default())?;
    for (id, name) in pulled.lines().filter_map(|line| line.split_once(' ')) {
        records.end_pull(name, Some((id, None)));
    }
    Ok(())
}

async fn write_archive(cri: &Cri, images: &[Image], archive: &Path) -> Result<()> {
    let ctr = || {
        let mut command = program::command("ctr");
        command.args(cri::ctr::command(cri.socket()).get_args()).arg("images");
        command
    };
    // The CRI also reports names that it has derived, and that containerd does not have.
    let stored = program::output(ctr().args(["list", "--quiet"])).await?;
    let is_wanted = |name: &&str| {
        let full = ImageName::new(name).full();
        images.iter().flat_map(names).any(|wanted| wanted == name || full.as_ref() == Some(wanted))
    };

    let partial = archive.with_extension("partial");
    let exported =
        program::output(ctr().arg("export").arg(&partial).args(stored.lines().filter(is_wanted))).await;
    if let Err(error) = exported {
        files::remove(&partial)?;
        return Err(error);
    }
    data_dir::sync(&partial)?;
    Ok(moving::rename(&partial, archive)?)
}

fn archives(context: &Context<'_>) -> Result<Vec<PathBuf>> {
    let mut archives = files::entries(&context.config.data_dir.join("images"))?;
    archives.retain(|path| files::name(path).starts_with(PREFIX));
    Ok(archives)
}

pub fn remove_archives(context: &Context<'_>) -> Result<()> {
    archives(context)?.iter().try_for_each(|archive| files::remove(archive))
}

/// Frees the archives' space if Isopod's runtime has all their images.
pub async fn remove_imported(context: &Context<'_>) -> Result<()> {
    let Some(archive) = archives(context)?.pop() else { return Ok(()) };
    let config = context.config;
    let endpoint = context.host.runtime_endpoint(&config.data_dir, &config.run_dir);
    let exported = files::read_text(&config.work_dir().join(EXPORTED))?;

    let present = Cri::new(&endpoint).list_images().await;
    if present.is_ok_and(|images| exported.lines().all(|id| images.iter().any(|image| image.id == id))) {
        return remove_archives(context);
    }
    print_line!("  not all images are imported yet, so {} is kept", archive.display());
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_image_that_no_registry_has_is_not_left_to_the_collector() {
        for (tags, pinned, want) in [
            ("hub:5000/web:1", false, true),
            ("hub:5000/web:1", true, false),
            ("hub:5000/web:1 mine:1", false, false),
        ] {
            let repo_tags = tags.split(' ').map(str::to_owned).collect();
            let repo_digests = vec!["hub:5000/web@sha256:00".into()];
            assert_eq!(
                was_pulled(&Image { repo_tags, repo_digests, pinned, ..Image::default() }),
                want,
                "{tags}"
            );
        }
    }
}
