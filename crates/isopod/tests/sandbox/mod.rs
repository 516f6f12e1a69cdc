//! Each test of `system` and `disasters` runs in process, mount and network namespaces of its own. So it reaches nothing
//! outside, sees and kills only its own processes, and leaves none behind, however it ends.

pub mod cgroups;
mod programs;
pub mod runner;

use std::fs;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use nix::mount::{MsFlags, mount};
use nix::sys::signal::Signal;

pub use programs::{TEST_TOOLS, curl, isopod, path_with};

/// A sandbox's name is this and the ID of the process that made it.
const PREFIX: &str = "isopod-box-";
/// Tells the process inside the sandbox's directory.
const INSIDE: &str = "ISOPOD_SANDBOX";
/// Nodes write there whatever their directories are. In `/run` they would also find the host's systemd.
const WRITTEN_BY_NODES: [&str; 4] = ["/run", "/var/log", "/var/lib/cni", "/var/lib/isopod.d"];
/// The settings and data of a cluster that is installed on the host.
const OF_THE_HOSTS_CLUSTER: [&str; 4] = ["/etc/isopod", "/var/lib/isopod", "/etc/cni", "/opt/cni"];
/// `compose up` asks Podman for images. With an empty `/run`, Podman assumes a reboot, and marks its containers as ended.
const OF_THE_HOSTS_PODMAN: &str = "/var/lib/containers";

pub struct Sandbox {
    /// Of its directory and of its control group. Process IDs repeat in every sandbox, so only this name is unique.
    pub name: String,
    pub directory: PathBuf,
}

impl Sandbox {
    fn named(name: String) -> Sandbox {
        Sandbox { directory: std::env::temp_dir().join(&name), name }
    }

    fn around_this_process() -> Option<Sandbox> {
        let directory = PathBuf::from(std::env::var_os(INSIDE)?);
        assert_eq!(nix::unistd::getppid().as_raw(), 1, "{INSIDE} is set outside a sandbox");

        hide_the_hosts_directories();
        let loopback = Command::new("ip").args(["link", "set", "lo", "up"]).status();
        assert!(loopback.expect("run ip").success());

        let name = directory.file_name().expect("the sandbox's name").to_string_lossy().into_owned();
        Some(Sandbox { name, directory })
    }

    /// Removes what outlives the namespaces.
    fn remove(&self) {
        for cgroup in cgroups::cgroups_below(&self.name).iter().rev() {
            let _ = fs::remove_dir(cgroup);
        }

        let _ = fs::remove_dir_all(&self.directory);
    }
}

fn hide_the_hosts_directories() {
    // With systemd-resolved, this is a link into /run.
    let resolvers = fs::canonicalize("/etc/resolv.conf").ok().filter(|path| path.starts_with("/run"));

    let of_the_host = OF_THE_HOSTS_CLUSTER.into_iter().chain([OF_THE_HOSTS_PODMAN]);
    for path in of_the_host.filter(|path| Path::new(path).is_dir()).chain(WRITTEN_BY_NODES) {
        mount_memory(Path::new(path), "mode=755");
    }

    if let Some(path) = resolvers {
        fs::create_dir_all(path.parent().unwrap()).expect("make the directory of resolv.conf");
        fs::write(path, "").expect("write resolv.conf");
    }
}

fn mount_memory(at: &Path, options: &str) {
    fs::create_dir_all(at).expect("make a mount point");
    mount(Some("tmpfs"), at, Some("tmpfs"), MsFlags::empty(), Some(options)).expect("mount a tmpfs");
}

/// The directory of the example's images.
pub fn images() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../target/example-images")
}

/// Runs this program with other arguments in a new sandbox, and returns whether it succeeded.
fn run_again_inside(arguments: &[&str]) -> bool {
    remove_abandoned();
    let sandbox = Sandbox::named(format!("{PREFIX}{}", std::process::id()));
    sandbox.remove();

    let mut unshare = Command::new("unshare");
    unshare.args(["--pid", "--fork", "--kill-child", "--mount-proc", "--net"]);
    // The shell stays, and reaps the daemons that `isopod up` leaves. That adds their CPU time to the test's.
    unshare.args(["sh", "-c", "\"$@\"; exit $?", "sh"]);
    unshare.arg(std::env::current_exe().expect("this program")).args(arguments);
    // SAFETY: prctl is a single system call and touches nothing of the parent's.
    unsafe {
        unshare.pre_exec(|| nix::sys::prctl::set_pdeathsig(Signal::SIGKILL).map_err(std::io::Error::from));
    }

    // Programs name their caches and temporary files by addresses and process IDs, which repeat in every sandbox.
    let scratch = sandbox.directory.join("tmp");
    fs::create_dir_all(&scratch).expect("make the sandbox's directory");
    unshare.env("HOME", &scratch).env("TMPDIR", &scratch).env_remove("KUBECONFIG");
    // The sandbox has no route to a proxy.
    for name in ["http_proxy", "https_proxy", "all_proxy"] {
        unshare.env_remove(name).env_remove(name.to_uppercase());
    }

    let status = unshare.env(INSIDE, &sandbox.directory).status().expect("run unshare");
    sandbox.remove();
    status.success()
}

/// Removes the sandboxes of tests that were killed.
fn remove_abandoned() {
    for entry in fs::read_dir(std::env::temp_dir()).into_iter().flatten().flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        let maker = name.strip_prefix(PREFIX).filter(|pid| pid.parse::<u32>().is_ok());
        if maker.is_some_and(|pid| !Path::new("/proc").join(pid).exists()) {
            Sandbox::named(name).remove();
        }
    }
}
