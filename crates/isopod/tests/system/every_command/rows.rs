//! What each command needs, and what it must do. The rows run in order, and later ones use what earlier ones made.

use self::Effect::{Changes, Lists, Plans, Reads};
use self::Needs::{Api, Nothing, RootOnServer};
use super::setting::{Kind, User};

/// These start a component, or work on files that their arguments name. They choose no cluster.
pub const NOT_RUN: &[&str] = &[
    "agent",
    "cluster-dns",
    "etcd defrag",
    "etcd hashkv",
    "etcd snapshot restore",
    "etcd snapshot save",
    "etcd snapshot status",
    "flannel",
    "kube-apiserver",
    "kube-controller-manager",
    "kube-proxy",
    "kube-scheduler",
    "kubelet",
];

/// These act only on test clusters or on the machine, and the scenarios of `test_clusters` run them.
pub const OF_TEST_CLUSTERS: &[&str] = &[
    "cluster list",
    "node disconnect",
    "node exec",
    "node kill",
    "node start",
    "node stop",
    "template create",
    "template delete",
    "template export",
    "template import",
    "template list",
];

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Needs {
    Nothing,
    Api,
    RootOnServer,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Effect {
    Reads,
    /// It has `-o json`.
    Lists,
    /// It changes something, but nothing is lost by that.
    Changes,
    /// It deletes or replaces, so it has `--dry-run` and `--yes`.
    Plans,
}

/// What a command does to the pods of the project `shop`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pods {
    Stay,
    /// It starts or replaces them, and so must end with the verdict on the project.
    AreChecked,
    /// The user has asked for their end.
    Stop,
    /// It starts or stops the whole cluster, which cannot be asked both before and after it.
    FollowTheCluster,
}

pub struct Row {
    pub pods: Pods,
    pub needs: Needs,
    pub effect: Effect,
    pub command: &'static str,
    /// A shell expands them.
    pub arguments: &'static str,
    pub prints: &'static str,
    /// A shell line that makes what the command acts on.
    pub before: Option<&'static str>,
    /// A shell line that succeeds once the command has had its effect.
    pub then: Option<&'static str>,
    /// Why the command fails even with all that it needs.
    fails: Option<&'static str>,
    /// Its refusal for a cluster on another machine.
    from_afar: &'static str,
}

fn row(
    needs: Needs,
    effect: Effect,
    command: &'static str,
    arguments: &'static str,
    prints: &'static str,
) -> Row {
    let from_afar = "only on a machine of the cluster";
    Row {
        pods: Pods::Stay,
        needs,
        effect,
        command,
        arguments,
        prints,
        before: None,
        then: None,
        fails: None,
        from_afar,
    }
}

impl Row {
    fn pods(self, pods: Pods) -> Row {
        Row { pods, ..self }
    }

    fn before(self, line: &'static str) -> Row {
        Row { before: Some(line), ..self }
    }

    fn then(self, line: &'static str) -> Row {
        Row { then: Some(line), ..self }
    }

    fn fails(self, reason: &'static str) -> Row {
        Row { fails: Some(reason), ..self }
    }

    fn without_kubeconfig_flag(self) -> Row {
        Row { from_afar: "-kubeconfig", ..self }
    }

    /// Words of the expected error.
    pub fn refusal(&self, kind: Kind, user: User) -> Option<&'static str> {
        match (self.needs, kind, user) {
            (RootOnServer, Kind::Remote, _) => Some(self.from_afar),
            (RootOnServer, _, User::Ordinary) => Some("sudo"),
            _ => self.fails,
        }
    }
}

pub fn all(kind: Kind) -> Vec<Row> {
    [inspection(kind), applications(kind), copies(), deletions(), credentials(kind), life_cycle(kind)]
        .into_iter()
        .flatten()
        .collect()
}

/// For a command that does not follow the current context of `~/.kube/config`.
fn api_if_selected(kind: Kind) -> Needs {
    if matches!(kind, Kind::Named | Kind::Remote) { Api } else { RootOnServer }
}

