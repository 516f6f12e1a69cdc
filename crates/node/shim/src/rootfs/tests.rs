use std::os::unix::fs::{MetadataExt, symlink};

use nix::sched::{CloneFlags, unshare};

use super::*;

/// Runs `test` with a bundle on a tmpfs, in a mount namespace of this thread's own.
fn with_bundle(test: impl FnOnce(&Path)) {
    if !prerequisites::root() {
        return;
    }
    let none = None::<&str>;
    let bundle = tempfile::tempdir().unwrap();
    unshare(CloneFlags::CLONE_NEWNS).unwrap();
    nix::mount::mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none).unwrap();
    nix::mount::mount(none, bundle.path(), Some("tmpfs"), MsFlags::empty(), none).unwrap();

    test(bundle.path());

    unmount(bundle.path()).unwrap();
    unmount(bundle.path()).unwrap();
    let mounts = fs::read_to_string("/proc/thread-self/mounts").unwrap();
    umount2(bundle.path(), MntFlags::MNT_DETACH).unwrap();
    assert!(!mounts.contains(&format!("{}/", bundle.path().display())), "{mounts}");
}

/// Each layer holds one file, named by its number.
fn overlay(bundle: &Path, layers: usize) -> Mount {
    let layers = (0..layers).map(|number| {
        let layer = bundle.join(format!("io.containerd.snapshotter.v1.overlayfs/snapshots/{number}/fs"));
        fs::create_dir_all(&layer).unwrap();
        fs::write(layer.join(number.to_string()), "").unwrap();
        layer.display().to_string()
    });
    let options = vec![format!("lowerdir={}", layers.collect::<Vec<_>>().join(":"))];
    Mount { kind: "overlay".into(), source: "overlay".into(), target: String::new(), options }
}

#[test]
fn an_image_of_many_layers_shows_them_all() {
    with_bundle(|bundle| {
        mount(bundle, &[overlay(bundle, 127)]).unwrap();
        assert_eq!(fs::read_dir(bundle.join(ROOTFS)).unwrap().count(), 127);
    });
}

#[test]
fn mapped_layers_belong_to_the_namespaces_root() {
    let release = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap();
    if release.split('.').map_while(|number| number.parse::<u32>().ok()).lt([6, 3]) {
        return prerequisites::kernel_lacks("ID-mapped mounts of tmpfs");
    }

    with_bundle(|bundle| {
        let mut layers = overlay(bundle, 127);
        layers.options.extend(["uidmap=0:70000:10,10:90000:10".into(), "gidmap=0:80000:10".into()]);
        mount(bundle, &[layers]).unwrap();

        let file = fs::metadata(bundle.join("rootfs/126")).unwrap();
        assert_eq!((file.uid(), file.gid()), (70000, 80000));
    });
}

#[test]
fn inner_mounts_stay_inside_the_root_and_go_with_it() {
    with_bundle(|bundle| {
        let image = bundle.join("image");
        fs::create_dir_all(image.join("inner")).unwrap();
        symlink(bundle, image.join("link")).unwrap();
        let bind = |target: &str| Mount {
            kind: "bind".into(),
            source: image.display().to_string(),
            target: target.into(),
            options: vec!["rbind".into(), "ro".into()],
        };

        mount(bundle, &[bind(""), bind("/inner")]).unwrap();
        let refused = fs::write(bundle.join("rootfs/inner/inner/file"), "").unwrap_err();
        assert_eq!(refused.raw_os_error(), Some(libc::EROFS));
        for target in ["link", ".."] {
            assert!(mount(bundle, &[bind(target)]).unwrap_err().message.contains("leads out"));
        }
    });
}
