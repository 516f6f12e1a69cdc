//! A node with a real registry and real backups, for the scenarios about applications.

use std::path::Path;
use std::process::{Command, Stdio};

use crate::cluster::{Cluster, until};
use crate::machine::output;
pub use crate::sandbox::curl as ask;
use crate::sandbox::{TEST_TOOLS, path_with};

#[allow(dead_code, reason = "the disaster tests use the rest")]
#[path = "../disasters/owner/registry.rs"]
mod registry;
use registry::{Registry, read_image};

pub fn until_true(what: &str, mut poll: impl FnMut() -> bool) {
    until(what, || poll().then_some(()));
}

pub struct Lab<'a> {
    pub cluster: &'a Cluster,
    registry: Registry,
}

impl Lab<'_> {
    pub fn start(cluster: &Cluster) -> Lab<'_> {
        let lab = Lab::prepare(cluster);
        output(&mut lab.isopod(&format!("up {}", lab.server_flags())));
        lab
    }

    pub fn start_without_backups(cluster: &Cluster) -> Lab<'_> {
        let lab = Lab::prepare(cluster);
        let registries = cluster.directory.join("registries.yaml");
        output(&mut lab.isopod(&format!("up --private-registry {}", registries.display())));
        lab
    }

    fn prepare(cluster: &Cluster) -> Lab<'_> {
        output(Command::new("ip").args(["address", "add", "192.0.2.1/32", "dev", "lo"]));
        let lab = Lab { cluster, registry: Registry::start(&cluster.directory.join("registry")) };

        std::fs::write(cluster.directory.join("registries.yaml"), Registry::settings()).unwrap();
        std::fs::write(cluster.directory.join("password"), "secret").unwrap();
        lab
    }

    pub fn server_flags(&self) -> String {
        let directory = self.cluster.directory.display();
        format!(
            "--private-registry {directory}/registries.yaml --backup-repository {directory}/backups \
             --backup-password-file {directory}/password --backup-schedule-cron none"
        )
    }

    /// Pushes `registry.test/busybox:TAG` with the file `/version`, and the scripts `/start` and of the front page.
    pub fn push(&self, tag: &str, version: &str, start: &str, page: &str) {
        let version = format!("{version}\n");
        let files = [("start", start), ("version", &version), ("www/cgi-bin/index.cgi", page)];
        self.registry.push("busybox", tag, &files);
    }

    /// Pushes `registry.test/NAME:stable`: the image in `archive`, on top of BusyBox with its shell and accounts.
    pub fn push_on_busybox(&self, name: &str, archive: &Path) {
        let (_, base) = read_image(&self.cluster.image("busybox.tar"));
        let (config, layer) = read_image(archive);
        self.registry.push_layers(name, "stable", config, [base, layer]);
    }

    pub fn isopod(&self, line: &str) -> Command {
        let (command, arguments) = line.split_once(' ').unwrap_or((line, ""));
        let mut isopod = self.cluster.isopod(command, &[]);
        isopod.args(arguments.split_whitespace()).stdin(Stdio::null());
        isopod
    }

    /// Runs a program on the node, as the administrator. Returns all that it has printed, also if it has failed.
    pub fn program(&self, program: &str, arguments: &str) -> Result<String, String> {
        let cluster = self.cluster;
        let mut command = cluster.machine.command(program);
        command.env("PATH", path_with(&[TEST_TOOLS])).env("KUBECONFIG", cluster.kubeconfig());
        command.env("ISOPOD_DATA_DIR", cluster.data_dir()).env("ISOPOD_RUN_DIR", cluster.run_dir());
        command.env("ISOPOD_WRITE_KUBECONFIG", cluster.kubeconfig());
        let ended =
            command.args(arguments.split_whitespace()).current_dir(&cluster.directory).output().unwrap();

        let printed = String::from_utf8_lossy(&[ended.stdout, ended.stderr].concat()).into_owned();
        println!("$ {program} {arguments}\n{printed}");
        if ended.status.success() { Ok(printed) } else { Err(printed) }
    }

    /// The front page at this port of the node, as a visitor from outside gets it.
    pub fn page(&self, port: u16) -> String {
        ask(&format!("http://{}:{port}/", self.cluster.machine.address)).trim().to_owned()
    }
}
