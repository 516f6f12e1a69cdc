//! The installed release of containerd, which decides what its configuration may contain.

use std::path::Path;
use std::process::Command;

/// The major and minor number of a release.
pub(super) type Release = [u32; 2];

/// The first release that reads `cni.bin_dirs`. From 2.4 on, `cni.bin_dir` is only read in version 2.
pub(super) const WITH_BIN_DIRS: Release = [2, 1];

/// The first release that reads a version of the configuration. `None` if every supported release does.
pub(super) fn first_to_read(version: u64) -> Option<Release> {
    match version {
        3 => Some([2, 0]),
        4 => Some([2, 3]),
        _ => None,
    }
}

/// Asks the program for its release.
pub(super) fn of(program: &Path) -> Option<Release> {
    let output = Command::new(program).arg("--version").output().ok()?;
    parse(&String::from_utf8_lossy(&output.stdout))
}

fn parse(printed: &str) -> Option<Release> {
    let version = printed.split_whitespace().nth(2)?.trim_start_matches('v');
    let mut numbers = version.split(|c: char| !c.is_ascii_digit()).map_while(|part| part.parse().ok());
    Some([numbers.next()?, numbers.next()?])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_release_is_read_as_each_packager_prints_it() {
        for (printed, want) in [
            ("containerd github.com/containerd/containerd 1.6.20~ds1 1.6.20~ds1-1", Some([1, 6])),
            ("containerd github.com/containerd/containerd/v2 v2.4.0-beta.0 0a1b", Some([2, 4])),
            ("containerd containerd.io v2.10.1 0a1b", Some([2, 10])),
            ("containerd containerd.io unknown", None),
        ] {
            assert_eq!(parse(printed), want, "{printed}");
        }
    }
}
