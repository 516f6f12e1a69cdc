//! PostgreSQL and SQLite under write load go through the runbooks of docs/guides/recovery.md that concern volumes.

use std::process::Command;

use crate::cluster::{Cluster, until};
use crate::machine::{output, try_output};
use crate::recovery::{Machines, commands};
use crate::snapshots::Service;

/// With TLS, because without it restic signs uploads in chunks, which this release of Swift refuses.
const S3: &str = "--backup-repository s3://backups/cluster --backup-password-file password --backup-env-file ../s3.env \
                  --backup-ca-file s3/tls.crt";
const S3_VARIABLES: &str = "AWS_ACCESS_KEY_ID=test:user\nAWS_SECRET_ACCESS_KEY=the-secret-key\nAWS_ENDPOINT_URL=https://127.0.0.1:9443\n";
const DESTROY: &str = "env -u ISOPOD_NODE_NAME isopod down --purge --force --yes && rm -rf data";
/// Starts the repository anew with a key that restic derives at once. A usual key costs each of its runs half a second.
const USE_CHEAP_KEY: &str = concat!(
    "echo secret >password; find $REPOSITORY -type f -delete; tar -xf '",
    env!("CARGO_MANIFEST_DIR"),
    "/../tools/backup/released/repository.tar' -C $REPOSITORY/.. repository/config repository/keys"
);

/// The machines of the runbooks, with nodes.
struct Nodes<'a> {
    cluster: &'a Cluster,
    machines: Machines,
}

/// A database's row count and last row.
#[derive(Debug)]
struct Committed {
    rows: u64,
    last: String,
}

impl Nodes<'_> {
    fn shell(&self, name: &str, line: &str) -> Command {
        let mut shell = self.machines.shell(name, line);
        shell.env_remove("ISOPOD_DISABLE_AGENT");
        shell.env("ISOPOD_CGROUP_ROOT", format!("{}/backups-{name}", self.cluster.cgroup_root));
        shell.env("REPOSITORY", self.machines.directory.join("repository"));
        shell.env("IMAGES", self.cluster.image(""));
        shell
    }

    fn run(&self, name: &str, line: &str) -> String {
        output(&mut self.shell(name, line))
    }

    fn eventually(&self, name: &str, line: &str) -> String {
        until(line, || try_output(&mut self.shell(name, line)).ok()).trim().to_owned()
    }

    fn assert_refused(&self, name: &str, line: &str, reason: &str) {
        let why = try_output(&mut self.shell(name, line)).expect_err(line);
        assert!(why.contains(reason), "{why}");
    }

    fn follow(&self, heading: &str) {
        for (name, line) in commands(heading) {
            self.run(name, line);
        }
    }

    fn query(&self, name: &str, namespace: &str, sql: [&str; 2]) -> [String; 2] {
        let clients = [
            "postgres-0 -c postgres -- psql -At -h /tmp -p 27017 -U postgres -c",
            "sqlite -- sqlite3 -cmd '.timeout 10000' /data/db",
        ];
        [0, 1].map(|at| {
            self.eventually(
                name,
                &format!("kubectl -n {namespace} exec {} '{}' | grep .", clients[at], sql[at]),
            )
        })
    }

    fn assert_album(&self, name: &str) {
        let files = self.eventually(name, "kubectl exec album -- sh -c 'cat /album/*/* /album/*.jpg; true'");
        assert_eq!(files, "cat\ndog");
    }

    fn committed(&self) -> [Committed; 2] {
        self.query("a", "shop", ["select n, text from rows where n > 20 order by n desc limit 1"; 2]).map(
            |row| {
                let (rows, last) = row.split_once('|').expect("two columns");
                Committed { rows: rows.parse().expect("a number"), last: last.to_owned() }
            },
        )
    }

    /// The rows are random, so a database that started empty fails however much it has written since.
    fn assert_served(&self, name: &str, namespace: &str, committed: &[Committed; 2]) {
        let sql = committed.each_ref().map(|Committed { rows, .. }| {
            format!(
                "select count(text), (select text from rows where n = {rows}) from rows where n <= {rows}"
            )
        });
        let expected = committed.each_ref().map(|Committed { rows, last }| format!("{rows}|{last}"));
        assert_eq!(self.query(name, namespace, [&sql[0], &sql[1]]), expected);
        assert_eq!(self.query(name, namespace, ["select 1", "pragma integrity_check"]), ["1", "ok"]);
    }
}

