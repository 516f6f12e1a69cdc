//! The real Argo CD, which syncs, heals and prunes from a Git repository. Its controller, its repository server and its
//! Redis are processes beside the node, so they need no images.

use std::fs::File;
use std::path::Path;
use std::process::Child;

use serde_json::json;

use super::{Form, Owner, Settings};
use crate::lab::until_true;

/// Where `make test-all` installs conda-forge's Argo CD and Redis.
const PROGRAMS: &str = "/usr/local/lib/isopod-argocd/bin";
/// The default is the site's port.
const REPOSITORY_PORT: u16 = 18081;

pub fn is_installed() -> bool {
    let exists = Path::new(PROGRAMS).join("argocd").exists();
    if !exists {
        prerequisites::missing(&format!("Argo CD in {PROGRAMS}"));
    }
    exists && prerequisites::program("git")
}

pub struct ArgoCd {
    processes: Vec<Child>,
}

impl ArgoCd {
    pub fn start(owner: &Owner<'_>) -> ArgoCd {
        let cluster = owner.lab.cluster;
        cluster.apply(include_str!("argo-cd.yaml"));
        cluster.kubectl(
            "wait --for=condition=Established crd/applications.argoproj.io crd/appprojects.argoproj.io",
        );
        cluster.namespace("blog");

        // Git has no empty directories, and Argo CD fails on a missing one.
        owner.write("repository/site/README", "");
        git(owner, "init --initial-branch main");
        git(owner, "add --all");
        git(owner, "commit --message start");

        let common = "--redis 127.0.0.1:6379 --logformat text";
        let server = format!("{common} --disable-tls --address 127.0.0.1 --port {REPOSITORY_PORT}");
        let controller =
            format!("{common} -n argocd --repo-server-plaintext --repo-server 127.0.0.1:{REPOSITORY_PORT}");
        let mut argo = ArgoCd { processes: Vec::new() };
        argo.spawn(owner, "redis-server", "redis-server", "--bind 127.0.0.1 --port 6379");
        argo.spawn(owner, "argocd", "argocd-repo-server", &server);
        for port in [6379, REPOSITORY_PORT] {
            until_true("Argo CD's servers", || {
                cluster.machine.run(|| std::net::TcpStream::connect(("127.0.0.1", port)).is_ok())
            });
        }
        argo.spawn(owner, "argocd", "argocd-application-controller", &controller);

        let resource = |kind: &str, name: &str, spec| {
            let metadata = json!({"namespace": "argocd", "name": name});
            json!({"apiVersion": "argoproj.io/v1alpha1", "kind": kind, "metadata": metadata, "spec": spec})
                .to_string()
        };
        let destination = json!({"server": "https://kubernetes.default.svc", "namespace": "blog"});
        let url = format!("file://{}/repository", cluster.directory.display());
        cluster.apply(&resource(
            "AppProject",
            "default",
            json!({"sourceRepos": ["*"], "destinations": [destination]}),
        ));
        cluster.apply(&resource(
            "Application",
            "blog",
            json!({"project": "default", "destination": destination, "source": {"repoURL": url, "path": "site"},
                "syncPolicy": {"automated": {"prune": true, "selfHeal": true, "allowEmpty": true}}}),
        ));
        argo
    }

    /// One program holds all parts of Argo CD, and takes the part's `name` from a variable.
    fn spawn(&mut self, owner: &Owner<'_>, program: &str, name: &str, arguments: &str) {
        let cluster = owner.lab.cluster;
        let log = File::create(cluster.directory.join(format!("{name}.log"))).unwrap();

        let mut command = cluster.machine.command(Path::new(PROGRAMS).join(program));
        command.args(arguments.split(' ')).current_dir(&cluster.directory);
        command.env("ARGOCD_BINARY_NAME", name).env("ARGOCD_GPG_ENABLED", "false");
        command.env("ARGOCD_FAKE_IN_CLUSTER", "true").env("KUBECONFIG", cluster.kubeconfig());
        command.env("ARGOCD_ASK_PASS_SOCK", cluster.directory.join("ask-pass.sock"));
        command.env("GRPC_ENABLE_TXT_SERVICE_CONFIG", "false");
        self.processes.push(command.stdout(log.try_clone().unwrap()).stderr(log).spawn().unwrap());
    }

