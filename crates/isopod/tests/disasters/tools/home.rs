//! The owner's machines: their installation, and the faults that strike them.

use std::fs;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use super::application::{Application, Deployer};
use super::browser::FOREIGN_LOGIN;
use super::copies::Repository;
use super::plan::{Fault, Flaw, Layout};
use super::shell::{Outcome, PROJECT, Shell};
use super::site::PUBLISHED_PORT;
use super::witness::Witness;
use crate::api::{Api, is_ready};
use crate::machine::{self, Machine};
use crate::owner::registry::Registry;
use crate::sandbox::Sandbox;
use crate::waiting::until_true;

pub const NODES: [&str; 2] = ["a", "b"];
pub const BACKUP_FLAGS: &str = "--backup-repository ~/repository --backup-password-file ~/password";
/// Its key is cheap to derive. A usual key costs each run of restic half a second.
const CHEAP_REPOSITORY: &str =
    concat!(env!("CARGO_MANIFEST_DIR"), "/../tools/backup/released/repository.tar");
/// What the image `busybox:base` adds to BusyBox.
const IMAGE_FILES: [(&str, &str); 3] = [
    ("start", include_str!("files/start.sh")),
    ("site/cgi-bin/index.cgi", include_str!("files/site.cgi")),
    ("database/cgi-bin/index.cgi", include_str!("files/database.cgi")),
];

pub struct Home {
    pub applications: [Application; 3],
    /// The deployer of the application that the present step is about.
    pub deployer: Deployer,
    /// The present step's fault, until it strikes.
    pub fault: Option<Fault>,
    /// Whether that fault has struck. A signal misses kubectl, Helm and a command that ends too soon.
    pub has_struck: bool,
    /// The flaw of the release that the present step has published last.
    pub flaw: Option<Flaw>,
    /// Whether that release migrates the data, or else the release that the step undoes.
    pub has_migrated: bool,
    pub witness: Arc<Witness>,
    /// It answers nobody, and only shows whether somebody has connected.
    pub foreign_login: TcpListener,
    pub layout: Layout,
    pub repository: Repository,
    pub api: Api,
    pub shell: Shell,
    registry: Registry,
    last_number: u32,
}

impl Home {
    /// Machines on which nothing runs yet, in a network that this thread enters.
    pub fn new(sandbox: &Sandbox, program: &Path, layout: Layout) -> Home {
        machine::enter_new_network();
        let machines: Vec<Machine> = (0..layout.nodes)
            .map(|at| {
                let cgroup_root = format!("/{}/{}", sandbox.name, NODES[at]);
                Machine::new(NODES[at], at, &sandbox.directory, program, Some(cgroup_root))
            })
            .collect();

        let foreign_login = TcpListener::bind(FOREIGN_LOGIN).expect("listen at the switch");
        foreign_login.set_nonblocking(true).expect("configure the listener");

        Home {
            applications: Deployer::ALL
                .map(|deployer| Application::new(deployer, &machines[0].address, layout)),
            deployer: Deployer::Compose,
            fault: None,
            has_struck: false,
            flaw: None,
            has_migrated: false,
            witness: Witness::start(),
            foreign_login,
            layout,
            repository: Repository::at(machines[0].home.join("repository")),
            api: Api::new(&machines[..1], Duration::from_secs(20)),
            shell: Shell::new(machines),
            registry: Registry::start(&sandbox.directory.join("registry")),
            last_number: 0,
        }
    }

    /// The application that the present step is about.
    pub fn app(&self) -> &Application {
        &self.applications[self.deployer as usize]
    }

    pub fn app_mut(&mut self) -> &mut Application {
        &mut self.applications[self.deployer as usize]
    }

    pub fn uses_bind_mount(&self) -> bool {
        self.deployer == Deployer::Compose && self.layout.has_bind_mount
    }

    /// A number that no release, title or password has had.
    pub fn new_number(&mut self) -> u32 {
        self.last_number += 1;
        self.last_number
    }

    pub fn install(&mut self) {
        self.registry.push("busybox", "base", &IMAGE_FILES);
        self.prepare_machines();
        self.start_cluster();

        let database_tag = self.publish_database("/data");
        for deployer in Deployer::ALL {
            self.deployer = deployer;
            let settings = &mut self.app_mut().page.settings;
            settings.tag = format!("1.0-{}", deployer.name());
            settings.database_tag.clone_from(&database_tag);
            self.install_application();
        }
        self.shell.must("isopod backup create");
    }