fn inspection(kind: Kind) -> Vec<Row> {
    vec![
        row(Nothing, Reads, "version", "", "Kubernetes"),
        row(Nothing, Reads, "completions", "fish", "complete -c isopod"),
        row(Nothing, Changes, "envtest", "--bin-dir assets", "assets"),
        row(Api, Lists, "status", "", "node-1"),
        row(Api, Lists, "why", "node/node-1", "node-1"),
        row(Api, Reads, "notify test", "", "").fails("notifications are off"),
        row(Api, Reads, "logs", "", ":6443"),
        row(api_if_selected(kind), Reads, "kubectl", "get nodes", "node-1"),
        row(
            Api,
            Reads,
            "console",
            "--no-browser >link & until grep http link; do kill -0 $! || exit; sleep 0.1; done; kill $!",
            "127.0.0.1",
        ),
        row(Api, Lists, "console login", "phone", "").fails("the console is not published"),
        row(Api, Changes, "private-ca", "", "BEGIN CERTIFICATE").before(
            "$KUBECTL annotate --overwrite ingressclass --all ingress.isopod.local/private-domains=lan",
        ),
        row(Api, Plans, "console publish", "console.lan", "answers at https://console.lan")
            .before("isopod private-ca $SELECTOR --widen lan"),
        row(Api, Lists, "console logins", "", "phone").before("isopod console login $SELECTOR phone"),
        row(Api, Changes, "console revoke", "phone", "phone"),
        row(Api, Plans, "console withdraw", "", "withdrawn"),
        row(RootOnServer, Changes, "log-level", "--reset", "info"),
        row(
            if kind == Kind::Remote { RootOnServer } else { Api },
            Reads,
            "report",
            "report.tar.gz",
            "report.tar.gz",
        ),
        row(RootOnServer, Reads, "config check", "", "valid").without_kubeconfig_flag(),
        row(RootOnServer, Reads, "ctr", "images list", "pause").without_kubeconfig_flag(),
        row(RootOnServer, Reads, "crictl", "pods", "containerd.sock").without_kubeconfig_flag(),
    ]
}

fn applications(kind: Kind) -> Vec<Row> {
    let moving = row(Api, Plans, "volume move", "-n shop a b --to node-2", "node-2").pods(Pods::AreChecked);
    vec![
        row(Api, Plans, "images import", "../busybox.tar", "busybox:1"),
        row(Api, Plans, "images load", "isopod.local/examples/busybox:1 --tag spare:1", "spare:1"),
        row(Api, Lists, "images list", "", "spare:1"),
        row(Api, Plans, "images delete", "spare:1", "spare:1")
            .then("! isopod images list $SELECTOR | grep spare"),
        row(Api, Reads, "compose convert", "", "StatefulSet"),
        row(Api, Plans, "compose up", "--node node-1 --wait-timeout 2m", "web: created")
            .pods(Pods::AreChecked),
        row(Api, Lists, "compose ps", "", "running"),
        row(Api, Reads, "compose logs", "", "hello"),
        row(Api, Reads, "compose exec", "web cat /a/file", "hello"),
        row(Api, Lists, "compose ls", "", "shop"),
        row(Api, Lists, "compose images", "", "busybox"),
        row(Api, Reads, "compose config", "--services", "web"),
        row(Api, Reads, "compose version", "--short", "2.40.0"),
        row(Api, Reads, "compose port", "web 80", "").fails("does not publish 80/tcp"),
        row(RootOnServer, Reads, "compose cp", "web:/a/file -", "hello"),
        row(RootOnServer, Changes, "compose pull", "--policy missing", "skipped"),
        row(RootOnServer, Changes, "compose build", "", ""),
        row(RootOnServer, Changes, "compose kill", "-s CONT", "web: sent SIGCONT"),
        row(Api, Changes, "compose run", "--rm --entrypoint= web cat /a/file", "hello"),
        row(Api, Plans, "compose rm", "", "keeping the volume a"),
        row(Api, Changes, "compose stop", "", "web: stopped").pods(Pods::Stop),
        row(Api, Changes, "compose restart", "", "web: started").pods(Pods::AreChecked),
        row(Api, Changes, "compose start", "", "web: unchanged"),
        row(Api, Reads, "policy explain", "-n shop web-0", "on node node-1"),
        row(Api, Lists, "applications", "", "shop"),
        row(Api, Plans, "update", "shop", "Nothing to do"),
        row(Api, Plans, "upgrade", "absent.deb", "").fails("absent.deb: No such file"),
        row(Api, Lists, "volume list", "", "shop"),
        if kind == Kind::Nodes { moving } else { moving.fails("no node node-2") },
        row(api_if_selected(kind), Plans, "server delete", "absent", "").fails("absent"),
        row(Api, Changes, "enable-helm-charts", "", "HelmChart")
            .then("$KUBECTL get crd helmcharts.helm.cattle.io"),
    ]
}

const SNAPSHOT: &str = "$(isopod snapshot list $SELECTOR | grep -o 'on-demand[^ ]*' | tail -n 1)";