impl Drop for Nodes<'_> {
    fn drop(&mut self) {
        for name in ["b", "a", "d"] {
            if std::thread::panicking() {
                let state = "tail -n 20 data/isopod.log agent.log || :; kubectl --request-timeout 5s get pods,pvc,pv,events -A || :";
                println!("--- {name}\n{}", try_output(&mut self.shell(name, state)).unwrap_or_default());
            }
            let _ = try_output(&mut self.shell(name, DESTROY));
        }
    }
}

pub fn build_image() {
    testkit::example_images::build_sqlite(&crate::sandbox::images()).expect("build the image of SQLite");
}

/// The core of [`databases_outlive_all_their_machines`], which is too long to run for every change.
pub fn restore_files_in_place_and_databases_as_a_copy(cluster: &Cluster) {
    assert!(prerequisites::program("restic"));
    let m = Nodes { cluster, machines: Machines::new(cluster, "backups") };
    start_databases(&m);

    let committed = m.committed();
    m.run("a", "isopod backup create");

    bring_back_earlier_files(&m);
    m.follow("Files are lost or damaged");
    m.assert_served("a", "shop-copy", &committed);
}

pub fn databases_outlive_all_their_machines(cluster: &Cluster) {
    assert!(prerequisites::program("restic"));
    let m = Nodes { cluster, machines: Machines::new(cluster, "backups") };
    let _s3 = Service::start(&m.machines);
    std::fs::write(m.machines.directory.join("s3.env"), S3_VARIABLES).expect("write the keys");
    start_databases(&m);

    let committed = m.committed();
    for flags in [S3, ""] {
        let printed = m.run("a", &format!("isopod backup create {flags}"));
        println!("{printed}");
        assert_eq!(printed.matches("frozen for").count(), 3);
    }
    assert_eq!(m.run("a", "kubectl -n shop exec sqlite -- cat /data/hooks"), "pre\npost\n");
    let stock =
        "export RESTIC_REPOSITORY=$REPOSITORY RESTIC_PASSWORD_FILE=password; restic -q check --read-data
        restic -q restore latest --tag claim=shop/notes --target out; cat out/shop_notes_*/hooks";
    assert!(m.run("a", stock).ends_with("pre\n"));

    bring_back_earlier_files(&m);
    mend_the_running_cluster(&m, &committed);

    m.run("a", &format!("{DESTROY}; rm -r album"));
    let wrong = "echo wrong >password; isopod backup restore latest --backup-repository $REPOSITORY --backup-password-file password";
    m.assert_refused("d", wrong, "wrong password");
    m.run("d", "test ! -e data; cp ../a/password .");
    m.follow("All machines are lost");
    m.assert_served("d", "shop", &committed);
    m.assert_album("d");
    assert_eq!(m.run("d", "kubectl -n shop exec sqlite -- cat /data/hooks"), "pre\nrestored\n");
    m.run(
        "d",
        &format!("test -e data/manifests/kept.yaml; grep -q backup-keep-daily data/up.yaml; {DESTROY}"),
    );

    // The S3 service is reached only at the address that the lost server had.
    let without_permission = format!(
        "rm -r album/*; mkdir album/lost+found; ISOPOD_NODE_NAME=e isopod backup restore latest --host-paths=/elsewhere {S3}"
    );
    m.assert_refused("a", &without_permission, "is written only with --host-paths");
    m.assert_served("a", "shop", &committed);
    m.eventually("a", "kubectl get events | grep 'its pods wait for them'");
    m.run("a", "ISOPOD_NODE_NAME=e isopod backup restore latest --host-paths");
    m.assert_album("a");
}

/// Its pod takes five seconds to stop, because `sleep` ignores the signal.
const NOTES: &str = "
{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: notes},
 spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}
---
{apiVersion: apps/v1, kind: Deployment, metadata: {name: notes}, spec: {selector: {matchLabels: {app: notes}}, template: {
  metadata: {labels: {app: notes}},
  spec: {terminationGracePeriodSeconds: 5, volumes: [{name: data, persistentVolumeClaim: {claimName: notes}}], containers: [
    {name: app, image: 'isopod.local/tests/sqlite:1', command: [sleep, '9999'], volumeMounts: [{name: data, mountPath: /data}]}]}}}}";

