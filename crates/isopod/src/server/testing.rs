//! Starts servers within a test, with the API server's configuration that `isopod server` builds. Also opens
//! stores without a server.

use std::path::Path;
use std::sync::Arc;

use storage::{Change, Expect, KeyRange, RangeRequest, Store, WriteRequest};
use two_servers::TwoServers;

use super::api_config::apiserver_config;

pub async fn start_two_servers() -> TwoServers {
    TwoServers::start_with(|data_dir, pki, store| {
        let server = super::Config::of(&format!(
            "--node-name a --bind-address 127.0.0.1 --https-listen-port 0 --data-dir {}",
            data_dir.display()
        ));
        apiserver_config(&server.unwrap().api, pki, store).unwrap()
    })
    .await
}

/// Opens a new store in `directory`, with one key.
pub async fn store_with(directory: &Path, key: &'static str, value: &'static str) -> Arc<dyn Store> {
    let disk = Arc::new(etcd::Directory::open(directory).unwrap());
    let options = etcd::Options { sync: false, ..etcd::Options::default() };
    let store: Arc<dyn Store> = Arc::new(etcd::Engine::open(disk, options).unwrap());

    let change = Change::Put { value: value.into(), lease: 0 };
    store.write(WriteRequest { key: key.into(), expect: Expect::Absent, change }).await.unwrap();
    store
}

/// Reads the value of a key as text. `None` if the store lacks the key.
pub async fn read_text(store: &dyn Store, key: &'static str) -> Option<String> {
    let found = store.range(RangeRequest::new(KeyRange::key(key))).await.unwrap();
    found.kvs.first().map(|kv| String::from_utf8_lossy(&kv.value).into_owned())
}