    fn prepare_machines(&self) {
        let shell = &self.shell;
        // The data has a disk of its own. If the system's disk filled up, the node would rightly evict all pods.
        shell.on_all_machines(
            "truncate -s 512M /run/disk; mkfs.ext4 -q -m 0 /run/disk; mount -o loop /run/disk /srv",
        );
        shell.on_all_machines(&format!("echo '{}' >/etc/isopod/registries.yaml", Registry::settings()));

        shell.must(&format!("mkdir -p ~/bin ~/chart/templates ~/repository/{{data,index,locks,snapshots}} {PROJECT}; cd {PROJECT}"));
        // The machine's own /srv would hide a checkout there.
        fs::copy(CHEAP_REPOSITORY, shell.server().home.join("repository.tar")).expect("copy the repository");
        shell
            .must("tar -xf ~/repository.tar -C ~ repository/config repository/keys; echo secret >~/password");

        let mut project = include_str!("files/compose.yaml").to_owned();
        if self.layout.has_published_port {
            // Only a release with the wrong port uses the second one.
            let ports = format!("ports: ['{PUBLISHED_PORT}:8080']\n    expose: [8081]");
            project = project.replace("expose: [8080]", &ports);
        }
        shell.write("compose.yaml", &project);
        shell.write("~/chart/Chart.yaml", "{apiVersion: v2, name: wiki, version: 1.0.0}");
        shell.write("~/chart/templates/all.yaml", include_str!("files/manifests.yaml"));
        shell.write("~/bin/publish", include_str!("files/publish.sh"));
        shell.write("~/bin/laptop", include_str!("files/laptop.sh"));

        // The owner is root already, and the host's container engines must stay out of the test.
        shell.must("chmod +x ~/bin/*; ln -s /usr/bin/env ~/bin/sudo; ln -s /bin/false ~/bin/docker; ln -s /bin/false ~/bin/podman");
        shell.must(&format!("ln -s '{}' ~/bin/isopod", shell.server().program.display()));
    }

    fn start_cluster(&self) {
        let shell = &self.shell;
        shell.must(&format!(
            "isopod up {BACKUP_FLAGS} --backup-schedule-cron none --default-local-storage-path /srv/volumes"
        ));

        if let Some(agent) = shell.machines.get(1) {
            fs::copy(shell.server().data("token"), agent.home.join("token")).expect("copy the token");
            let line = format!("agent --server {} --token-file token", shell.server().url());
            shell.comment(&format!("On the machine b: isopod {line}"));
            agent.start(&line);
            until_true("the second node", || {
                self.api.get(0, "/api/v1/nodes/b").is_ok_and(|node| is_ready(&node))
            });
        }

        // The switch has no resolver.
        shell.must("kubectl annotate nodes --all isopod.io/why-ignore=resolvers-unresponsive");
    }

    /// Runs a command under a fault, which ends with the command.
    pub fn run_with_fault(&self, line: &str, fault: Fault) -> Outcome {
        let shell = &self.shell;
        let outcome;
        match fault {
            Fault::Signal(interruption) => {
                let before = self.pod_versions();
                outcome = shell.run_until(line, Some(interruption), || {
                    std::thread::sleep(Duration::from_millis(200));
                    self.pod_versions() != before
                });
            }
            Fault::FullDisk { percent_free } => {
                shell.on_all_machines(&format!(
                    "fallocate -l $(($(stat -f -c '(%a - %b * {percent_free} / 100) * %S' /srv))) /srv/filler"
                ));
                outcome = shell.run(line);
                shell.on_all_machines("rm /srv/filler");
            }
            Fault::NoRepository => {
                shell.must("mount -t tmpfs -o ro unplugged ~/repository");
                outcome = shell.run(line);
                shell.must("umount -l ~/repository");
            }
            Fault::NoRegistry => {
                shell.on_all_machines("ip rule add to 192.0.2.1 ipproto tcp dport 5000 unreachable");
                outcome = shell.run(line);
                shell.on_all_machines("ip rule delete to 192.0.2.1 ipproto tcp dport 5000 unreachable");
            }
        }
        outcome
    }

    fn pod_versions(&self) -> Vec<String> {
        let pods = self.app().pods(&self.api).unwrap_or_default();
        pods.iter().map(|pod| pod["metadata"]["resourceVersion"].to_string()).collect()
    }

    /// Saves the script, the logs, the pods and the events, and returns their directory.
    pub fn keep_logs(&self, seed: u64) -> PathBuf {
        let kept = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("disasters/tools-{seed}"));
        fs::create_dir_all(&kept).expect("make a directory for logs");
        fs::write(kept.join("steps.sh"), self.shell.script()).expect("keep the script");

        for machine in &self.shell.machines {
            fs::write(kept.join(format!("{}.log", machine.name)), machine.log()).expect("keep a log");
        }
        for resource in ["pods", "events"] {
            let list = self.api.get(0, &format!("/api/v1/{resource}")).unwrap_or_default();
            fs::write(kept.join(format!("{resource}.json")), format!("{list:#}")).expect("keep a list");
        }
        kept
    }
}