    /// A manifest with a syntax error leaves the site as it is, but no further change reaches it.
    pub fn has_its_error_shown(&self, owner: &Owner<'_>) {
        owner.write("repository/site/typo.yaml", "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: [");
        commit(owner);
        owner.awaits_status("Deployer failed");

        let answer = owner.isopod("why blog").unwrap_err();
        assert!(
            answer.contains("Argo CD Application argocd/blog") && answer.contains("typo.yaml"),
            "{answer}"
        );
        owner.awaits("second hello later");

        revert(owner);
        owner.awaits_status("Answers");
    }
}

impl Form for ArgoCd {
    const DEPLOYER: &'static str = "Argo CD";
    const UPDATE_ADVICE: Option<&'static str> = Some("in its repository");

    fn deploy(&self, owner: &Owner<'_>, settings: Settings<'_>) {
        owner.write("repository/site/site.yaml", &settings.manifests());
        commit(owner);
    }

    fn undo(&self, owner: &Owner<'_>) {
        // Whether the command still sees the controller's answer depends on the machine's speed.
        let printed = owner.isopod("undo blog --yes").unwrap_or_else(|printed| printed);
        assert!(printed.contains("will overwrite this undo") && !printed.contains("Done"), "{printed}");
        assert!(printed.contains("in its repository, or turn off its automated sync"), "{printed}");
        until_true("the healing", || {
            owner.lab.cluster.kubectl("get -n blog deployment/blog -o jsonpath={..env}").contains("missing")
        });
        owner.awaits("broken");

        set_automated_sync(owner, false);
        let printed = owner.isopod("undo blog --yes").unwrap();
        assert!(printed.contains("Done.") && !printed.contains("overwrite"), "{printed}");
        owner.awaits("first hello");

        revert(owner);
        set_automated_sync(owner, true);
    }

    fn delete(&self, owner: &Owner<'_>) {
        git(owner, "rm site/site.yaml");
        commit(owner);
    }

    /// The controller would prune again what only an undo has brought back.
    fn bring_back(&self, owner: &Owner<'_>, advice: &str) {
        let plan = owner.isopod(&format!("{advice} --dry-run")).unwrap();
        assert!(plan.contains("will overwrite this undo"), "{plan}");

        revert(owner);
        owner.awaits("second");
        let printed = owner.isopod("undo -n blog pvc/posts --yes").unwrap();
        assert!(!printed.contains("overwrite"), "{printed}");
    }
}

impl Drop for ArgoCd {
    fn drop(&mut self) {
        for process in &mut self.processes {
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}

fn git(owner: &Owner<'_>, arguments: &str) {
    let identity = "-c user.name=owner -c user.email=owner@example.org";
    owner.lab.program("git", &format!("-C repository {identity} {arguments}")).unwrap();
}

fn commit(owner: &Owner<'_>) {
    git(owner, "add --all");
    git(owner, "commit --message change");
    refresh(owner);
}

fn revert(owner: &Owner<'_>) {
    git(owner, "revert --no-edit HEAD");
    refresh(owner);
}

/// Does what a webhook of the repository does, and waits until the controller has looked.
fn refresh(owner: &Owner<'_>) {
    let cluster = owner.lab.cluster;
    cluster.kubectl("annotate -n argocd application/blog --overwrite argocd.argoproj.io/refresh=hard");
    until_true("the refresh", || {
        !cluster
            .kubectl("get -n argocd application/blog -o jsonpath={.metadata.annotations}")
            .contains("/refresh")
    });
}

fn set_automated_sync(owner: &Owner<'_>, is_enabled: bool) {
    let patch = json!({"spec": {"syncPolicy": {"automated": {"enabled": is_enabled}}}});
    owner.lab.cluster.kubectl(&format!("patch -n argocd application/blog --type merge -p {patch}"));
}
