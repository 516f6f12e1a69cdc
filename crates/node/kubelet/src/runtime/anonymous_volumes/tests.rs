use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};

use mounts::entries;
use serde_json::json;

use super::transfer::{COMPLETE, PARTIAL};
use super::*;

/// Hides `claim/data`, and has the file `base/table`.
fn cover_in(top: &Path) -> Cover {
    let cover = Cover {
        source: top.join("containers/id/volumes/tag"),
        volume: top.join("claim"),
        part: "./data".into(),
        ..Cover::default()
    };
    write(&cover.source.join("base/table"), "rows");
    fs::create_dir(&cover.volume).unwrap();
    cover
}

fn write(path: &Path, text: &str) {
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, text).unwrap();
}

fn read(cover: &Cover, path: &str) -> String {
    fs::read_to_string(cover.volume.join(path)).unwrap()
}

#[test]
fn only_anonymous_volumes_inside_another_mount_are_covers() {
    let mounts = [
        ("/var", "/outer"),
        ("/var/db/", "/claim"),
        ("/var/db/data/", "/r/containers/id/volumes/1"),
        ("/var/db/data/conf", "/config"),
        ("/variable", "/r/containers/id/volumes/2"),
        ("/variable/cache", "/r/containers/id/volumes/3"),
    ];
    let mut spec = json!({"mounts": mounts.map(|(to, from)| json!({"type": "bind", "destination": to, "source": from}))});
    let expected = Cover {
        destination: "/var/db/data".into(),
        source: "/r/containers/id/volumes/1".into(),
        volume: "/claim".into(),
        part: "./data".into(),
        is_volume_read_only: false,
        nested: vec!["conf".into()],
    };
    assert_eq!(cover::find("id", &spec), std::slice::from_ref(&expected));

    cover::remove(&mut spec, &expected);
    assert_eq!(cover::find("id", &spec), []);
    assert_eq!(spec["mounts"].as_array().unwrap().len(), 5);
}

#[test]
fn the_images_files_go_only_into_an_empty_directory() {
    let top = tempfile::tempdir().unwrap();
    let cover = cover_in(top.path());
    cover.seed(&cover.open().unwrap()).unwrap();
    assert_eq!(read(&cover, "data/base/table"), "rows");

    write(&cover.volume.join("data/base/table"), "more rows");
    cover.seed(&cover.open().unwrap()).unwrap();
    assert_eq!(read(&cover, "data/base/table"), "more rows");
}

#[tokio::test]
async fn saving_keeps_modes_and_links_and_survives_an_interruption() {
    for (leftover, content) in [(PARTIAL, "ro"), (COMPLETE, "rows")] {
        let top = tempfile::tempdir().unwrap();
        let cover = cover_in(top.path());
        let data = cover.volume.join("data");
        fs::set_permissions(&cover.source, fs::Permissions::from_mode(0o700)).unwrap();
        symlink("table", cover.source.join("base/link")).unwrap();
        write(&data.join(format!("{leftover}tag/base/table")), content);

        assert_eq!(save_cover(&cover, Occasion::Start).await.unwrap(), None);
        assert_eq!(read(&cover, "data/base/table"), "rows");
        assert_eq!(entries(&data).unwrap(), [data.join("base")]);
        if leftover == PARTIAL {
            assert_eq!(data.metadata().unwrap().mode() & 0o777, 0o700);
            assert!(data.join("base/link").is_symlink());
        }
    }
}

#[tokio::test]
async fn empty_directories_do_not_keep_the_data_from_its_place() {
    let top = tempfile::tempdir().unwrap();
    let cover = cover_in(top.path());
    fs::create_dir_all(cover.volume.join("data/base/prepared")).unwrap();
    assert!(cover.vacancy().is_some());

    assert_eq!(save_cover(&cover, Occasion::Start).await.unwrap(), None);
    assert_eq!(read(&cover, "data/base/table"), "rows");
}

#[tokio::test]
async fn saving_replaces_none_of_the_volumes_files() {
    let top = tempfile::tempdir().unwrap();
    let cover = cover_in(top.path());
    write(&cover.volume.join("data/base/table"), "other rows");

    let warning = save_cover(&cover, Occasion::End).await.unwrap().unwrap();
    assert!(warning.contains("data.saved-tag"), "{warning}");
    assert_eq!(read(&cover, "data/base/table"), "other rows");
    assert_eq!(read(&cover, "data.saved-tag/base/table"), "rows");
}

#[tokio::test]
async fn data_whose_volume_is_not_mounted_stays_on_the_node() {
    let top = tempfile::tempdir().unwrap();
    let cover = Cover { volume: top.path().join("kubernetes.io~nfs/pv"), ..cover_in(top.path()) };
    fs::create_dir_all(&cover.volume).unwrap();
    assert!(save_cover(&cover, Occasion::Start).await.is_err());

    assert!(save_cover(&cover, Occasion::End).await.unwrap().is_some());
    assert!(top.path().join("saved-volumes/tag/base/table").exists());
    assert!(entries(&cover.volume).unwrap().is_empty());
}

#[test]
fn a_link_does_not_lead_the_copy_out_of_the_volume() {
    let top = tempfile::tempdir().unwrap();
    let cover = cover_in(top.path());
    symlink(top.path(), cover.volume.join("data")).unwrap();
    assert!(cover.open().is_err());
}