pub fn restores_are_taken_back(cluster: &Cluster) {
    assert!(prerequisites::program("restic"));
    let m = Nodes { cluster, machines: Machines::new(cluster, "backups") };
    m.follow("Turning backups on");
    m.run("a", USE_CHEAP_KEY);
    m.run("a", "isopod images import $IMAGES/sqlite.tar; isopod backup create");
    m.eventually("a", &format!("kubectl apply -f - <<'END'{NOTES}\nEND"));

    let files = || m.eventually("a", "kubectl exec deploy/notes -- sh -c 'cat /data/*'");
    m.eventually("a", "kubectl exec deploy/notes -- sh -c 'echo old >/data/a'");
    m.run("a", "isopod backup create notes; cd data/volumes/pvc-*_notes; echo new >a; echo added >b");

    // Only the application's own backup has the claim, and the backup of the replaced files is never the latest.
    let restore = "isopod backup restore latest -n default --claim notes --yes";
    m.run("a", &format!("{restore}; {restore}"));
    assert_eq!(files(), "old");
    m.run("a", "isopod backup list | grep 'before a restore of default/notes' && ! ls -d data/volumes/pvc-replaced-*");

    let first = m.run("a", "isopod trash list | grep -o 'replaced-[0-9a-f]*' | head -n 1");
    m.run("a", &format!("isopod trash restore {} --yes", first.trim()));
    assert_eq!(files(), "new\nadded");

    a_restore_that_has_changed_nothing_is_cancelled(&m, restore);
    assert_eq!(files(), "new\nadded");

    let read_only = format!("unshare --mount sh -ec 'mount --bind -o ro $REPOSITORY $REPOSITORY; {restore}'");
    assert!(m.run("a", &read_only).contains("the repository cannot take the present files"));
    assert_eq!(files(), "old");
    m.run("a", "isopod trash list | grep 'never *pvc-replaced-'");

    // A repeated undo does not redo the restore.
    m.run("a", "isopod undo notes --yes; isopod undo notes --yes");
    assert_eq!(files(), "new\nadded");

    an_interrupted_restore_without_a_backup_is_taken_back(&m, &read_only);
    assert_eq!(files(), "new\nadded");

    a_killed_copy_is_unfinished_until_it_is_abandoned_or_repeated(&m);
}

/// Kills the restore that calls it, once that is changing files.
const DEADLY_RESTIC: &str = r#"#!/bin/sh
kubectl -n kube-system get configmap isopod-journal -o json | grep 'hasChanged\\":true.*isFinished\\":false' >&2 &&
  exec kill -KILL $PPID
