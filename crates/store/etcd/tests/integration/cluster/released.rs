//! Data directories as Isopod 0.1.0 wrote them. They are never written anew: a new format gets a new directory.
//!
//! Both hold the same history: puts, deletes, a compaction at revision 7, a defragmentation, and then a lease and more
//! puts. The members of `format-3` were killed right after the last put.

use std::path::Path;

use etcd::Engine;
use etcd::disk::Disk;

use super::network::{Hub, Node};
use super::{options, until, write};
use crate::support::{FakeDisk, dump, open};

fn load(directory: &str) -> FakeDisk {
    let disk = FakeDisk::default();
    let directory =
        Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/integration/cluster/released").join(directory);
    for entry in std::fs::read_dir(directory).unwrap().map(Result::unwrap) {
        let mut file = disk.append_to(entry.file_name().to_str().unwrap(), 0).unwrap();
        file.append(&std::fs::read(entry.path()).unwrap()).unwrap();
        file.sync().unwrap();
    }
    disk.sync().unwrap();
    disk
}

async fn assert_whole(engine: &Engine) {
    let keys = [("/changed", "third", 10), ("/kept", "one", 2), ("/leased", "y", 9)];
    assert_eq!(dump(engine).await, keys.map(|(key, value, at)| (key.to_owned(), value.to_owned(), at)));
    assert_eq!((engine.current_revision(), engine.compacted()), (10, 7));
    let [lease] = engine.lease_ids()[..] else { panic!("expected one lease") };
    assert_eq!(engine.lease_status(lease, true).unwrap().keys, ["/leased"]);
}

#[tokio::test]
async fn format_2_opens_whole() {
    assert_whole(&open(&load("format-2"), &options()).unwrap()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn format_3_opens_whole_and_takes_writes() {
    let (hub, mut nodes) = (Hub::default(), Vec::new());
    for (name, id) in
        [("a", 0x9d3_e65e_dfa2_9c46), ("b", 0x9e85_cc09_1d4d_15bb), ("c", 0x6e6b_8f81_1582_7a25)]
    {
        nodes.push(Node::start(&hub, id, load(&format!("format-3/{name}")), &[], &options()).await);
    }
    for node in &nodes {
        until("the member has a quorum", async || node.engine.linearize().await.is_ok()).await;
        assert_whole(&node.engine).await;
        assert_eq!(node.engine.members().len(), 3);
    }
    write(&nodes[0], "/new", "1").await;
}
