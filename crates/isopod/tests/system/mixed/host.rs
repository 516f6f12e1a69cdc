//! A machine with kubeadm's usual paths, whose components are processes of the test.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};

use nix::mount::{MsFlags, mount};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::cluster::Cluster;
use crate::lab::until_true;
use crate::machine::{Machine, try_output};
use crate::sandbox::cgroups;

/// Where `make test-all` installs conda-forge's Kubernetes and CNI plugins.
pub const UPSTREAM: &str = "/usr/local/lib/isopod-kubernetes";

/// The directories in which the components keep their files. Each starts empty, whatever the real machine has there.
const PRIVATE_DIRECTORIES: [(&str, &[&str]); 3] = [
    ("/etc", &["kubernetes", "kube-flannel", "cni", "isopod"]),
    ("/var/lib", &["kubelet", "etcd", "containerd", "kube-proxy", "cni", "isopod", "volumes"]),
    ("/usr/libexec", &["kubernetes"]),
];

/// Upstream's kubelet would set these for the real machine, unless they have these values already.
const KERNEL_PARAMETERS: [(&str, &str); 6] = [
    ("vm/overcommit_memory", "1"),
    ("vm/panic_on_oom", "0"),
    ("kernel/panic", "10"),
    ("kernel/panic_on_oops", "1"),
    ("kernel/keys/root_maxkeys", "1000000"),
    ("kernel/keys/root_maxbytes", "25000000"),
];

#[derive(Clone, Copy, PartialEq)]
pub enum Component {
    Etcd,
    ApiServer,
    ControllerManager,
    Scheduler,
    Kubelet,
    KubeProxy,
    Flannel,
}

impl Component {
    /// The name of upstream's program, and of Isopod's command.
    pub fn name(self) -> &'static str {
        match self {
            Component::Etcd => "etcd",
            Component::ApiServer => "kube-apiserver",
            Component::ControllerManager => "kube-controller-manager",
            Component::Scheduler => "kube-scheduler",
            Component::Kubelet => "kubelet",
            Component::KubeProxy => "kube-proxy",
            Component::Flannel => "flannel",
        }
    }
}

/// Which components of a cluster are Isopod's.
#[derive(Clone, Copy)]
pub enum Isopods {
    Only(Component),
    AllBut(Component),
}

pub struct Host<'a> {
    pub cluster: &'a Cluster,
    pub machine: &'a Machine,
    pub node_name: &'static str,
    isopods: Isopods,
    processes: Vec<(&'static str, Child)>,
}

impl<'a> Host<'a> {
    /// Returns `None` if upstream's programs are missing. A sandbox has room for one host, because the paths are fixed.
    pub fn prepare(
        cluster: &'a Cluster,
        machine: &'a Machine,
        node_name: &'static str,
        isopods: Isopods,
    ) -> Option<Host<'a>> {
        if !Path::new(UPSTREAM).join("bin/kubeadm").exists() {
            prerequisites::missing(&format!("Kubernetes in {UPSTREAM}"));
            return None;
        }
        if !(prerequisites::program("etcd") && prerequisites::program("ctr")) {
            return None;
        }