fn copies() -> Vec<Row> {
    vec![
        row(Api, Changes, "snapshot create", "", "on-demand"),
        row(Api, Lists, "snapshot list", "", "on-demand"),
        row(RootOnServer, Reads, "snapshot verify", SNAPSHOT, "revision"),
        row(RootOnServer, Plans, "snapshot prune", "on-demand --etcd-snapshot-retention 1", "deleted"),
        row(RootOnServer, Plans, "snapshot delete", SNAPSHOT, "deleted")
            .before("isopod snapshot create $SELECTOR"),
        row(Api, Changes, "backup create", "", "shop/a"),
        row(Api, Lists, "backup list", "latest", "shop"),
        row(RootOnServer, Reads, "backup verify", "", "is intact"),
        row(RootOnServer, Plans, "backup restore", "latest -n shop --claim a --to-dir restored", "restored")
            .then("grep -r hello restored"),
        row(RootOnServer, Plans, "backup restore", "latest shop --overwrite", "restored")
            .before("isopod compose exec $SELECTOR web touch /a/later")
            .pods(Pods::AreChecked),
        row(RootOnServer, Plans, "backup abandon", "change-0", "").fails("no unfinished restore is called"),
        row(
            RootOnServer,
            Plans,
            "backup delete",
            "$(isopod backup list $SELECTOR | awk 'NR == 2 { print $1 }')",
            "deleted",
        ),
    ]
}

fn deletions() -> Vec<Row> {
    let trashed = "$(isopod trash list $SELECTOR | grep -o 'pvc-[^ ]*' | head -n 1)";
    vec![
        row(Api, Plans, "undo", "configmap/menu", "menu")
            .before("$KUBECTL create configmap menu; $KUBECTL delete configmap menu")
            .then("$KUBECTL get configmap menu"),
        row(Api, Plans, "undo", "shop", "Done.")
            .before("isopod compose down $SELECTOR --yes")
            .pods(Pods::AreChecked),
        row(Api, Lists, "history", "configmap/menu", "menu"),
        row(Api, Plans, "compose down", "--volumes", "removing the volume a")
            .pods(Pods::Stop)
            .then("! $KUBECTL get pv | grep shop"),
        row(Api, Lists, "trash list", "", "shop"),
        row(Api, Plans, "trash restore", trashed, "restored"),
        row(Api, Plans, "trash restore", "absent", "").fails("no volume absent"),
        row(Api, Plans, "trash delete", "absent", "").fails("no volume absent"),
        row(Api, Plans, "trash delete", "", "erased").then("! isopod trash list $SELECTOR | grep shop"),
    ]
}

fn credentials(kind: Kind) -> Vec<Row> {
    let export = row(RootOnServer, Reads, "kubeconfig export", "", "client-key-data");
    vec![
        row(Api, Changes, "token create", "abcdef.0123456789abcdef --ttl 1.5h", "abcdef"),
        row(Api, Lists, "token list", "", "abcdef"),
        row(Api, Plans, "token delete", "abcdef", "deleted").then("! $KUBECTL get secrets -A | grep abcdef"),
        row(RootOnServer, Plans, "token rotate", "", "replaced"),
        row(RootOnServer, Reads, "kubeconfig", "", "client-key-data"),
        if kind == Kind::Nodes { export.fails("--publish") } else { export },
        row(Nothing, Changes, "kubeconfig merge", "../kubeconfig", "isopod-"),
        row(RootOnServer, Changes, "kubeconfig create", "alice --role view --ttl 1w", "client-key-data"),
        row(RootOnServer, Lists, "kubeconfig list", "", "alice"),
        row(RootOnServer, Plans, "kubeconfig revoke", "alice", "alice"),
        row(RootOnServer, Plans, "secrets-encrypt enable", "", "encrypted"),
        row(RootOnServer, Plans, "secrets-encrypt rotate-keys", "", "encrypted"),
        row(RootOnServer, Lists, "secrets-encrypt status", "", "key"),
        row(RootOnServer, Lists, "certificates check", "", "kubelet"),
        row(RootOnServer, Plans, "certificates rotate", "", "reissued"),
        row(RootOnServer, Plans, "certificates revoke", "--admin", "revoked").then("! $KUBECTL get nodes"),
    ]
}

/// Other scenarios have the further servers and the k3s cluster with which the first two succeed.
fn life_cycle(kind: Kind) -> Vec<Row> {
    let adoption = row(Api, Plans, "adopt", "--revert", "").without_kubeconfig_flag();
    vec![
        row(RootOnServer, Plans, "server rejoin", "", "").fails("multi-server").without_kubeconfig_flag(),
        if kind == Kind::Named {
            adoption.fails("--name")
        } else {
            Row { needs: RootOnServer, ..adoption }.fails("nothing to undo")
        },
        row(RootOnServer, Plans, "down", "--force", "the cluster is down").pods(Pods::FollowTheCluster),
        row(
            RootOnServer,
            Plans,
            "snapshot restore",
            "--force $(isopod snapshot list $SELECTOR | grep -om 1 'on-demand[^ ]*')",
            "restored",
        ),
        row(RootOnServer, Changes, "up", "", "node-1 is Ready")
            .pods(Pods::FollowTheCluster)
            .without_kubeconfig_flag(),
        row(RootOnServer, Plans, "down", "--purge --force", "deleted the volume")
            .pods(Pods::FollowTheCluster)
            .then("! find $DATA -name ca.key | grep ."),
    ]
}
