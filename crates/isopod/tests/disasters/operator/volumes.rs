//! A database's volume is undeleted and moved. Each command is killed at a random point, at times
//! with its server or the worker's agent, and repeated. The database's pod must then read exactly the expected files.

use std::collections::BTreeMap;
use std::time::Duration;

use rand::RngExt;
use serde_json::{Value, json};

use super::Operator;
use crate::api;
use crate::cluster::{GUEST, WORKER};
use crate::machine::Running;
use crate::waiting::{until, until_true};

/// What is known about the files of the StatefulSet `db` in the namespace `shop`.
#[derive(Default)]
pub struct Database {
    /// The name of its volume's directory.
    pub directory: String,
    /// The checksums in each directory that it has had. A snapshot can lead back to an earlier one.
    files: BTreeMap<String, String>,
}

impl Operator<'_> {
    pub(super) fn install_database(&mut self) {
        let claim = json!({"metadata": {"name": "data"},
            "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}});
        let pod = json!({"metadata": {"labels": {"app": "db"}}, "spec": {"terminationGracePeriodSeconds": 1,
            "containers": [{"name": "main", "image": "isopod.local/examples/busybox:1",
                "command": ["httpd", "-f", "-p", "8080", "-h", "/data"],
                "volumeMounts": [{"name": "data", "mountPath": "/data"}]}]}});
        let set = json!({"apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": {"name": "db"}, "spec": {
            "serviceName": "db", "selector": {"matchLabels": {"app": "db"}}, "template": pod, "volumeClaimTemplates": [claim]}});
        std::fs::write(self.cluster.directory.join("db.json"), set.to_string()).unwrap();
        std::fs::write(self.cluster.directory.join("password"), "password").unwrap();

        self.cluster.run(0, "kubectl create namespace shop");
        self.cluster.run(0, "kubectl create -n shop -f ../db.json");
        self.check_and_write(0, WORKER, "");
    }

    pub(super) fn undo(&mut self) {
        let (at, files) = self.reach_database();
        let other = self.any_sound();
        self.delete_namespace(other);

        self.kill_and_repeat(at, "undo namespace/shop --yes --kubeconfig kubeconfig", 600);
        self.check_and_write(at, WORKER, &files);
    }

    /// Ends as the retirement of a machine does, so nothing that was left on the guest can help later.
    pub(super) fn move_volume(&mut self) {
        let (at, mut files) = self.reach_database();
        let agent = self.invite_guest(at);

        for to in [GUEST, WORKER] {
            self.kill_and_repeat(
                at,
                &format!("volume move shop/data-db-0 --to {}", self.machine(to).name),
                3000,
            );
            files = self.check_and_write(at, to, &files);
        }
        let history = self.cluster.run(at, "history -n shop --kubeconfig kubeconfig");
        assert!(!history.contains("isopod undo"), "{history}");

        until_true("the deletion of the volumes that were left", || self.database_volumes(at).len() == 1);
        self.dismiss_guest(at, agent);
    }

    /// Returns the guest's agent.
    pub(super) fn invite_guest(&self, at: usize) -> Running {
        self.cluster.give_token(at, GUEST);
        let line = format!("agent --server {} --token-file token", self.machine(at).url());
        let agent = self.cluster.start(GUEST, &line);
        self.cluster.import_image(GUEST);
        self.await_node(at, GUEST);
        agent
    }

    pub(super) fn dismiss_guest(&self, at: usize, agent: Running) {
        agent.kill();
        self.cluster.run(GUEST, "down --purge --force");
        self.kubectl(at, "delete node guest --ignore-not-found");
    }

    /// Mends no more than the database needs, and checks its files. Returns a server that works, and the checksums.
    pub(super) fn reach_database(&mut self) -> (usize, String) {
        self.mend_to_quorum();
        self.mend_worker();
        let at = self.any_sound();
        self.await_node(at, WORKER);

        let Database { directory, files, .. } = &self.known.database;
        // "Restoring a snapshot", if that is older than a move or a restore.
        if !self.machine(WORKER).data("volumes").join(directory).exists() {
            assert_eq!(*directory, self.known.snapshot.directory, "the volume is gone");
            self.cluster.run(at, &format!("trash restore {directory} --kubeconfig kubeconfig"));
        }

        self.await_files(at, WORKER, &files[directory]);
        (at, files[directory].clone())
    }

    pub(super) fn kill_and_repeat(&mut self, at: usize, line: &str, millis_max: u64) {
        let command = self.cluster.start(at, line);
        std::thread::sleep(Duration::from_millis(self.random.random_range(0..millis_max)));
        match self.random.random_range(0..4u8) {
            0 => self.machine(at).crash(),
            1 => self.cluster.start_agent(),
            _ => {}
        }
        command.kill();

        if !self.machine(at).runs() {
            self.cluster.run(at, "up");
        }
        self.await_node(at, WORKER);
        self.again(at, line).unwrap_or_else(|why| panic!("isopod {line} failed:\n{why}"));
    }

    pub(super) fn delete_namespace(&self, at: usize) {
        self.cluster.note("the namespace shop is deleted");
        self.kubectl(at, "delete namespace shop --ignore-not-found");
        until_true("the deletion of the volume", || self.database_volumes(at).is_empty());
        // A kill may take the last moments of the history with it.
        self.cluster.writer.await_write();
    }

    /// Changes a file after the check, so that no copy from before passes a later one. Returns the new checksums.
    pub(super) fn check_and_write(&mut self, at: usize, node: usize, expected: &str) -> String {
        self.await_files(at, node, expected);

        let file = self.random.random_range(0..4u8);
        self.kubectl(at, &format!("exec db-0 -- dd if=/dev/urandom of=/data/{file} bs=1M count=4"));
        self.kubectl(at, &format!("exec db-0 -- sync /data/{file} /data"));
        let files = until("the checksums", || self.checksums(at, "db-0"));

        let bound = until("a bound volume", || {
            let mut volumes = self.database_volumes(at).into_iter();
            volumes.find(|volume| volume["status"]["phase"] == "Bound").ok_or("there is none".to_owned())
        });
        let path =
            ["local", "hostPath"].iter().find_map(|source| bound["spec"][source]["path"].as_str()).unwrap();
        let database = &mut self.known.database;
        database.directory = path.rsplit('/').next().unwrap().to_owned();
        database.files.insert(database.directory.clone(), files.clone());
        files
    }

    fn await_files(&self, at: usize, node: usize, expected: &str) {
        // After a snapshot's restore, a later pod of the same name answers until its kubelet has stopped it.
        until("the database's files", || {
            let pod = self.cluster.api.get(at, "/api/v1/namespaces/shop/pods/db-0")?;
            if pod["spec"]["nodeName"] != self.machine(node).name || pod["status"]["phase"] != "Running" {
                return Err(format!("on the node {}: {}", pod["spec"]["nodeName"], pod["status"]));
            }

            let found = self.checksums(at, "db-0")?;
            if found == expected { Ok(()) } else { Err(format!("it has\n{found}\ninstead of\n{expected}")) }
        });
    }

    fn await_node(&self, at: usize, node: usize) {
        let name = self.machine(node).name;
        until("a kubelet", || self.cluster.api.get(at, &format!("/api/v1/nodes/{name}/proxy/healthz")));
        self.kubectl(at, &format!("wait --for condition=Ready node/{name}"));
    }

    fn database_volumes(&self, at: usize) -> Vec<Value> {
        let all = until("the volumes", || self.cluster.api.get(at, "/api/v1/persistentvolumes"));
        api::items(&all)
            .iter()
            .filter(|volume| volume["spec"]["claimRef"]["namespace"] == "shop")
            .cloned()
            .collect()
    }

    pub(super) fn checksums(&self, at: usize, pod: &str) -> Result<String, String> {
        let printed = self
            .machine(at)
            .start(&format!("kubectl -n shop exec {pod} -- find /data -type f -exec md5sum {{}} +"))
            .finish()?;
        let mut lines: Vec<&str> = printed.lines().collect();
        // On a busy machine, kubectl may warn that it has discarded a message.
        if lines.iter().any(|line| !line.contains("  /data/")) {
            return Err(printed);
        }

        lines.sort_unstable();
        Ok(lines.join("\n"))
    }

    pub(super) fn kubectl(&self, at: usize, line: &str) {
        until(line, || self.machine(at).start(&format!("kubectl -n shop {line}")).finish());
    }
}
