//! Finds the running shims of one containerd.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use nix::unistd::Pid;

/// The shims of the containerd at `socket`.
pub fn of(socket: &Path) -> Vec<Pid> {
    let directory = socket.parent().unwrap_or(socket);
    let is_shim = |pid: &i32| {
        let command = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        is_shim_of(&command, &socket.to_string_lossy()) && sees_same_directory(*pid, directory)
    };

    let processes = fs::read_dir("/proc").into_iter().flatten().flatten();
    let pids = processes.filter_map(|p| p.file_name().to_str()?.parse::<i32>().ok());
    pids.filter(is_shim).map(Pid::from_raw).collect()
}

/// A node in a container on this machine has the same paths, and its processes are visible here.
fn sees_same_directory(pid: i32, directory: &Path) -> bool {
    // An absolute link would lead out of the process's root.
    let own = directory.canonicalize().unwrap_or_else(|_| directory.to_owned());
    let theirs = format!("/proc/{pid}/root{}", own.display());

    let identity = |path: &Path| path.metadata().map(|file| (file.dev(), file.ino())).map_err(|e| e.kind());
    identity(&own) == identity(Path::new(&theirs))
}

/// Whether a NUL-separated command line is that of a shim of the containerd at `socket`.
fn is_shim_of(command: &[u8], socket: &str) -> bool {
    let words: Vec<&[u8]> = command.split(|b| *b == 0).collect();
    let program = words.first().and_then(|w| w.rsplit(|b| *b == b'/').next()).unwrap_or_default();
    program.starts_with(b"containerd-shim")
        && words.windows(2).any(|w| w[0] == b"-address" && w[1] == socket.as_bytes())
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn shims_are_matched_by_socket_address() {
        let command = |words: &[&str]| (words.join("\0") + "\0").into_bytes();
        for (words, want) in [
            (&["/usr/bin/containerd-shim-runc-v2", "-id", "a", "-address", "/run/x.sock"][..], true),
            (&["/d/bin/containerd-shim-isopod-v2", "-address", "/run/x.sock"], true),
            (&["containerd-shim-runc-v2", "-address", "/run/y.sock"], false),
            (&["/usr/bin/containerd", "-address", "/run/x.sock"], false),
            (&["containerd-shim-runc-v2", "-address"], false),
            (&[], false),
        ] {
            assert_eq!(is_shim_of(&command(words), "/run/x.sock"), want, "{words:?}");
        }
    }

    #[test]
    fn shims_of_a_node_in_a_container_are_left_out() {
        if !prerequisites::root() {
            return;
        }
        let directory = tempfile::tempdir().unwrap();
        let socket = directory.path().join("containerd.sock");

        // Each prints a line once it looks like a shim, and ends with its input.
        let mut shims = ["true", "mount -t tmpfs tmpfs ."].map(|set_up| {
            let script = format!(r#"{set_up} && exec -a containerd-shim bash -c 'echo; read' -address "$0""#);
            let mut command = Command::new("unshare");
            command.args(["--mount", "bash", "-c", &script]).arg(&socket).current_dir(directory.path());
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap()
        });
        for shim in &mut shims {
            shim.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
        }

        assert_eq!(of(&socket), [Pid::from_raw(shims[0].id() as i32)]);
        for shim in &mut shims {
            shim.wait().unwrap();
        }
    }
}
