//! Takes imported images to the nodes that get their workloads.
//!
//! A node must not decide what other nodes run. So of its archive only the images are imported that were asked for, and
//! never over one that the target has.

use std::io::{self, Read, Write};

use anyhow::Result;
use recovery::connection::Connection;
use recovery::say;
use recovery::typed::{Node, Pod};
use recovery::volumes::short_hash;
use serde_json::{Value, json};
use volume_copy::{Images, client};

const OCI_INDEX: &str = "index.json";
const OCI_INDEX_BYTES_MAX: u64 = 4 << 20;
const IMAGE_NAME: &str = "io.containerd.image.name";

/// The name of a node's archive in the repository.
pub fn file(node: &str) -> String {
    format!("images-{node:.100}-{}.tar", &short_hash(&[node])[..8])
}

/// The imported images in a Node's status, which lists only the largest.
pub fn reported(node: &Node) -> Vec<String> {
    let images = node.status.iter().flat_map(|status| status.images.iter().flatten());
    let names = images.filter_map(|image| image.names.as_ref());
    names
        .filter(|names| !names.iter().any(|name| name.contains('@')))
        .flatten()
        .filter(|name| {
            !name.starts_with("isopod.local/pause:") && !name.starts_with("isopod.local/compose-init:")
        })
        .cloned()
        .collect()
}

/// The imported images of a node, except those that are `saved` with the same name and content.
pub fn not_among(present: &Images, saved: &Images) -> Vec<String> {
    let is_saved = |name: &str| present.ids.get(name).is_some_and(|id| saved.ids.get(name) == Some(id));
    present.imported.iter().filter(|name| !is_saved(name)).cloned().collect()
}

/// Whether a pod or template names an image, given by its full name. Mirror pods do not count: nodes write those.
pub fn is_used_by(image: &str, pod: &Pod) -> bool {
    let containers = pod.containers().filter_map(|container| container.image.as_deref());
    let volumes = pod.volumes().iter().filter_map(|volume| volume.image.as_ref()?.reference.as_deref());
    containers.chain(volumes).filter(|_| !pod.is_mirror()).any(|written| {
        let written = written.strip_prefix("docker.io/").unwrap_or(written);
        let short = ["", "docker.io/", "docker.io/library/"]
            .into_iter()
            .filter_map(|prefix| image.strip_prefix(prefix));
        short.filter_map(|name| name.strip_prefix(written)).any(|tag| matches!(tag, "" | ":latest"))
    })
}

/// Those of the images that a node lacks.
pub fn lacking(api: &Connection, node: &str, mut names: Vec<String>) -> Result<Vec<String>> {
    if !names.is_empty() {
        let present = client::images(api.connect(node)?)?;
        names.retain(|name| !present.imported.contains(name) && !present.others.contains(name));
    }
    Ok(names)
}

pub fn import(api: &Connection, node: &str, names: &[String], archive: impl Read) -> Result<()> {
    client::import_images(api.connect(node)?, |out| select(archive, names, out))?;
    names.iter().for_each(|name| say!("imported the image {name} on {node}"));
    Ok(())
}

/// Copies an OCI archive so that it names only these images. The runtime stores blobs by the hash of their content.
fn select(archive: impl Read, names: &[String], out: &mut dyn Write) -> io::Result<()> {
    let mut selected = tar::Builder::new(out);
    let mut add = |path: &str, size: u64, content: &mut dyn Read| {
        let mut header = tar::Header::new_gnu();
        header.set_size(size);
        header.set_mode(0o444);
        selected.append_data(&mut header, path, content)
    };

    let mut index = Value::Null;
    let mut archive = tar::Archive::new(archive);
    // Raw, because the crate would hold extension headers of any size in memory.
    for entry in archive.entries()?.raw(true) {
        let mut entry = entry?;
        let path = String::from_utf8_lossy(&entry.path_bytes()).into_owned();
        let hash = path.strip_prefix("blobs/sha256/").unwrap_or_default();
        if path == OCI_INDEX {
            index = serde_json::from_reader(entry.take(OCI_INDEX_BYTES_MAX))?;
        } else if hash.len() == 64 && hash.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            add(&path, entry.size(), &mut entry)?;
        }
    }
    io::copy(&mut archive.into_inner(), &mut io::sink())?;

    let mut manifests = Vec::new();
    for name in names {
        let found = index["manifests"]
            .as_array()
            .into_iter()
            .flatten()
            .find(|manifest| manifest["annotations"][IMAGE_NAME] == *name);
        let found = found.ok_or_else(|| io::Error::other(format!("the archive lacks the image {name}")))?;
        manifests
            .push(json!({"mediaType": found["mediaType"], "digest": found["digest"], "size": found["size"],
            "annotations": {IMAGE_NAME: name}}));
    }
    for (path, content) in [
        (OCI_INDEX, json!({"schemaVersion": 2, "manifests": manifests}).to_string()),
        ("oci-layout", json!({"imageLayoutVersion": "1.0.0"}).to_string()),
    ] {
        add(path, content.len() as u64, &mut content.as_bytes())?;
    }
    selected.finish()
}

#[cfg(test)]
mod tests {
    use super::*;
    use recovery::testing::typed;

    #[test]
    fn short_names_of_images_are_recognized() {
        for (written, image, is_same) in [
            ("app", "docker.io/library/app:latest", true),
            ("docker.io/app:1", "docker.io/library/app:1", true),
            ("me/app:1", "docker.io/me/app:1", true),
            ("example.org/app:1", "example.org/app:1", true),
            ("app:1", "example.org/app:1", false),
            ("app:1", "docker.io/library/app:10", false),
        ] {
            let workload = typed(json!({"spec": {"containers": [{"image": written}]}}));
            assert_eq!(is_used_by(image, &workload), is_same, "{written} {image}");
        }
    }

    #[test]
    fn an_archive_brings_no_other_image_than_those_asked_for() {
        let manifests =
            ["app", "smuggled"].map(|name| json!({"annotations": {IMAGE_NAME: name, "other": "smuggled"}}));
        let index = json!({"manifests": manifests}).to_string();
        let blob = format!("blobs/sha256/{}", "a".repeat(64));
        let mut archive = tar::Builder::new(Vec::new());
        for (path, content) in [(&*blob, "a layer"), (OCI_INDEX, &*index), ("manifest.json", "smuggled")] {
            let mut header = tar::Header::new_gnu();
            header.set_size(content.len() as u64);
            archive.append_data(&mut header, path, content.as_bytes()).unwrap();
        }
        let archive = archive.into_inner().unwrap();

        let mut selected = Vec::new();
        select(&archive[..], &["app".into()], &mut selected).unwrap();
        let selected = String::from_utf8_lossy(&selected);
        assert!(
            selected.contains("a layer") && selected.contains(r#""app""#) && !selected.contains("smuggled")
        );
        assert!(select(&archive[..], &["absent".into()], &mut io::sink()).is_err());
    }

    #[test]
    fn an_image_that_shares_only_its_name_with_the_servers_is_saved() {
        let with_ids = |ids: Value| -> Images {
            apimachinery::object::typed(
                &json!({"imported": ["same", "rebuilt", "unknown"], "others": [], "ids": ids}),
            )
            .unwrap()
        };
        let server = with_ids(json!({"same": "1", "rebuilt": "2"}));
        let agent = with_ids(json!({"same": "1", "rebuilt": "3"}));

        assert_eq!(not_among(&agent, &server), ["rebuilt", "unknown"]);
    }
}
