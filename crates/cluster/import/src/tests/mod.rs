//! A store in k3s' format, which the tests fill.

mod edits;
mod keys;
mod stores;
mod trial;

use std::path::PathBuf;

use apimachinery::codec::protobuf;
use apimachinery::{resources, schema};
use rusqlite::Connection;
use serde_json::{Value, json};

use crate::{Cluster, Config, Source};

/// It stays open, so its rows are only in the write-ahead log.
struct Kine {
    connection: Connection,
    directory: tempfile::TempDir,
}

impl Kine {
    fn new() -> Kine {
        let directory = tempfile::tempdir().unwrap();
        let connection = Connection::open(directory.path().join("state.db")).unwrap();
        let table = "PRAGMA journal_mode = WAL; PRAGMA synchronous = OFF;
            CREATE TABLE kine (id INTEGER PRIMARY KEY AUTOINCREMENT, name INTEGER, created INTEGER DEFAULT 1,
                deleted INTEGER DEFAULT 0, create_revision INTEGER, lease INTEGER DEFAULT 0, value BLOB)";
        connection.execute_batch(table).unwrap();

        let kine = Kine { connection, directory };
        kine.add("namespaces", "kube-system", json!({}));
        kine
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    fn put(&self, key: &str, value: &[u8]) {
        self.connection.execute("INSERT INTO kine (name, value) VALUES (?, ?)", (key, value)).unwrap();
    }

    fn add(&self, resource: &str, name: &str, object: Value) {
        let (key, value) = stored(resource, name, object);
        self.put(&key, &value);
    }

    fn config(&self) -> Config {
        Config {
            source: Source::Sqlite(self.path("state.db")),
            encryption_config: Some(self.path("encryption.json")).filter(|path| path.exists()),
            scratch: self.directory.path().to_owned(),
        }
    }

    async fn read(&self) -> Cluster {
        Cluster::read(&self.config()).await.unwrap()
    }
}

/// The key and protobuf of an object. `path` is `name` or `namespace/name`, and the name is also its UID.
fn stored(resource: &str, path: &str, mut object: Value) -> (String, Vec<u8>) {
    let mut versions = resources::all().iter().filter(|info| info.resource == resource);
    let info = versions.find(|info| info.version == "v1" && info.group != "events.k8s.io").unwrap();
    let (namespace, name) = path.split_once('/').unwrap_or(("", path));
    for (field, value) in [("namespace", namespace), ("name", name), ("uid", name)] {
        object["metadata"][field] = value.into();
    }

    let message = protobuf::encode_message(&object, schema::for_kind(info.group, "v1", info.kind).unwrap());
    (
        format!("/registry/{}/{path}", info.storage_prefix()),
        protobuf::wrap(&info.api_version(), info.kind, &message),
    )
}

fn lines(items: impl IntoIterator<Item = impl ToString>) -> Vec<String> {
    items.into_iter().map(|item| item.to_string()).collect()
}

fn shell(directory: &std::path::Path, script: &str) {
    let output =
        std::process::Command::new("sh").args(["-ec", script]).current_dir(directory).output().unwrap();
    assert!(output.status.success(), "{script}: {output:?}");
}
