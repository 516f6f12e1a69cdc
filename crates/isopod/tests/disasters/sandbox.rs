//! The tests run in process, mount and network namespaces of their own. So they reach nothing outside, see and kill only
//! their own processes, and leave none behind, however they end.

use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use nix::mount::{MsFlags, mount};
use nix::sys::signal::Signal;

const PREFIX: &str = "isopod-disasters-";
/// Tells the process inside the name of its run.
const INSIDE: &str = "ISOPOD_SANDBOX";

pub struct Sandbox {
    /// Of its directory and of its control group.
    pub name: String,
    pub directory: PathBuf,
}

impl Sandbox {
    pub fn around_this_process() -> Option<Sandbox> {
        let name = std::env::var(INSIDE).ok()?;
        assert_eq!(nix::unistd::getppid().as_raw(), 1, "{INSIDE} is set outside a sandbox");
        // Nodes write there whatever their directories are, and would find the host's systemd.
        for shared in ["/run", "/var/log"] {
            mount_memory(Path::new(shared), "mode=755");
        }
        Some(Sandbox { directory: std::env::temp_dir().join(&name), name })
    }
}

pub fn mount_memory(at: &Path, options: &str) {
    std::fs::create_dir_all(at).expect("make a mount point");
    mount(Some("tmpfs"), at, Some("tmpfs"), MsFlags::empty(), Some(options)).expect("mount a tmpfs");
}

/// The directory of the example's images.
pub fn images() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../target/example-images")
}

/// Runs this program with the same arguments in a sandbox.
pub fn run_again_inside() -> ExitCode {
    assert!(
        nix::unistd::geteuid().is_root(),
        "these tests need root; ISOPOD_SYSTEM_TESTS=off leaves them out"
    );
    testkit::example_images::build(&images()).expect("build the example's images");
    for entry in std::fs::read_dir(std::env::temp_dir()).into_iter().flatten().flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        if name.strip_prefix(PREFIX).is_some_and(|pid| !Path::new("/proc").join(pid).exists()) {
            remove(&name);
        }
    }
    let name = format!("{PREFIX}{}", std::process::id());
    let mut unshare = Command::new("unshare");
    unshare.args(["--pid", "--fork", "--kill-child", "--mount-proc", "--net"]).env(INSIDE, &name);
    // The shell stays, and reaps the servers that `isopod up` leaves in the background.
    unshare.args(["sh", "-c", "\"$@\"; exit $?", "sh"]);
    unshare.arg(std::env::current_exe().expect("this program")).args(std::env::args_os().skip(1));
    // SAFETY: prctl is a single system call and touches nothing of the parent's.
    unsafe {
        unshare.pre_exec(|| nix::sys::prctl::set_pdeathsig(Signal::SIGKILL).map_err(std::io::Error::from));
    }
    let status = unshare.status().expect("run unshare");
    remove(&name);
    if status.success() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Removes what outlives a sandbox's namespaces.
fn remove(name: &str) {
    let top = Path::new("/sys/fs/cgroup");
    let hierarchies = std::fs::read_dir(top).into_iter().flatten().flatten().map(|entry| entry.path());
    for hierarchy in hierarchies.chain([top.to_owned()]) {
        remove_cgroup(&hierarchy.join(name));
    }
    let _ = std::fs::remove_dir_all(std::env::temp_dir().join(name));
}

fn remove_cgroup(path: &Path) {
    for entry in std::fs::read_dir(path).into_iter().flatten().flatten().filter(|e| e.path().is_dir()) {
        remove_cgroup(&entry.path());
    }
    let _ = std::fs::remove_dir(path);
}
