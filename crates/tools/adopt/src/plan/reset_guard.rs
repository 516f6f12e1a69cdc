//! Keeps `kubeadm reset` from killing Isopod's pods and deleting their files, with a script that comes first in `PATH`.
//! kubeadm itself belongs to a package, and is left alone.

use std::path::{Path, PathBuf};

use nix::unistd::{AccessFlags, access};

use crate::steps::Step;

/// `None` without kubeadm, or without a writable `sbin` before it in the search path.
pub fn step(search_path: &[PathBuf], node_record: &Path) -> Option<Step> {
    let kubeadm = search_path::find_in("kubeadm", search_path)?;
    let path = search_path
        .iter()
        .filter(|directory| directory.is_absolute())
        .map(|directory| directory.join("kubeadm"))
        .take_while(|path| path.symlink_metadata().is_err())
        .find(|path| path.parent().is_some_and(is_writable_sbin))?;

    let [kubeadm, record] =
        [kubeadm.as_path(), node_record].map(|path| terminal::shell_word(&path.to_string_lossy()));
    let text = format!(
        r#"#!/bin/sh
# Written by isopod adopt, and removed by --revert. Delete it when you uninstall kubeadm.
for word in "$@"; do
    if [ "$word" = reset ] && [ -e {record} ]; then
        echo "kubeadm reset would kill Isopod's pods and may delete their files. Run isopod down first." >&2
        exit 1
    fi
done
exec {kubeadm} "$@"
"#
    );
    Some(Step::Write { path, text, mode: 0o755 })
}

fn is_writable_sbin(directory: &Path) -> bool {
    directory.ends_with("sbin") && access(directory, AccessFlags::W_OK).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reset_is_refused_until_isopod_is_down() {
        let root = crate::testing::machine(&[("sbin/a", ""), ("my bin/a", ""), ("the record", "")]);
        let [sbin, bin, record] = ["sbin", "my bin", "the record"].map(|name| root.path().join(name));
        std::os::unix::fs::symlink("/bin/echo", bin.join("kubeadm")).unwrap();
        assert_eq!(step(&[bin.clone(), sbin.clone()], &record), None);

        let Some(Step::Write { path, text, .. }) = step(&[sbin.clone(), bin], &record) else {
            panic!("no guard")
        };
        assert_eq!(path, sbin.join("kubeadm"));

        let run = |verb: &str| {
            let output = std::process::Command::new("sh")
                .args(["-c", &text, "kubeadm", "-v=2", verb])
                .output()
                .unwrap();
            (output.status.success(), String::from_utf8(output.stdout).unwrap())
        };
        assert_eq!(run("reset"), (false, String::new()));
        assert_eq!(run("version"), (true, "-v=2 version\n".into()));

        std::fs::remove_file(&record).unwrap();
        assert_eq!(run("reset"), (true, "-v=2 reset\n".into()));
    }
}
