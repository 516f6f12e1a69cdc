//! Backups and their restores. After each, pods must read exactly the expected files, in a claim and in a bind mount.

use rand::RngExt;
use serde_json::json;

use super::Operator;
use crate::cluster::WORKER;
use crate::waiting::until;

/// On the worker. The pod `uploads-0` mounts it.
const UPLOADS: &str = "/srv/uploads";

/// The checksums of all files at one time.
#[derive(Clone)]
pub struct Checksums {
    database: String,
    uploads: String,
}

impl Operator<'_> {
    pub(super) fn install_uploads(&mut self) {
        let metadata =
            json!({"labels": {"app": "uploads"}, "annotations": {"isopod.io/backup-include": UPLOADS}});
        let pod = json!({"metadata": metadata, "spec": {"terminationGracePeriodSeconds": 1,
            "nodeSelector": {"kubernetes.io/hostname": self.machine(WORKER).name},
            "volumes": [{"name": "data", "hostPath": {"path": UPLOADS, "type": "DirectoryOrCreate"}}],
            "containers": [{"name": "main", "image": "isopod.local/examples/busybox:1", "command": ["httpd", "-f"],
                "volumeMounts": [{"name": "data", "mountPath": "/data"}]}]}});
        let set = json!({"apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": {"name": "uploads"},
            "spec": {"selector": {"matchLabels": {"app": "uploads"}}, "template": pod}});

        std::fs::write(self.cluster.directory.join("uploads.json"), set.to_string()).unwrap();
        self.cluster.run(0, "kubectl create -n shop -f ../uploads.json");
    }

    /// Makes a backup, and rolls the files back to it.
    pub(super) fn back_up(&mut self) {
        let (at, saved) = self.reach_files();
        self.kill_and_repeat(at, &self.backup_command("create"), 6000);
        self.cluster.run(at, &self.backup_command("verify"));
        self.compare_and_write(at, &saved);

        let rollback = format!("restore latest -n shop --claim data-db-0 --bind-mount {UPLOADS} --yes");
        self.kill_and_repeat(at, &self.backup_command(&rollback), 12_000);
        self.compare_and_write(at, &saved);
    }

    /// The whole cluster goes back while the worker keeps its newer files. Then those are lost with their namespace.
    pub(super) fn restore_backup(&mut self) {
        let (at, saved) = self.reach_files();
        let writes = self.cluster.writer.owed();
        self.cluster.run(at, &self.backup_command("create"));
        let newer = self.compare_and_write(at, &saved);

        let others = self.stop_servers(at);
        self.cluster.writer.go_back_to(writes);
        let whole = "restore latest --force --keep-node worker --partial --host-paths --wait-timeout 0";
        self.cluster.run(at, &self.backup_command(whole));
        self.gather(at, &others);
        self.compare_and_write(at, &newer);

        self.delete_namespace(at);
        self.machine(WORKER).sh(&format!("rm -r {UPLOADS}"));
        self.kill_and_repeat(
            at,
            &self.backup_command("restore latest --namespace shop --host-paths --partial"),
            8000,
        );
        self.compare_and_write(at, &saved);
    }

    fn reach_files(&mut self) -> (usize, Checksums) {
        let (at, database) = self.reach_database();
        (at, Checksums { database, uploads: self.upload(at) })
    }

    fn compare_and_write(&mut self, at: usize, expected: &Checksums) -> Checksums {
        let database = self.check_and_write(at, WORKER, &expected.database);
        // The first answer counts, because the pod must never run on other files.
        assert_eq!(until("the uploads", || self.checksums(at, "uploads-0")), expected.uploads);
        Checksums { database, uploads: self.upload(at) }
    }

    /// Changes one file and adds another. Returns the new checksums.
    fn upload(&mut self, at: usize) -> String {
        for file in [0, self.random.random::<u32>()] {
            self.kubectl(at, &format!("exec uploads-0 -- dd if=/dev/urandom of=/data/{file} bs=64k count=1"));
        }
        until("the uploads", || self.checksums(at, "uploads-0"))
    }

    fn backup_command(&self, command: &str) -> String {
        let shared = self.cluster.directory.display();
        format!(
            "backup {command} --backup-repository {shared}/repository --backup-password-file {shared}/password"
        )
    }
}
