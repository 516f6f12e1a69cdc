//! A user without root manages the server `a` and the agent `b` from the laptop `c`, as in docs/guides/commands.md.

use std::process::Command;

use serde_json::Value;

use crate::cluster::{Cluster, until};
use crate::machine::{output, try_output};
use crate::recovery::Machines;

/// In the sandbox's own `/run`, because an ordinary user may be unable to enter the directory of the build.
const HOME: &str = "/run/laptop";
const AUDIT_POLICY: &str = "{apiVersion: audit.k8s.io/v1, kind: Policy, omitStages: [RequestReceived],
    rules: [{level: Metadata, nonResourceURLs: [/isopod/v1/admin/*]}]}";
const APPLICATION: &str = "---
{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: notes},
 spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}}
---
{apiVersion: v1, kind: Pod, metadata: {name: notes}, spec: {terminationGracePeriodSeconds: 1,
 containers: [{name: main, image: 'isopod.local/examples/busybox:1', command: [sleep, '9999'],
   volumeMounts: [{name: data, mountPath: /data}]}],
 volumes: [{name: data, persistentVolumeClaim: {claimName: notes}}]}}";

struct Site<'a> {
    cluster: &'a Cluster,
    machines: Machines,
}

impl Site<'_> {
    fn as_root(&self, name: &str, line: &str) -> Command {
        let mut shell = self.machines.shell(name, line);
        shell.env_remove("ISOPOD_DISABLE_AGENT");
        shell.env("ISOPOD_CGROUP_ROOT", format!("{}/remote-{name}", self.cluster.cgroup_root));
        shell
    }

    fn on_server(&self, line: &str) -> String {
        output(&mut self.as_root("a", line))
    }

    fn try_on_laptop(&self, line: &str) -> Result<String, String> {
        let mut shell = self.machines.machines[2].command("setpriv");
        shell.args(["--reuid=65534", "--regid=65534", "--clear-groups", "bash", "-euc", line]);
        shell.env_clear().env("HOME", HOME).env("PATH", format!("{HOME}:/usr/bin:/bin")).current_dir(HOME);
        try_output(&mut shell)
    }

    fn on_laptop(&self, line: &str) -> String {
        let printed = self.try_on_laptop(line).unwrap_or_else(|why| panic!("{why}"));
        println!("$ {line}\n{printed}");
        printed
    }

    fn json(&self, command: &str) -> Value {
        serde_json::from_str(&self.on_laptop(&format!("isopod {command} -o json"))).expect("JSON")
    }

    fn count(&self, listing: &str) -> usize {
        self.json(listing)["items"].as_array().expect("a list").len()
    }

    fn assert_refused(&self, command: &str, reason: &str) {
        let why = self.try_on_laptop(&format!("isopod {command}")).expect_err(command);
        assert!(why.contains(reason), "{why}");
    }

    fn eventually(&self, line: &str) -> String {
        until(line, || try_output(&mut self.as_root("a", line)).ok())
    }
}

impl Drop for Site<'_> {
    fn drop(&mut self) {
        for name in ["b", "a"] {
            if std::thread::panicking() {
                let log = try_output(&mut self.as_root(name, "tail -n 30 data/isopod.log agent.log || :"));
                println!("--- {name}\n{}", log.unwrap_or_default());
            }
            let _ = try_output(
                &mut self.as_root(name, "env -u ISOPOD_NODE_NAME isopod down --purge --force --yes"),
            );
        }
    }
}

pub fn a_laptop_manages_the_cluster_without_root(cluster: &Cluster) {
    assert!(prerequisites::program("restic"));
    let site = Site { cluster, machines: Machines::new(cluster, "remote") };

    start(&site);
    get_a_kubeconfig(&site);
    others_are_refused(&site);
    save_and_list(&site);
    a_pod_returns_after_an_interrupted_move(&site);
    move_and_erase_a_volume(&site);
    read_the_status(&site);
    requests_are_in_the_audit_log(&site);
    only_the_server_works_without_the_api(&site);
}

fn start(site: &Site<'_>) {
    let home = site.machines.directory.join("a");
    std::fs::write(home.join("policy"), AUDIT_POLICY).expect("write the policy");
    std::fs::write(home.join("application"), APPLICATION).expect("write the manifest");

    site.on_server(
        "echo secret >password; isopod up --audit-policy-file $PWD/policy --audit-log-path $PWD/audit.log \
         --backup-repository $PWD/repository --backup-password-file $PWD/password --backup-schedule-cron none",
    );
    site.on_server(&format!("isopod images import '{}'", site.cluster.image("busybox.tar").display()));
    site.eventually("kubectl apply -f application");
    site.eventually("kubectl exec notes -- sh -c 'echo kept >/data/note'");

    let join = "setsid isopod agent --server https://$A:6443 --token-file ../a/data/token >agent.log 2>&1 </dev/null &";
    output(&mut site.as_root("b", join));
    site.eventually("kubectl get node b | grep -w Ready");
}

fn get_a_kubeconfig(site: &Site<'_>) {
    site.machines.assert_refused(
        "a",
        "isopod kubeconfig export --address other.example",
        "--tls-san other.example",
    );
    site.on_server(&format!(
        "mkdir {HOME}; cd {HOME}
        isopod kubeconfig >loopback
        isopod kubeconfig export >exported
        isopod kubeconfig create ada --role cluster-admin --context-name ada >ada
        isopod kubeconfig create ed --role edit --context-name editor >editor
        kubectl --kubeconfig exported config view --raw | sed 's/^  user:$/&\\n    as: system:node:b\\n    as-groups: [system:nodes]/' >node
        chown -R 65534 .; touch isopod; mount --bind \"$(command -v isopod)\" isopod"
    ));

    site.assert_refused("kubeconfig merge loopback", "nothing was merged");
    assert!(site.on_laptop("isopod kubeconfig merge - <exported").contains("the context isopod-a-"));
    site.on_laptop("isopod kubeconfig merge ada; isopod kubeconfig merge editor");
}

fn others_are_refused(site: &Site<'_>) {
    for identity in ["--context editor", "--kubeconfig node"] {
        for command in [
            "status",
            "logs",
            "backup create",
            "backup list",
            "snapshot save",
            "snapshot list",
            "volume list",
            "volume move notes --to b",
            "trash list",
        ] {
            site.assert_refused(&format!("{command} {identity}"), "forbidden");
        }
    }

    site.assert_refused("backup create --backup-repository /run/laptop/other", "works only on a server");
    site.assert_refused(
        "snapshot save --context ada --etcd-snapshot-dir /run/laptop/other",
        "works only on a server",
    );
    site.assert_refused("snapshot prune", "works only on a server");
    site.assert_refused("logs >/dev/full", "could not be written");
    site.assert_refused("snapshot save ../other", "not a valid snapshot name");
    assert_eq!(site.count("snapshot list"), 0);
}

fn save_and_list(site: &Site<'_>) {
    site.on_laptop("isopod snapshot save kept");
    assert!(site.on_laptop("isopod snapshot list").contains("/kept-a-"));
    assert_eq!(site.json("snapshot list")["server"], "a");

    // The laptop hangs up as soon as the server has named itself.
    site.on_laptop(
        "mkfifo pipe; isopod backup create --context ada 2>pipe & grep -qx 'server: a' pipe; kill -9 $!
        timeout 200 isopod logs --follow >pipe &
        sed -n '/command has/{/started/d; /backup.create/{p;q}}' pipe >outcome
        kill $! || :; grep succeeded outcome",
    );
    assert_eq!(site.count("backup list"), 1);
    assert!(site.on_laptop("isopod backup list latest").contains("default/notes"));
    site.assert_refused("backup list no-such-backup", "server a: the command failed");
}

fn a_pod_returns_after_an_interrupted_move(site: &Site<'_>) {
    // The finalizer keeps the move waiting for the pod's end.
    site.on_server(
        r#"kubectl patch pod notes --type merge -p '{"metadata": {"finalizers": ["example.com/hold"]}}'
        isopod volume move notes --to b >move.log 2>&1 &
        kubectl wait pod/notes --for 'jsonpath={.metadata.deletionTimestamp}' --timeout 120s
        kill -9 $!"#,
    );
    let release = r#"kubectl patch pod notes --type merge -p '{"metadata": {"finalizers": null}}'"#;
    site.on_server(release);

    site.eventually(
        r#"! kubectl -n kube-system get configmap isopod-journal -o json | grep 'isOpen\\":true'"#,
    );
    assert_eq!(site.eventually("kubectl exec notes -- cat /data/note"), "kept\n");
    site.on_server(release);
}

fn move_and_erase_a_volume(site: &Site<'_>) {
    assert!(site.on_laptop("isopod volume move notes --to b --dry-run").contains("Cluster: isopod-a-"));
    assert_eq!(site.count("volume list --node b"), 0);

    site.on_laptop("isopod volume move notes --to b 2>&1");
    assert_eq!(site.eventually("kubectl exec notes -- cat /data/note"), "kept\n");
    let moved = &site.json("volume list --node b")["items"][0];
    assert!(moved["claim"] == "default/notes" && moved["usedBytes"].as_u64() > Some(0), "{moved}");

    site.eventually("isopod trash list | grep default/notes");
    site.on_laptop("isopod trash delete --dry-run");
    assert_eq!(site.count("trash list"), 1);
    site.on_laptop("isopod trash delete --yes");
    assert_eq!(site.count("trash list"), 0);
}

fn read_the_status(site: &Site<'_>) {
    let status = site.json("status");
    assert!(status["server"]["name"] == "a" && status["nodes"][1]["ready"] == true, "{status}");
    assert!(site.on_laptop("isopod status --verbose").contains("a pod starts"));
    assert_eq!(site.on_laptop("isopod logs --tail 3").lines().count(), 3);
}

fn requests_are_in_the_audit_log(site: &Site<'_>) {
    let log = site.on_server("cat audit.log");
    let events: Vec<Value> = log.lines().map(|line| serde_json::from_str(line).expect("an event")).collect();

    for (user, request, code) in [
        ("ada", "backup/create", 200),
        ("ed", "backup/create", 403),
        ("isopod-admin", "volume/move?namespace=default&to=b&claim=notes", 200),
    ] {
        let is_it = |event: &Value| {
            event["user"]["username"] == user
                && event["requestURI"] == format!("/isopod/v1/admin/{request}")
                && event["responseStatus"]["code"] == code
                && event["stage"] == "ResponseComplete"
        };
        assert!(events.iter().any(is_it), "{user} {request}\n{log}");
    }
}

fn only_the_server_works_without_the_api(site: &Site<'_>) {
    std::thread::scope(|scope| {
        scope.spawn(|| site.assert_refused("logs --follow >followed", "broke off"));
        site.eventually(&format!("test -s {HOME}/followed"));
        site.machines.crash(&["a"]);
    });

    site.on_server(
        "isopod logs | grep -q backup/create; isopod backup list | grep complete
        isopod status -o json | grep '\"running\": false'
        file=$(isopod snapshot list | grep -o 'kept-a-.*'); before=$(ls data)
        isopod snapshot restore $file --force --dry-run; test \"$before\" = \"$(ls data)\"
        isopod snapshot delete $file --dry-run; isopod snapshot delete $file",
    );
}
