//! Two clusters at the usual paths, which the sandbox gets for itself, and two users.

use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use crate::cluster::Cluster;
use crate::machine::{Machine, output};
use crate::sandbox::path_with;

/// The user's files are in /run/test, because the checkout may be in a directory that only root can enter.
const PREPARE: &str = r#"
mkdir -p /run/test && cd /run/test
mkdir -p bin etc work Root Ordinary/.kube "$DIRECTORY/lib"
touch bin/isopod bin/kubectl
mount --bind "$ISOPOD" bin/isopod
mount --bind "$(command -v kubectl)" bin/kubectl
install -m 644 "$IMAGE" busybox.tar
echo password-of-the-backups >password
cp -L /etc/hosts /etc/resolv.conf etc
mount -t overlay -o lowerdir=/etc,upperdir=/run/test/etc,workdir=/run/test/work overlay /etc
mkdir -p /etc/isopod
mount -t tmpfs -o mode=755 tmpfs /etc/isopod
mount --bind "$DIRECTORY/lib" /var/lib
"#;

const DOCKER: &str = r#"#!/bin/sh
case "$*" in
  compose*version*) echo 2.40.0 ;;
  compose*--services) echo web ;;
  compose*--project-name=flags*) cat >/dev/null; echo '{"services": {"flags": {"entrypoint": []}}}' ;;
  compose*) cat /run/test/project.json ;;
  *inspect*) echo sha256:0 ;;
  *save*) cat /run/test/busybox.tar ;;
esac
"#;

const CRICTL: &str = r#"#!/bin/sh
[ "$1" = pods ] || { echo "flag provided but not defined: $1"; exit 1; }
echo "$CONTAINER_RUNTIME_ENDPOINT"
"#;

/// Prints what commands can change, and what stays the same without them.
const STATE: &str = r#"
for data in $DATA $DATA/nodes/*; do
  cksum $data/pki/* $data/*token
  ls -di $data/etcd $data/snapshots/on-demand* $data/volumes/* $data/volumes/.trash/*
done
ls $DATA.backups/snapshots
cat $RUN/isopod.pid $RUN/nodes/*/isopod.pid | grep . || exit 0
kubectl --request-timeout 20s get -A nodes,crd,pvc,statefulsets,secrets,configmaps -o name | grep -E '^(node|custom|persistent|stateful)|token|/menu'
true
"#;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Default,
    Named,
    Nodes,
    Remote,
}

impl Kind {
    /// Part of the cluster's name in plans.
    pub fn name(self) -> &'static str {
        match self {
            Kind::Default | Kind::Nodes => "default",
            Kind::Named => "blue",
            Kind::Remote => "far",
        }
    }

    fn selector(self) -> &'static str {
        match self {
            Kind::Default | Kind::Nodes => "",
            Kind::Named => "--name blue",
            Kind::Remote => "--kubeconfig /run/test/kubeconfig",
        }
    }

    /// The cluster that the commands mean, and the other one.
    fn places(self) -> [Place; 2] {
        match self {
            Kind::Default | Kind::Nodes => [DEFAULT, BLUE],
            Kind::Named => [BLUE, DEFAULT],
            Kind::Remote => [FAR, DEFAULT],
        }
    }
}

struct Place {
    flags: &'static str,
    /// Below /var/lib and /run.
    directory: &'static str,
    kubeconfig: &'static str,
}

const DEFAULT: Place = Place { flags: "", directory: "isopod", kubeconfig: "/etc/isopod/kubeconfig.yaml" };
const BLUE: Place =
    Place { flags: "--name blue", directory: "isopod-blue", kubeconfig: "/etc/isopod/blue.yaml" };
/// The machines share their files, so this cluster is where no command looks for one.
const FAR: Place = Place {
    flags: "--data-dir /var/lib/far --run-dir /run/far --write-kubeconfig /run/far.yaml",
    directory: "far",
    kubeconfig: "/run/test/kubeconfig",
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum User {
    Ordinary,
    Root,
}

#[derive(Debug)]
pub struct Printed {
    pub stdout: String,
    pub stderr: String,
}

pub struct Setting<'a> {
    pub kind: Kind,
    cluster: &'a Cluster,
    far_machine: Option<Machine>,
}

