use std::os::unix::fs::PermissionsExt;
use std::process::Stdio;

use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};

use super::*;

#[test]
fn only_a_different_file_is_replaced_and_its_processes_go_on() {
    let dir = tempfile::tempdir().unwrap();
    let directories = [dir.path().join("bin")];
    let program = install(&directories).unwrap();
    let inode = || program.metadata().unwrap().ino();
    let first = inode();
    let mut plugin = Command::new(&program);
    plugin.args(["--cni-plugin", "/opt/cni/bin/flannel"]).env("CNI_COMMAND", "VERSION");
    let running = plugin.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();

    install(&directories).unwrap();
    assert_eq!(inode(), first);

    fs::set_permissions(&program, fs::Permissions::from_mode(0o644)).unwrap();
    install(&directories).unwrap();
    assert_ne!(inode(), first);

    atomic_file::write(&program, "another release", MODE).unwrap();
    install(&directories).unwrap();
    assert!(fs::read(&program).unwrap() == PROGRAM);

    let answer = running.wait_with_output().unwrap().stdout;
    assert!(String::from_utf8_lossy(&answer).contains("supportedVersions"));
}

#[test]
fn a_directory_that_is_mounted_noexec_is_passed_over() {
    if !prerequisites::root() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let directories = ["data", "run"].map(|name| dir.path().join(name));
    fs::create_dir(&directories[0]).unwrap();

    let in_own_namespace = std::thread::spawn(move || {
        let none = None::<&str>;
        unshare(CloneFlags::CLONE_NEWNS).unwrap();
        mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none).unwrap();
        mount(none, &directories[0], Some("tmpfs"), MsFlags::MS_NOEXEC, none).unwrap();

        assert!(install(&directories).unwrap().starts_with(&directories[1]));
        let refusal = install(&directories[..1]).unwrap_err().to_string();
        assert!(refusal.ends_with("data: the file system is mounted noexec"), "{refusal}");
    });
    in_own_namespace.join().unwrap();
}
