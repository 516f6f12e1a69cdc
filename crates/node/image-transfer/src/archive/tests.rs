use serde_json::{Value, json};

use super::*;

fn docker_archive() -> Vec<u8> {
    let mut bytes = Vec::new();
    oci_image::Image::default().file("/a", 0o644, "the content").write("web", &mut bytes).unwrap();
    bytes
}

fn refusal(opened: Result<Archive>) -> String {
    format!("{:#}", opened.err().expect("a refusal"))
}

/// An index of an image for arm64, an attestation, and a platform that was not saved.
fn oci_directory(annotations: Value) -> tempfile::TempDir {
    let directory = tempfile::tempdir().unwrap();
    std::fs::create_dir_all(directory.path().join("blobs/sha256")).unwrap();
    let add = |document: Value| {
        let blob = Blob::of(document.to_string().as_bytes());
        let path = directory.path().join("blobs").join(blob.digest.as_str().replace(':', "/"));
        std::fs::write(path, document.to_string()).unwrap();
        json!(blob)
    };
    let manifest = |os: &str| {
        add(
            json!({"config": add(json!({"os": os, "architecture": "arm64"})), "layers": [add(json!("layer"))]}),
        )
    };

    let mut entry = add(json!({"manifests": [Blob::of(b"absent"), manifest("unknown"), manifest("linux")]}));
    entry["annotations"] = annotations;
    std::fs::write(directory.path().join("index.json"), json!({"manifests": [entry]}).to_string()).unwrap();
    directory
}

#[tokio::test]
async fn a_compressed_archive_from_a_pipe_can_be_read_twice() {
    let plain = docker_archive();
    let gzip = flate2::read::GzEncoder::new(&plain[..], flate2::Compression::fast());
    let archive = Archive::from_stream(gzip, None).unwrap();
    assert_eq!(archive.images[0].name, "docker.io/library/web:latest");

    let layers = &archive.images[0].variants[0].layers;
    for _ in 0..2 {
        assert_eq!(Blob::of(&archive.content(layers).next().await.unwrap().unwrap()), layers[0]);
    }
}

#[test]
fn damaged_archives_are_refused() {
    let whole = docker_archive();
    let mut changed = whole.clone();
    changed[1024] ^= 1;

    for (bytes, why) in [
        (&whole[..700], "not a whole tar archive"),
        (&changed[..], "does not match its digest"),
        (&whole[512..], "docker export"),
        (&[][..], "empty"),
    ] {
        let refusal = refusal(Archive::from_stream(bytes, None));
        assert!(refusal.contains(why), "{refusal}");
    }
}

#[test]
fn an_oci_directory_gives_its_complete_images_for_linux() {
    let directory = oci_directory(json!({"org.opencontainers.image.ref.name": "sk:1"}));
    let image = Archive::open(directory.path(), None).unwrap().images.remove(0);

    assert_eq!((image.name.as_str(), image.variants.len()), ("docker.io/library/sk:1", 1));
    assert_eq!(
        image.variant("amd64").unwrap_err().to_string(),
        "the image is for arm64, and the node needs amd64"
    );

    let layer = image.variants[0].layers[0].digest.as_str().replace(':', "/");
    std::fs::remove_file(directory.path().join("blobs").join(layer)).unwrap();
    assert!(refusal(Archive::open(directory.path(), None)).contains("lacks some of its files"));
}

#[test]
fn an_image_without_a_name_needs_a_valid_tag() {
    for annotations in [json!({}), json!({"org.opencontainers.image.ref.name": "latest"})] {
        let directory = oci_directory(annotations);

        assert!(refusal(Archive::open(directory.path(), None)).contains("--tag"));
        assert!(refusal(Archive::open(directory.path(), Some("Web"))).contains("not a valid name"));
        assert_eq!(Archive::open(directory.path(), Some("a.test/b:1")).unwrap().images[0].name, "a.test/b:1");
    }
}