        let host = Host { cluster, machine, node_name, isopods, processes: Vec::new() };
        host.make_directories_private();
        host.shield_kernel_parameters();
        Some(host)
    }

    fn make_directories_private(&self) {
        for (parent, names) in PRIVATE_DIRECTORIES {
            // The overlay takes the mount points, so that none is left on the real machine.
            let layers = format!("/run/overlays{parent}");
            for layer in ["upper", "work"] {
                fs::create_dir_all(format!("{layers}/{layer}")).unwrap();
            }
            let options = format!("lowerdir={parent},upperdir={layers}/upper,workdir={layers}/work");
            mount(Some("overlay"), parent, Some("overlay"), MsFlags::empty(), Some(options.as_str()))
                .unwrap();

            for name in names {
                let usual = format!("{parent}/{name}");
                let private = self.path(&format!("root{usual}"));

                // A node of Isopod on the real machine makes /var/lib/kubelet a link. The overlay only hides that.
                if Path::new(&usual).is_symlink() {
                    fs::remove_file(&usual).unwrap();
                }
                fs::create_dir_all(&usual).unwrap();
                fs::create_dir_all(&private).unwrap();
                bind(&private, &usual);
            }
        }
    }

    fn shield_kernel_parameters(&self) {
        for (parameter, value) in KERNEL_PARAMETERS {
            let stand_in = self.path(&format!("root/proc/sys/{parameter}"));
            write(&stand_in, value);
            bind(&stand_in, &format!("/proc/sys/{parameter}"));
        }
    }

    /// A path for the test's own files.
    pub fn path(&self, name: &str) -> PathBuf {
        self.cluster.directory.join("host").join(name)
    }

    pub fn cgroup_root(&self) -> String {
        format!("{}/kubelet", self.cluster.cgroup_root)
    }

    pub fn has_isopods(&self, component: Component) -> bool {
        match self.isopods {
            Isopods::Only(only) => component == only,
            Isopods::AllBut(other) => component != other,
        }
    }

    /// Isopod's or upstream's program for `component`, without flags.
    pub fn command(&self, component: Component) -> Command {
        if self.has_isopods(component) {
            let mut isopod = self.machine.command(crate::sandbox::isopod());
            isopod.arg(component.name());
            isopod
        } else if component == Component::Etcd {
            self.machine.command("etcd")
        } else {
            self.machine.command(format!("{UPSTREAM}/bin/{}", component.name()))
        }
    }

    pub fn start(&mut self, name: &'static str, command: &mut Command) {
        let log = File::options().create(true).append(true).open(self.log_file(name)).unwrap();
        command.stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log);
        self.processes.push((name, command.spawn().unwrap()));
    }

    pub fn stop(&mut self, name: &str) {
        let (_, child) = self.processes.iter().find(|(other, _)| *other == name).unwrap();
        kill(Pid::from_raw(child.id() as i32), Signal::SIGTERM).unwrap();
        self.wait_for_exit(name);
    }

    pub fn wait_for_exit(&mut self, name: &str) -> ExitStatus {
        let position = self.processes.iter().position(|(other, _)| *other == name).unwrap();
        let (_, mut child) = self.processes.remove(position);

        self.until(&format!("the end of {name}"), || child.try_wait().unwrap().is_some());
        child.wait().unwrap()
    }

    /// Waits for a condition, and fails at once if a process has failed.
    pub fn until(&mut self, what: &str, mut poll: impl FnMut() -> bool) {
        until_true(what, || {
            self.assert_that_nothing_failed();
            poll()
        });
    }

    pub fn assert_that_nothing_failed(&mut self) {
        for (name, child) in &mut self.processes {
            let failure = child.try_wait().unwrap().filter(|status| !status.success());
            assert_eq!(failure, None, "{name} has failed");
        }
    }

    pub fn log(&self, name: &str) -> String {
        fs::read_to_string(self.log_file(name)).unwrap()
    }

    fn log_file(&self, name: &str) -> PathBuf {
        self.path(&format!("{name}.log"))
    }

    fn print_diagnostics(&self) {
        for file in fs::read_dir(self.path("")).unwrap().map(|entry| entry.unwrap().path()) {
            if file.extension().is_some_and(|extension| extension == "log") {
                print_the_end(&file.display().to_string(), &fs::read_to_string(&file).unwrap_or_default());
            }
        }

        let mut get = self.cluster.kubectl_command(&["get", "nodes,pods,pvc,events", "--all-namespaces"]);
        println!(
            "--- the cluster\n{}",
            try_output(get.arg("--request-timeout=10s")).unwrap_or_else(|why| why)
        );
    }
}

impl Drop for Host<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.print_diagnostics();
        }

        for (_, child) in self.processes.iter_mut().rev() {
            let _ = child.kill();
            let _ = child.wait();
        }
        for cgroup in cgroups::cgroups_below(&self.cgroup_root()).iter().rev() {
            let _ = fs::remove_dir(cgroup);
        }
    }
}

/// Writes a file, and creates its directory.
pub fn write(path: impl AsRef<Path>, contents: impl AsRef<[u8]>) {
    fs::create_dir_all(path.as_ref().parent().unwrap()).unwrap();
    fs::write(path, contents).unwrap();
}

fn bind(source: &Path, target: &str) {
    mount(Some(source), target, None::<&str>, MsFlags::MS_BIND, None::<&str>).unwrap();
}

fn print_the_end(title: &str, text: &str) {
    let lines: Vec<&str> = text.lines().collect();
    println!("--- {title}\n{}", lines[lines.len().saturating_sub(20)..].join("\n"));
}