impl Setting<'_> {
    pub fn start(cluster: &Cluster, kind: Kind) -> Setting<'_> {
        assert!(prerequisites::program("restic"));
        prepare_files(cluster);
        let far_machine = (kind == Kind::Remote).then(|| cluster.network.add(2));
        let setting = Setting { kind, cluster, far_machine };

        let [Place { flags, directory, .. }, bystander] = kind.places();
        let other = format!("isopod up {} --disable-agent --https-listen-port 7443", bystander.flags);
        setting.shell(User::Root, &other).unwrap();

        let nodes = if kind == Kind::Nodes { "--nodes 2" } else { "--node-name node-1" };
        let verb = if kind == Kind::Nodes { "" } else { "export" };
        let start = format!(
            "set -e
            isopod up {flags} {nodes} --cgroup-root {} --backup-schedule-cron none \
              --backup-repository /var/lib/{directory}.backups --backup-password-file /run/test/password
            isopod kubeconfig {verb} {flags} >../kubeconfig
            $KUBECTL config rename-context $($KUBECTL config current-context) isopod-{}
            cp ../kubeconfig ../Ordinary/.kube/config
            chown -R 65534:65534 ../kubeconfig ../Ordinary",
            cluster.cgroup_root,
            kind.name()
        );
        let server = setting.far_machine.as_ref().unwrap_or(&cluster.machine);
        output(&mut setting.command(server, User::Root, &start));
        setting
    }

    fn command(&self, machine: &Machine, user: User, line: &str) -> Command {
        let home = format!("/run/test/{user:?}");
        let id = if user == User::Root { "0" } else { "65534" };
        let [place, _] = self.kind.places();

        let mut command = machine.command("setpriv");
        command.args(["--reuid", id, "--regid", id, "--clear-groups", "sh", "-c", line]);
        command.env("PATH", path_with(&["/run/test/bin"]));
        command.env("HOME", &home).env("TMPDIR", &home).current_dir(&home).env_remove("SUDO_UID");
        command.env("SELECTOR", self.kind.selector()).env("DATA", format!("/var/lib/{}", place.directory));
        command.env("KUBECTL", "kubectl --kubeconfig /run/test/kubeconfig");
        command
    }

    /// Runs a line on the user's machine. `$SELECTOR` chooses the cluster, and `$KUBECTL` reaches it without Isopod.
    pub fn shell(&self, user: User, line: &str) -> Result<Printed> {
        let ended = self.command(&self.cluster.machine, user, line).output()?;
        let [stdout, stderr] =
            [ended.stdout, ended.stderr].map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
        ensure!(ended.status.success(), "{}\n{stdout}{stderr}", ended.status);
        Ok(Printed { stdout, stderr })
    }

    /// The UID of the pod of the project's service. Empty if there is none, or if the cluster cannot be asked.
    pub fn project_pod(&self) -> String {
        let line = "$KUBECTL --request-timeout 20s get --raw /api/v1/namespaces/shop/pods/web-0";
        let pod = self.shell(User::Root, line).ok().and_then(|printed| printed.stdout.parse::<Value>().ok());
        pod.map(|pod| pod["metadata"]["uid"].to_string()).unwrap_or_default()
    }

    pub fn state(&self) -> String {
        self.state_of(&self.kind.places()[0])
    }

    pub fn bystander_state(&self) -> String {
        let state = self.state_of(&self.kind.places()[1]);
        assert!(state.contains("ca.key") && state.contains("secret/"), "the other cluster is gone: {state}");
        state
    }

    fn state_of(&self, Place { directory, kubeconfig, .. }: &Place) -> String {
        let line =
            format!("export DATA=/var/lib/{directory} RUN=/run/{directory} KUBECONFIG={kubeconfig}{STATE}");
        self.shell(User::Root, &line).unwrap().stdout
    }
}

fn prepare_files(cluster: &Cluster) {
    let mut prepare = Command::new("sh");
    prepare.env("ISOPOD", crate::sandbox::isopod()).env("DIRECTORY", &cluster.directory);
    output(prepare.env("IMAGE", cluster.image("busybox.tar")).args(["-ec", PREPARE]));

    for (name, script) in [("docker", DOCKER), ("crictl", CRICTL)] {
        let path = format!("/run/test/bin/{name}");
        std::fs::write(&path, script).unwrap();
        std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o755)).unwrap();
    }

    let mounts =
        ["a", "b"].map(|name| json!({"type": "volume", "source": name, "target": format!("/{name}")}));
    let web = json!({
        "image": "isopod.local/examples/busybox:1",
        "command": ["sh", "-c", "trap exit TERM; echo hello | tee /a/file /b/file; sleep 1000 & wait"],
        "restart": "always",
        "networks": {"default": null},
        "volumes": mounts,
    });
    let project = json!({"name": "shop", "services": {"web": web}, "networks": {"default": {"name": "shop_default"}},
        "volumes": {"a": {"name": "shop_a"}, "b": {"name": "shop_b"}}});
    std::fs::write("/run/test/project.json", project.to_string()).unwrap();
}