PATH=${PATH#*:} exec restic "$@"
"#;

fn an_interrupted_restore_without_a_backup_is_taken_back(m: &Nodes<'_>, restore: &str) {
    m.run(
        "a",
        &format!("mkdir deadly; cat >deadly/restic <<'END'\n{DEADLY_RESTIC}END\nchmod +x deadly/restic"),
    );
    m.run("a", &format!("! PATH=$PWD/deadly:$PATH {restore}"));

    m.assert_refused("a", "isopod status --check", " --change change-");
    m.run("a", "isopod undo notes --yes");
    m.run("a", "! kubectl -n kube-system get configmap isopod-journal -o yaml | grep '\"isFinished\":false'");
}

fn a_killed_copy_is_unfinished_until_it_is_abandoned_or_repeated(m: &Nodes<'_>) {
    // The copy has no step of the executor, so only its open entry shows that it has begun.
    m.run("a", r#"sed -i 's/isFinished\(.*\)false/isOpen\1true/' deadly/restic; isopod backup create"#);
    let copy = "isopod backup restore latest -n default --into copy --yes";
    let kill = format!("! PATH=$PWD/deadly:$PATH {copy}");

    m.run("a", &kill);
    let abandon =
        m.eventually("a", "isopod status --check 2>&1 | grep -om1 'isopod backup abandon [a-z0-9-]*'");
    m.run("a", &format!("{abandon} --yes"));
    m.eventually("a", "isopod status --check");

    m.run("a", &kill);
    m.run("a", copy);
    m.eventually("a", "isopod status --check");
    assert_eq!(m.run("a", "kubectl -n copy exec deploy/notes -- cat /data/a"), "new\n");
}

fn a_restore_that_has_changed_nothing_is_cancelled(m: &Nodes<'_>, restore: &str) {
    m.run("a", &format!("{restore} >restore.log 2>&1 & echo $! >restore.pid"));
    m.eventually("a", "grep 'stopping the pod' restore.log");
    m.run("a", "kill -KILL $(cat restore.pid)");

    m.eventually(
        "a",
        "! kubectl -n kube-system get configmap isopod-journal -o yaml | grep '\"isFinished\":false'",
    );
    m.run("a", "kubectl rollout status deploy/notes --timeout 90s");
}

fn bring_back_earlier_files(m: &Nodes<'_>) {
    let restore = "isopod backup restore latest -n default --claim album";
    m.run(
        "a",
        "isopod status | grep 'last read back intact'; echo scribble | tee album/2024/a.jpg >album/c.jpg",
    );
    assert!(
        m.run("a", &format!("{restore} --path 2024/a.jpg --to-dir one; grep -r . one"))
            .ends_with("\none/2024/a.jpg:cat\n")
    );
    m.run("a", &format!("echo mine >one/2024/a.jpg; {restore} --path 2024/a.jpg --to-dir one --yes"));
    assert_eq!(m.run("a", "cat one/2024/a.jpg one/.isopod-replaced/*/files/2024/a.jpg"), "cat\nmine\n");

    m.assert_refused("a", &format!("{restore} --host-paths </dev/null"), "pass --yes");
    let restored = m.run("a", &format!("test -e album/c.jpg; {restore} --host-paths --yes"));
    m.assert_album("a");

    let bring_back = |said: &str| {
        let (_, command) = said.lines().find_map(|line| line.split_once("To restore them, run: ")).unwrap();
        m.run("a", &format!("{command} --yes"))
    };
    let regretted = bring_back(&restored);
    assert_eq!(m.run("a", "cat album/2024/a.jpg album/c.jpg"), "scribble\nscribble\n");
    bring_back(&regretted);
    m.assert_album("a");
}

/// PostgreSQL runs on the agent `b`, and SQLite on the server `a`.
fn start_databases(m: &Nodes<'_>) {
    m.run("a", "mkdir -p data/manifests; echo '{apiVersion: v1, kind: Namespace, metadata: {name: kept}}' >data/manifests/kept.yaml");
    m.run("a", "mkdir -p album/2024; echo cat >album/2024/a.jpg; echo dog >album/b.jpg");
    m.follow("Turning backups on");
    m.run("a", USE_CHEAP_KEY);
    m.run("a", "echo 'backup-keep-daily: 9' >>data/up.yaml");
    m.run("b", "setsid isopod agent --server https://$A:6443 --token-file ../a/data/token >agent.log 2>&1 </dev/null &");
    m.eventually("a", "kubectl get node b | grep -w Ready");

    // The first image reaches both nodes. Restores have to take the second from the agent to another machine.
    m.run("a", "isopod images import $IMAGES/sqlite.tar");
    m.run("b", "isopod images import $IMAGES/postgres.tar");
    m.run("a", "kubectl label node a not-for=postgres; kubectl label node b not-for=sqlite");
    m.eventually(
        "a",
        concat!(
            "sed s,ALBUM,$PWD/album, '",
            env!("CARGO_MANIFEST_DIR"),
            "/tests/system/backups.yaml' | kubectl apply -f -"
        ),
    );
    m.assert_album("a");
    m.committed();
    assert!(
        m.run("a", "kubectl label node a b not-for-; isopod status")
            .contains("3 volumes without a current backup")
    );
}

/// It lacks the lost agent's volumes and the album's disk, so later restores of `latest` must take earlier copies.
fn make_a_partial_backup(m: &Nodes<'_>) {
    let settings = r#"compose.isopod.io/settings='{"node":"a","files":["'$PWD/password'"]}'"#;
    m.run(
        "a",
        &format!("kubectl annotate namespace default {settings} isopod.io/backup-include=$PWD/password"),
    );
    m.run("a", "mv album unmounted; mkdir album");

    let why = try_output(&mut m.shell("a", "isopod backup create")).expect_err("a partial backup");
    for reason in ["is partial", "album: an empty directory has replaced it", "password: only an annotation"]
    {
        assert!(why.contains(reason), "{why}");
    }
    m.run("a", "mv -T unmounted album");
}

fn mend_the_running_cluster(m: &Nodes<'_>, backed_up: &[Committed; 2]) {
    m.follow("Files are lost or damaged");
    m.assert_served("a", "shop-copy", backed_up);
    assert_eq!(m.run("a", "kubectl -n shop-copy exec sqlite -- cat /data/hooks"), "pre\nrestored\n");

    let before_deletion = m.committed();
    m.run("a", "kubectl delete namespace shop shop-copy");
    m.follow("Something was deleted by mistake");
    m.assert_served("a", "shop", &before_deletion);

    let before_move = m.committed();
    m.run("a", "isopod volume move -n shop notes --to b");
    m.assert_served("a", "shop", &before_move);
    m.eventually("a", "isopod trash list | grep shop/notes");

    m.run("b", DESTROY);
    make_a_partial_backup(m);
    m.assert_refused("a", "isopod why >&2", "The latest backup lacks");
    m.run("a", "kubectl get --raw /metrics | grep -x 'isopod_backup_failed 1'");
    m.follow("A node is lost with its volumes");
    m.assert_served("a", "shop", backed_up);
}
